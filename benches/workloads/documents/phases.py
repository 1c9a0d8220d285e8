"""The phases. Each measures one operation with its background work, and then verifies the outcome unmeasured."""

import multiprocessing
import random
import shutil
import threading
import time
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from ctypes import c_bool
from functools import partial
from pathlib import Path

import machine
from hosts import Host
from machine import BenchmarkError, expect
from systems.cluster import Cluster
from systems.krita import Krita

from workloads.documents import loads
from workloads.documents.clients import Client
from workloads.documents.loads import Request, Work
from workloads.documents.orders import STATUSES, key, order, status_and_total
from workloads.documents.report import Result

# A node is quiet below these rates, which allow for the bystander.
QUIET_BYTES_PER_SECOND = 1_000_000
QUIET_CPU_MS_PER_SECOND = 200
# The most single requests of a phase.
REQUESTS_MAX = 100_000
# Krita's only data shard.
SHARD = 1


class Phases:
    """Runs phases on one cluster, and tracks each order's revision. The clients exit when `stack` closes."""

    def __init__(self, cluster: Cluster, client: type[Client], options: Namespace, stack: ExitStack) -> None:
        self._cluster = cluster
        self._options = options
        if isinstance(cluster, Krita):
            # Balancing belongs to no phase. A cluster that was formed with one shard needs balance_cores to split it.
            for name, value in {"balance": 0, "balance_cores": 1, "move_bytes_per_second_max": 0}.items():
                cluster.control("cluster", "set", name, value, "--yes")
        open_client = partial(client, cluster.directory, cluster.hosts[0])
        self._client = open_client()
        self._client.create_schema()
        self._revisions = [0] * options.documents
        self._random = random.Random(0)
        context, processes = multiprocessing.get_context("spawn"), options.clients + 1
        self._is_measuring = context.RawValue(c_bool)
        shared = open_client, self._is_measuring, context.Barrier(processes)
        self._pool = ProcessPoolExecutor(processes, context, loads.connect, shared)
        stack.callback(self._pool.shutdown, cancel_futures=True)
        # The pool starts its processes on demand, which must not happen during a phase.
        list(self._pool.map(loads.get, [[]] * processes))

    def load(self) -> Result:
        """Inserts all orders."""
        with self._measure(self._options.documents) as result:
            result.requests = self._distribute(loads.insert, range(result.documents))
        return result

    def idle(self) -> Result:
        """Runs only the bystander, as a baseline."""
        with self._measure() as result:
            time.sleep(self._options.quiet)
        return result

    def get(self) -> Result:
        """Reads up to a tenth of the orders, each once."""
        numbers = self._sample(min(self._options.documents // 10, REQUESTS_MAX))
        with self._measure(len(numbers)) as result:
            result.requests = self._distribute(loads.get, numbers)
        return result

    def overwrite(self) -> Result:
        """Changes the status of up to a tenth of the orders, one at a time."""
        numbers = self._sample(min(self._options.documents // 10, REQUESTS_MAX))
        with self._measure(len(numbers)) as result:
            result.requests = self._overwrite(numbers)
        self._verify_all()
        return result

    def churn(self) -> Result:
        """Changes the status of half of Krita's orders in batches, which includes the cost of reclaiming space."""
        numbers = self._sample(self._options.documents // 2)
        with self._measure(len(numbers)) as result:
            result.requests = self._overwrite(numbers, loads.insert)
        self._verify_all()
        return result

    def scan(self) -> Result:
        """Reads all orders in key order. Decoding them would measure mostly Python."""
        with self._measure(self._options.documents) as result:
            keys = [name for name, _ in self._client.scan()]
        if keys != sorted(map(key, range(result.documents))):
            raise BenchmarkError("the scan must return every key once, in order")
        return result

    def aggregate(self) -> Result:
        """Sums the totals by status."""
        with self._measure(self._options.documents) as result:
            totals = self._client.totals()
        expected: Counter[str] = Counter()
        for status, total in map(status_and_total, range(result.documents), self._revisions):
            expected[status] += total
        expect("the aggregate", totals, dict(expected))
        return result

    def outage(self) -> Result:
        """Stops a follower of Krita while 2% of the orders change, and lets it catch up."""
        with self._without_follower() as (_, result):
            result.requests = self._overwrite(self._sample(self._options.documents // 50))
        return result

    def rebuild(self) -> Result:
        """Restarts a follower of Krita without its data."""
        with self._without_follower() as (host, result):
            shutil.rmtree(host.data)
        return result

    def split(self) -> Result:
        """Splits Krita's shard."""
        assert isinstance(self._cluster, Krita)
        with self._measure() as result:
            self._cluster.control("shard", "split", SHARD)
        expect("the number of shards", self._cluster.control("cluster", "status")[0]["shards"], 2)
        self._verify_all()
        return result

    def delete(self) -> Result:
        """Deletes all orders."""
        with self._measure(self._options.documents) as result:
            expect("the number of deleted orders", self._client.delete_prefix(), result.documents)
        self._revisions.clear()
        self._verify_all()
        return result

    @contextmanager
    def _measure(self, documents: int = 0) -> Iterator[Result]:
        cluster = self._cluster
        machine.evict(self._files())
        before = cluster.usage()
        result = Result(time.monotonic(), documents)

        def record_peaks() -> None:
            result.peak_disk_bytes = max(result.peak_disk_bytes, machine.disk_bytes(self._files()))
            memory = sum(map(machine.memory_bytes, cluster.memory_cgroups))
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
        files = self._files()
        result.disk_bytes = machine.disk_bytes(files)
        result.log_bytes = machine.disk_bytes(path for path in files if any(map(path.match, cluster.log_files)))

    def _settle(self, result: Result) -> tuple[float, Counter[str]]:
        """Waits until the cluster stays quiet. Returns the time and the usage at the end of its last busy second."""
        start = end = time.monotonic()
        at_end = current = self._cluster.usage()
        while time.monotonic() - end < self._options.quiet:
            time.sleep(1)
            previous, current = current, self._cluster.usage()
            used, nodes = current - previous, self._cluster.setup.nodes
            # Both counts of writes are upper bounds.
            moved = used["read"] + min(used["written"], used["device"] or used["written"])
            if moved > QUIET_BYTES_PER_SECOND * nodes or used["cpu_ms"] > QUIET_CPU_MS_PER_SECOND * nodes:
                end, at_end = time.monotonic(), current
            if end - start > self._options.settle:
                result.notes.append("**still busy**: the next phase inherits work")
                break
        return end, at_end

    @contextmanager
    def _without_follower(self) -> Iterator[tuple[Host, Result]]:
        """Measures from a follower's stop until it has caught up, and then compares the replicas."""
        cluster = self._cluster
        assert isinstance(cluster, Krita)
        host = next(it for it in reversed(cluster.hosts) if not cluster.is_leader(it, SHARD))
        with self._measure() as result:
            cluster.stop(host)
            yield host, result
            start, before = time.monotonic(), cluster.usage()
            cluster.rejoin(host, SHARD)
            written = (cluster.usage() - before)["written"]
            result.notes.append(f"catch-up: {time.monotonic() - start:.1f} s, {written / 1e6:,.1f} MB written")
        cluster.control("verify", "--timeout", "10m")

    def _files(self) -> list[Path]:
        return [path for host in self._cluster.hosts for path in machine.files(host.data)]

    def _sample(self, count: int) -> list[int]:
        return self._random.sample(range(self._options.documents), count)

    def _overwrite(self, numbers: list[int], load: Callable[[Work], list[Request]] = loads.put) -> list[Request]:
        for number in numbers:
            self._revisions[number] += 1
        return self._distribute(load, numbers)

    def _distribute(self, load: Callable[[Work], list[Request]], numbers: Iterable[int]) -> list[Request]:
        work = [(number, self._revisions[number]) for number in numbers]
        size = max(1, min(500, len(work) // self._options.clients))
        chunks = (work[at : at + size] for at in range(0, len(work), size))
        return [request for requests in self._pool.map(load, chunks) for request in requests]

    def _verify_all(self) -> None:
        """Checks every key, the contents of the selected orders, and one count from an index."""
        missing = {key(number): number for number in range(len(self._revisions))}
        statuses: Counter[str] = Counter()
        for name, encoded in self._client.scan():
            if (number := missing.pop(name, None)) is None:
                raise BenchmarkError(f"{name} must not exist")
            if number % self._options.verify_every == 0:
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
