"""Starts and inspects three-node clusters of Krita and etcd."""

import base64
import http.client
import json
import re
import ssl
import subprocess
from abc import ABC, abstractmethod
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

from hosts import BenchmarkError, Host, run, spawn, wait_until

PORT = 8080
ETCD_PEER_PORT = 2380
SHARDS = 6
# These two match krita-bench.
TIMEOUT_SECONDS = 5
ACCOUNTS = "balance/"


@dataclass(frozen=True)
class Setup:
    """What all clusters of a run share."""

    hosts: list[Host]
    programs: Path
    etcd: Path
    cores: int


class Cluster(ABC):
    """A cluster in `directory`, whose processes are killed when `stack` closes."""

    def __init__(self, setup: Setup, directory: Path, stack: ExitStack) -> None:
        self.setup = setup
        self.hosts = setup.hosts
        self.directory = directory
        self.processes: dict[Host, subprocess.Popen[str]] = {}
        self._stack = stack
        self._headers: dict[str, str] = {}

    def start(self, *hosts: Host) -> None:
        """Starts nodes, and waits until the cluster is ready."""
        for host in hosts:
            with (self.directory / f"{host.name}.log").open("a") as log:
                process = spawn(*host.enter, *self._command(host), cwd=self.directory, output=log)
                self.processes[host] = self._stack.enter_context(process)
        wait_until("a healthy cluster with balanced leaders", self._is_ready)

    def kill(self, host: Host) -> None:
        """Sends SIGKILL to a node, and waits for it to exit."""
        self.processes[host].kill()
        self.processes[host].wait()

    def peer_of(self, host: Host) -> Host:
        """Returns another node."""
        return self.hosts[self.hosts.index(host) - 1]

    def leader(self) -> Host:
        """Returns the leader of etcd, or of Krita's shard 0."""
        for host in self.hosts:
            if self._is_leader(host):
                return host
        raise BenchmarkError("cannot find the leader")

    @abstractmethod
    def target(self) -> list[str]:
        """Returns the options that connect krita-bench to this cluster."""

    @abstractmethod
    def put(self, host: Host, key: str) -> None:
        """Writes a key over REST, without retries."""

    @abstractmethod
    def balances(self) -> list[int]:
        """Reads all accounts."""

    @abstractmethod
    def terms(self) -> int:
        """Returns the sum of the terms of all Raft groups."""

    @abstractmethod
    def _command(self, host: Host) -> list[object]: ...

    @abstractmethod
    def _is_ready(self) -> bool: ...

    @abstractmethod
    def _is_leader(self, host: Host) -> bool: ...

    def _connect(self, host: Host) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(host.address, PORT, timeout=TIMEOUT_SECONDS)

    def _request(self, host: Host, method: str, path: str, body: str | None = None) -> str:
        try:
            with closing(self._connect(host)) as connection:
                connection.request(method, path, body, self._headers)
                response = connection.getresponse()
                text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise BenchmarkError(f"cannot {method} {path} on {host.name}: {error}") from error
        if response.status >= 300:
            raise BenchmarkError(f"cannot {method} {path} on {host.name}: {text}")
        return text


