"""Offer multiples of their capacity to nodes with CPU quotas, and measure what they complete in time. Needs cgroups."""

from argparse import ArgumentParser, ArgumentTypeError, Namespace
from pathlib import Path
from statistics import median_high

from machine import BenchmarkError
from options import at_least, log_versions, some_of
from results import log, print_table

from workloads.overload import clients, measure, report
from workloads.overload.measure import PROTOCOLS, WORKLOADS, Case


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--targets", type=some_of(["krita", "etcd"]), default="krita,etcd", help="Measure these systems")
    add("--workloads", type=some_of(WORKLOADS), default="puts,transfers", help=f"Run some of {','.join(WORKLOADS)}")
    add("--protocols", type=some_of(PROTOCOLS), default="native", help=f"Reach Krita by some of {','.join(PROTOCOLS)}")
    add("--factors", type=factors, default="0.5,1,2,4,10", help="Offer these multiples of the capacity")
    add("--capacity", type=at_least(1), help="Assume this many operations per second instead of measuring the capacity")
    add("--runs", type=at_least(1), default=1, help="Report the medians of this many runs")
    add("--seconds", type=at_least(2), default=6, help="Measure the capacity and each factor for this long")
    add("--recovery", type=at_least(1), default=5, help="Then offer half of the capacity for this many seconds")
    add("--cpu", type=at_least(1), default=15, metavar="PERCENT", help="Give each node this share of one CPU")
    add("--memory", type=at_least(0), default=0, metavar="MIB", help="Limit each node's memory; 0 for no limit")
    add("--deadline-ms", type=at_least(1), default=2000, help="Count a result as timely within this time")
    add("--timeout-ms", type=at_least(1), help="Send this timeout to the servers instead of the deadline")
    add("--cancel", action="store_true", help="Cancel each operation at its deadline")
    add("--retry", action="store_true", help="Retry each operation until its timeout")
    add("--backlog-ms", type=at_least(1), help="Keep in flight at most what the system completes in this time")
    add("--threads", type=at_least(1), default=1, help="Generate the load on this many threads")
    add("--quiet-rate", type=at_least(0), default=25, help="Send this many puts, and gets, a second with another token")
    add("--sharing", action="store_true", help="Also measure the capacity beside that token")
    add("--chart", type=Path, metavar="FILE.svg", help="Draw timely results against offered load")


def factors(text: str) -> list[float]:
    """Parses comma-separated multiples of the capacity."""
    numbers = sorted(map(float, text.split(",")))
    if not all(0.1 <= number <= 100 for number in numbers):
        raise ArgumentTypeError("must be from 0.1 to 100")
    return numbers


def run(options: Namespace) -> None:
    """Measures every selected case, and prints the table, also after an interrupt."""
    if not (cases := selected_cases(options)):
        raise BenchmarkError("cannot run these workloads on these targets and protocols")
    options.targets = sorted({case.system for case in cases})
    log_versions(options)
    spikes, rows, failures = [], [], []
    try:
        for case in cases:
            capacity, shared = options.capacity, None
            if not capacity:
                rates, shares = zip(*(measure.capacity(options, case) for _ in range(options.runs)), strict=True)
                capacity, shared = median_high(rates), shares[0] and median_high(shares)
            for factor in options.factors:
                # A cluster that collapses must not cost the other results.
                try:
                    runs = [measure.spike(options, case, capacity, factor) for _ in range(options.runs)]
                except BenchmarkError as error:
                    failures.append(f"{case} at {factor:g} times its capacity: {error}")
                    log(failures[-1])
                    continue
                spikes.append(sorted(runs, key=lambda it: it.peak["timely"])[len(runs) // 2])
                rows.append(report.median_row(runs) | ({"Beside quiet / capacity": shared} if options.sharing else {}))
    finally:
        if rows:
            print_table(list(rows[0]), (list(row.values()) for row in rows))
            if options.chart:
                options.chart.write_text(report.chart(spikes))
    if failures:
        raise BenchmarkError("\n".join(failures))


def selected_cases(options: Namespace) -> list[Case]:
    """Returns the combinations that the systems support."""
    cases = []
    for workload in options.workloads:
        if "krita" in options.targets:
            protocols = (it for it in options.protocols if it not in clients.CLIENTS or workload in clients.COMMANDS)
            cases += [Case(workload, "krita", protocol) for protocol in protocols]
        if "etcd" in options.targets and WORKLOADS[workload].runs_on_etcd:
            cases.append(Case(workload, "etcd", "grpc"))
    return cases
