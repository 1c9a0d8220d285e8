"""Compares the throughput of Krita's Python client with redis-py and an etcd client over gRPC, on one machine.

    python benches/python/bench.py krita [redis] [etcd]

Krita's client finds its cluster as usual: through KRITA_HOST, KRITA_PORT and so on, or the directory of `init` or the
demo. The script starts redis-server and etcd one at a time, each in a temporary directory and flushing every write as
Krita does. Set REDIS_URL or ETCD_ADDRESS to use a running server instead. Requires kritaclient, redis and grpcio.

Prints a Markdown table for puts and gets of 100-byte values over 10,000 keys: from one thread, from 16 threads that
share a client, from 64 asyncio tasks, and in batches of 100 keys.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

KEYS = 10_000
VALUE = b"v" * 100
THREADS = 16
TASKS = 64
BATCH = 100

Row = tuple[str, str, str, float, float]


def key() -> str:
    """Returns a random key."""
    return f"bench:{random.randrange(KEYS):05}"


def summary(client: str, shape: str, operation: str, times: list[float], seconds: float, each: int = 1) -> Row:
    """Returns a row with the throughput, and the median latency in milliseconds."""
    return client, shape, operation, len(times) * each / seconds, statistics.median(times) * 1000


def one_thread(seconds: float, work: Callable[[], Any]) -> list[float]:
    """Calls `work` repeatedly, and returns the duration of each call."""
    times, end = [], time.perf_counter() + seconds
    now = time.perf_counter()
    while now < end:
        work()
        before, now = now, time.perf_counter()
        times.append(now - before)
    return times


def many_threads(seconds: float, work: Callable[[], Any]) -> list[float]:
    """Like `one_thread`, on several threads."""
    times: list[list[float]] = [[] for _ in range(THREADS)]

    def run(number: int) -> None:
        times[number] = one_thread(seconds, work)

    threads = [threading.Thread(target=run, args=(number,)) for number in range(THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return [took for part in times for took in part]


async def many_tasks(seconds: float, work: Callable[[], Awaitable[Any]]) -> list[float]:
    """Like `one_thread`, in several tasks of one event loop."""
    times: list[float] = []
    end = time.perf_counter() + seconds

    async def run() -> None:
        while (before := time.perf_counter()) < end:
            await work()
            times.append(time.perf_counter() - before)

    await asyncio.gather(*(run() for _ in range(TASKS)))
    return times


def blocking_rows(
    name: str, seconds: float, operations: dict[str, Callable[[], Any]], batches: dict[str, Callable[[], Any]]
) -> Iterator[Row]:
    """Measures a blocking client on one thread, on several threads, and with batches."""
    for operation, work in operations.items():
        yield summary(name, "1 thread", operation, one_thread(seconds, work), seconds)
    for operation, work in operations.items():
        yield summary(name, f"{THREADS} threads", operation, many_threads(seconds, work), seconds)
    for operation, work in batches.items():
        yield summary(name, f"batches of {BATCH}", operation, one_thread(seconds, work), seconds, BATCH)


def krita(seconds: float) -> Iterator[Row]:
    """Measures Krita's client."""
    from kritaclient import AsyncKritaClient, KritaClient

    client = KritaClient()
    client.put_many({f"bench:{number:05}": VALUE for number in range(KEYS)})
    operations: dict[str, Callable[[], Any]] = {
        "put": lambda: client.put(key(), VALUE),
        "get": lambda: client.get(key()),
    }
    batches: dict[str, Callable[[], Any]] = {
        "put": lambda: client.put_many({key(): VALUE for _ in range(BATCH)}),
        "get": lambda: client.get_many([key() for _ in range(BATCH)]),
    }
    yield from blocking_rows("kritaclient", seconds, operations, batches)

    async def tasks() -> list[Row]:
        async with AsyncKritaClient() as asynchronous:
            puts = await many_tasks(seconds, lambda: asynchronous.put(key(), VALUE))
            gets = await many_tasks(seconds, lambda: asynchronous.get(key()))
        shape = f"{TASKS} tasks"
        return [
            summary("kritaclient", shape, "put", puts, seconds),
            summary("kritaclient", shape, "get", gets, seconds),
        ]

    yield from asyncio.run(tasks())


