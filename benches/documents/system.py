"""What the benchmark needs from a database: a client, and a cluster of processes on loopback."""

import json
import os
import shutil
import signal
import socket
import subprocess
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import machine
from machine import BenchmarkError
from orders import Order

HOST = "127.0.0.1"
MAINTENANCE_SECONDS_MAX = 3600
# A very small cache, which MongoDB does not support, multiplies the CPU time of its writes.
MONGODB_CACHE_MIB_MIN = 128


@dataclass(frozen=True)
class Setup:
    """The parameters of one cluster. Nodes are numbered from 0; `cgroups` has one per node, or is empty."""

    programs: Path
    directory: Path
    nodes: int
    port: int
    cache_mib: int
    cgroups: list[Path]
    krita_options: list[str]


class Client(ABC):
    """A connection. A write returns once it is durable on a majority; a failed request raises `error`."""

    error: type[Exception]

    @abstractmethod
    def __init__(self, setup: Setup) -> None: ...

    @abstractmethod
    def insert(self, documents: dict[str, Order]) -> None:
        """Writes a batch of new orders."""

    @abstractmethod
    def put(self, key: str, document: Order) -> None:
        """Replaces an order."""

    @abstractmethod
    def put_unrelated(self, value: int) -> None:
        """Writes the bystander's key, which no index covers."""

    @abstractmethod
    def get(self, key: str) -> object:
        """Returns an encoded order, or None."""

    @abstractmethod
    def scan(self) -> Iterator[tuple[str, object]]:
        """Yields all keys and encoded orders, in key order."""

    @abstractmethod
    def totals(self) -> dict[str, int]:
        """Sums the orders' totals by status, on the server."""

    @abstractmethod
    def count(self, status: str) -> int:
        """Counts the orders with a status, which an index covers."""

    @abstractmethod
    def delete_prefix(self) -> int:
        """Deletes all orders by their key range, and returns their number."""

    def decode(self, encoded: Any) -> Order:  # noqa: ANN401 (each driver has its own type)
        """Decodes a result of `get` or `scan`."""
        return dict(json.loads(encoded))


class Cluster(ABC):
    """The servers of one system. `log_files` has the patterns of its WAL and replication log."""

    client: type[Client]
    log_files: tuple[str, ...]
    _stop_signal = signal.SIGTERM

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.nodes = range(setup.nodes)
        self.caveats: list[str] = []  # Printed with every result.
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._stopped_usage: Counter[str] = Counter()

    @abstractmethod
    def create(self) -> None:
        """Starts all nodes, and creates the indexes."""

    @abstractmethod
    def catch_up(self, node: int) -> None:
        """Waits until a node has applied all writes that precede the call."""

    @abstractmethod
    def verify_replica(self, node: int) -> None:
        """Compares a node's data with the leader's."""

    @abstractmethod
    def checkpoint(self) -> None:
        """Writes dirty pages, so that the phase that changed them pays for them."""

    def follower(self) -> int:
        """Returns a node that is not the leader."""
        return self.nodes[-1]

    def start(self, node: int) -> None:
        """Starts a node, without waiting for it."""
        # Otherwise the benchmark could write to a server that is not its own.
        socket.create_server((HOST, self.setup.port + node)).close()
        command = ["setpriv", "--pdeathsig=KILL", *map(str, self._command(node))]
        if self.setup.cgroups:
            command = ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(self.setup.cgroups[node]), *command]
        with (self.setup.directory / f"node{node + 1}.log").open("a") as log:
            self._processes[node] = subprocess.Popen(command, cwd=self.setup.directory, stdout=log, stderr=log)

    def stop(self, node: int) -> None:
        """Shuts a node down cleanly. Its counters are read before it is reaped, so they include the shutdown."""
        process = self._processes[node]
        process.send_signal(self._stop_signal)
        flags = os.WEXITED | os.WNOWAIT | os.WNOHANG
        machine.wait_until("a shutdown", lambda: os.waitid(os.P_PID, process.pid, flags), 300)
        self._stopped_usage += machine.usage(process.pid)
        self._processes.pop(node).wait()

    def erase(self, node: int) -> None:
        """Deletes the data of a stopped node."""
        shutil.rmtree(self._data(node))

    def close(self) -> None:
        """Kills all nodes."""
        for process in self._processes.values():
            process.kill()
            process.wait()

    def check_running(self) -> None:
        """Fails if a node has exited unexpectedly."""
        for node, process in self._processes.items():
            if (code := process.poll()) is not None:
                advice = "raise --headroom if it ran out of memory" if code == -signal.SIGKILL else "see --logs"
                raise BenchmarkError(f"node{node + 1} exited with {code}: {advice}")

    def usage(self) -> Counter[str]:
        """Returns the resource usage of all nodes so far, and the bytes written to their `device`."""
        self.check_running()
        running = machine.usage(*(process.pid for process in self._processes.values()))
        return self._stopped_usage + running + Counter(device=machine.device_written_bytes(self.setup.directory))

    def files(self) -> list[Path]:
        """Lists the data files of all nodes."""
        return [path for node in self.nodes for path in machine.files(self._data(node))]

    @abstractmethod
    def _command(self, node: int) -> list[object]: ...

    def _data(self, node: int) -> Path:
        return self.setup.directory / f"data{node + 1}"

    def _wait(self, what: str, condition: Callable[[], object], seconds: float = 120) -> None:
        """Polls until the condition holds. A failed request counts as "not yet"."""

        def holds() -> object:
            self.check_running()
            try:
                return condition()
            except (BenchmarkError, OSError, self.client.error):
                return False

        machine.wait_until(what, holds, seconds)
