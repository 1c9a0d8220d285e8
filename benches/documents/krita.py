"""Krita with TLS, one core per node and one shard."""

import json
import ssl
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from kritaclient import F, KritaClient, KritaError
from machine import run
from orders import INDEXES, PREFIX, Order, encode
from system import HOST, MAINTENANCE_SECONDS_MAX, Client, Cluster, Setup

MIGRATION_FEATURE_VERSION = 21
BULK_TIMEOUT_SECONDS = 120


class NativeClient(Client):
    """Single-key requests have the default timeout, so they fail when an application's would."""

    error = KritaError

    def __init__(self, setup: Setup) -> None:
        self._client = KritaClient(profile=setup.directory)

    def insert(self, documents: dict[str, Order]) -> None:
        self._client.put_many({key: encode(order) for key, order in documents.items()}, timeout=BULK_TIMEOUT_SECONDS)

    def put(self, key: str, document: Order) -> None:
        self._client.put(key, encode(document))

    def put_unrelated(self, value: int) -> None:
        self._client.put("bystander", str(value))

    def get(self, key: str) -> object:
        return self._client.get(key)

    def scan(self) -> Iterator[tuple[str, object]]:
        return ((str(key), value) for key, value in self._client.scan(PREFIX, timeout=BULK_TIMEOUT_SECONDS))

    def totals(self) -> dict[str, int]:
        groups = self._client.aggregate(PREFIX, group_by="status", sum="total", timeout=BULK_TIMEOUT_SECONDS)
        return {group.key["status"]: int(group.sum["total"]) for group in groups}

    def count(self, status: str) -> int:
        return self._client.count(PREFIX, where=F("status") == status, index="by_status", timeout=BULK_TIMEOUT_SECONDS)

    def delete_prefix(self) -> int:
        return self._client.delete_prefix(PREFIX, timeout=BULK_TIMEOUT_SECONDS)


class Krita(Cluster):
    """Scrubbing and balancing are off, because their work belongs to no phase."""

    client = NativeClient
    log_files = ("segment-*",)

    def create(self) -> None:
        options = ["--no-examples", "--nodes", self.setup.nodes, "--port", self.setup.port]
        run(self.setup.programs / "kritad", "init", *options, cwd=self.setup.directory)
        for node in self.nodes:
            self.start(node)
        self._wait("a healthy cluster", lambda: all(self._get(node, "/readyz") for node in self.nodes))
        # A cluster that was formed with one shard cannot split it without balance_cores.
        for name, value in {"balance": 0, "balance_cores": 1, "move_bytes_per_second_max": 0}.items():
            self._control("cluster", "set", name, value)
        with KritaClient(profile=self.setup.directory) as client:
            for name, fields in INDEXES.items():
                client.create_index(name, prefix=PREFIX, fields=fields)
                client.wait_for_index(name, timeout=BULK_TIMEOUT_SECONDS)

    def catch_up(self, node: int) -> None:
        applied = 'krita_shard_applied_index{shard="1"}'
        goal = max(self._metrics(peer)[applied] for peer in self.nodes if peer != node)
        self._wait(
            "a node to catch up",
            lambda: self._get(node, "/readyz?caught_up=true") and self._metrics(node).get(applied, 0) >= goal,
            MAINTENANCE_SECONDS_MAX,
        )

    def verify_replica(self, node: int) -> None:
        self._control("verify", "--timeout", "10m")

    def checkpoint(self) -> None:
        """Does nothing: Krita has no dirty pages, and no command that only flushes its memtables."""

    def follower(self) -> int:
        return max(node for node in self.nodes if not self._metrics(node)['krita_shard_leader{shard="1"}'])

    def split(self) -> None:
        """Splits the shard, and waits for the job."""
        self._control("shard", "split", 1)

    def status(self, field: str) -> int:
        """Returns a number from `kritactl cluster status`."""
        return int(json.loads(self._control("cluster", "status"))[field])

    def upgrade(self, node: int, programs: Path) -> None:
        """Performs one step of a rolling upgrade."""
        self._wait("a node to be safe to stop", lambda: self._control("node", "may-stop", f"node{node + 1}"))
        self.stop(node)
        self.setup = replace(self.setup, programs=programs)
        self.start(node)
        self.catch_up(node)

    def wait_for_migration(self) -> None:
        """Waits until the cluster has enabled the new disk format, and all nodes have converted their data."""
        version = MIGRATION_FEATURE_VERSION
        self._wait(f"feature version {version}", lambda: self.status("feature_version") >= version)
        pending: list[float] = []

        def is_done() -> bool:
            pending.append(sum(self._metrics(node)["krita_migration_pending_bytes"] for node in self.nodes))
            # A single 0 could come from nodes that have yet to apply the feature version.
            return pending[-10:] == [0] * 10

        self._wait("the migration", is_done, MAINTENANCE_SECONDS_MAX)

    def _command(self, node: int) -> list[object]:
        caches = [
            f"{name}_bytes={self.setup.cache_mib * 1024 // 3}KiB" for name in ("memtable", "block_cache", "value_cache")
        ]
        fixed = [
            f"data_directory={self._data(node)}",
            "cores=1",
            "shards=1",
            "pin_cpus=off",
            "scrub_bytes_per_second=0",
        ]
        options = {option.partition("=")[0]: f"--set={option}" for option in fixed + caches + self.setup.krita_options}
        config = f"node{node + 1}/krita.yaml" if self.setup.nodes > 1 else "krita.yaml"
        return [self.setup.programs / "kritad", "--config", config, *options.values()]

    def _control(self, *arguments: object) -> str:
        return run(self.setup.programs / "kritactl", "-o", "json", *arguments, cwd=self.setup.directory)

    def _get(self, node: int, path: str) -> str:
        headers = {"Authorization": f"Bearer {(self.setup.directory / 'admin.token').read_text().strip()}"}
        request = urllib.request.Request(f"https://{HOST}:{self.setup.port + node}{path}", headers=headers)
        tls = ssl.create_default_context(cafile=self.setup.directory / "certs/ca.crt")
        with urllib.request.urlopen(request, timeout=30, context=tls) as response:
            return str(response.read(), "utf-8")

    def _metrics(self, node: int) -> dict[str, float]:
        lines = self._get(node, "/metrics?detail=shards").splitlines()
        return {
            name: float(value) for name, value in (line.rsplit(" ", 1) for line in lines if line.startswith("krita_"))
        }
