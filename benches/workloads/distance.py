"""Compare contended transfers on Krita and serializable PostgreSQL, with real delay between the nodes. Needs root.

The clients are beside the first node, which has PostgreSQL's primary and Krita's leaders.
"""

import json
from argparse import ArgumentParser, Namespace

import generators
import hosts
import machine
from delays import DelayedNetwork
from options import at_least, krita_programs, log_versions, peers_program, some_of
from results import Round, log, median, print_table
from systems import SYSTEMS
from systems.cluster import Cluster, Setup, launch
from systems.krita import SMALL_CACHES, Krita

SETTINGS: dict[str, dict[str, object]] = {
    "krita": {**SMALL_CACHES, "pin_cpus": "off", "segment_bytes": "16MiB"},
    "postgresql": {"max_connections": 300},
}
COLUMNS = {"ops_per_second": "Transfers/s", "p50_us": "p50, µs", "p99_us": "p99, µs"}


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--targets", type=some_of(SETTINGS), default=list(SETTINGS), help="Compare these systems")
    add("--node-ms", type=at_least(0), default=40, help="Put this round trip between the sites of the nodes")
    add("--client-ms", type=at_least(0), default=1, help="Put this round trip between the clients and the first node")
    add("--spread-leaders", action="store_true", help="Leave Krita's leader_zones unset")
    add("--shards", type=at_least(1), default=6, help="Use this many shards; 1 is like one hash tag for all accounts")
    add("--for-update", action="store_true", help="Make Krita's read-modify-write always lock the accounts")
    add("--method", choices=["read-modify-write", "add"], default="read-modify-write", help="Change balances this way")
    add("--accounts", type=at_least(3), default=20, help="Transfer among this many accounts")
    add("--clients", type=at_least(1), default=16, help="Transfer with this many clients, at most 256")
    add("--rounds", type=at_least(1), default=3, help="Report the median of this many rounds")
    add("--seconds", type=at_least(1), default=10, help="Measure each round for this long")


def run(options: Namespace) -> None:
    log_versions(options)
    if "postgresql" in options.targets:
        # A build needs the real network.
        peers_program(options)
    krita_programs(options)
    hosts.isolate()
    rows = []
    for name in options.targets:
        settings = SETTINGS[name] | ({"shards": options.shards} if name == "krita" else {})
        with (
            DelayedNetwork() as network,
            launch(SYSTEMS[name], options, Setup(settings=settings, network=network)) as cluster,
        ):
            network.client_ms, network.node_ms = options.client_ms, options.node_ms
            if isinstance(cluster, Krita) and not options.spread_leaders:
                gather_leaders(cluster, options.shards)
            rounds = [_measure(options, cluster) for _ in range(options.rounds)]
        errors = sum(sum(result.get("errors", {}).values()) for result in rounds)
        rows.append([name, *(median(rounds, column) for column in COLUMNS), errors])
    print_table(["System", *COLUMNS.values(), "Errors"], rows)


def gather_leaders(cluster: Krita, shards: int) -> None:
    first = cluster.hosts[0]
    cluster.control("cluster", "set", "leader_zones", first.name)
    cluster.wait("the leaders", lambda: all(cluster.is_leader(first, shard + 1) for shard in range(shards)))


def _measure(options: Namespace, cluster: Cluster) -> Round:
    """Runs one round. Both load generators check the balances afterwards."""
    log(f"measuring {cluster.name}")
    words = f"pay --method {options.method} --keys {options.accounts} --clients {options.clients}"
    words += f" --warm-up 2 --seconds {options.seconds}"
    if isinstance(cluster, Krita):
        return generators.workload(cluster, f"{words} --for-update" if options.for_update else words)
    return dict(json.loads(machine.run(peers_program(options), *cluster.connection(), "payments", *words.split())))
