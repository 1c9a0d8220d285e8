"""A network with real delay: every host has a TUN device, and a thread relays each IP packet when it is due.

Unlike `tc netem`, this needs no kernel module. It carries some thousands of packets per second, which suits workloads
that wait for round trips. `DelayedNetwork.observe` shows whether the relay kept up.
"""

import fcntl
import heapq
import itertools
import os
import select
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from hosts import Host, empty_namespace
from machine import run
from results import Round

# The last byte of the address of the driver and its load generators. Nodes count from 1.
CLIENT = 254
TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x1001

# Each network has its own subnet and device names, so that several can exist at once.
_subnets = itertools.cycle(range(1, 255))


class DelayedNetwork:
    """The network of one cluster. It requires `hosts.isolate`, and has no delay between the nodes at first."""

    def __init__(self, client_ms: float) -> None:
        # The round trips in milliseconds: between the clients and the first node, and on every other path.
        self._client_ms = client_ms
        self.node_ms = 0.0
        self._subnet = f"10.0.{next(_subnets)}"
        self._packets = 0
        self._late_seconds = 0.0
        self._devices: dict[int, int] = {}
        self._ended = threading.Event()
        self._relay = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> "DelayedNetwork":
        self._plug(CLIENT, os.getpid(), ())
        self._relay.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._relay.join()
        for device in self._devices.values():
            os.close(device)

    @contextmanager
    def attach(self, host: Host) -> Iterator[Host]:
        """Moves a host to a new namespace on this network."""
        number = len(self._devices)
        with empty_namespace(host) as (inside, pid):
            self._plug(number, pid, inside.enter)
            if number == 1 and not self._client_ms:
                self._link_to_clients(pid, inside.enter)
            yield replace(inside, address=f"{self._subnet}.{number}")

    def observe(self, run_round: Callable[[], Round]) -> Round:
        """Runs a round. Adds the relay's share of a CPU, and the mean time by which it forwarded packets late."""
        assert self._relay.ident
        clock = time.pthread_getcpuclockid(self._relay.ident)
        began = time.monotonic()
        used = time.clock_gettime(clock)
        self._packets = 0
        self._late_seconds = 0.0
        result = run_round()
        result["relay_percent"] = 100 * (time.clock_gettime(clock) - used) / (time.monotonic() - began)
        result["relay_late_ms"] = 1000 * self._late_seconds / max(1, self._packets)
        return result

    def _link_to_clients(self, pid: int, enter: tuple[str, ...]) -> None:
        """Bypasses the relay, whose cost per packet would penalize a system with a connection for each client."""
        name = f"lan{self._subnet}"
        run("ip", "link", "add", name, "type", "veth", "peer", "name", "lan", "netns", pid)
        for prefix, device, own, other in ((), name, CLIENT, 1), (enter, "lan", 1, CLIENT):
            run(*prefix, "ip", "link", "set", device, "up")
            run(*prefix, "ip", "route", "add", f"{self._subnet}.{other}", "dev", device, "src", f"{self._subnet}.{own}")

    def _plug(self, number: int, pid: int, enter: tuple[str, ...]) -> None:
        name = f"wan{self._subnet}.{number}"
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), TUN_WITHOUT_HEADER))
        run("ip", "link", "set", name, "netns", pid)
        run(*enter, "ip", "address", "add", f"{self._subnet}.{number}/24", "dev", name)
        run(*enter, "ip", "link", "set", name, "mtu", 32_000, "txqueuelen", 5_000, "up")
        # The relay may be iterating over the old dictionary.
        self._devices = {**self._devices, number: device}

    def _run(self) -> None:
        # Waiting for a CPU behind many busy server processes would lengthen the round trips.
        with suppress(PermissionError):
            os.sched_setscheduler(threading.get_native_id(), os.SCHED_FIFO, os.sched_param(1))
        # The senders' TCP windows bound this queue.
        due: list[tuple[float, int, int, bytes]] = []
        order = itertools.count()
        while not self._ended.is_set():
            senders = {device: number for number, device in self._devices.items()}
            wait = max(0, due[0][0] - time.monotonic()) if due else 0.1
            try:
                for device in select.select(list(senders), [], [], wait)[0]:
                    packet = os.read(device, 65_536)
                    if packet[0] >> 4 == 4 and (to := packet[19]) in self._devices:
                        round_trip_ms = self._client_ms if {senders[device], to} == {CLIENT, 1} else self.node_ms
                        heapq.heappush(due, (time.monotonic() + round_trip_ms / 2000, next(order), to, packet))
                while due and due[0][0] <= time.monotonic():
                    due_at, _, to, packet = heapq.heappop(due)
                    self._packets += 1
                    self._late_seconds += time.monotonic() - due_at
                    os.write(self._devices[to], packet)
            except OSError:
                # A device disappears with its host, while the cluster is being removed.
                self._ended.wait(0.01)
