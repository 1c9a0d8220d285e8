"""Launches Redis. It has no quorum commit, so workloads give it one node."""

import socket

from hosts import Host

from systems.cluster import TIMEOUT_SECONDS, Cluster


class Redis(Cluster):
    name = "redis"

    def _command(self, host: Host) -> list[object]:
        place = ["--bind", host.address, "--port", host.port, "--dir", host.data.parent]
        durability = ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
        return [self.server, *place, *durability]

    def _is_ready(self, host: Host) -> bool:
        with socket.create_connection((host.address, host.port), TIMEOUT_SECONDS) as connection:
            connection.sendall(b"PING\r\n")
            return connection.recv(64).startswith(b"+PONG")