class Krita(Cluster):
    """Krita with TLS and the default timeouts."""

    def __init__(self, setup: Setup, directory: Path, stack: ExitStack) -> None:
        super().__init__(setup, directory, stack)
        addresses = ",".join(host.address for host in self.hosts)
        self._run("kritad", "init", "--no-examples", "--hosts", addresses, "--port", PORT)
        self._tls = ssl.create_default_context(cafile=directory / "certs/ca.crt")
        self._headers = {"Authorization": f"Bearer {(directory / 'admin.token').read_text().strip()}"}

    def status(self) -> str:
        """Returns the output of `kritactl status`."""
        return self._run("kritactl", "status", check=False).strip()

    def stop_balancing(self) -> None:
        """Keeps the planner from transferring leaderships by load, which would count as elections."""
        self._run("kritactl", "cluster", "set", "balance", 0)

    def is_evicted(self, host: Host) -> bool | None:
        """Returns whether a node is marked as slow or hung, or None if its release has no such gauge."""
        series = self._metric(host, "krita_node_impaired")
        return any(series.values()) if series else None

    def target(self) -> list[str]:
        return ["--target", "krita"]

    def put(self, host: Host, key: str) -> None:
        self._request(host, "PUT", f"/v1/kv/{key}", "x")

    def balances(self) -> list[int]:
        lines = self._run("kritaclient", "-o", "json", "scan", ACCOUNTS).splitlines()
        return [int(json.loads(line)["value"]) for line in lines]

    def terms(self) -> int:
        nodes = [self._metric(host, "krita_shard_term") for host in self.hosts]
        return int(sum(max(node.get(shard, 0) for node in nodes) for shard in nodes[0]))

    def _command(self, host: Host) -> list[object]:
        settings = {
            "data_directory": self.directory / f"{host.name}-disk/data",
            "cores": self.setup.cores,
            "pin_cpus": "off",
            "shards": SHARDS,
            "segment_bytes": "16MiB",  # Preallocating the default size would dominate the setup time.
        }
        options = [f"--set={name}={value}" for name, value in settings.items()]
        return [self.setup.programs / "kritad", "--config", f"{host.name}/krita.yaml", *options]

    def _is_ready(self) -> bool:
        members = json.loads(self._run("kritactl", "-o", "json", "status"))["members"]
        return all(member.get("shards_led") == SHARDS // len(self.hosts) for member in members)

    def _is_leader(self, host: Host) -> bool:
        return self._metric(host, "krita_shard_leader").get('{shard="0"}') == 1

    def _connect(self, host: Host) -> http.client.HTTPConnection:
        return http.client.HTTPSConnection(host.address, PORT, timeout=TIMEOUT_SECONDS, context=self._tls)

    def _metric(self, host: Host, name: str) -> dict[str, float]:
        text = self._request(host, "GET", "/metrics?detail=shards")
        return {labels: float(value) for labels, value in re.findall(rf"^{name}({{.*}})? (\S+)$", text, re.MULTILINE)}

    def _run(self, program: str, *arguments: object, check: bool = True) -> str:
        return run(self.setup.programs / program, *arguments, cwd=self.directory, check=check)


class Etcd(Cluster):
    """etcd without TLS, and with the default timeouts."""

    def target(self) -> list[str]:
        return ["--target", "etcd", "--endpoints", ",".join(f"{host.address}:{PORT}" for host in self.hosts)]

    def put(self, host: Host, key: str) -> None:
        self._call(host, "kv/put", key=key, value="x")

    def balances(self) -> list[int]:
        found = json.loads(self._call(self.hosts[0], "kv/range", key=ACCOUNTS, range_end=f"{ACCOUNTS}~"))
        return [int(base64.b64decode(pair["value"])) for pair in found.get("kvs", [])]

    def terms(self) -> int:
        return max(int(json.loads(self._call(host, "maintenance/status"))["raftTerm"]) for host in self.hosts)

    def _command(self, host: Host) -> list[object]:
        client = f"http://{host.address}:{PORT}"
        peers = {peer.name: f"http://{peer.address}:{ETCD_PEER_PORT}" for peer in self.hosts}
        settings = {
            "name": host.name,
            "data-dir": f"{host.name}-disk/data",
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peers[host.name],
            "initial-advertise-peer-urls": peers[host.name],
            "initial-cluster": ",".join(f"{name}={url}" for name, url in peers.items()),
            "pre-vote": "true",  # The default since etcd 3.5.
            "quota-backend-bytes": 8 << 30,  # etcd retains every version.
            "logger": "zap",
            "log-level": "error",
        }
        return [self.setup.etcd, *(f"--{name}={value}" for name, value in settings.items())]

    def _is_ready(self) -> bool:
        return all(json.loads(self._request(host, "GET", "/health"))["health"] == "true" for host in self.hosts)

    def _is_leader(self, host: Host) -> bool:
        return "\netcd_server_is_leader 1\n" in self._request(host, "GET", "/metrics")

    def _call(self, host: Host, method: str, **fields: str) -> str:
        body = {name: base64.b64encode(value.encode()).decode() for name, value in fields.items()}
        return self._request(host, "POST", f"/v3/{method}", json.dumps(body))
