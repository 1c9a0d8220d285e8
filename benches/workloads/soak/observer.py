"""The threads that observe a soak test: one samples the use of resources, and one lists orders."""

import json
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import asdict
from pathlib import Path

import machine
from hosts import Host
from machine import BenchmarkError

from workloads.soak import shop
from workloads.soak.site import Site
from workloads.soak.verdict import Sample, Usage

SAMPLES_MAX = 720


class Observer:
    """Observes a site from now until the scheduled end of its checkouts, or until the stack closes."""

    def __init__(self, site: Site, stack: ExitStack, checkouts: shop.OpenLoop, listing_rate: float) -> None:
        self.samples: list[Sample] = []
        # The time of each listing, and whether it was served.
        self.listings: list[tuple[float, bool]] = []
        self._site = site
        self._checkouts = checkouts
        self._chance = random.Random(site.options.seed)
        self._start = time.monotonic() - len(checkouts.per_second)
        self._seconds = site.options.minutes * 60
        self._stop = threading.Event()
        threads = stack.enter_context(ThreadPoolExecutor(2))
        stack.callback(self._stop.set)
        self._tasks = [
            threads.submit(self._repeat, self._sample, max(2, self._seconds // SAMPLES_MAX)),
            threads.submit(self._repeat, self._list, 1 / listing_rate),
        ]

    def now(self) -> float:
        """Returns the seconds since the first checkout."""
        return time.monotonic() - self._start

    def check(self) -> None:
        """Raises the error of a thread that has failed."""
        for task in self._tasks:
            if task.done():
                task.result()

    def _repeat(self, action: Callable[[], None], interval: float) -> None:
        # The turns are halfway between two progress lines, so that each sample counts the same number of those.
        while not self._stop.wait((0.5 - self.now()) % interval) and self.now() < self._seconds:
            action()

    def _list(self) -> None:
        user = self._chance.randrange(shop.users(self._site.options.cache_mib))
        self.listings.append((self.now(), shop.list_orders(self._site, self._chance.choice(self._site.hosts), user)))

    def _sample(self) -> None:
        archiver_bytes = 0
        with suppress(FileNotFoundError, ProcessLookupError):
            archiver_bytes = machine.peak_memory_bytes(self._site.archiver.pid)
        sample = Sample(self.now(), sum(self._checkouts.per_second), archiver_bytes, {}, machine.idle_seconds())
        metrics = {}
        for host, process in list(self._site.processes.items()):
            # A node that is down does not respond. One that is starting or runs the older release may lack metrics.
            with suppress(BenchmarkError, KeyError):
                metrics[host.name] = self._site.metrics(host)
                sample.nodes[host.name] = _usage(host, process.pid, metrics[host.name])
        self.samples.append(sample)
        append(self._site.options.output / "samples.jsonl", {**asdict(sample), "metrics": metrics})


def append(path: Path, record: object) -> None:
    """Adds a line of JSON to a file at once, so that a run that fails leaves its evidence."""
    with path.open("a") as file:
        print(json.dumps(record), file=file)


def _usage(host: Host, pid: int, metrics: dict[str, float]) -> Usage:
    run_written_bytes = metrics["krita_index_written_bytes_total"]
    padding_bytes = metrics["krita_log_padding_bytes_total"]
    return Usage(
        cpu_seconds=metrics["process_cpu_seconds_total"],
        run_written_bytes=run_written_bytes,
        other_written_bytes=machine.usage(pid)["written"] - run_written_bytes - padding_bytes,
        resident_bytes=metrics["process_resident_memory_bytes"],
        block_index_bytes=metrics['krita_index_memory_bytes{part="block_indexes"}'],
        disk_bytes=machine.disk_bytes(machine.files(host.data)),
        run_bytes=metrics["krita_index_run_bytes"],
        history_bytes=metrics["krita_history_bytes"],
    )
