"""Compare a whole application on Krita, MongoDB and PostgreSQL: checkouts, their jobs, and listings of orders."""

import math
import os
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import charts
from generators import application
from hosts import NODES_MAX
from machine import BenchmarkError, usage
from options import at_least, counts, log_versions, some_of
from results import Round, log, median, print_table
from systems import SYSTEMS, TUNING
from systems.cluster import Cluster, Setup, launch

# Each system's isolation level and connections.
SHOPS = {
    "krita": ("serializable", "one per core and credential, shared by the clients"),
    "mongodb": ("snapshot", "a pool, one request at a time on each"),
    "postgresql": ("read committed", "one per client"),
}
# Krita's data models and the kinds of traffic, with their flags for krita-peers.
MODELS = {"tag-per-stripe": "", "tag-per-user": "--tag-per-user"}
MERCHANTS = {"uniform": "", "hot": "--hot", "striped": "--hot --stripes 64"}
COLUMNS = {
    "per_second": "Checkouts/s",
    "p99_ms": "p99, ms",
    "cpu_us": "Server CPU per checkout, µs",
    "busiest_percent": "Busiest node, % of a CPU",
}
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


# Runs one round, given the kind of merchants, the number of clients and the seconds.
Shop = Callable[[str, int, int], Round]
# Results by the kind of merchants and the case.
Results = dict[tuple[str, Case], Round]


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--targets", type=some_of(SHOPS), default=",".join(SHOPS), help="Compare these systems")
    add("--models", type=some_of(MODELS), default=",".join(MODELS), help="Run Krita with these data models")
    add("--nodes", type=counts, default="3", help="Run Krita on each of these numbers of nodes, from 3 to 6")
    add("--cpu", type=at_least(0), default=0, metavar="PERCENT", help="Limit each node to this share of one CPU")
    add("--orders", type=at_least(1000), default=1_000_000, help="Load this many orders")
    add("--clients", type=counts, default="8,16,32,64,128,256", help="Use the fastest of these numbers of clients")
    add("--rounds", type=at_least(1), default=5, help="Report the median of this many rounds")
    add("--seconds", type=at_least(1), default=5, help="Start checkouts for this long in each round")
    add("--long-seconds", type=at_least(1), help="Then run each system alone for this long")
    add("--chart", type=Path, metavar="FILE.svg", help="Draw the throughput of the long runs over time")


def run(options: Namespace) -> None:
    _check(options)
    log_versions(options)
    cases = [Case(name) for name in options.targets if name != "krita"]
    if "krita" in options.targets:
        cases = [Case("krita", model, nodes) for model in options.models for nodes in options.nodes] + cases
    cases = list(dict.fromkeys(cases))
    with ExitStack() as stack:
        results = measure({case: stack.enter_context(_open(case, options, TUNING)) for case in cases}, options)
    print(f"Each node has {options.cpu}% of a CPU.\n" if options.cpu else "The nodes share all CPUs.\n")
    print_table(["System", "Isolation", "Connections"], ([name, *SHOPS[name]] for name in options.targets))
    if len(options.clients) > 1:
        header = ["Merchants", "Checkouts/s by number of clients", *map(str, dict.fromkeys(options.clients))]
        print_table(header, ([*key, *result["sweep"].values()] for key, result in results.items()))
    _print_results(results)
    if options.long_seconds:
        _run_long({case: results["uniform", case]["clients"] for case in cases}, options)


def measure(shops: Mapping[Case, Shop], options: Namespace) -> Results:
    """Finds each shop's best number of clients, and returns the medians of rounds in turns with that number."""
    results: Results = {}
    for merchants in MERCHANTS:
        # Krita's adds do not wait for each other, so an application has no reason to stripe them.
        cases = [case for case in shops if merchants != "striped" or case.system != "krita"]
        sweeps = {case: _sweep(shops[case], merchants, options) for case in cases}
        best = {case: max(rates, key=rates.__getitem__, default=options.clients[0]) for case, rates in sweeps.items()}
        # The sweep's maximum is biased upward by noise, so it does not count. Nor does the first turn, a warm-up.
        turns = [
            {case: shops[case](merchants, best[case], options.seconds) for case in cases}
            for _ in range(options.rounds + 1)
        ]
        for case in cases:
            medians = {name: median((turn[case] for turn in turns[1:]), name) for name in COLUMNS}
            results[merchants, case] = {**medians, "clients": best[case], "sweep": sweeps[case]}
    return results


