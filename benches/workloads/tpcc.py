"""Compare Krita and PostgreSQL on a workload derived from TPC-C, with real delay between the nodes. Needs root.

The terminals are beside the first node, which has PostgreSQL's primary and Krita's leaders.
"""

from argparse import ArgumentParser, Namespace

import hosts
from delays import DelayedNetwork
from generators import application
from options import at_least, counts, krita_programs, log_versions, peers_program, some_of
from results import Round, log, median, print_table
from systems import SYSTEMS, TUNING
from systems.cluster import Setup, launch
from systems.krita import Krita

from workloads.distance import gather_leaders

SHARDS = 6
LEVELS = {"krita": ["serializable"], "postgresql": ["serializable", "read-committed"]}
SETTINGS: dict[str, dict[str, object]] = {
    "krita": {"pin_cpus": "off", "shards": SHARDS},
    # Predicate locks stay on rows, because locks on pages cause needless serialization failures.
    "postgresql": {**TUNING["postgresql"], "max_pred_locks_per_transaction": 1024, "max_pred_locks_per_page": 64},
}
COLUMNS = {
    "per_second": "Transactions/s",
    "new_orders_per_minute": "New orders/min",
    "p50_ms": "p50, ms",
    "p99_ms": "p99, ms",
    "mean_attempts": "Attempts",
}


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--targets", type=some_of(LEVELS), default=list(LEVELS), help="Compare these systems")
    add("--node-ms", type=counts, default=[2, 70], help="Put each of these round trips between the nodes")
    add("--warehouses", type=at_least(1), default=3, help="Load this many warehouses")
    add("--scale", type=at_least(1), default=100, help="Load this percentage of the items, customers and orders")
    add("--terminals", type=at_least(1), default=30, help="Run this many terminals, at most 512")
    add("--rounds", type=at_least(1), default=3, help="Report the median of this many rounds")
    add("--seconds", type=at_least(1), default=10, help="Start transactions for this long in each round")


def run(options: Namespace) -> None:
    log_versions(options)
    # A build needs the real network.
    peers_program(options)
    krita_programs(options)
    hosts.isolate()
    results = {(name, level): _measure(options, name, level) for name in options.targets for level in LEVELS[name]}
    rows = (
        [f"{node_ms} ms", *system, *(median(rounds[node_ms], column) for column in COLUMNS)]
        for node_ms in options.node_ms
        for system, rounds in results.items()
    )
    print_table(["Between nodes", "System", "Isolation", *COLUMNS.values()], rows)


def _measure(options: Namespace, name: str, level: str) -> dict[int, list[Round]]:
    """Loads a new cluster without delay, and returns its rounds at each distance."""
    log(f"loading {name}, {level}")
    words = f"tpcc --warehouses {options.warehouses} --scale {options.scale} --terminals {options.terminals}"
    results = {}
    with (
        DelayedNetwork() as network,
        launch(SYSTEMS[name], options, Setup(settings=SETTINGS[name], network=network)) as cluster,
    ):
        if isinstance(cluster, Krita):
            gather_leaders(cluster, SHARDS)
        with application(cluster, f"{words} --isolation {level}") as run_round:
            for node_ms in options.node_ms:
                log(f"measuring {name} at {node_ms} ms")
                network.node_ms = node_ms
                # The first round is the warm-up.
                results[node_ms] = [run_round(f"--seconds {options.seconds}") for _ in range(options.rounds + 1)][1:]
    return results
