"""Compare a whole application on Krita, MongoDB and PostgreSQL: checkouts, their jobs, and listings of orders."""

import time
from argparse import ArgumentParser, Namespace
from contextlib import ExitStack

from generators import application
from options import at_least, log_versions, some_of
from results import Round, log, median, print_table
from systems import SYSTEMS, TUNING
from systems.cluster import Cluster, Setup, launch

SHOPS = ["krita", "mongodb", "postgresql"]
COLUMNS = {"per_second": "Checkouts/s", "p99_ms": "p99, ms", "cpu_us": "Server CPU per checkout, µs"}


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--targets", type=some_of(SHOPS), default=SHOPS, help="Compare these systems")
    add("--orders", type=at_least(1000), default=1_000_000, help="Load this many orders")
    add("--clients", type=at_least(1), default=64, help="Check out with this many clients, at most 256")
    add("--rounds", type=at_least(1), default=5, help="Report the median of this many rounds")
    add("--seconds", type=at_least(1), default=5, help="Start checkouts for this long in each round")


def run(options: Namespace) -> None:
    log_versions(options)
    results: dict[tuple[str, str], list[Round]] = {}
    with ExitStack() as stack:
        shops = {}
        for name in options.targets:
            log(f"loading {name}")
            cluster = stack.enter_context(
                launch(SYSTEMS[name], options, Setup(tls=True, settings=TUNING.get(name, {})))
            )
            words = f"checkout --orders {options.orders} --clients {options.clients}"
            shops[cluster] = stack.enter_context(application(cluster, words))
            _cpu_ms_when_idle(cluster)
        for merchants, traffic in ("Uniform", ""), ("Hot", "--hot"):
            for number in range(options.rounds + 1):
                for cluster, run_round in shops.items():
                    before = cluster.usage()["cpu_ms"]
                    result = run_round(f"{traffic} --seconds {options.seconds}")
                    # Work that is left, such as that of a lagging replica, must count here, not slow the next system.
                    result["cpu_us"] = (_cpu_ms_when_idle(cluster) - before) * 1000 / result["checkouts"]
                    log(f"{merchants}, round {number}, {cluster.name}: {result['per_second']:.0f} per second")
                    results.setdefault((merchants, cluster.name), []).append(result)
    # Round 0 is the warm-up.
    rows = ([*key, *(median(rounds[1:], name) for name in COLUMNS)] for key, rounds in results.items())
    print_table(["Merchants", "System", *COLUMNS.values()], rows)


def _cpu_ms_when_idle(cluster: Cluster) -> int:
    """Waits up to two minutes until the servers use at most a tenth of a CPU. Returns their CPU time until then."""
    for _ in range(240):
        used = cluster.usage()["cpu_ms"]
        time.sleep(0.5)
        if cluster.usage()["cpu_ms"] <= used + 50:
            break
    return used
