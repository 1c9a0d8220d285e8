"""Summarizes spikes as the rows of a table, and as a chart."""

import math

from results import Round

from workloads.overload.measure import Spike

# An interval is normal if this share is timely, and its p99 is at most this multiple of the baseline's.
NORMAL_SHARE = 0.99
NORMAL_LATENCY_FACTOR = 2
# A cluster has recovered once it is normal for this long.
NORMAL_SECONDS = 1

COLORS = {"native": "#0969da", "grpc": "#1a7f37", "rest": "#8250df", "rest-http1": "#9a6700", "etcd": "#cf222e"}
PANEL_WIDTH, PANEL_HEIGHT = 460, 300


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
        "Quiet p99 ms": spike.quiet and _milliseconds(spike.quiet["p99_us"]),
        "Quiet timely %": spike.quiet and _percent("timely", spike.quiet),
        "Peak RSS MiB": spike.memory_bytes >> 20,
    }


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
    workloads = list(dict.fromkeys(spike.case.workload for spike in spikes))
    size = f'width="{PANEL_WIDTH * min(2, len(workloads))}" height="{PANEL_HEIGHT * math.ceil(len(workloads) / 2)}"'
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="11">']
    parts.append(f'<rect {size} fill="white"/>')
    for index, workload in enumerate(workloads):
        parts.append(f'<g transform="translate({index % 2 * PANEL_WIDTH} {index // 2 * PANEL_HEIGHT})">')
        parts += [*_panel([spike for spike in spikes if spike.case.workload == workload]), "</g>"]
    return "\n".join([*parts, "</svg>\n"])


def _panel(spikes: list[Spike]) -> list[str]:
    left, right, top, bottom = 45, PANEL_WIDTH - 20, 35, PANEL_HEIGHT - 85
    factors = sorted({spike.factor for spike in spikes})
    quarters = math.ceil(4 * max(1, *map(_timely, spikes)))

    def x(factor: float) -> int:
        return round(left + (right - left) * factor / factors[-1])

    def y(share: float) -> int:
        return round(bottom - (bottom - top) * share * 4 / quarters)

    title = f"{spikes[0].case.workload.capitalize()}: timely results / capacity"
    parts = [f'<text x="{left}" y="20" font-weight="bold">{title}</text>']
    for share in (quarter / 4 for quarter in range(quarters + 1)):
        parts.append(f'<text x="{left - 6}" y="{y(share) + 4}" text-anchor="end">{share:g}</text>')
        parts.append(f'<path d="M{left} {y(share)}H{right}" stroke="#ddd"/>')
    parts += [f'<text x="{x(it)}" y="{bottom + 15}" text-anchor="middle">{it:g}</text>' for it in factors]
    parts.append(f'<text x="{right}" y="{bottom + 30}" text-anchor="end">Offered load / capacity</text>')
    for index, case in enumerate(dict.fromkeys(spike.case for spike in spikes)):
        line = [spike for spike in spikes if spike.case == case]
        name, key = (f"Krita, {case.protocol}", case.protocol) if case.system == "krita" else ("etcd", "etcd")
        points = [(x(spike.factor), y(_timely(spike))) for spike in line]
        path = "L".join(f"{across} {down}" for across, down in points)
        parts.append(f'<path d="M{path}" fill="none" stroke="{COLORS[key]}" stroke-width="2"/>')
        parts += [f'<circle cx="{across}" cy="{down}" r="3" fill="{COLORS[key]}"/>' for across, down in points]
        place = f'x="{left + index % 2 * 205}" y="{bottom + 47 + index // 2 * 14}"'
        parts.append(f'<text {place} fill="{COLORS[key]}">{name}: capacity {line[0].capacity:,.0f}/s</text>')
    return parts


def _timely(spike: Spike) -> float:
    return float(spike.peak["timely"] / spike.peak["seconds"] / spike.capacity)


def _percent(ending: str, *periods: Round) -> float:
    return float(100 * sum(it[ending] for it in periods) / max(1, sum(it["offered"] for it in periods)))


def _milliseconds(microseconds: int | None) -> float | None:
    return None if microseconds is None else microseconds / 1000
