"""Background load: closed loops of krita-bench, and REST puts at a fixed rate. All times are monotonic seconds."""

import re
import statistics
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from subprocess import PIPE

from hosts import Host
from machine import BenchmarkError, spawn, wait_until
from systems.cluster import TIMEOUT_SECONDS
from systems.etcd import Etcd
from systems.krita import Krita

RaftCluster = Krita | Etcd

KEYS = 10_000
WORKLOADS = {"puts": ["put"], "transfers": ["pay", "--method", "read-modify-write"]}
PROGRESS = re.compile(r"(\d+) ops .* max +(\d+) us +(\d+) errors")


@dataclass(frozen=True)
class Second:
    """The requests that ended in one second. `latency_max` covers only those that succeeded."""

    end: float
    succeeded: int
    failed: int
    latency_max: float


@dataclass(frozen=True)
class Probe:
    """One REST put."""

    start: float
    end: float
    succeeded: bool


class Load:
    """The progress lines of a running krita-bench."""

    def __init__(self) -> None:
        self.seconds: list[Second] = []
        self.messages: list[str] = []

    def read(self, lines: Iterable[str]) -> None:
        """Records lines as they arrive."""
        for line in lines:
            if found := PROGRESS.search(line):
                succeeded, latency_us, failed = map(int, found.groups())
                self.seconds.append(Second(time.monotonic(), succeeded, failed, latency_us / 1e6))
            else:
                self.messages.append(line.strip())

    def between(self, start: float, end: float) -> list[Second]:
        """Returns the seconds that are entirely within a period."""
        seconds = [second for second in self.seconds if start + 1 <= second.end <= end]
        if not seconds:
            raise BenchmarkError("cannot measure: krita-bench reported no full second; use a longer period")
        return seconds

    def rate(self, start: float, end: float) -> float:
        """Returns the successful requests per second."""
        return statistics.fmean(second.succeeded for second in self.between(start, end))


@contextmanager
def load(cluster: RaftCluster, workload: str, clients: int) -> Iterator[Load]:
    """Runs a workload until the context exits. Yields after a second of warm-up."""
    command = [cluster.programs / "krita-bench", *WORKLOADS[workload], *cluster.connection(), "--no-load"]
    options = ["--keys", KEYS, "--clients", clients, "--warm-up", 0, "--seconds", 86_400]
    progress = Load()
    with spawn(*command, *options, stdout=PIPE, stderr=PIPE) as process, ThreadPoolExecutor(1) as pool:

        def check() -> None:
            if process.poll() is not None:
                reader.result()
                raise BenchmarkError(f"krita-bench exited early: {' '.join(progress.messages)}")

        assert process.stderr is not None
        reader = pool.submit(progress.read, process.stderr)
        try:
            wait_until("krita-bench to start", lambda: progress.seconds or process.poll() is not None)
            check()
            yield progress
            check()
        finally:
            process.kill()


@contextmanager
def rest_puts(cluster: RaftCluster, host: Host, per_second: int) -> Iterator[list[Probe]]:
    """Starts puts through one node, however slow its responses are. The list is complete once the context exits."""
    probes: list[Probe] = []
    stopped = threading.Event()

    def put() -> None:
        start, succeeded = time.monotonic(), True
        try:
            cluster.put(host, f"probe/{start}")
        except BenchmarkError:
            succeeded = False
        probes.append(Probe(start, time.monotonic(), succeeded))

    def schedule() -> None:
        while not stopped.wait(1 / per_second):
            pool.submit(put)

    with ThreadPoolExecutor(2 * per_second * TIMEOUT_SECONDS) as pool:
        scheduler = pool.submit(schedule)
        try:
            yield probes
        finally:
            stopped.set()
            scheduler.result()
