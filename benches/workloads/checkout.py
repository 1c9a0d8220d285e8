"""Compare a whole application on Krita and PostgreSQL: checkouts, their jobs, and listings of orders."""

import math
import os
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import charts
import turns
from generators import application
from hosts import NODES_MAX
from machine import BenchmarkError
from options import add_round_options, at_least, counts, log_versions, some_of
from results import Round, log, print_table
from systems import SYSTEMS, TUNING
from systems.cluster import Setup, launch
from systems.postgresql import PostgreSQL
from turns import Contender, Load

# Each system's isolation level and connections.
SHOPS = {
    "krita": ("serializable", "one per core and credential, shared by the clients"),
    "postgresql": ("read committed", "one per client"),
}
# Krita's data models and the kinds of traffic, with their flags for krita-peers.
MODELS = {"tag-per-user": "", "tag-per-stripe": "--tag-per-stripe"}
MERCHANTS = {"uniform": "", "hot": "--hot", "striped": "--hot --stripes 64"}
# The variants of the same traffic. They are compared, so they must share their turns.
RIVALS = [["uniform"], ["hot", "striped"]]
COLUMNS = {**turns.COLUMNS, "busiest_percent": "Busiest node, % of a CPU"}
# PostgreSQL's sweep also tries larger group commits, which save flushes and messages to the standbys.
COMMIT_DELAYS_US = [0, 1000]
# A long run must include checkpoints, so PostgreSQL gets its default interval back.
LONG_TUNING = {**TUNING, "postgresql": {**TUNING["postgresql"], "checkpoint_timeout": "5min"}}
CLIENTS_MAX = 256
GENERATOR_CPU_PERCENT = 50
INTERVALS_MAX = 60


@dataclass(frozen=True)
class Case:
    """One cluster and its data model."""

    system: str
    model: str = ""
    nodes: int = 3

    def __str__(self) -> str:
        return f"{self.system}, {self.model}, {self.nodes} nodes" if self.model else self.system


# Runs one round, given the kind of merchants, the load and the seconds.
Shop = Callable[[str, Load, int], Round]
# Results by the kind of merchants and the case.
Results = dict[tuple[str, Case], Round]


def add_options(parser: ArgumentParser) -> None:
    add_round_options(parser, SHOPS, rounds=5, seconds=5)
    add = parser.add_argument
    add("--models", type=some_of(MODELS), default="tag-per-user", help="Run Krita with these data models")
    add("--nodes", type=counts, default="3", help="Run Krita on each of these numbers of nodes, from 3 to 6")
    add("--cpu", type=at_least(0), default=0, metavar="PERCENT", help="Limit each node to this share of one CPU")
    add("--orders", type=at_least(1000), default=1_000_000, help="Load this many orders")
    add("--clients", type=counts, default="8,16,32,64,128,256", help="Use the fastest of these numbers of clients")
    add("--long-seconds", type=at_least(1), help="Run each system alone for this long, instead of in turns")
    add("--chart", type=Path, metavar="FILE.svg", help="Draw the throughput of the long runs over time")


def run(options: Namespace) -> None:
    _check(options)
    log_versions(options)
    cases = [Case(name) for name in options.targets if name != "krita"]
    if "krita" in options.targets:
        cases = [Case("krita", model, nodes) for model in options.models for nodes in options.nodes] + cases
    cases = list(dict.fromkeys(cases))
    if options.long_seconds:
        results = _run_long(cases, options)
    else:
        with ExitStack() as stack:
            results = measure({case: stack.enter_context(_open(case, options, TUNING)) for case in cases}, options)
    print(f"Each node has {options.cpu}% of a CPU.\n" if options.cpu else "The nodes share all CPUs.\n")
    print_table(["System", "Isolation", "Connections"], ([name, *SHOPS[name]] for name in options.targets))
    header = ["Merchants", "System", *COLUMNS.values(), "/ best PostgreSQL", "/ 3 nodes"]
    print_table(header, ([*key, *map(it.get, COLUMNS), *ratios(results, *key)] for key, it in results.items()))


def measure(shops: Mapping[Case, Shop], options: Namespace) -> Results:
    """Returns the medians of rounds in turns, with each shop at its best load."""
    results: Results = {}
    for variants in RIVALS:
        contenders = {
            (merchants, case): _contender(case, partial(shop, merchants), options)
            for merchants in variants
            for case, shop in shops.items()
            # Krita's adds do not wait for each other, so an application has no reason to stripe them.
            if merchants != "striped" or case.system != "krita"
        }
        results.update(turns.compare(contenders, options.rounds, options.seconds))
    return results


