"""Measure a standby under a steady load: its lag, the pause of a planned switch, and the follower's memory.

Both clusters run on this machine, and share a directory. Requires the `kritaclient` package.
"""

import argparse
import json
import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from kritaclient import KritaClient, KritaError
from machine import peak_memory_bytes
from options import at_least, counts
from systems.cluster import Setup, launch
from systems.krita import Krita

WRITERS = 10
BATCH_KEYS = 20
WAIT_SECONDS_MAX = 1800


def add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--keys", type=counts, default=[200_000, 2_000_000], help="Measure with each of these numbers of documents")
    add("--nodes", type=int, choices=[1, 3, 5], default=3, help="Give each cluster this many nodes")
    add("--rate", type=at_least(1), default=5_000, help="Write this many documents per second")
    add("--seconds", type=at_least(1), default=60, help="Sample the lag for this long")


def run(options: argparse.Namespace) -> None:
    print("| Documents | Writes per second | Load | Median lag | Lag, p99 | Pause | Follower's peak memory |")
    print("|---|---|---|---|---|---|---|")
    for keys in options.keys:
        with ExitStack() as stack:
            print(measure(options, keys, stack), flush=True)


def documents(numbers: range | list[int]) -> dict[str, str]:
    """Documents of about 250 bytes."""
    return {
        f"order/{number:09}": json.dumps({"user": random.randrange(100_000), "note": random.randbytes(110).hex()})
        for number in numbers
    }


def overwrite(client: KritaClient, keys: int, rate: float, seconds: float) -> int:
    """Writes at a steady rate until the cluster is read-only, and returns the number of writes."""
    began, count = time.monotonic(), 0
    try:
        while time.monotonic() < began + seconds:
            client.put_many(documents(random.sample(range(keys), BATCH_KEYS)))
            count += BATCH_KEYS
            time.sleep(max(0, began + count / rate - time.monotonic()))
    except KritaError as error:
        if "read-only" not in str(error):
            raise
    return count


def stamp(client: KritaClient) -> bool:
    """Writes the time. Returns false if the cluster is read-only."""
    time.sleep(0.02)
    try:
        client.put("clock", repr(time.monotonic()))
    except KritaError as error:
        if "read-only" not in str(error):
            raise
        return False
    return True


def clock(client: KritaClient) -> float:
    return float(client.get("clock") or 0)


def measure(options: argparse.Namespace, keys: int, stack: ExitStack) -> str:
    pool = stack.enter_context(ThreadPoolExecutor(WRITERS + 1))
    setup = Setup(options.nodes, tls=True, settings={"shards": 4, "pin_cpus": "off"})
    primary = stack.enter_context(launch(Krita, options, setup))
    standby = stack.enter_context(launch(Krita, options, setup))
    east = stack.enter_context(KritaClient(profile=primary.directory, timeout=60))
    west = stack.enter_context(KritaClient(profile=standby.directory, timeout=60))
    east.create_index("by_user", prefix="order/", fields=["user"])
    for first in range(0, keys, 2_000):
        east.put_many(documents(range(first, min(keys, first + 2_000))))
    primary.start_archiver(primary.directory / "backups")
    began = time.monotonic()
    follower = standby.spawn("follower", *standby.kritactl("standby", "follow", primary.directory / "backups"))
    standby.wait("the standby", lambda: "following" in str(standby.control("standby", "status")), WAIT_SECONDS_MAX)
    west.wait_for_index("by_user", timeout=WAIT_SECONDS_MAX)
    load_seconds = time.monotonic() - began

    standby.wait("the first change", lambda: stamp(east) and clock(west))
    began, lags = time.monotonic(), []
    load = (east, keys, options.rate / WRITERS, options.seconds + 60)
    writers = [pool.submit(overwrite, *load) for _ in range(WRITERS)]
    while time.monotonic() < began + options.seconds and stamp(east):
        lags.append(-clock(west) + time.monotonic())
    lags.sort()
    peak_bytes = peak_memory_bytes(follower.pid)

    promotion = pool.submit(standby.control, "standby", "promote", "--primary", primary.directory)
    while not promotion.done() and stamp(east):
        pass
    promotion.result()
    stopped = clock(east)
    assert clock(west) == stopped and stamp(west)
    pause, rate = time.monotonic() - stopped, sum(writer.result() for writer in writers) / (stopped - began)
    assert all(a == b for a, b in zip(east.scan("order/"), west.scan("order/"), strict=True))
    return (
        f"| {keys:,} | {rate:,.0f} | {load_seconds:.0f} s | {lags[len(lags) // 2]:.1f} s "
        f"| {lags[len(lags) * 99 // 100]:.1f} s | {pause:.1f} s | {peak_bytes / 1e6:.0f} MB |"
    )
