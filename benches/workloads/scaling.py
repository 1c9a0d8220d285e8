"""Compare six nodes with three, at the same time and with clients in proportion. Separate clusters are the control."""

import os
import subprocess
import time
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import charts
import generators
from machine import BenchmarkError, usage
from options import BUILD_ENVIRONMENT, ROOT, at_least, some_of
from results import Round, cell, log, print_table
from systems.cluster import Setup, launch
from systems.krita import Krita
from tables import Table

# The workloads, with their clients per core.
CLIENTS = {"puts": 96, "transfers": 96, "checkouts": 32}
WORDS = {"puts": "put", "transfers": "pay"}
# The nodes of each cluster. The baseline runs beside each of the others in turn.
BASELINE, LARGE, CONTROL = "3 nodes", "6 nodes", "2 clusters of 3"
GROUPS = {BASELINE: [3], LARGE: [6], CONTROL: [3, 3]}
REPLICAS = 3
GENERATOR_CPU_PERCENT = 50
# What an operation costs all nodes. The simulator has prices for these: see tests/simulation/src/scale/prices.rs.
COSTS = {
    "entry": "Entries",
    "send": "Sends",
    "cpu_us": "CPU, µs",
    "flush": "Flushes",
    "round": "Rounds",
    "poll": "Polls",
    "key": "Keys",
    "log_byte": "Log bytes",
}
HEADER = ["Workload", "Cluster", "Per second", "Ratio", "Range", "Busiest node / mean", *COSTS.values()]
# The simulator's names of the workloads.
SIMULATED = {"puts": "Put", "transfers": "Transfer", "checkouts": "Checkout"}
SIMULATED_HEADER = ["Simulated workload", "Nodes", "Ratio", "Busiest core / mean", "Entries", "Sends"]


@dataclass(frozen=True)
class Sample:
    """One round on one cluster, with the work of each node by the keys of `COSTS`."""

    operations: int
    per_second: float
    nodes: list[Counter[str]]


# Runs one round on one cluster.
Runner = Callable[[], Sample]


