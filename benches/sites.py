"""Launches clusters whose nodes are far apart. The clients are nearest to the first node."""

from argparse import Namespace
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from delays import DelayedNetwork
from systems import SYSTEMS
from systems.cluster import Cluster, Setup, launch
from systems.krita import Krita


@contextmanager
def launch_apart(
    name: str, options: Namespace, settings: Mapping[str, object], client_ms: float = 0
) -> Iterator[tuple[Cluster, DelayedNetwork]]:
    """Runs a cluster on its own network, which has no delay between the nodes yet. Requires `hosts.isolate`."""
    with (
        DelayedNetwork(client_ms) as network,
        launch(SYSTEMS[name], options, Setup(settings=settings, network=network)) as cluster,
    ):
        yield cluster, network


def gather_leaders(cluster: Cluster, shards: int) -> None:
    """Moves Krita's leaders to the first node, where the other systems have their primary."""
    if isinstance(cluster, Krita):
        first = cluster.hosts[0]
        cluster.control("cluster", "set", "leader_zones", first.name)
        cluster.wait("the leaders", lambda: all(cluster.is_leader(first, shard + 1) for shard in range(shards)))
