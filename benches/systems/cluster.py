"""What all launchers share: a cluster's directory, ports, processes and resource limits."""

import http.client
import itertools
import os
import shutil
import signal
import socket
import ssl
import tempfile
from abc import ABC, abstractmethod
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import Popen
from typing import TypeVar

import hosts
import machine
from delays import DelayedNetwork
from hosts import Host
from machine import BenchmarkError, wait_until
from options import krita_programs, server_program

# The timeout of an HTTP request. It matches krita-bench.
TIMEOUT_SECONDS = 5
PORTS_PER_CLUSTER = 20

System = TypeVar("System", bound="Cluster")
# The first ports of the running clusters.
_reserved_ports: set[int] = set()


@dataclass(frozen=True)
class Setup:
    """What a workload requires of a cluster. `settings` have the system's own names; the rest applies to any system."""

    nodes: int = 3
    # TLS and authentication, on Krita and PostgreSQL.
    tls: bool = False
    settings: Mapping[str, object] = field(default_factory=dict)
    # A network namespace for each node, or a loop device. Both require `hosts.isolate`.
    own_networks: bool = False
    own_disks: bool = False
    # Puts each node in a zone of its own on this network, instead of `own_networks`.
    network: DelayedNetwork | None = None
    # Each node's memory limit, page cache included; 0 for none.
    memory_bytes: int = 0
    # Each node's CPU quota, in percent of one CPU; 0 for none.
    cpu_percent: int = 0


