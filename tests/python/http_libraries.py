"""Common libraries against a node with one core. Run by tests/tests/processes/grpc/libraries.rs.

Usage: http_libraries.py CA_FILE TOKEN ADDRESS PROCESS_ID COMMANDS

COMMANDS is a JSON list of the programs in tests/libraries. Each gets the CA file, the token, the URL, a number of
workers and the path of a scan. It connects, prints `ready`, and waits for a line. Each worker then scans, and puts a
value, twice. The program prints the status of each response, and fails at the first exception.
"""

import asyncio
import collections
import contextlib
import json
import os
import ssl
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import grpc
import httpx
from krita.v1 import data_pb2, service_pb2, service_pb2_grpc

CA, TOKEN, ADDRESS, PROCESS, COMMANDS = sys.argv[1:]
URL, AUTHORIZATION = f"https://{ADDRESS}", {"authorization": f"Bearer {TOKEN}"}
METADATA = tuple(AUTHORIZATION.items())
TLS = ssl.create_default_context(cafile=CA)
HANG_SECONDS = 180
OPTIONS = {"base_url": URL, "headers": AUTHORIZATION, "verify": TLS, "timeout": HANG_SECONDS, "trust_env": False}

LARGE = os.urandom(200_000)
CONNECTIONS = 200
WORKERS = 40
SCAN = "/v1/scan?prefix=order/&limit=300"
ANSWERS = {"200", "429"}


def channel() -> grpc.Channel:
    credentials = grpc.ssl_channel_credentials(Path(CA).read_bytes())
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    return grpc.secure_channel(ADDRESS, credentials, options)


def metric(client: httpx.Client, name: str) -> float:
    lines = client.get("/metrics").raise_for_status().text.splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


def resident_bytes() -> int:
    return int(Path(f"/proc/{PROCESS}/status").read_text().split("RssAnon:")[1].split()[0]) * 1024


def used_rest_connection(http2: bool) -> httpx.Client:
    """The node reads a large value, which it does not store, and sends one."""
    client = httpx.Client(http2=http2, **OPTIONS)
    assert client.post("/v1/batch", content=LARGE, headers={"content-type": "application/json"}).status_code == 400
    assert client.get("/v1/kv/large").content == LARGE
    return client


def used_grpc_connection() -> grpc.Channel:
    connection = channel()
    stub = service_pb2_grpc.KritaStub(connection)
    assert stub.Put.future(data_pb2.Put(value=LARGE), metadata=METADATA).code() == grpc.StatusCode.INVALID_ARGUMENT
    assert stub.Get(data_pb2.Get(key=b"large"), metadata=METADATA).value == LARGE
    return connection


def idle_connections_keep_what_admission_charges() -> None:
    kinds: list[tuple[str, Callable[[], httpx.Client | grpc.Channel], int, int]] = [
        ("HTTP/1.1", lambda: used_rest_connection(http2=False), CONNECTIONS, 16),
        ("HTTP/2", lambda: used_rest_connection(http2=True), CONNECTIONS // 4, 80),
        ("gRPC", used_grpc_connection, CONNECTIONS // 4, 80),
    ]
    # All stay open, so that none reuses the memory of another.
    held = []
    for name, connect, count, kib_max in kinds:
        # The first connections fill the pool of buffers.
        held += [connect() for _ in range(count // 2)]
        before = resident_bytes()
        held += [connect() for _ in range(count)]
        kib = (resident_bytes() - before) / count / 1024
        print(f"{name} keeps {kib:.1f} KiB", flush=True)
        assert kib <= kib_max, name
    for connection in held:
        connection.close()


async def httpx_burst() -> list[str]:
    async with httpx.AsyncClient(http2=True, **OPTIONS) as client:
        assert (await client.get("/livez")).http_version == "HTTP/2"
        statuses = []

        async def work() -> None:
            for _ in range(2):
                statuses.append(str((await client.get(SCAN)).status_code))
                statuses.append(str((await client.put("/v1/kv/httpx", content=b"value")).status_code))

        await asyncio.wait_for(asyncio.gather(*(work() for _ in range(WORKERS))), HANG_SECONDS)
        return statuses


def grpc_burst() -> list[str]:
    options = {"metadata": METADATA, "timeout": HANG_SECONDS}
    statuses = {grpc.StatusCode.OK: "200", grpc.StatusCode.RESOURCE_EXHAUSTED: "429"}
    with channel() as connection, ThreadPoolExecutor(WORKERS) as pool:
        stub = service_pb2_grpc.KritaStub(connection)

        def work(_: int) -> list[grpc.StatusCode]:
            scan = stub.Scan(service_pb2.KeyScan(prefix=b"order/", limit=300), **options)
            with contextlib.suppress(grpc.RpcError):
                list(scan)
            return [scan.code(), stub.Put.future(data_pb2.Put(key=b"grpc", value=b"value"), **options).code()]

        return [statuses.get(code, code.name) for codes in pool.map(work, range(2 * WORKERS)) for code in codes]


def program_burst(program: subprocess.Popen) -> list[str]:
    output, _ = program.communicate("\n", timeout=HANG_SECONDS)
    assert program.returncode == 0, program.args[:2]
    return output.split()


def every_request_of_a_burst_gets_a_response(client: httpx.Client, programs: list[subprocess.Popen]) -> None:
    for program in programs:
        assert program.stdout.readline() == "ready\n"
    accepted = metric(client, "krita_connections_accepted_total")
    with ThreadPoolExecutor(len(programs) + 2) as pool:
        bursts = {"httpx": pool.submit(asyncio.run, httpx_burst()), "grpcio": pool.submit(grpc_burst)}
        bursts |= {Path(it.args[0]).name: pool.submit(program_burst, it) for it in programs}
        was_overloaded = False
        while wait(bursts.values(), timeout=1).not_done:
            was_overloaded = was_overloaded or metric(client, "krita_overloaded_cores") > 0
    for name, burst in bursts.items():
        statuses = collections.Counter(burst.result())
        print(name, dict(statuses), flush=True)
        assert statuses.total() == 4 * WORKERS and set(statuses) <= ANSWERS, name
    assert any("200" in burst.result() for burst in bursts.values())
    assert was_overloaded or metric(client, "krita_overloaded_cores") > 0
    dials = metric(client, "krita_connections_accepted_total") - accepted
    assert dials == 2, f"{dials} new connections, although only httpx and grpcio had none"


def main() -> None:
    limits = httpx.Limits(keepalive_expiry=None)
    with httpx.Client(http2=True, limits=limits, **OPTIONS) as client, contextlib.ExitStack() as running:
        client.put("/v1/kv/large", content=LARGE).raise_for_status()
        orders = [{"put": {"key": f"order/{number}", "value": "x" * 100}} for number in range(300)]
        client.post("/v1/batch", json={"operations": orders}).raise_for_status()
        idle_connections_keep_what_admission_charges()
        programs = []
        for command in json.loads(COMMANDS):
            arguments = [*command, CA, TOKEN, URL, str(WORKERS), SCAN]
            programs.append(subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
            running.callback(programs[-1].kill)
        every_request_of_a_burst_gets_a_response(client, programs)
    print("done")


main()
