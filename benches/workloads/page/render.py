"""Fills `template.txt` with the saved parts. The template describes methods; every result comes from a part."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from string import Template
from typing import NamedTuple

from results import cell
from tables import Rate, Table

from workloads import scaling
from workloads.page.origin import Origin

RATE = "Per second"
SHOP = "krita, tag-per-user, 3 nodes"
QUERIES = {
    "open-orders": "50 open orders by date",
    "last-orders": "A user's last 20 orders",
    "last-orders-in-tag": "A user's last 20 orders, inside a tag",
    "totals": "Sum of all totals, by status",
    "indexed-put": "Put with two compound indexes",
    "unique-put": "Put with a unique index",
}
# The case and the result of `compare --features`, by their label.
WATCHES = {
    "Puts per second": ("puts", "ops_per_second"),
    "Puts per second, with a TTL": ("puts with a TTL", "ops_per_second"),
    "From a lock's release to the next holder: p50, ms": ("lock", "handover_p50_ms"),
    "From the end of a killed holder's TTL to the next holder, ms": ("lock", "dead_holder_beyond_ttl_ms"),
    "From a put's acknowledgement to its event: p50, ms": ("1,000 puts/s", "ack_to_event_p50_ms"),
    "From a put's acknowledgement to its event: p99, ms": ("1,000 puts/s", "ack_to_event_p99_ms"),
    "Events per second to 1,000 watchers of one prefix": ("1,000 watchers", "events_per_second"),
    "Puts per second, unwatched": ("unwatched", "puts_per_second"),
    "Puts per second, watched": ("watched", "puts_per_second"),
}
QUEUES = {"Jobs per second": "jobs_per_second", "p99, ms": "cycle_p99_ms", "CPU, µs": "server_cpu_us_per_job"}
DOCUMENTS = [
    "Phase",
    "System",
    "Documents/s",
    "p99, ms",
    "CPU, s",
    "Read, MB",
    "Written, MB",
    "Device writes, MB",
    "Disk, MB",
    "Of which log, MB",
    "Notes",
]
OVERLOAD = [
    "Case",
    "Capacity",
    "Offered",
    "Timely / capacity",
    "Completed / capacity",
    "Rejected %",
    "Unknown %",
    "Not sent %",
    "p99 ms",
    "Recovery s",
]


@dataclass(frozen=True)
class Saved:
    """A measured part: its command, what that printed, and its chart as SVG, if any."""

    origin: Origin
    arguments: str
    output: str
    chart: str = ""

    def table(self, header: str) -> Table:
        """Returns the first table with this column."""
        return Table.find(self.output, header)

    def remarks(self) -> str:
        """Returns the lines outside the tables, as a list."""
        return "\n".join(f"- {line}" for line in self.output.splitlines() if line and not line.startswith("|"))


class Comparison(NamedTuple):
    """Two rates from one part, and the ratio that the project aims for."""

    label: str
    krita: Rate
    baseline: Rate
    goal: float | None = None


def page(saved: Mapping[str, Saved]) -> str:
    """Returns the page."""
    compared = list(comparisons(saved))
    losses = [it._replace(goal=None) for it in compared if it.krita.high < it.baseline.low]
    values: dict[str, object] = {
        # This part runs every system, so all of its versions are current.
        **saved["throughput"].origin,
        **{f"{name}_command": f"```sh\ncargo xtask bench {it.arguments}\n```" for name, it in saved.items()},
        **{f"{name}_remarks": it.remarks() for name, it in saved.items()},
        **{name: saved[name].table(RATE) for name in ("checkout", "quotas", "scaling", "long", "tpcc")},
        **{name.lower(): saved["throughput"].table(name) for name in ("Puts", "Gets", "Transfers")},
        "goals": _ratios([*(it for it in compared if it.goal), *_scaling(saved["scaling"].table(RATE))], "Baseline"),
        "losses": _ratios(losses, "PostgreSQL") if losses else "There are none in this run.",
        "simulated": saved["scaling"].table(scaling.SIMULATED_HEADER[0]),
        "languages": saved["languages"].table("Client"),
        "disclosures": saved["checkout"].table("Isolation"),
        "queries": _query_variants(saved["queries"].table(RATE)),
        "documents": saved["documents"].table("Phase").select(*DOCUMENTS),
        "watches": _watches(saved["watches"].table("median")),
        "queues": _queues(saved["queues"].table("median")),
        "overload": saved["overload"].table("Offered").select(*OVERLOAD),
        "failures": saved["failures"].table("Part"),
        "backup": saved["backup"].table("Seconds"),
        "standby": saved["standby"].table("Pause"),
    }
    return Template(Path(__file__).with_name("template.txt").read_text()).substitute(values)


def comparisons(saved: Mapping[str, Saved]) -> Iterator[Comparison]:
    """Yields Krita's rates beside those of PostgreSQL's best variant."""
    yield Comparison("Checkouts over ten minutes", *_checkouts(saved["long"].table(RATE), "uniform"), 1.5)
    label = "Checkouts with equal quotas per node, over five minutes"
    yield Comparison(label, *_checkouts(saved["quotas"].table(RATE), "uniform"), 3.5)
    table = saved["checkout"].table(RATE)
    yield Comparison("Checkouts in short rounds, uniform", *_checkouts(table, "uniform"), 1.5)
    yield Comparison("Checkouts in short rounds, hot", *_checkouts(table, "hot", "striped"), 1.5)
    table = saved["tpcc"].table(RATE)
    for level in "serializable", "read committed":
        for distance in "2 ms", "70 ms":
            yield Comparison(
                f"Derived from TPC-C, against {level}, {distance} between nodes",
                table.where(distance, "krita").rate(RATE),
                table.where(distance, "postgresql", level).rate(RATE),
                1.1 if (level, distance) == ("serializable", "2 ms") else None,
            )
    yield from _queries(saved["queries"].table(RATE))
    for method in "Read-modify-write", "`add`":
        table = saved["throughput"].table("Transfers").where(method)
        yield Comparison(f"Transfers by {method.lower()}", table.rate("Krita"), table.rate("PostgreSQL"))
    table = saved["documents"].table("Phase")
    for phase in dict.fromkeys(row["Phase"] for row in table.rows):
        krita, postgresql = (table.where(phase, it).rate("Documents/s") for it in ("krita", "postgresql"))
        yield Comparison(f"Documents larger than the caches: {phase}", krita, postgresql)


def _checkouts(table: Table, *variants: str) -> tuple[Rate, Rate]:
    postgresql = max(table.where(merchants, "postgresql").rate(RATE) for merchants in variants)
    return table.where(variants[0], SHOP).rate(RATE), postgresql


def _scaling(table: Table) -> Iterator[Comparison]:
    for workload, goal in ("transfers", 1.6), ("checkouts", 1.8):
        # The range in this table is that of the ratio.
        rates = table.select("Workload", "Cluster", RATE)
        six, three = (rates.where(workload, it).rate(RATE) for it in (scaling.LARGE, scaling.BASELINE))
        yield Comparison(f"Krita's {workload} on 6 nodes, against 3 nodes", six, three, goal)


def _queries(table: Table) -> Iterator[Comparison]:
    for operation, clients in dict.fromkeys((row["Operation"], row["Clients"]) for row in table.rows):
        krita, postgresql = (table.where(operation, clients, it).rate(RATE) for it in ("krita", "postgresql"))
        label = f"{QUERIES[operation]}, {clients} {'client' if clients == '1' else 'clients'}"
        yield Comparison(label, krita, postgresql, 1.3 if operation in ("last-orders-in-tag", "totals") else None)


def _query_variants(table: Table) -> Table:
    ratios = _ratios((it._replace(goal=None) for it in _queries(table)), "PostgreSQL").select(RATE, "Krita", "Ratio")
    for variant in "jsonb", "typed columns":
        for row, rate in zip(ratios.rows, (it[RATE] for it in table.rows if it["Variant"] == variant), strict=True):
            row[f"PostgreSQL, {variant}"], row["Ratio"] = rate, row.pop("Ratio")
    return ratios


def _ratios(compared: Iterable[Comparison], baseline: str) -> Table:
    def row(it: Comparison) -> dict[str, str]:
        ratio = it.krita.median / it.baseline.median
        goal = f"{it.goal:g}, {'met' if ratio >= it.goal else 'missed'}" if it.goal else ""
        rates = {"Krita": cell(it.krita.median), baseline: cell(it.baseline.median)}
        tie = ", equal" if it.krita.overlaps(it.baseline) else ""
        return {RATE: it.label, **rates, "Ratio": cell(ratio) + tie, "Goal": goal}

    return Table(list(map(row, compared)))


def _watches(table: Table) -> Table:
    def cells(case: str, result: str) -> dict[str, str]:
        return {it: cell(table.where(case, result, it.lower()).best("median")) for it in ("Krita", "etcd")}

    return Table([{"Result": label, **cells(*key)} for label, key in WATCHES.items()])


def _queues(table: Table) -> Table:
    def cells(case: str) -> dict[str, str]:
        return {header: cell(table.where(case, result).best("median")) for header, result in QUEUES.items()}

    return Table([{"Load": case, **cells(case)} for case in dict.fromkeys(row["case"] for row in table.rows)])
