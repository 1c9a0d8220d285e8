"""Compare what a checkout costs the cluster in Go and in Python. Requires Go and the `kritaclient` package.

The clients take turns on one cluster, at the same fixed rate, so that the faster one does not get larger batches.
"""

import asyncio
import json
import random
import statistics
import time
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from subprocess import PIPE

import machine
import turns
from kritaclient import AsyncKritaClient, AsyncTransaction, KritaClient
from machine import BenchmarkError, expect
from options import ROOT, TARGET, at_least
from results import Round, log, median, print_table
from systems.cluster import Setup, launch
from systems.krita import Krita

# The number of users, and of merchants.
ACCOUNTS = 5_000
ORDER_BYTES = 600
REPLICAS = 3
COLUMNS = {"p50_ms": "p50, ms", "entries": "Entries", "forwarded": "Forwarded", "cpu_us": "CPU, µs"}

# Runs this many checkouts, and returns their latencies in seconds.
Shop = Callable[[int], list[float]]


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--rate", type=at_least(1), default=500, help="Start this many checkouts per second")
    add("--seconds", type=at_least(1), default=4, help="Measure each round for this long")
    add("--rounds", type=at_least(1), default=5, help="Report the median of this many rounds")


def run(options: Namespace) -> None:
    count = options.rate * options.seconds
    with (
        launch(Krita, options, Setup(tls=True)) as cluster,
        KritaClient(profile=cluster.directory, timeout=60) as client,
    ):
        for first in range(0, ACCOUNTS, 1000):
            client.put_many({f"account/{{{user}}}": "1000000000" for user in range(first, first + 1000)})
        with _python(cluster, options.rate) as python, _go(cluster, options.rate) as go:
            shops = {"Python": python, "Go": go}
            played = [
                {name: _round(cluster, name, it, count) for name, it in shops.items()}
                for _ in range(options.rounds + 1)
            ]
        expect("the fees", client.get_total("fees"), 2 * count * len(shops) * len(played))
    # The first turn is a warm-up.
    rounds = {name: [turn[name] for turn in played[1:]] for name in shops}
    ratios = {name: [turn[name]["cpu_us"] / turn["Python"]["cpu_us"] for turn in played[1:]] for name in shops}
    rows = ([name, *(median(rounds[name], it) for it in COLUMNS), statistics.median(ratios[name])] for name in shops)
    print_table(["Client", *COLUMNS.values(), "CPU / Python's"], rows)


def _round(cluster: Krita, name: str, shop: Shop, count: int) -> Round:
    log(name)
    before = _work(cluster)
    result = turns.with_cpu_time(
        cluster, lambda: {"count": count, "p50_ms": 1000 * statistics.median(shop(count))}, "count"
    )
    work = _work(cluster) - before
    # An entry counts once, although each replica applies it.
    return {**result, "entries": work["entries"] / REPLICAS / count, "forwarded": work["forwarded"] / count}


def _work(cluster: Krita) -> Counter[str]:
    work = Counter[str]()
    for host in cluster.hosts:
        work["entries"] += cluster.totals(host)("krita_core_work_total", 'kind="entry"')
        requests = cluster.metric(host, "krita_requests_total")
        work["forwarded"] += int(sum(value for labels, value in requests.items() if 'door="peer"' in labels))
    return work


@contextmanager
def _python(cluster: Krita, rate: int) -> Iterator[Shop]:
    async def connect() -> AsyncKritaClient:
        return AsyncKritaClient(profile=cluster.directory)

    async def check_out(t: AsyncTransaction) -> None:
        user, reference = random.randrange(ACCOUNTS), f"{random.getrandbits(64):016x}"
        t.put(f"order/{{{user}}}/{reference}", bytes(ORDER_BYTES), if_version=0)
        t.add(f"account/{{{user}}}", -100, at_least=0)
        t.add(f"account/{{{ACCOUNTS + random.randrange(ACCOUNTS)}}}", 98)
        t.add_spread("fees", 2)
        client.queue("mail").within(t).send(reference)

    async def timed(due: float) -> float:
        await client.transact(check_out)
        return time.monotonic() - due

    async def shop(count: int) -> list[float]:
        start, tasks = time.monotonic(), []
        for due in (start + number / rate for number in range(count)):
            await asyncio.sleep(due - time.monotonic())
            tasks.append(asyncio.create_task(timed(due)))
        return await asyncio.gather(*tasks)

    loop = asyncio.new_event_loop()
    client = loop.run_until_complete(connect())
    try:
        yield lambda count: loop.run_until_complete(shop(count))
    finally:
        client.close()
        loop.close()


@contextmanager
def _go(cluster: Krita, rate: int) -> Iterator[Shop]:
    program, source = TARGET / "checkoutbench", ROOT / "clients/go"
    machine.run("env", "CGO_ENABLED=0", "go", "build", "-o", program, "./internal/checkoutbench", cwd=source)
    # The client finds the cluster in its directory.
    with machine.spawn(program, rate, ACCOUNTS, ORDER_BYTES, cwd=cluster.directory, stdin=PIPE, stdout=PIPE) as process:

        def shop(count: int) -> list[float]:
            assert process.stdin and process.stdout
            print(count, file=process.stdin, flush=True)
            if not (line := process.stdout.readline()):
                raise BenchmarkError("the Go client has exited")
            return list(json.loads(line))

        yield shop