def ratios(results: Results, merchants: str, case: Case) -> list[float | None]:
    """Returns a rate relative to PostgreSQL's best variant for the same traffic, and to the same case on 3 nodes."""

    def relative_to(*keys: tuple[str, Case]) -> float | None:
        rates = [results[key]["per_second"] for key in keys if key in results]
        return results[merchants, case]["per_second"] / max(rates) if rates else None

    variants = ["uniform"] if merchants == "uniform" else ["hot", "striped"]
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

            def shop(merchants: str, clients: int, seconds: int) -> Round:
                result = _round(cluster, run_round, f"{MERCHANTS[merchants]} --clients {clients} --seconds {seconds}")
                log(f"{merchants}, {case}, {clients} clients: {result['per_second']:.0f} per second")
                return {**result, "clients": clients}

            _cpu_ms_when_idle(cluster)
            yield shop


def _round(cluster: Cluster, run_round: Callable[[str], Round], words: str) -> Round:
    cluster.restore_cpu_quotas()
    began = time.monotonic()
    before = {pid: usage(pid)["cpu_ms"] for pid in cluster.pids()}
    result = run_round(words)
    busiest_ms = max(usage(pid)["cpu_ms"] - used for pid, used in before.items())
    result["busiest_percent"] = busiest_ms / 10 / (time.monotonic() - began)
    cluster.lift_cpu_quotas()
    # Work that is left, such as that of a lagging replica, must count here, not slow the next system.
    result["cpu_us"] = (_cpu_ms_when_idle(cluster) - sum(before.values())) * 1000 / result["checkouts"]
    return result


def _sweep(shop: Shop, merchants: str, options: Namespace) -> dict[int, float]:
    rates = {}
    for clients in options.clients if len(options.clients) > 1 else []:
        shop(merchants, clients, 1)  # New connections have cold caches.
        rates[clients] = shop(merchants, clients, options.seconds)["per_second"]
    return rates


def _run_long(best_clients: dict[Case, int], options: Namespace) -> None:
    results: Results = {}
    lines = []
    for (case, clients), color in zip(best_clients.items(), charts.COLORS, strict=False):
        # One cluster at a time, so that no system pays for another's background work.
        with _open(case, options, LONG_TUNING) as shop:
            shop("uniform", clients, options.seconds)  # The warm-up.
            results["uniform", case] = result = shop("uniform", clients, options.long_seconds)
        points = intervals(result["timeline"], options.long_seconds)
        lines.append(charts.Line(f"{case}, {clients} clients: {result['per_second']:,.0f}/s", color, points))
    print(f"One run of {options.long_seconds} s:\n")
    _print_results(results)
    if options.chart:
        rates = charts.ticks(max(rate for line in lines for _, rate in line.points))
        panel = charts.Panel("Checkouts per second", "Seconds", charts.ticks(options.long_seconds), rates, lines)
        options.chart.write_text(charts.draw([panel]))


def _print_results(results: Results) -> None:
    header = ["Merchants", "System", "Clients", *COLUMNS.values(), "/ best PostgreSQL", "/ 3 nodes"]
    rows = ([*key, it["clients"], *map(it.get, COLUMNS), *ratios(results, *key)] for key, it in results.items())
    print_table(header, rows)


def _cpu_ms_when_idle(cluster: Cluster) -> int:
    """Waits up to two minutes until the servers use at most 10% of a CPU per three. Returns their CPU time by then."""
    for _ in range(240):
        used = cluster.usage()["cpu_ms"]
        time.sleep(0.5)
        if cluster.usage()["cpu_ms"] <= used + 50 * len(cluster.hosts) / 3:
            break
    return used
