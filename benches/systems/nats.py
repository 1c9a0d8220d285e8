"""Launches NATS JetStream. Versions before 2.10 cannot flush before they acknowledge."""

from hosts import Host

from systems.cluster import Cluster


class Nats(Cluster):
    name = "nats"

    def _command(self, host: Host) -> list[object]:
        routes = ",".join(f"nats://{peer.extra_endpoint(1)}" for peer in self.hosts)
        config = host.data.with_name("nats.conf")
        config.write_text(
            f'server_name: {host.name}\nlisten: "{host.endpoint}"\nhttp: "{host.extra_endpoint(2)}"\n'
            f'jetstream {{ store_dir: "{host.data}", sync_interval: always }}\n'
            f'cluster {{ name: measured, listen: "{host.extra_endpoint(1)}", routes: [{routes}] }}\n'
        )
        return [self.server, *self._flags({"config": config})]

    def _is_ready(self, host: Host) -> bool:
        return '"status":"ok"' in self._request(host.extra_endpoint(2), "GET", "/healthz")
