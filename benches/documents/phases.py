"""The phases. Each measures one operation with its background work, and then verifies the outcome unmeasured."""

import multiprocessing
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from ctypes import c_bool
from dataclasses import dataclass
from pathlib import Path

import loads
import machine
from krita import Krita
from loads import Request, Work
from machine import BenchmarkError, expect
from orders import STATUSES, key, order, status_and_total
from report import Result
from system import Cluster

# A node is quiet below these rates, which allow for the bystander.
QUIET_BYTES_PER_SECOND = 1_000_000
QUIET_CPU_MS_PER_SECOND = 200
# The most single requests of a phase.
REQUESTS_MAX = 100_000


@dataclass(frozen=True)
class Workload:
    """What all clusters of a run share."""

    documents: int
    clients: int
    quiet_seconds: int
    settle_seconds_max: int
    verify_every: int


class Phases:
    """Runs phases on one cluster, and tracks each order's revision. The clients exit when `stack` closes."""

    def __init__(self, cluster: Cluster, workload: Workload, stack: ExitStack) -> None:
        self._cluster = cluster
        self._workload = workload
        self._client = cluster.client(cluster.setup)
        self._revisions = [0] * workload.documents
        self._random = random.Random(0)
        context, processes = multiprocessing.get_context("spawn"), workload.clients + 1
        self._is_measuring = context.RawValue(c_bool)
        shared = cluster.client, cluster.setup, self._is_measuring, context.Barrier(processes)
        self._pool = ProcessPoolExecutor(processes, context, loads.connect, shared)
        stack.callback(self._pool.shutdown, cancel_futures=True)
        # The pool starts its processes on demand, which must not happen during a phase.
        list(self._pool.map(loads.get, [[]] * processes))

    def load(self) -> Result:
        """Inserts all orders."""
        with self._measure(self._workload.documents) as result:
            result.requests = self._distribute(loads.insert, range(result.documents))
        return result

    def idle(self) -> Result:
        """Runs only the bystander, as a baseline."""
        with self._measure() as result:
            time.sleep(self._workload.quiet_seconds)
        return result

    def get(self) -> Result:
        """Reads up to a tenth of the orders, each once."""
        numbers = self._sample(min(self._workload.documents // 10, REQUESTS_MAX))
        with self._measure(len(numbers)) as result:
            result.requests = self._distribute(loads.get, numbers)
        return result

    def overwrite(self) -> Result:
        """Changes the status of up to a tenth of the orders, one at a time."""
        numbers = self._sample(min(self._workload.documents // 10, REQUESTS_MAX))
        with self._measure(len(numbers)) as result:
            result.requests = self._overwrite(numbers)
        self._verify_all()
        return result

    def churn(self) -> Result:
        """Changes the status of half of Krita's orders in batches, which includes the cost of reclaiming space."""
        numbers = self._sample(self._workload.documents // 2)
        with self._measure(len(numbers)) as result:
            result.requests = self._overwrite(numbers, loads.insert)
        self._verify_all()
        return result

    def scan(self) -> Result:
        """Reads all orders in key order. Decoding them would measure mostly Python."""
        with self._measure(self._workload.documents) as result:
            keys = [name for name, _ in self._client.scan()]
        if keys != sorted(map(key, range(result.documents))):
            raise BenchmarkError("the scan must return every key once, in order")
        return result

    def aggregate(self) -> Result:
        """Sums the totals by status."""
        with self._measure(self._workload.documents) as result:
            totals = self._client.totals()
        expected: Counter[str] = Counter()
        for status, total in map(status_and_total, range(result.documents), self._revisions):
            expected[status] += total
        expect("the aggregate", totals, dict(expected))
        return result

    def outage(self) -> Result:
        """Stops a follower while 2% of the orders change, and lets it catch up."""
        node = self._cluster.follower()
        with self._measure() as result:
            self._cluster.stop(node)
            result.requests = self._overwrite(self._sample(self._workload.documents // 50))
            result.notes.append(self._restart(node))
        self._cluster.verify_replica(node)
        return result

    def rebuild(self) -> Result:
        """Restarts a follower without its data."""
        node = self._cluster.follower()
        with self._measure() as result:
            self._cluster.stop(node)
            self._cluster.erase(node)
            result.notes.append(self._restart(node))
        self._cluster.verify_replica(node)
        return result

    def split(self) -> Result:
        """Splits Krita's shard."""
        assert isinstance(self._cluster, Krita)
        with self._measure() as result:
            self._cluster.split()
        expect("the number of shards", self._cluster.status("shards"), 2)
        self._verify_all()
        return result

    def delete(self) -> Result:
        """Deletes all orders."""
        with self._measure(self._workload.documents) as result:
            expect("the number of deleted orders", self._client.delete_prefix(), result.documents)
        self._revisions.clear()
        self._verify_all()
        return result

    def upgrade(self, programs: Path) -> Result:
        """Upgrades Krita node by node, and overwrites orders until the data is migrated."""
        assert isinstance(self._cluster, Krita)

        def write() -> None:
            result.requests += self._overwrite(self._sample(100))

        with self._measure() as result, _repeat(write, pause_seconds=0.1):
            for node in self._cluster.nodes:
                self._cluster.upgrade(node, programs)
            result.notes.append(f"restarts took {time.monotonic() - result.start:.1f} s")
            self._cluster.wait_for_migration()
        slowest = max(request.seconds for request in result.requests)
        result.notes.append(f"slowest of {len(result.requests):,} puts: {slowest * 1000:,.0f} ms")
        self._verify_all()
        self._cluster.verify_replica(self._cluster.follower())
        return result

    @contextmanager
    def _measure(self, documents: int = 0) -> Iterator[Result]:
        cluster = self._cluster
        machine.evict(cluster.files())
        before = cluster.usage()
        result = Result(time.monotonic(), documents, notes=list(cluster.caveats))

        def record_peaks() -> None:
            result.peak_disk_bytes = max(result.peak_disk_bytes, machine.disk_bytes(cluster.files()))
            memory = sum(map(machine.memory_bytes, cluster.setup.cgroups))
            result.peak_memory_bytes = max(result.peak_memory_bytes, memory)

        self._is_measuring.value = True
        bystander = self._pool.submit(loads.bystander)
        try:
            with _repeat(record_peaks, pause_seconds=1):
                yield result
                result.seconds = time.monotonic() - result.start
                cluster.checkpoint()
                end, after = self._settle(result)
        finally:
            self._is_measuring.value = False
        result.settled_seconds, result.usage = end - result.start, after - before
        result.bystander = [put for put in bystander.result() if put.start <= end or put.failures]
        files = cluster.files()
        result.disk_bytes = machine.disk_bytes(files)
        result.log_bytes = machine.disk_bytes(path for path in files if any(map(path.match, cluster.log_files)))

    def _settle(self, result: Result) -> tuple[float, Counter[str]]:
        """Waits until the cluster stays quiet. Returns the time and the usage at the end of its last busy second."""
        start = end = time.monotonic()
        at_end = current = self._cluster.usage()
        while time.monotonic() - end < self._workload.quiet_seconds:
            time.sleep(1)
            previous, current = current, self._cluster.usage()
            used, nodes = current - previous, self._cluster.setup.nodes
            # Both counts of writes are upper bounds.
            moved = used["read"] + min(used["written"], used["device"] or used["written"])
            if moved > QUIET_BYTES_PER_SECOND * nodes or used["cpu_ms"] > QUIET_CPU_MS_PER_SECOND * nodes:
                end, at_end = time.monotonic(), current
            if end - start > self._workload.settle_seconds_max:
                result.notes.append("**still busy**: the next phase inherits work")
                break
        return end, at_end

    def _restart(self, node: int) -> str:
        start, before = time.monotonic(), self._cluster.usage()
        self._cluster.start(node)
        self._cluster.catch_up(node)
        written = (self._cluster.usage() - before)["written"]
        return f"catch-up: {time.monotonic() - start:.1f} s, {written / 1e6:,.1f} MB written"

    def _sample(self, count: int) -> list[int]:
        return self._random.sample(range(self._workload.documents), count)

    def _overwrite(self, numbers: list[int], load: Callable[[Work], list[Request]] = loads.put) -> list[Request]:
        for number in numbers:
            self._revisions[number] += 1
        return self._distribute(load, numbers)

    def _distribute(self, load: Callable[[Work], list[Request]], numbers: Iterable[int]) -> list[Request]:
        work = [(number, self._revisions[number]) for number in numbers]
        size = max(1, min(500, len(work) // self._workload.clients))
        chunks = (work[at : at + size] for at in range(0, len(work), size))
        return [request for requests in self._pool.map(load, chunks) for request in requests]

    def _verify_all(self) -> None:
        """Checks every key, the contents of the selected orders, and one count from an index."""
        missing = {key(number): number for number in range(len(self._revisions))}
        statuses: Counter[str] = Counter()
        for name, encoded in self._client.scan():
            if (number := missing.pop(name, None)) is None:
                raise BenchmarkError(f"{name} must not exist")
            if number % self._workload.verify_every == 0:
                expect(name, self._client.decode(encoded), order(number, self._revisions[number]))
            statuses[status_and_total(number, self._revisions[number])[0]] += 1
        expect("the number of missing orders", len(missing), 0)
        expect("the count from the index", self._client.count(STATUSES[0]), statuses[STATUSES[0]])


@contextmanager
def _repeat(action: Callable[[], None], pause_seconds: float) -> Iterator[None]:
    """Repeats an action on a thread until the context exits, and propagates its error."""
    stop = threading.Event()

    def loop() -> None:
        action()
        while not stop.wait(pause_seconds):
            action()

    with ThreadPoolExecutor(1) as thread:
        done = thread.submit(loop)
        try:
            yield
        finally:
            stop.set()
        done.result()
