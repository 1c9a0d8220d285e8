"""Launches and inspects Krita. A cluster's directory is also the profile of its clients."""

import json
import re
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from subprocess import Popen
from typing import Any

from hosts import Host
from machine import BenchmarkError, expect, run

from systems import jwts
from systems.cluster import Cluster

MAINTENANCE_SECONDS_MAX = 3600
# Small enough to share the machine with other databases, and large enough for 100,000 keys.
SMALL_CACHES = {
    "memtable_bytes": "64MiB",
    "block_cache_bytes": "32MiB",
    "filter_bytes": "16MiB",
    "value_cache_bytes": "64MiB",
}


class Krita(Cluster):
    """Nodes that share one configuration file. A setting whose value is None keeps its default."""

    name = "krita"
    log_files = ("segment-*",)

    def connection(self) -> list[str]:
        return [f"--profile={self.directory}"]

    def control(self, *arguments: object) -> list[Any]:
        """Runs kritactl, and returns its lines of JSON."""
        return [json.loads(line) for line in run(*self.kritactl("-o", "json", *arguments)).splitlines()]

    def kritactl(self, *arguments: object) -> list[object]:
        """Returns a command line of kritactl."""
        return [self.programs / "kritactl", *self.connection(), *arguments]

    def metric(self, host: Host, name: str) -> dict[str, float]:
        """Returns the values of a metric by their labels."""
        text = self._request(host.endpoint, "GET", "/metrics?detail=shards")
        return {labels: float(value) for labels, value in re.findall(rf"^{name}({{.*}})? (\S+)$", text, re.MULTILINE)}

    def totals(self, host: Host) -> Callable[[str, str], int]:
        """Scrapes a node once. Returns a function that sums a counter's series whose labels contain a text."""
        series = re.findall(r"^(\w+)({.*})? (\S+)$", self._request(host.endpoint, "GET", "/metrics"), re.MULTILINE)

        def total(name: str, label: str) -> int:
            if not (values := [int(value) for it, labels, value in series if it == name and label in labels]):
                raise BenchmarkError(f"cannot find the metric {name} on {host.name}: measure a newer release")
            return sum(values)

        return total

    def is_leader(self, host: Host, shard: int = 0) -> bool:
        """Returns whether a node leads a shard."""
        return self.metric(host, "krita_shard_leader").get(f'{{shard="{shard}"}}') == 1

    def wait_for_leaders(self, share: int) -> None:
        """Waits until each node leads this many shards."""
        self.wait(
            "balanced leaders",
            lambda: all(it.get("shards_led") == share for it in self.control("status")[0]["members"]),
        )

    def terms(self) -> int:
        """Returns the sum of the terms of all Raft groups."""
        nodes = [self.metric(host, "krita_shard_term") for host in self.hosts]
        return int(sum(max(node.get(shard, 0) for node in nodes) for shard in nodes[0]))

    def put(self, host: Host, key: str) -> None:
        """Writes a key over REST, without retries."""
        self._request(host.endpoint, "PUT", f"/v1/kv/{key}", "x")

    def integers(self, prefix: str) -> list[int]:
        """Reads all values under a prefix."""
        lines = run(self.programs / "kritaclient", *self.connection(), "-o", "json", "scan", prefix).splitlines()
        return [int(json.loads(line)["value"]) for line in lines]

    def rejoin(self, host: Host, shard: int) -> None:
        """Starts a stopped node, and waits until it has applied all of a shard's writes that precede the call."""

        def applied(node: Host) -> float:
            return self.metric(node, "krita_shard_applied_index").get(f'{{shard="{shard}"}}', 0)

        goal = max(map(applied, self.processes))
        self.start(host, seconds=MAINTENANCE_SECONDS_MAX)
        self.wait(
            "a node to catch up",
            lambda: self._request(host.endpoint, "GET", "/readyz?caught_up=true") and applied(host) >= goal,
            MAINTENANCE_SECONDS_MAX,
        )

    def start_archiver(self, location: Path) -> Popen[str]:
        """Starts a continuous backup, and waits for its first recovery point."""
        archiver = self.spawn("archiver", *self.kritactl("backup", "continuous", location))
        self.wait_for_archiver(archiver, location)
        return archiver

    def wait_for_archiver(self, archiver: Popen[str], location: Path) -> None:
        """Waits until a continuous backup covers the present."""
        now = time.time()
        self.wait("the archiver", lambda: archiver.poll() or self.recovery_point(location) >= now, 1800)
        expect("the archiver's exit status", archiver.poll(), None)

    def recovery_point(self, location: Path) -> float:
        """Returns the end of the last recovery window in seconds since 1970, or 0 if there is none."""
        return max((int(item.get("to_ms", 0)) for item in self.control("backup", "list", location)), default=0) / 1000

    def _form(self) -> None:
        security = "insecure: true"
        if self.setup.tls:
            self._tls = ssl.create_default_context(cafile=self._generate_certificates() / "ca.crt")
            token = (self.directory / "admin.token").read_text().strip()
            self._headers = {"Authorization": f"Bearer {token}"}
            security = f'token: "{token}"'
        peers = "".join(f'  - address: "{host.endpoint}"\n' for host in self.hosts)
        shared = f"cluster_name: measured\nport: {self.hosts[0].port}\n{security}\npeers:\n{peers}"
        if self.options.jwt:
            if not self.setup.tls:
                raise BenchmarkError("cannot use --jwt without TLS, because no token is checked: add --tls")
            shared += f"jwt_issuers: {json.dumps([jwts.create_issuer(self.directory)])}\n"
        (self.directory / "krita.yaml").write_text(shared)
        # The grant to form a cluster, as `kritad init` writes it.
        (self.directory / "first-start").mkdir(exist_ok=True)
        (self.directory / "first-start/granted").touch()
        super()._form()
        if self.options.jwt:
            binding = [f"--issuer={jwts.ISSUER}", f"--subject={jwts.SUBJECT}", "--manage-tokens"]
            self.control("token", "create", "bench", "--admin=:all:", *binding)
            # Only the clients read this file, because the nodes have the admin token in their configuration.
            (self.directory / "admin.token").write_text(jwts.issue(self.directory))

    def _command(self, host: Host) -> list[object]:
        settings = {"node_id": host.name, "port": host.port, "data_directory": host.data, "cores": self.options.cores}
        if self.setup.network:
            settings["zone"] = host.name
        settings.update(self.setup.settings)
        if self.options.encrypt_at_rest:
            settings["encryption_key_command"] = "echo " + "5a" * 32
        settings.update(option.partition("=")[::2] for option in self.options.set)
        flags = [f"--set={name}={value}" for name, value in settings.items() if value is not None]
        return [self.server, "--config=krita.yaml", *flags]

    def _is_ready(self, host: Host) -> bool:
        # This also waits until a new cluster has raised its feature version.
        return bool(self._request(host.endpoint, "GET", "/readyz"))
