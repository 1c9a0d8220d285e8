"""Measures a standby under a steady load: its lag, the pause of a planned switch, and the follower's memory.

Both clusters run on this machine, and share a directory. Requires the `kritaclient` package.
"""

import argparse
import json
import random
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from kritaclient import KritaClient, KritaError

WRITERS = 10
BATCH_KEYS = 20
WAIT_SECONDS_MAX = 1800


class Site:
    """A cluster with one core per node and four shards."""

    def __init__(self, options: argparse.Namespace, directory: Path, port: int, stack: ExitStack) -> None:
        self.programs: Path = options.programs.resolve()
        self.directory, self._stack = directory, stack
        directory.mkdir()
        self.run("kritad", "init", "--no-examples", "--nodes", options.nodes, "--port", port)
        for config in sorted(directory.glob("node*/krita.yaml")) or [directory / "krita.yaml"]:
            self.spawn("kritad", "--config", config, "--set", "cores=1", "--set", "shards=4", "--set", "pin_cpus=off")
        wait(lambda: self.run("kritactl", "standby", "status"))
        self.client = stack.enter_context(KritaClient(profile=directory, timeout=60))

    def run(self, program: str, *words: object) -> str:
        command = [str(self.programs / program), *map(str, words)]
        return subprocess.run(command, cwd=self.directory, check=True, capture_output=True, text=True).stdout

    def spawn(self, program: str, *words: object) -> int:
        command = [str(self.programs / program), *map(str, words)]
        with (self.directory / f"{program}.log").open("a") as log:
            process = self._stack.enter_context(subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log))
        self._stack.callback(process.kill)
        return process.pid


def wait(test: Callable[[], object]) -> None:
    for _ in range(WAIT_SECONDS_MAX * 2):
        try:
            if test():
                return
        except subprocess.CalledProcessError:
            pass
        time.sleep(0.5)
    raise TimeoutError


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
    work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    pool = stack.enter_context(ThreadPoolExecutor(WRITERS + 1))
    east, west = (
        Site(options, work / "east", options.port, stack),
        Site(options, work / "west", options.port + 10, stack),
    )
    east.client.create_index("by_user", prefix="order/", fields=["user"])
    for first in range(0, keys, 2_000):
        east.client.put_many(documents(range(first, min(keys, first + 2_000))))
    east.spawn("kritactl", "backup", "continuous", work / "backups")
    wait(lambda: "window" in east.run("kritactl", "-o", "json", "backup", "list", work / "backups"))
    began = time.monotonic()
    follower = west.spawn("kritactl", "standby", "follow", work / "backups")
    wait(lambda: "following" in west.run("kritactl", "-o", "json", "standby", "status"))
    west.client.wait_for_index("by_user", timeout=WAIT_SECONDS_MAX)
    load_seconds = time.monotonic() - began

    wait(lambda: stamp(east.client) and clock(west.client))
    began, lags = time.monotonic(), []
    load = (east.client, keys, options.rate / WRITERS, options.seconds + 60)
    writers = [pool.submit(overwrite, *load) for _ in range(WRITERS)]
    while time.monotonic() < began + options.seconds and stamp(east.client):
        lags.append(-clock(west.client) + time.monotonic())
    lags.sort()
    peak_kb = int(Path(f"/proc/{follower}/status").read_text().split("VmHWM:")[1].split()[0])

    promotion = pool.submit(west.run, "kritactl", "standby", "promote", "--primary", east.directory)
    while not promotion.done() and stamp(east.client):
        pass
    promotion.result()
    stopped = clock(east.client)
    assert clock(west.client) == stopped and stamp(west.client)
    pause, rate = time.monotonic() - stopped, sum(writer.result() for writer in writers) / (stopped - began)
    assert all(a == b for a, b in zip(east.client.scan("order/"), west.client.scan("order/"), strict=True))
    return (
        f"| {keys:,} | {rate:,.0f} | {load_seconds:.0f} s | {lags[len(lags) // 2]:.1f} s "
        f"| {lags[len(lags) * 99 // 100]:.1f} s | {pause:.1f} s | {peak_kb / 1000:.0f} MB |"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory with kritad and kritactl")
    parser.add_argument("--keys", type=int, nargs="+", default=[200_000, 2_000_000], help="the sizes to measure")
    parser.add_argument("--nodes", type=int, default=3, help="the nodes of each cluster")
    parser.add_argument("--rate", type=int, default=5_000, help="the writes per second")
    parser.add_argument("--seconds", type=int, default=60, help="how long the lag is sampled")
    parser.add_argument("--port", type=int, default=24_600, help="the first of 20 ports")
    options = parser.parse_args()
    print("| Documents | Writes per second | Load | Median lag | Lag, p99 | Pause | Follower's peak memory |")
    print("|---|---|---|---|---|---|---|")
    for keys in options.keys:
        with ExitStack() as stack:
            print(measure(options, keys, stack), flush=True)


if __name__ == "__main__":
    main()
