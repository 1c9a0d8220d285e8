"""Compare Krita and PostgreSQL on a workload derived from TPC-C, with real delay between the nodes. Needs root.

The terminals are beside the first node, which has PostgreSQL's primary and Krita's leaders.
"""

from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import hosts
import turns
from generators import application
from machine import BenchmarkError
from options import add_round_options, at_least, counts, krita_programs, log_versions, peers_program
from results import Round, log, print_table
from sites import gather_leaders, launch_apart
from systems import TUNING
from turns import Contender, Load

SHARDS = 6
TERMINALS_MAX = 512
# The flags for krita-peers, by the system, its isolation level, and how it stores the year-to-date totals.
VARIANTS = {
    ("krita", "serializable", "one key"): "",
    ("postgresql", "serializable", "one row"): "--serializable",
    ("postgresql", "serializable", "striped"): "--serializable --striped",
    ("postgresql", "read committed", "one row"): "",
    ("postgresql", "read committed", "striped"): "--striped",
}
SETTINGS: dict[str, dict[str, object]] = {
    "krita": {"pin_cpus": "off", "shards": SHARDS},
    "postgresql": {
        **TUNING["postgresql"],
        # Predicate locks stay on rows, because locks on pages cause needless serialization failures.
        "max_pred_locks_per_transaction": 1024,
        "max_pred_locks_per_page": 64,
        # By default, it logs every serialization failure.
        "log_min_messages": "log",
    },
}
COLUMNS = {
    **turns.COLUMNS,
    "new_orders_per_minute": "New orders/min",
    "p50_ms": "p50, ms",
    "mean_attempts": "Attempts",
    "relay_percent": "Relay, % of a CPU",
    "relay_late_ms": "Relay late, ms",
}

# Runs one round, given the round trip between the nodes, a variant's flags, the load and the seconds.
Terminals = Callable[[int, str, Load, int], Round]


def add_options(parser: ArgumentParser) -> None:
    add_round_options(parser, SETTINGS, rounds=3, seconds=10)
    add = parser.add_argument
    add("--node-ms", type=counts, default="2,70", help="Put each of these round trips between the nodes")
    add("--warehouses", type=at_least(1), default=10, help="Load this many warehouses")
    add("--scale", type=at_least(1), default=100, help="Load this percentage of the items, customers and orders")
    add("--terminals", type=counts, default="10,30,100", help="Use the fastest of these numbers of terminals")


def run(options: Namespace) -> None:
    if max(options.terminals) > TERMINALS_MAX:
        raise BenchmarkError(f"--terminals must be at most {TERMINALS_MAX}")
    log_versions(options)
    # A build needs the real network.
    peers_program(options)
    krita_programs(options)
    hosts.isolate()
    loads = [Load(terminals) for terminals in options.terminals]
    rows = []
    with ExitStack() as stack:
        systems = {name: stack.enter_context(_open(name, options)) for name in options.targets}
        for node_ms in options.node_ms:
            contenders = {
                variant: Contender(partial(systems[variant[0]], node_ms, flags), loads)
                for variant, flags in VARIANTS.items()
                if variant[0] in systems
            }
            results = turns.compare(contenders, options.rounds, options.seconds)
            rows += [[f"{node_ms} ms", *variant, *map(it.get, COLUMNS)] for variant, it in results.items()]
    print_table(["Between nodes", "System", "Isolation", "Totals", *COLUMNS.values()], rows)


@contextmanager
def _open(name: str, options: Namespace) -> Iterator[Terminals]:
    """Starts a cluster, and loads it without delay. Audits the data on exit."""
    log(f"loading {name}")
    words = f"tpcc --warehouses {options.warehouses} --scale {options.scale} --terminals {max(options.terminals)}"
    with launch_apart(name, options, SETTINGS[name]) as (cluster, network):
        gather_leaders(cluster, SHARDS)
        with application(cluster, words) as run_round:

            def terminals(node_ms: int, flags: str, load: Load, seconds: int) -> Round:
                network.node_ms = node_ms
                arguments = f"--terminals {load.clients} --seconds {seconds} {flags}".strip()
                observed = partial(network.observe, partial(run_round, arguments))
                result = turns.with_cpu_time(cluster, observed, "transactions")
                log(f"{name} at {node_ms} ms, {arguments}: {result['per_second']:.0f} per second")
                return result

            turns.wait_until_idle(cluster)
            yield terminals
            log(f"auditing {name}")
            network.node_ms = 0
