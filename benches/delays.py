"""A network with real delay: every host has a TUN device, and a thread relays each IP packet when it is due.

Unlike `tc netem`, this needs no kernel module. It carries some thousands of packets per second, which suits workloads
that wait for round trips.
"""

import fcntl
import heapq
import itertools
import os
import select
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from hosts import Host, empty_namespace
from machine import run

SUBNET = "10.0.1"
# The last byte of the address of the driver and its load generators. Nodes count from 1.
CLIENT = 254
TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x1001


class DelayedNetwork:
    """The network of one cluster. It requires `hosts.isolate`, and has no delay at first."""

    def __init__(self) -> None:
        # The round trips in milliseconds: between the clients and the first node, and on every other path.
        self.client_ms = 0.0
        self.node_ms = 0.0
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
            yield replace(inside, address=f"{SUBNET}.{number}")

    def _plug(self, number: int, pid: int, enter: tuple[str, ...]) -> None:
        name = f"wan{number}"
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), TUN_WITHOUT_HEADER))
        run("ip", "link", "set", name, "netns", pid)
        run(*enter, "ip", "address", "add", f"{SUBNET}.{number}/24", "dev", name)
        run(*enter, "ip", "link", "set", name, "mtu", 32_000, "txqueuelen", 5_000, "up")
        # The relay may be iterating over the old dictionary.
        self._devices = {**self._devices, number: device}

    def _run(self) -> None:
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
                        round_trip_ms = self.client_ms if {senders[device], to} == {CLIENT, 1} else self.node_ms
                        heapq.heappush(due, (time.monotonic() + round_trip_ms / 2000, next(order), to, packet))
                while due and due[0][0] <= time.monotonic():
                    _, _, to, packet = heapq.heappop(due)
                    os.write(self._devices[to], packet)
            except OSError:
                # A device disappears with its host, while the cluster is being removed.
                self._ended.wait(0.01)
