"""Reads the Markdown tables that the workloads print, and selects from them."""

import re
from dataclasses import dataclass

from machine import BenchmarkError
from results import cell


@dataclass(frozen=True, order=True)
class Rate:
    """A median, and the range of its rounds."""

    median: float
    low: float
    high: float

    def overlaps(self, other: "Rate") -> bool:
        """Returns whether noise can explain the difference."""
        return self.low <= other.high and other.low <= self.high


@dataclass(frozen=True)
class Table:
    """Rows of cells by their column headers. A selection that finds nothing is an error, so no row vanishes."""

    rows: list[dict[str, str]]

    @classmethod
    def find(cls, output: str, header: str) -> "Table":
        """Returns the first table with this column."""
        for block in re.findall(r"(?:^\|.*\n?)+", output, re.MULTILINE):
            headers, _, *lines = ([it.strip() for it in line.split("|")[1:-1]] for line in block.splitlines())
            if header in headers:
                return cls([dict(zip(headers, line, strict=True)) for line in lines])
        raise BenchmarkError(f"cannot find a table with the column {header}")

    def where(self, *cells: str) -> "Table":
        """Returns the rows that start with these cells."""
        if not (rows := [row for row in self.rows if tuple(row.values())[: len(cells)] == cells]):
            raise BenchmarkError(f"cannot find a row for {', '.join(cells)}")
        return Table(rows)

    def select(self, *headers: str) -> "Table":
        """Returns these columns."""
        return Table([{header: row[header] for header in headers} for row in self.rows])

    def best(self, header: str) -> float:
        """Returns the highest number in a column. Of a cell with several numbers, the first counts."""
        return max(float(row[header].split()[0].replace(",", "")) for row in self.rows)

    def rate(self, header: str) -> Rate:
        """Returns the highest rate in a column. One without a range counts as uncertain by 5%."""
        best = self.best(header)
        row = next(it for it in self.rows if Table([it]).best(header) == best)
        if " to " not in (text := row.get("Range", "").replace(",", "")):
            return Rate(best, best * 0.95, best * 1.05)
        return Rate(best, *map(float, text.split(" to ")))

    def __str__(self) -> str:
        """Leaves out empty columns, and aligns numbers to the right."""
        columns = []
        for header in self.rows[0]:
            cells = [row[header] for row in self.rows]
            if filled := [it for it in cells if it not in ("", cell(None))]:
                columns.append([header, "--:" if all(it[0].isdigit() for it in filled) else "---", *cells])
        return "\n".join(f"| {' | '.join(line)} |" for line in zip(*columns, strict=True))
