"""Decides whether the books are right, and whether the use of resources has levelled off. All functions are pure.

The orders accumulate, so the disk cannot be level. Disk space per stored order is no test either: it also converges if
every checkout leaks. So the space that a new order adds has an absolute limit, and everything else must be level.
"""

import itertools
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from machine import expect

MIB = 1 << 20
SEGMENT_MIB = 16
# What each checkout of `krita-bench order` pays, and the size of its order and its job.
PRICE = 2
CHECKOUT_BYTES = 600 + 100
# The disk space per byte of documents that docs/operate/sizing.md tells operators to allow.
SPACE_FACTOR_MAX = 1.5
SIZE_GROWTH_MAX = 0.1
# An LSM tree's costs grow with the logarithm of its size. One that grows with the size itself rises by about 50%.
COST_GROWTH_MAX = 0.2
# A running mean moves about half as much as the calm stage's own mean, which may thus be a third higher.
RUNNING_MEAN_GROWTH_MAX = 0.15
# Costs are averaged over this many periods, so that each includes its share of checkpoints and small merges.
PERIODS = 12


@dataclass(frozen=True)
class Usage:
    """One node's resources. CPU time and writes count from the start of its process."""

    cpu_seconds: float
    run_written_bytes: float
    # Excludes the WAL's padding, which depends on the size of group commits, and so on the disk's current latency.
    other_written_bytes: float
    resident_bytes: float
    block_index_bytes: float
    disk_bytes: float
    run_bytes: float
    history_bytes: float


@dataclass(frozen=True)
class Sample:
    """The state at one time. It omits the nodes that did not respond."""

    second: float
    checkouts: int
    archiver_peak_bytes: int
    nodes: dict[str, Usage]
    # Of each of the machine's CPUs, since it has started.
    idle_seconds: list[float] = field(default_factory=list)


@dataclass(frozen=True)
class Trend:
    """The ends of a line that is fitted to a quantity, and the highest end that counts as level."""

    name: str
    start: float
    end: float
    end_max: float

    @property
    def is_level(self) -> bool:
        """Whether the quantity has grown by no more than it may."""
        return self.end <= self.end_max


@dataclass(frozen=True)
class Books:
    """What the checkouts have left in a cluster."""

    balances: list[int]
    # For each account, the number of orders that pay it, minus the number that it pays.
    net_sales: Mapping[int, int]
    orders: int
    jobs: int
    # Of the keys and values of the old and the new orders.
    digest: str

    def check(self) -> None:
        """Fails unless each checkout was applied in full or not at all, including those with unknown outcomes."""
        expect("the number of jobs", self.jobs, self.orders)
        for account, balance in enumerate(self.balances):
            expect(f"the balance of account {account}", balance, PRICE * self.net_sales.get(account, 0))


def fit(name: str, points: Sequence[tuple[float, float]], growth_max: float, slack: float = 0) -> Trend:
    """Fits a line by the Theil-Sen estimator, the median of all slopes, which ignores a brief merge or scrub."""
    slope = statistics.median((y2 - y1) / (x2 - x1) for (x1, y1), (x2, y2) in itertools.combinations(points, 2))
    start = statistics.median(y - slope * (x - points[0][0]) for x, y in points)
    return Trend(name, start, start + slope * (points[-1][0] - points[0][0]), start * (1 + growth_max) + slack)


def trends(samples: Sequence[Sample]) -> Iterator[Trend]:
    """Fits lines to complete samples of a time without restarts. Sizes count per node, so that none hides another."""
    assert len(samples) > PERIODS
    added_mib = (samples[-1].checkouts - samples[0].checkouts) * CHECKOUT_BYTES / MIB
    for node in samples[0].nodes:
        series = [(sample.second, sample.nodes[node]) for sample in samples]
        memory = [(second, (it.resident_bytes - it.block_index_bytes) / MIB) for second, it in series]
        yield fit(f"{node}: memory without block indexes, MiB", memory, SIZE_GROWTH_MAX)
        runs = [(second, it.run_bytes / MIB) for second, it in series]
        yield fit(f"{node}: sorted runs, MiB", runs, 0, slack=SPACE_FACTOR_MAX * added_mib)
        others = [(second, (it.disk_bytes - it.run_bytes) / MIB) for second, it in series]
        yield fit(f"{node}: log and other files, MiB", others, 0, slack=2 * SEGMENT_MIB)
        history = [(second, it.history_bytes / MIB) for second, it in series]
        yield fit(f"{node}: change history, MiB", history, SIZE_GROWTH_MAX)
    archiver = [(sample.second, sample.archiver_peak_bytes / MIB) for sample in samples]
    yield fit("archiver: peak memory, MiB", archiver, SIZE_GROWTH_MAX)
    yield fit("CPU time per checkout, µs", _costs(samples, "cpu_seconds", 1e6), COST_GROWTH_MAX)
    yield fit("other writes per checkout, kB", _costs(samples, "other_written_bytes", 1e-3), COST_GROWTH_MAX)


def run_writes(samples: Sequence[Sample], calm_second: float) -> Trend:
    """Compares the mean writes of sorted runs since the first sample, at the start and the end of the calm stage.

    Merges are cheap after a shard's full merge, and cost more until the next one, when its data has doubled. The calm
    stage is shorter than that cycle, so a line through it would show only which part of the cycle it covers.
    """
    start = _mean_run_writes([sample for sample in samples if sample.second <= calm_second])
    end = _mean_run_writes(samples)
    return Trend("sorted-run writes per checkout, running mean, kB", start, end, start * (1 + RUNNING_MEAN_GROWTH_MAX))


def cpu_percent(first: Sample, last: Sample) -> float:
    """Returns the share of one CPU that the average node has used between two complete samples."""
    spent = statistics.mean(last.nodes[node].cpu_seconds - it.cpu_seconds for node, it in first.nodes.items())
    return 100 * spent / (last.second - first.second)


def idle_percent(first: Sample, last: Sample) -> list[float]:
    """Returns how idle each of the machine's CPUs was between two samples."""
    pairs = zip(first.idle_seconds, last.idle_seconds, strict=True)
    return [100 * (after - before) / (last.second - first.second) for before, after in pairs]


def longest_stall(per_second: Sequence[int]) -> int:
    """Returns the most consecutive seconds without a success."""
    return max((len(list(group)) for count, group in itertools.groupby(per_second) if count == 0), default=0)


def _mean_run_writes(samples: Sequence[Sample]) -> float:
    written = 0.0
    for node in {node for sample in samples for node in sample.nodes}:
        counts = (sample.nodes[node].run_written_bytes for sample in samples if node in sample.nodes)
        # A restart resets the counter.
        written += sum(last - first if last >= first else last for first, last in itertools.pairwise(counts))
    return 1e-3 * written / max(1, samples[-1].checkouts - samples[0].checkouts)


def _costs(samples: Sequence[Sample], counter: str, scale: float) -> list[tuple[float, float]]:
    # Leaders can move between the nodes, so only the sum of their costs is steady.
    bounds = [samples[(len(samples) - 1) * period // PERIODS] for period in range(PERIODS + 1)]
    points = []
    for first, last in itertools.pairwise(bounds):
        spent = sum(getattr(last.nodes[node], counter) - getattr(it, counter) for node, it in first.nodes.items())
        points.append((last.second, scale * spent / max(1, last.checkouts - first.checkouts)))
    return points
