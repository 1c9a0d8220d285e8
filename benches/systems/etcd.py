"""Launches and inspects etcd."""

import base64
import json
from typing import Any

from hosts import Host

from systems.cluster import Cluster


class Etcd(Cluster):
    """Members with the default timeouts. The public methods match those of `Krita`."""

    name = "etcd"

    def is_leader(self, host: Host) -> bool:
        return "\netcd_server_is_leader 1\n" in self._request(host.endpoint, "GET", "/metrics")

    def terms(self) -> int:
        return max(int(self._call(host, "maintenance/status")["raftTerm"]) for host in self.hosts)

    def put(self, host: Host, key: str) -> None:
        self._call(host, "kv/put", key=key, value="x")

    def integers(self, prefix: str) -> list[int]:
        found = self._call(self.hosts[0], "kv/range", key=prefix, range_end=f"{prefix}~")
        return [int(base64.b64decode(pair["value"])) for pair in found.get("kvs", [])]

    def _command(self, host: Host) -> list[object]:
        peers = {peer.name: f"http://{peer.extra_endpoint(1)}" for peer in self.hosts}
        settings = {
            "name": host.name,
            "data-dir": host.data,
            "listen-client-urls": f"http://{host.endpoint}",
            "advertise-client-urls": f"http://{host.endpoint}",
            "listen-peer-urls": peers[host.name],
            "initial-advertise-peer-urls": peers[host.name],
            "initial-cluster": ",".join(f"{name}={url}" for name, url in peers.items()),
            "pre-vote": "true",  # The default since etcd 3.5.
            "quota-backend-bytes": 8 << 30,  # etcd retains every version.
            "logger": "zap",
            "log-level": "error",
        }
        return [self.server, *self._flags(settings)]

    def _is_ready(self, host: Host) -> bool:
        return '"health":"true"' in self._request(host.endpoint, "GET", "/health")

    def _call(self, host: Host, method: str, **fields: str) -> dict[str, Any]:
        body = {name: base64.b64encode(value.encode()).decode() for name, value in fields.items()}
        return dict(json.loads(self._request(host.endpoint, "POST", f"/v3/{method}", json.dumps(body))))
