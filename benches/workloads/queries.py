"""Compare queries and indexed writes on Krita and PostgreSQL, which hold the same orders. Every result is checked."""

from argparse import ArgumentParser, Namespace
from contextlib import ExitStack

from generators import application
from options import add_round_options, at_least, log_versions, some_of
from results import log, median, print_table, spread
from systems import SYSTEMS, TUNING
from systems.cluster import Setup, launch

TARGETS = ["krita", "postgresql"]
# Each variant has its own cluster. These are its system and its flags for krita-peers.
VARIANTS = {"krita": ("krita", ""), "jsonb": ("postgresql", ""), "typed columns": ("postgresql", "--typed")}
HEADER = ["Operation", "Clients", "System", "Variant", "Per second", "Range", "Median, µs"]
# The numbers of clients for each operation. The writes come last, because they change the results of the reads.
OPERATIONS = {
    "open-orders": [1, 16],
    "last-orders": [1, 16],
    "last-orders-in-tag": [16],
    "totals": [1],
    "indexed-put": [64],
    "unique-put": [64],
}


def add_options(parser: ArgumentParser) -> None:
    add_round_options(parser, TARGETS, rounds=5, seconds=2)
    add = parser.add_argument
    add("--operations", type=some_of(OPERATIONS), default=list(OPERATIONS), help="Measure these operations")
    add("--orders", type=at_least(10_000), default=200_000, help="Load this many orders")


def run(options: Namespace) -> None:
    log_versions(options)
    rows = []
    with ExitStack() as stack:
        systems = {}
        for variant, (name, flags) in VARIANTS.items():
            if name in options.targets:
                log(f"loading {variant}")
                cluster = stack.enter_context(launch(SYSTEMS[name], options, Setup(settings=TUNING.get(name, {}))))
                systems[variant] = stack.enter_context(
                    application(cluster, f"queries --orders {options.orders} {flags}")
                )
        for operation in (it for it in OPERATIONS if it in options.operations):
            for clients in OPERATIONS[operation]:
                words = f"{operation} --clients {clients} --seconds {options.seconds}"
                log(words)
                turns = [
                    {name: run_round(words) for name, run_round in systems.items()} for _ in range(options.rounds + 1)
                ]
                for name in systems:
                    rounds = [turn[name] for turn in turns[1:]]  # The first turn warms the caches.
                    rates = median(rounds, "ops_per_second"), spread(rounds, "ops_per_second")
                    rows.append([operation, clients, VARIANTS[name][0], name, *rates, median(rounds, "p50_us")])
    print_table(HEADER, rows)
