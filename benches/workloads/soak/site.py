"""The cluster and the archiver of a soak test, and the operations and faults that they undergo."""

import json
import os
import random
import re
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import Popen
from typing import Any

import machine
from hosts import Host
from machine import BenchmarkError, expect
from options import krita_programs
from systems.cluster import Setup, launch
from systems.krita import Krita

from workloads.soak import plan
from workloads.soak.plan import NODES, Event, Kind
from workloads.soak.verdict import MIB, SEGMENT_MIB

RECOVERY_SECONDS_MAX = 900
SECTOR_BYTES = 512
# In a run file of this size, the first half holds only data blocks.
RUN_BYTES_MIN = 64 << 10
CORRUPTION_ATTEMPTS_MAX = 5
DETECTED = "krita_storage_damages_total"
REPAIRED = "krita_storage_ranges_repaired_total"


class Site(Krita):
    """Get one from `open_site`. Other threads may only call `metrics` and `query`, and read attributes."""

    archiver: Popen[str]
    _archive: Path

    def metrics(self, host: Host) -> dict[str, float]:
        """Returns a node's metrics by their names with labels, except for the buckets of histograms."""
        text = self._request(host.endpoint, "GET", "/metrics?detail=shards")
        lines = re.findall(r"^(\w.*) (\S+)$", text, re.MULTILINE)
        return {name: float(value) for name, value in lines if "_bucket{" not in name}

    def query(self, host: Host, **body: object) -> dict[str, Any]:
        """Returns one page of a query over REST, without retries."""
        return dict(json.loads(self._request(host.endpoint, "POST", "/v1/query", json.dumps(body))))

    def feature_version(self) -> int:
        """Returns the cluster's feature version."""
        return int(self.control("cluster", "status")[0]["feature_version"])

    def kritaclient(self, *arguments: object) -> list[object]:
        """Returns a command line of kritaclient that prints JSON."""
        return [self.programs / "kritaclient", *self.connection(), "--timeout=2m", "-o", "json", *arguments]

    def archive_to(self, location: Path) -> None:
        """Starts the archiver of the nodes' release, and waits until it has caught up."""
        self._archive = location
        # The history must reach its full size well before the calm stage.
        minutes = max(1, self.options.minutes // 10)
        self.control("cluster", "set", "history_retain_ms", f"{minutes}m", "--yes")
        words = ["backup", "continuous", location, f"--max-outage={minutes}m"]
        self.archiver = self.spawn("archiver", self.server.with_name("kritactl"), *self.connection(), *words)
        self.wait_for_archiver(self.archiver, location)

    def close_archive(self) -> None:
        """Stops the archiver once it has all changes. Fails if the archive has a gap."""
        self.wait_for_archiver(self.archiver, self._archive)
        self._kill_archiver()
        windows = [item for item in self.control("backup", "list", self._archive) if "to_ms" in item]
        expect("the number of recovery windows", len(windows), 1)

    def undergo(self, event: Event) -> str:
        """Performs an event, waits for the recovery, and returns details for the report."""
        host = self.hosts[event.node]
        match event.kind:
            case Kind.UPGRADE:
                self._wait_for_command(*self.kritactl("node", "may-stop", host.name))
                expect(f"the exit status of {host.name}", self.stop(host), 0)
                # This affects only the nodes that start from now on. The older release has run without encryption.
                self.server = self.programs / "kritad"
                self.options.encrypt_at_rest = True
                self._restart(host)
                return host.name
            case Kind.ENCRYPT:
                self._kill_archiver()
                self.archive_to(self._archive)
                self.control("compact", "--erase", "--older-than=100y", "--keep-watches")
                self.wait("complete encryption", lambda: all(map(self._is_encrypted, self.hosts)))
                return "no plaintext remains"
            case Kind.SPIKE:
                # It is part of the load generator's schedule.
                return f"{event.factor} times the rate for {event.seconds} s"
            case Kind.KILL:
                self.kill(host)
                time.sleep(event.seconds)
                self._restart(host)
                return f"{host.name}, down for {event.seconds} s"
            case Kind.KILL_ARCHIVER:
                self._kill_archiver()
                time.sleep(event.seconds)
                self.archive_to(self._archive)
                return f"down for {event.seconds} s"
            case Kind.CORRUPT:
                return self._corrupt(host, random.Random(f"{self.options.seed} {event.second}"))

    def verify(self) -> None:
        """Fails unless all files are intact and encrypted, the replicas are equal, and the indexes are complete."""
        for host in self.hosts:
            expect(f"the number of corruptions on {host.name}", self._scrub(host), 0)
            expect(f"whether {host.name} is encrypted", self._is_encrypted(host), True)
        self.control("verify")
        for host in self.hosts:
            expect(f"the divergences on {host.name}", self.metrics(host)["krita_storage_divergences_total"], 0)

    def _form(self) -> None:
        super()._form()
        self._headers["Content-Type"] = "application/json"

    def _command(self, host: Host) -> list[object]:
        # Some kernels pack threads that often sleep onto one CPU, where they queue while the other CPUs are idle.
        cpus = plan.cpus(sorted(os.sched_getaffinity(0)), self.hosts.index(host), self.options.cores)
        return [*super()._command(host), f"--pin-cpus={','.join(map(str, cpus))}"]

    def _restart(self, host: Host) -> None:
        self.start(host, seconds=RECOVERY_SECONDS_MAX)
        ready = "/readyz?caught_up=true"
        self.wait(f"{host.name} to catch up", lambda: self._request(host.endpoint, "GET", ready), RECOVERY_SECONDS_MAX)
        self._wait_for_command(*self.kritaclient("health-check", "--all"))

    def _wait_for_command(self, *command: object) -> None:
        def succeeds() -> bool:
            time.sleep(1)  # Each attempt costs TLS handshakes, which a node with a small quota notices.
            machine.run(*command)
            return True

        self.wait("a healthy cluster", succeeds, RECOVERY_SECONDS_MAX)

    def _kill_archiver(self) -> None:
        expect("the archiver's exit status", self.archiver.poll(), None)
        self.archiver.kill()
        self.archiver.wait()

    def _is_encrypted(self, host: Host) -> bool:
        metrics = self.metrics(host)
        plaintext_bytes = metrics['krita_encryption_remaining_bytes{state="plaintext"}']
        return metrics["krita_encryption_data_key"] > 0 and plaintext_bytes == 0

    def _count(self, host: Host, name: str) -> float:
        """Reads a counter, with retries: an overloaded node may close a new connection."""
        metrics: dict[str, float] = {}

        def read() -> bool:
            metrics.update(self.metrics(host))
            return True

        self.wait(f"the metrics of {host.name}", read)
        return metrics[name]

    def _scrub(self, host: Host) -> float:
        """Lets a node verify all its files, and returns the number of corruptions that it detects meanwhile."""
        detected = self._count(host, DETECTED)
        # Each core has one log.
        goal = self._count(host, "krita_scrub_passes_total") + self.options.cores
        self._wait_for_command(*self.kritactl(f"--host={host.endpoint}", "scrub"))
        self.wait("a scrub", lambda: self.metrics(host)["krita_scrub_passes_total"] >= goal, RECOVERY_SECONDS_MAX)
        return self._count(host, DETECTED) - detected

    def _corrupt(self, host: Host, chance: random.Random) -> str:
        detected = self._count(host, DETECTED)
        repaired = self._count(host, REPAIRED)
        for _ in range(CORRUPTION_ATTEMPTS_MAX):
            path = _overwrite_sector(host, chance)
            self._scrub(host)
            if self._count(host, DETECTED) > detected:
                break
            # Only a block that is already obsolete may go unnoticed, and then its file must disappear.
            self._wait_for_rise(host, DETECTED, detected, path)
        expect(f"whether {host.name} has detected a corrupt block", self._count(host, DETECTED) > detected, True)
        # A Raft snapshot replaces the file instead of repairing a range.
        self._wait_for_rise(host, REPAIRED, repaired, path)
        self._wait_for_command(*self.kritaclient("health-check", "--all"))
        self.wait(f"a clean scrub of {path}", lambda: self._scrub(host) == 0, RECOVERY_SECONDS_MAX)
        return f"{host.name}, {path.name}: detected, ranges repaired: {self._count(host, REPAIRED) - repaired:.0f}"

    def _wait_for_rise(self, host: Host, counter: str, before: float, path: Path) -> None:
        what = f"{counter} to rise, or the deletion of {path}"
        self.wait(what, lambda: self.metrics(host)[counter] > before or not path.exists(), RECOVERY_SECONDS_MAX)


@contextmanager
def open_site(options: Namespace, older: Path | None = None) -> Iterator[Site]:
    """Runs an encrypted cluster, or an unencrypted one with the programs in `older`. Its CPU quotas start lifted."""
    eighth = options.cache_mib * MIB // 8
    settings = {
        "memtable_bytes": 3 * eighth,
        "block_cache_bytes": 3 * eighth,
        "filter_bytes": 2 * eighth,
        "value_cache_bytes": 0,  # The shop has no value that is large enough for this cache.
        # The log must reach its full size early, even at a low rate.
        "segment_bytes": SEGMENT_MIB * MIB,
        "checkpoint_after_bytes": 4 * SEGMENT_MIB * MIB,
        "scrub_bytes_per_second": "64MiB",
    }
    own = Namespace(**{**vars(options), "programs": older or options.programs, "encrypt_at_rest": not older})
    with launch(Site, own, Setup(NODES, tls=True, settings=settings, cpu_percent=options.cpu)) as site:
        site.programs = krita_programs(options)
        site.lift_cpu_quotas()
        yield site


def _overwrite_sector(host: Host, chance: random.Random) -> Path:
    """Corrupts a data block of a running node, and returns its file."""
    paths = sorted(host.data.glob("log-*/run-*"))
    for path in chance.sample(paths, len(paths)):
        with suppress(FileNotFoundError), path.open("r+b", buffering=0) as file:
            status = os.fstat(file.fileno())
            # The node may still be writing a recent file.
            if status.st_size >= RUN_BYTES_MIN and status.st_mtime < time.time() - 5:
                file.seek(chance.randrange(status.st_size // 2 // SECTOR_BYTES) * SECTOR_BYTES)
                file.write(chance.randbytes(SECTOR_BYTES))
                os.fsync(file.fileno())
                return path
    raise BenchmarkError(f"cannot corrupt a block: {host.name} has no finished run file; raise --minutes")