def ratios(results: Results, merchants: str, case: Case) -> list[float | None]:
    """Returns a rate relative to PostgreSQL's best variant for the same traffic, and to the same case on 3 nodes."""

    def relative_to(*keys: tuple[str, Case]) -> float | None:
        rates = [results[key]["per_second"] for key in keys if key in results]
        return results[merchants, case]["per_second"] / max(rates) if rates else None

    variants = next(it for it in RIVALS if merchants in it)
    scale = relative_to((merchants, replace(case, nodes=3))) if case.nodes != 3 else None
    return [relative_to(*((it, Case("postgresql")) for it in variants)), scale]


def intervals(timeline: list[int], seconds: int) -> list[tuple[float, float]]:
    """Returns the end and the rate of each interval. Checkouts that ended after the run are left out."""
    step = math.ceil(seconds / INTERVALS_MAX)
    bounds = ((start, min(start + step, seconds)) for start in range(0, seconds, step))
    return [(end, sum(timeline[start:end]) / (end - start)) for start, end in bounds]


def _check(options: Namespace) -> None:
    if max(options.clients) > CLIENTS_MAX:
        raise BenchmarkError(f"--clients must be at most {CLIENTS_MAX}")
    if not all(3 <= nodes <= NODES_MAX for nodes in options.nodes):
        raise BenchmarkError(f"--nodes must be from 3 to {NODES_MAX}")
    if options.chart and not options.long_seconds:
        raise BenchmarkError("cannot draw a chart without a long run: add --long-seconds")
    available = (100 * len(os.sched_getaffinity(0)) - GENERATOR_CPU_PERCENT) // max(options.nodes)
    if options.cpu > (limit := min(available, 100 * options.cores)):
        raise BenchmarkError(f"--cpu must be at most {limit}: this machine or --cores lets a node use no more")


@contextmanager
def _open(case: Case, options: Namespace, tuning: Mapping[str, Mapping[str, object]]) -> Iterator[Shop]:
    """Starts a cluster and loads the shop. Verifies the data on exit."""
    log(f"loading {case}")
    setup = Setup(nodes=case.nodes, tls=True, settings=tuning.get(case.system, {}), cpu_percent=options.cpu)
    words = f"checkout --orders {options.orders} --clients {max(options.clients)} {MODELS.get(case.model, '')}"
    with launch(SYSTEMS[case.system], options, setup) as cluster:
        cluster.lift_cpu_quotas()
        with application(cluster, words) as run_round:
            connected = 0

            def shop(merchants: str, load: Load, seconds: int) -> Round:
                nonlocal connected
                if isinstance(cluster, PostgreSQL):
                    cluster.set_commit_delay(load.commit_delay_us)
                if connected != load.clients:
                    # Neither the handshakes nor the cold caches of new connections may count.
                    run_round(f"--clients {load.clients} --seconds 1")
                    turns.wait_until_idle(cluster)
                    connected = load.clients
                arguments = f"{MERCHANTS[merchants]} --seconds {seconds}"
                result = turns.with_cpu_time(cluster, partial(run_round, arguments), "checkouts")
                log(f"{merchants}, {case}, clients {load}: {result['per_second']:.0f} per second")
                return result

            turns.wait_until_idle(cluster)
            yield shop


def _contender(case: Case, run_round: Callable[[Load, int], Round], options: Namespace) -> Contender:
    delays = COMMIT_DELAYS_US if case.system == "postgresql" else [0]
    return Contender(run_round, [Load(clients, delay) for clients in options.clients for delay in delays])


def _run_long(cases: list[Case], options: Namespace) -> Results:
    results: Results = {}
    lines = []
    for case, color in zip(cases, charts.COLORS, strict=False):
        # One cluster at a time, so that no system pays for another's background work.
        with _open(case, options, LONG_TUNING) as shop:
            load = _contender(case, partial(shop, "uniform"), options).best_load(options.seconds)
            results["uniform", case] = result = {**shop("uniform", load, options.long_seconds), "load": load}
        points = intervals(result["timeline"], options.long_seconds)
        lines.append(charts.Line(f"{case}: {result['per_second']:,.0f}/s", color, points))
    if options.chart:
        rates = charts.ticks(max(rate for line in lines for _, rate in line.points))
        panel = charts.Panel("Checkouts per second", "Seconds", charts.ticks(options.long_seconds), rates, lines)
        options.chart.write_text(charts.draw([panel]))
    return results