def add_options(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--workloads", type=some_of(CLIENTS), default=",".join(CLIENTS), help="Run these workloads")
    add("--cpu", type=at_least(0), default=10, metavar="PERCENT", help="Limit each node to this share of one CPU")
    add("--clients", type=at_least(1), help="Use this many clients per core, instead of 96, or 32 for checkouts")
    add("--keys", type=at_least(1000), default=10_000, help="Use this many keys or accounts, or load this many orders")
    add("--rounds", type=at_least(1), default=5, help="Report the round with the median ratio of this many")
    add("--seconds", type=at_least(1), default=5, help="Start operations for this long in each round")
    add("--simulate", type=_sizes, default=[], metavar="NODES,...", help="Also simulate three nodes and these sizes")
    add("--chart", type=Path, metavar="FILE.svg", help="Draw throughput against nodes")


def run(options: Namespace) -> None:
    busy_nodes = sum(GROUPS[BASELINE] + GROUPS[LARGE])
    available = (100 * len(os.sched_getaffinity(0)) - GENERATOR_CPU_PERCENT) // busy_nodes
    if options.cpu > (limit := min(available, 100 * options.cores)):
        raise BenchmarkError(f"--cpu must be at most {limit}: this machine or --cores lets a node use no more")
    rows: list[list[object]] = []
    with ExitStack() as stack:
        groups = {name: [stack.enter_context(_launch(it, options)) for it in sizes] for name, sizes in GROUPS.items()}
        # Checkouts come last, because their indexes stay.
        for workload in (it for it in CLIENTS if it in options.workloads):
            rows += ([workload, *row] for row in _measure(workload, groups, options))
    print(f"Each node has {options.cpu}% of a CPU.\n" if options.cpu else "The nodes share all CPUs.\n")
    print_table(HEADER, rows)
    simulated = predictions(_simulate(options.simulate, options.cores), options.workloads) if options.simulate else []
    if simulated:
        print_table(SIMULATED_HEADER, simulated)
    if options.chart:
        options.chart.write_text(chart(rows, simulated))


def predictions(output: str, workloads: Sequence[str]) -> list[list[object]]:
    """Returns rows of `SIMULATED_HEADER` from what the simulator has printed."""
    table = Table.find(output, "Busiest core / mean")
    return [
        [name, int(row["Nodes × cores"].split()[0]), *(float(row[it]) for it in SIMULATED_HEADER[2:])]  # noqa: RUF001
        for name in workloads
        for row in table.where(SIMULATED[name]).rows
    ]


def chart(measured: list[list[object]], simulated: list[list[object]]) -> str:
    """Returns an SVG chart of each workload's throughput, relative to that of three nodes."""
    panels = []
    for workload, _, _, ratio, *_ in (row for row in measured if row[1] == LARGE):
        real = [(3.0, 1.0), (6.0, float(str(ratio)))]
        predicted = [(float(str(row[1])), float(str(row[2]))) for row in simulated if row[0] == workload]
        nodes = max(it for it, _ in real + predicted)
        lines = [charts.Line("In proportion to the nodes", charts.COLORS[5], [(0, 0), (nodes, nodes / 3)])]
        if predicted:
            lines.append(charts.Line("Simulated (dashed)", charts.COLORS[1], predicted, is_simulated=True))
        lines.append(charts.Line("Measured", charts.COLORS[0], real))
        y_ticks = charts.ticks(max(it for line in lines for _, it in line.points))
        title = f"{str(workload).capitalize()} per second, relative to three nodes"
        panels.append(charts.Panel(title, "Nodes", [*range(0, int(nodes) + 3, 3)], y_ticks, lines))
    return charts.draw(panels)


def compare(runners: dict[str, list[Runner]], rounds: int) -> list[list[object]]:
    """Returns a row for each group. A ratio compares runs of the same moment, so the machine's drift cancels."""
    turns = [
        {name: _together(runners[BASELINE] + runners[name]) for name in (LARGE, CONTROL)} for _ in range(rounds + 1)
    ]
    rows: list[list[object]] = []
    for name in LARGE, CONTROL:
        # The first turn is a warm-up.
        ordered = sorted((turn[name] for turn in turns[1:]), key=_ratio)
        median = ordered[(rounds - 1) // 2]
        if name == LARGE:
            rows.append([BASELINE, median[0].per_second, None, None, *_costs(median[:1])])
        spread = f"{cell(_ratio(ordered[0]))} to {cell(_ratio(ordered[-1]))}"
        rows.append([name, sum(it.per_second for it in median[1:]), _ratio(median), spread, *_costs(median[1:])])
    return rows


def _sizes(text: str) -> list[int]:
    return sorted({3, *map(at_least(3), text.split(","))})


def _simulate(sizes: list[int], cores: int) -> str:
    log("simulating")
    test = "test -p krita-simulation --test performance scale::throughput -- --nocapture"
    environment = {**BUILD_ENVIRONMENT, "KRITA_SIZES": ",".join(f"{it}x{cores}" for it in sizes)}
    command = [os.environ.get("CARGO", "cargo"), *test.split()]
    result = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True)
    if result.returncode != 0:
        raise BenchmarkError(f"cannot simulate the clusters:\n{result.stdout}")
    return result.stdout


def _together(runners: Sequence[Runner]) -> list[Sample]:
    with ThreadPoolExecutor(len(runners)) as threads:
        return list(threads.map(lambda runner: runner(), runners))


def _ratio(samples: Sequence[Sample]) -> float:
    return sum(it.per_second for it in samples[1:]) / samples[0].per_second


def _costs(samples: Sequence[Sample]) -> list[float]:
    """Returns the busiest node's CPU time relative to the mean, and the costs of one operation."""
    nodes = [node for it in samples for node in it.nodes]
    total, operations = sum(nodes, Counter[str]()), sum(it.operations for it in samples)
    busiest = max(it["cpu_us"] for it in nodes) * len(nodes) / total["cpu_us"]
    # An entry counts once, although each replica applies it.
    return [busiest, *(total[name] / operations / (REPLICAS if name == "entry" else 1) for name in COSTS)]


@contextmanager
def _launch(nodes: int, options: Namespace) -> Iterator[Krita]:
    log(f"starting {nodes} nodes")
    # A pinned core would share its CPU with the cores of the other clusters.
    setup = Setup(nodes=nodes, tls=True, settings={"pin_cpus": "off"}, cpu_percent=options.cpu)
    with launch(Krita, options, setup) as cluster:
        cluster.lift_cpu_quotas()
        cluster.wait_for_leaders(options.cores)
        yield cluster


def _measure(workload: str, groups: dict[str, list[Krita]], options: Namespace) -> list[list[object]]:
    log(f"loading {workload}")
    with ExitStack() as stack:
        runners = {
            name: [stack.enter_context(_open(workload, it, options)) for it in clusters]
            for name, clusters in groups.items()
        }
        return compare(runners, options.rounds)


@contextmanager
def _open(workload: str, cluster: Krita, options: Namespace) -> Iterator[Runner]:
    """Loads a workload's data. The load generator verifies it after each round, or on exit."""
    cores = len(cluster.hosts) * options.cores
    clients = cores * (options.clients or CLIENTS[workload])
    if workload == "checkouts":
        words = f"checkout --orders {options.keys} --serve-rounds {clients}"
        with generators.serving(cluster, generators.command(cluster, words), words) as run_round:
            yield lambda: _sample(cluster, lambda: run_round(str(options.seconds)))
    else:
        words = f"{WORDS[workload]} --keys {options.keys} --clients {clients} --connections {cores} --warm-up 0"
        generators.workload(cluster, f"{words} --seconds 1")
        yield lambda: _sample(
            cluster, lambda: generators.workload(cluster, f"{words} --no-load --seconds {options.seconds}")
        )


def _sample(cluster: Krita, run_round: Callable[[], Round]) -> Sample:
    before = _work(cluster)
    cluster.restore_cpu_quotas()
    result = run_round()
    cluster.lift_cpu_quotas()
    if not result["operations"]:
        raise BenchmarkError(f"cannot measure {len(cluster.hosts)} nodes: no operation ended; raise --cpu or --seconds")
    # Followers apply the last entries later.
    time.sleep(0.3)
    log(f"{len(cluster.hosts)} nodes: {result['ops_per_second']:.0f} per second")
    nodes = [after - earlier for after, earlier in zip(_work(cluster), before, strict=True)]
    return Sample(result["operations"], result["ops_per_second"], nodes)


def _work(cluster: Krita) -> list[Counter[str]]:
    """Returns what each node has done so far."""
    nodes = []
    for host, process in cluster.processes.items():
        total = cluster.totals(host)
        work = {kind: total("krita_core_work_total", f'kind="{kind}"') for kind in ("entry", "send", "round", "key")}
        work["poll"] = total("krita_core_task_polls_total", "")
        work["flush"] = total("krita_log_writes_total", "")
        work["log_byte"] = total("krita_log_written_bytes_total", "") - total("krita_log_padding_bytes_total", "")
        work["cpu_us"] = 1000 * usage(process.pid)["cpu_ms"]
        nodes.append(Counter(work))
    return nodes
