"""Summarizes spikes as the rows of a table, and as a chart."""

import math

import charts
from results import Round

from workloads.overload.clients import CLIENTS
from workloads.overload.measure import Spike

# An interval is normal if this share is timely, and its p99 is at most this multiple of the baseline's.
NORMAL_SHARE = 0.99
NORMAL_LATENCY_FACTOR = 2
# A cluster has recovered once it is normal for this long.
NORMAL_SECONDS = 1

COLORS = dict(zip(["native", "grpc", "rest", "rest-http1", "etcd", *CLIENTS], charts.COLORS, strict=False))


def row(spike: Spike) -> dict[str, object]:
    """Returns the cells by their headings. Percentages are of the operations that the whole spike has offered."""

    def percent(ending: str) -> float:
        return _percent(ending, spike.onset, spike.peak)

    recovery = recovery_seconds(spike.baseline, spike.after, spike.intervals)
    return {
        "Case": str(spike.case),
        "Capacity": float(spike.capacity),
        "Offered": f"{spike.factor:g}x",
        "Timely / capacity": _timely(spike),
        "Completed / capacity": float(spike.peak["completed"] / spike.peak["seconds"] / spike.capacity),
        "Late %": percent("late"),
        "Rejected %": percent("rejected"),
        "Unknown %": percent("unknown"),
        "Canceled %": percent("canceled"),
        "Not sent %": percent("not_sent"),
        "p99 ms": _milliseconds(spike.peak["p99_us"]),
        "Rejection p99 ms": _milliseconds(spike.peak["rejection_p99_us"]),
        "New terms": spike.new_terms,
        "Recovery s": f"over {spike.after['seconds'] - NORMAL_SECONDS:g}" if recovery is None else recovery,
        "Timely after %": _percent("timely", spike.after),
        **{f"Quiet {it} p99 ms": _milliseconds(spike.quiet.get(it, {}).get("p99_us")) for it in ("get", "put")},
        "Quiet timely %": _percent("timely", *spike.quiet.values()) if spike.quiet else None,
        "Peak RSS MiB": spike.memory_bytes >> 20,
    }


def median_row(runs: list[Spike]) -> dict[str, object]:
    """Returns the median of each cell. One without a number, such as a recovery that never came, is the highest."""

    def rank(cell: object) -> float:
        return cell if isinstance(cell, int | float) else math.inf

    rows = [row(spike) for spike in runs]
    return {name: sorted((it[name] for it in rows), key=rank)[len(rows) // 2] for name in rows[0]}


def recovery_seconds(baseline: Round, after: Round, intervals: list[Round]) -> float | None:
    """Returns the time from the drop of the load until new operations are normal, or None if they never are."""
    limit_us = NORMAL_LATENCY_FACTOR * (baseline["p99_us"] or 0)
    normal_from = drop = after["start_seconds"]
    succeeded = 0
    for interval in (it for it in intervals if it["start_seconds"] >= drop):
        end = interval["start_seconds"] + interval["seconds"]
        succeeded += interval["timely"]
        if interval["timely"] < NORMAL_SHARE * interval["offered"] or (interval["p99_us"] or 0) > limit_us:
            normal_from, succeeded = end, 0
        elif succeeded and end - normal_from >= NORMAL_SECONDS:
            return float(normal_from - drop)
    return None


def chart(spikes: list[Spike]) -> str:
    """Draws a panel per workload, and a line per system and protocol. Each line is relative to its own capacity."""
    workloads = dict.fromkeys(spike.case.workload for spike in spikes)
    return charts.draw([_panel([spike for spike in spikes if spike.case.workload == it]) for it in workloads])


def _panel(spikes: list[Spike]) -> charts.Panel:
    lines = []
    for case in dict.fromkeys(spike.case for spike in spikes):
        line = [spike for spike in spikes if spike.case == case]
        name, key = (f"Krita, {case.protocol}", case.protocol) if case.system == "krita" else ("etcd", "etcd")
        points = [(spike.factor, _timely(spike)) for spike in line]
        lines.append(charts.Line(f"{name}: capacity {line[0].capacity:,.0f}/s", COLORS[key], points))
    title = f"{spikes[0].case.workload.capitalize()}: timely results / capacity"
    shares = charts.ticks(max(1, *map(_timely, spikes)))
    return charts.Panel(title, "Offered load / capacity", sorted({it.factor for it in spikes}), shares, lines)


def _timely(spike: Spike) -> float:
    return float(spike.peak["timely"] / spike.peak["seconds"] / spike.capacity)


def _percent(ending: str, *periods: Round) -> float:
    return float(100 * sum(it[ending] for it in periods) / max(1, sum(it["offered"] for it in periods)))


def _milliseconds(microseconds: int | None) -> float | None:
    return None if microseconds is None else microseconds / 1000
