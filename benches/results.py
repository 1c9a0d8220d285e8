"""Summarizes the rounds of a measurement, and prints progress and tables."""

import statistics
import sys
from collections.abc import Iterable, Sequence
from typing import Any

# What a load generator reports for one run. Each name ends with its unit.
Round = dict[str, Any]


def log(message: str) -> None:
    """Prints progress to stderr, which leaves stdout to the results."""
    print(message, file=sys.stderr, flush=True)


def median(rounds: Iterable[Round], name: str) -> float | None:
    """Returns the median of one result, or None if no round has measured it."""
    values = [result[name] for result in rounds if result.get(name) is not None]
    return float(statistics.median(values)) if values else None


def spread(rounds: Sequence[Round], name: str) -> str:
    """Returns the range of one result."""
    return f"{cell(min(it[name] for it in rounds))} to {cell(max(it[name] for it in rounds))}"


def cell(value: object) -> str:
    """Formats a value. A fraction keeps about three significant digits."""
    if isinstance(value, float):
        return f"{value:,.{2 if value < 10 else 1 if value < 100 else 0}f}"
    return "-" if value is None else str(value)


def print_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Prints a Markdown table, with aligned columns for a terminal."""
    lines = [header, ["---", *["--:"] * (len(header) - 1)], *(list(map(cell, row)) for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for first, *others in lines:
        print("|", " | ".join([first.ljust(widths[0]), *map(str.rjust, others, widths[1:])]), "|")
    print(flush=True)
