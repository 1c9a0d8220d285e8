"""Compare contended transfers on Krita and serializable PostgreSQL, with real delay between the nodes. Needs root.

The clients are beside the first node, which has PostgreSQL's primary and Krita's leaders.
"""

import json
from argparse import ArgumentParser, Namespace

import generators
import hosts
import machine
from options import add_round_options, at_least, krita_programs, log_versions, peers_program
from results import Round, log, median, print_table
from sites import gather_leaders, launch_apart
from systems.cluster import Cluster
from systems.krita import SMALL_CACHES, Krita

SETTINGS: dict[str, dict[str, object]] = {
    "krita": {**SMALL_CACHES, "pin_cpus": "off", "segment_bytes": "16MiB"},
    "postgresql": {"max_connections": 300},
}
COLUMNS = {"ops_per_second": "Transfers/s", "p50_us": "p50, µs", "p99_us": "p99, µs"}


def add_options(parser: ArgumentParser) -> None:
    add_round_options(parser, SETTINGS, rounds=3, seconds=10)
    add = parser.add_argument
    add("--node-ms", type=at_least(0), default=40, help="Put this round trip between the sites of the nodes")
    add("--client-ms", type=at_least(0), default=1, help="Put this round trip between the clients and the first node")
    add("--spread-leaders", action="store_true", help="Leave Krita's leader_zones unset")
    add("--shards", type=at_least(1), default=6, help="Use this many shards; 1 is like one hash tag for all accounts")
    add("--for-update", action="store_true", help="Make Krita's read-modify-write always lock the accounts")
    add("--method", choices=["read-modify-write", "add"], default="read-modify-write", help="Change balances this way")
    add("--accounts", type=at_least(3), default=20, help="Transfer among this many accounts")
    add("--clients", type=at_least(1), default=16, help="Transfer with this many clients, at most 256")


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
        with launch_apart(name, options, settings, options.client_ms) as (cluster, network):
            network.node_ms = options.node_ms
            if not options.spread_leaders:
                gather_leaders(cluster, options.shards)
            rounds = [_measure(options, cluster) for _ in range(options.rounds)]
        errors = sum(sum(result.get("errors", {}).values()) for result in rounds)
        rows.append([name, *(median(rounds, column) for column in COLUMNS), errors])
    print_table(["System", *COLUMNS.values(), "Errors"], rows)


def _measure(options: Namespace, cluster: Cluster) -> Round:
    """Runs one round. Both load generators check the balances afterwards."""
    log(f"measuring {cluster.name}")
    words = f"pay --method {options.method} --keys {options.accounts} --clients {options.clients}"
    words += f" --warm-up 2 --seconds {options.seconds}"
    if isinstance(cluster, Krita):
        return generators.workload(cluster, f"{words} --for-update" if options.for_update else words)
    return dict(json.loads(machine.run(peers_program(options), *cluster.connection(), "payments", *words.split())))