def free_port() -> int:
    """Returns a loopback port that is currently free."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port: int = server.getsockname()[1]
        return port


@contextmanager
def server(port: int, command: list[str]) -> Iterator[None]:
    """Runs a server in a temporary directory, whose path replaces `{here}` in the command."""
    if shutil.which(command[0]) is None:
        sys.exit(f"{command[0]} is not installed; install it, or set REDIS_URL or ETCD_ADDRESS")
    here = tempfile.mkdtemp(prefix="krita-bench-")
    words = [word.replace("{here}", here) for word in command]
    process = subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        until = time.monotonic() + 20
        while True:
            try:
                socket.create_connection(("127.0.0.1", port), timeout=1).close()
                break
            except OSError:
                if time.monotonic() > until or process.poll() is not None:
                    sys.exit(f"{command[0]} does not start")
                time.sleep(0.05)
        yield
    finally:
        process.kill()
        process.wait()
        shutil.rmtree(here, ignore_errors=True)


def redis(seconds: float) -> Iterator[Row]:
    """Measures redis-py against a single redis-server that flushes every write."""
    if "REDIS_URL" in os.environ:
        yield from redis_at(os.environ["REDIS_URL"], seconds)
        return
    port = free_port()
    options = ["--dir", "{here}", "--save", "", "--appendonly", "yes", "--appendfsync", "always"]
    with server(port, ["redis-server", "--port", str(port), *options]):
        yield from redis_at(f"redis://127.0.0.1:{port}", seconds)


def redis_at(url: str, seconds: float) -> Iterator[Row]:
    """Measures redis-py against the server at `url`."""
    import redis as redis_py
    import redis.asyncio as redis_asyncio

    client = redis_py.Redis.from_url(url)
    client.mset({f"bench:{number:05}": VALUE for number in range(KEYS)})
    operations: dict[str, Callable[[], Any]] = {
        "put": lambda: client.set(key(), VALUE),
        "get": lambda: client.get(key()),
    }
    batches: dict[str, Callable[[], Any]] = {
        "put": lambda: client.mset({key(): VALUE for _ in range(BATCH)}),
        "get": lambda: client.mget([key() for _ in range(BATCH)]),
    }
    yield from blocking_rows("redis-py", seconds, operations, batches)

    async def tasks() -> list[Row]:
        pool = redis_asyncio.BlockingConnectionPool.from_url(url, max_connections=TASKS)
        asynchronous = redis_asyncio.Redis(connection_pool=pool)
        puts = await many_tasks(seconds, lambda: asynchronous.set(key(), VALUE))
        gets = await many_tasks(seconds, lambda: asynchronous.get(key()))
        await asynchronous.aclose()
        shape = f"{TASKS} tasks"
        return [
            summary("redis-py", shape, "put", puts, seconds),
            summary("redis-py", shape, "get", gets, seconds),
        ]

    yield from asyncio.run(tasks())


def etcd(seconds: float) -> Iterator[Row]:
    """Measures gRPC calls to a single etcd node, which flushes every write."""
    if "ETCD_ADDRESS" in os.environ:
        yield from etcd_at(os.environ["ETCD_ADDRESS"], seconds)
        return
    port = free_port()
    clients, peers = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{free_port()}"
    options = ["--listen-client-urls", clients, "--advertise-client-urls", clients, "--listen-peer-urls", peers]
    with server(port, ["etcd", "--data-dir", "{here}/data", *options]):
        yield from etcd_at(f"127.0.0.1:{port}", seconds)


def etcd_at(address: str, seconds: float) -> Iterator[Row]:
    """Makes the same calls as etcd3-py. The two messages are encoded by hand, to avoid generated code."""
    import grpc

    channel = grpc.insecure_channel(address)

    def field(number: int, data: bytes) -> bytes:
        length, encoded = len(data), bytearray([number << 3 | 2])
        while length > 127:
            encoded.append(length & 127 | 128)
            length >>= 7
        return bytes(encoded) + bytes([length]) + data

    same: Callable[[bytes], bytes] = bytes
    put_call = channel.unary_unary("/etcdserverpb.KV/Put", request_serializer=same, response_deserializer=same)
    get_call = channel.unary_unary("/etcdserverpb.KV/Range", request_serializer=same, response_deserializer=same)
    for number in range(KEYS):
        put_call(field(1, f"bench:{number:05}".encode()) + field(2, VALUE), wait_for_ready=True)
    operations: dict[str, Callable[[], Any]] = {
        "put": lambda: put_call(field(1, key().encode()) + field(2, VALUE)),
        "get": lambda: get_call(field(1, key().encode())),
    }
    yield from blocking_rows("etcd by grpcio", seconds, operations, {})


def main() -> int:
    """Measures the selected clients, and prints the table."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--seconds", type=float, default=5.0, help="the duration of each row of the table")
    parser.add_argument("clients", nargs="+", choices=["krita", "redis", "etcd"])
    arguments = parser.parse_args()
    random.seed(1)
    print("| client | shape | operation | operations/s | median of a call, ms |\n|---|---|---|---:|---:|")
    for name in arguments.clients:
        rows: Callable[[float], Iterator[Row]] = globals()[name]
        for client, shape, operation, rate, median in rows(arguments.seconds):
            print(f"| {client} | {shape} | {operation} | {rate:,.0f} | {median:.2f} |", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