class Cluster(ABC):
    """The servers of one system. Get one from `launch`."""

    name: str
    # The patterns of the files of the WAL and the replication log.
    log_files: tuple[str, ...] = ()
    # Ends a node and its children at once.
    _kill_signal = signal.SIGKILL

    def __init__(self, options: Namespace, setup: Setup, stack: ExitStack) -> None:
        assert setup.nodes <= hosts.NODES_MAX
        self.options = options
        self.setup = setup
        self.server = server_program(options, self.name)
        self.programs = krita_programs(options)
        temporary = tempfile.TemporaryDirectory(prefix=f"bench-{self.name}-", dir=options.directory.resolve())
        self.directory = Path(stack.enter_context(temporary))
        self.processes: dict[Host, Popen[str]] = {}
        self.memory_cgroups: list[Path] = []
        self._cpu_cgroups: list[Path] = []
        self._stack = stack
        self._stopped_usage: Counter[str] = Counter()
        self._headers: dict[str, str] = {}
        self._tls: ssl.SSLContext | None = None
        port = next(it for it in itertools.count(options.base_port, PORTS_PER_CLUSTER) if it not in _reserved_ports)
        _reserved_ports.add(port)
        stack.callback(_reserved_ports.remove, port)
        self.hosts = [self._add_host(f"node{node + 1}", port + node) for node in range(setup.nodes)]

    def start(self, *stopped: Host, seconds: float = 120) -> None:
        """Starts nodes, and waits until they are ready."""
        for host in stopped:
            self.processes[host] = self.spawn(host.name, *host.enter, *self._command(host))
        self.wait(f"{self.name} to become ready", lambda: all(map(self._is_ready, stopped)), seconds)

    def spawn(self, log_name: str, *command: object) -> Popen[str]:
        """Runs a process in the cluster's directory, at most until the cluster ends."""
        with (self.directory / f"{log_name}.log").open("a") as log:
            process = machine.spawn(*command, stop=self._kill_signal, cwd=self.directory, stdout=log, stderr=log)
            return self._stack.enter_context(process)

    def stop(self, host: Host) -> int:
        """Shuts a node down, and returns its exit status. Its counters are read last, to include the shutdown."""
        process = self.processes.pop(host)
        process.terminate()
        wait_until("a shutdown", lambda: os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG), 300)
        self._stopped_usage += machine.usage(process.pid)
        return process.wait()

    def kill(self, host: Host) -> None:
        """Crashes a node, and waits for it to exit."""
        self.processes[host].send_signal(self._kill_signal)
        self.processes[host].wait()

    def exited(self) -> list[Host]:
        """Returns the nodes that have crashed or were killed."""
        return [host for host, process in self.processes.items() if process.poll() is not None]

    def check_running(self) -> None:
        """Fails if a node has exited, and quotes the end of its log."""
        for host in self.exited():
            tail = (self.directory / f"{host.name}.log").read_text(errors="replace")[-1000:]
            raise BenchmarkError(f"{self.name}'s {host.name} exited with {self.processes[host].returncode}: {tail}")

    def wait(self, what: str, condition: Callable[[], object], seconds: float = 120) -> None:
        """Polls until the condition holds. Fails as soon as a node exits."""
        wait_until(what, lambda: self.exited() or condition(), seconds)
        self.check_running()

    def pids(self) -> list[int]:
        """Returns the process IDs of the nodes."""
        return [process.pid for process in self.processes.values()]

    def usage(self) -> Counter[str]:
        """Returns the resource usage of all nodes so far, and the bytes written to their `device`."""
        self.check_running()
        device = Counter(device=machine.device_written_bytes(self.directory))
        return self._stopped_usage + machine.usage(*self.pids()) + device

    def lift_cpu_quotas(self) -> None:
        """Lets the nodes use all CPU time, for work that is not measured."""
        for group in self._cpu_cgroups:
            machine.set_cpu_quota(group, 0)

    def restore_cpu_quotas(self) -> None:
        """Enforces the setup's quota again, if it has one."""
        for group in self._cpu_cgroups:
            machine.set_cpu_quota(group, self.setup.cpu_percent)

    def connection(self) -> list[str]:
        """Returns the options that connect a load generator to this cluster."""
        tls = [f"--ca={self.directory}/certs/ca.crt"] if self.setup.tls else []
        return [f"--target={self.name}", f"--endpoints={','.join(host.endpoint for host in self.hosts)}", *tls]

    def checkpoint(self) -> None:  # noqa: B027 (only PostgreSQL has dirty pages)
        """Writes dirty pages, so that the workload that changed them pays for them."""

    def _form(self) -> None:
        """Starts all nodes for the first time."""
        self.start(*self.hosts)

    @abstractmethod
    def _command(self, host: Host) -> list[object]: ...

    @abstractmethod
    def _is_ready(self, host: Host) -> bool: ...

    def _add_host(self, name: str, port: int) -> Host:
        """Gives a node its share of the machine. A limit that is applied here holds for every system."""
        host = Host(name, "127.0.0.1", port, self.directory / name / "data")
        # Otherwise a workload could write to a server that is not its own. A killed node releases its port late.
        wait_until(f"port {port} to be free; try another --base-port", lambda: _can_bind(host), seconds=5)
        host.data.parent.mkdir()
        if self.setup.network:
            host = self._stack.enter_context(self.setup.network.attach(host))
        elif self.setup.own_networks:
            host = self._stack.enter_context(hosts.namespace(host))
        if self.setup.own_disks:
            self._stack.enter_context(hosts.disk(host.data.parent))
        groups = self._stack.enter_context(machine.cgroups(str(port), self.setup.memory_bytes, self.setup.cpu_percent))
        if self.setup.memory_bytes:
            self.memory_cgroups.append(groups[0])
        if self.setup.cpu_percent:
            self._cpu_cgroups.append(groups[-1])
        for group in groups:
            host = host.in_cgroup(group)
        return host

    def _generate_certificates(self) -> Path:
        """Returns a directory with `ca.crt`, and with the `node.crt` and `node.key` that all nodes share."""
        names = sorted({f"--host={host.address}" for host in self.hosts})
        init = [self.programs / "kritad", "init", "--no-examples", "--port", self.hosts[0].port]
        machine.run(*init, *names, cwd=self.directory)
        return self.directory / "certs"

    def _flags(self, defaults: Mapping[str, object]) -> list[str]:
        return [f"--{name}={value}" for name, value in {**defaults, **self.setup.settings}.items()]

    def _request(self, endpoint: str, method: str, path: str, body: str | None = None) -> str:
        connection = http.client.HTTPConnection(endpoint, timeout=TIMEOUT_SECONDS)
        if self._tls:
            connection = http.client.HTTPSConnection(endpoint, timeout=TIMEOUT_SECONDS, context=self._tls)
        try:
            with closing(connection):
                connection.request(method, path, body, self._headers)
                response = connection.getresponse()
                text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise BenchmarkError(f"cannot {method} {path} on {endpoint}: {error}") from error
        if response.status >= 300:
            raise BenchmarkError(f"cannot {method} {path} on {endpoint}: {text}")
        return text


@contextmanager
def launch(system: type[System], options: Namespace, setup: Setup) -> Iterator[System]:
    """Runs a new cluster, and then removes its processes, cgroups and files."""
    with ExitStack() as stack:
        cluster = system(options, setup, stack)
        try:
            cluster.lift_cpu_quotas()
            cluster._form()
            cluster.restore_cpu_quotas()
            yield cluster
        finally:
            if options.logs:
                options.logs.mkdir(parents=True, exist_ok=True)
                for log in cluster.directory.glob("*.log"):
                    shutil.copy(log, options.logs / f"{cluster.directory.name}-{log.name}")


def _can_bind(host: Host) -> bool:
    with socket.create_server((host.address, host.port)):
        return True
