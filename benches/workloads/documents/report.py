"""Formats results as a Markdown table, and the bystander's latency as an SVG chart."""

import math
from collections import Counter
from dataclasses import dataclass, field
from html import escape

from workloads.documents.loads import Request


@dataclass
class Result:
    """One phase on one system, summed over the nodes. `settled_seconds` and `usage` include background work."""

    start: float
    documents: int
    seconds: float = 0
    settled_seconds: float = 0
    requests: list[Request] = field(default_factory=list)
    bystander: list[Request] = field(default_factory=list)
    usage: Counter[str] = field(default_factory=Counter)
    disk_bytes: int = 0
    log_bytes: int = 0
    peak_disk_bytes: int = 0
    peak_memory_bytes: int = 0
    notes: list[str] = field(default_factory=list)


# By phase, and then by system.
Results = dict[str, dict[str, Result]]

HEADER = (
    "| Phase | System | Time, s | Settled, s | Documents/s | p99, ms | Bystander p99, ms | Bystander max, ms "
    "| Failed writes | CPU, s | Read, MB | Written, MB | Device writes, MB | Disk, MB | Of which log, MB "
    f"| Peak disk, MB | Peak memory, MB | Notes |\n|---|---|{'--:|' * 15}---|"
)


def row(phase: str, system: str, result: Result) -> str:
    """Returns one line of the table."""
    sizes = [result.usage[name] for name in ("read", "written", "device")]
    sizes += [result.disk_bytes, result.log_bytes, max(result.peak_disk_bytes, result.disk_bytes)]
    cells = [
        *(phase, system, f"{result.seconds:,.2f}", f"{result.settled_seconds:,.1f}"),
        f"{result.documents / result.seconds:,.0f}" if result.documents else "-",
        *(_quantile_ms(result.requests, 0.99), _quantile_ms(result.bystander, 0.99), _quantile_ms(result.bystander, 1)),
        str(sum(request.failures for request in result.requests + result.bystander)),
        f"{result.usage['cpu_ms'] / 1000:,.2f}",
        *(f"{size / 1e6:,.1f}" for size in sizes),
        f"{result.peak_memory_bytes / 1e6:,.0f}" if result.peak_memory_bytes else "-",
        "; ".join(result.notes),
    ]
    return f"| {' | '.join(cells)} |"


def chart(results: Results) -> str:
    """Draws a row per system and a panel per phase. Each panel has its own time scale, so short phases are visible."""
    systems = list(dict.fromkeys(system for rows in results.values() for system in rows))
    left, width, row_height, decade = 55, 860 // len(results), 130, 18
    parts = ['<text x="5" y="15">Latency of the bystander\'s puts over time (maximum per interval)</text>']
    for index, system in enumerate(systems):
        bottom = row_height * (index + 1)
        parts.append(f'<text x="5" y="{bottom - 5 * decade}" font-weight="bold">{escape(system)}</text>')
        for power, label in enumerate(["1 ms", "10 ms", "100 ms", "1 s", "10 s"]):
            y = bottom - power * decade
            parts.append(f'<text x="5" y="{y + 4}">{label}</text><path d="M{left} {y}H915" stroke="#ddd"/>')
        for column, (phase, rows) in enumerate(results.items()):
            if result := rows.get(system):
                origin, heights = left + column * width, dict[int, int]()
                for put in result.bystander:
                    x = origin + int(min(1, (put.start - result.start) / result.settled_seconds) * (width - 10))
                    heights[x] = max(heights.get(x, 0), round(math.log10(put.seconds * 1000) * decade))
                points = " ".join(f"{x},{bottom - height}" for x, height in heights.items())
                parts.append(f'<polyline points="{points}" fill="none" stroke="#0969da"/>')
                parts.append(f'<text x="{origin}" y="{bottom + 15}">{phase} {result.settled_seconds:.0f} s</text>')
    size = f'width="920" height="{row_height * len(systems) + 25}"'
    opening = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="10">'
    return "\n".join([opening, f'<rect {size} fill="white"/>', *parts, "</svg>\n"])


def _quantile_ms(requests: list[Request], quantile: float) -> str:
    latencies = sorted(request.seconds for request in requests)
    return f"{latencies[math.ceil(quantile * len(latencies)) - 1] * 1000:,.1f}" if latencies else "-"
