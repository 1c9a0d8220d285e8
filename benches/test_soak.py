"""Tests the schedule and the verdicts of `soak`. `tests/tests/processes/bench.rs` runs this file."""

import functools
import itertools
import json
import math
import unittest
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

from machine import BenchmarkError
from workloads.soak import plan, shop, verdict
from workloads.soak.verdict import MIB, Books, Sample, Trend, Usage, cpu_percent, longest_stall, run_writes, trends

RATE = 500


def healthy(second: int) -> Usage:
    """A node whose data grows, with sawtooth memory and files, and a logarithmic cost of merges."""
    checkouts = RATE * second
    runs = 400 * checkouts + second % 700 * MIB / 4
    return Usage(
        cpu_seconds=second / 3,
        run_written_bytes=300 * checkouts * math.log(checkouts),
        other_written_bytes=1500 * checkouts,
        resident_bytes=(100 + second % 70 / 3) * MIB + runs / 20,
        block_index_bytes=runs / 20,
        disk_bytes=runs + (96 + second % 170 / 10) * MIB,
        run_bytes=runs,
        history_bytes=200 * MIB,
    )


def growing(**extras: Callable[[int], float]) -> list[str]:
    """Returns the trends that are not level if node b uses these amounts more than a healthy node."""
    samples = []
    for second in range(4320, 7200, 30):
        usage = healthy(second)
        other = replace(usage, **{name: getattr(usage, name) + extra(second) for name, extra in extras.items()})
        samples.append(Sample(second, RATE * second, 20 * MIB, {"a": usage, "b": other}))
    return [trend.name.partition(",")[0] for trend in trends(samples) if not trend.is_level]


def merging(bytes_per_checkout: Callable[[int], float], restart: int = 0) -> Trend:
    """The trend of a node whose sorted runs have this cost at each second. It is down for a minute at `restart`."""
    samples, written = [], 0.0
    for second in range(1080, 7200, 30):
        is_down = restart <= second < restart + 60
        written = 0 if second == restart else written + 30 * RATE * bytes_per_checkout(second)
        nodes = {} if is_down else {"a": replace(healthy(second), run_written_bytes=written)}
        samples.append(Sample(second, RATE * second, 0, nodes))
    return run_writes(samples, 4320)


def cyclic_cost(phase: float, second: int) -> float:
    """A cost that triples during each doubling of the data, and then starts again."""
    return 2000 + 4000 * ((math.log2(second) + phase) % 1)


def leak(bytes_per_checkout: int) -> Callable[[int], float]:
    return lambda second: bytes_per_checkout * RATE * second


def is_right(books: Books) -> bool:
    try:
        books.check()
    except BenchmarkError:
        return False
    return True


class Plan(unittest.TestCase):
    def test_the_seed_determines_the_events(self) -> None:
        assert plan.events(7200, 1) == plan.events(7200, 1) != plan.events(7200, 2)

    def test_every_run_has_all_events_in_turn_before_the_calm_stage(self) -> None:
        for (minutes, rounds), seed in itertools.product([(1, 1), (59, 1), (120, 4), (1440, 48)], range(20)):
            events = plan.events(minutes * 60, seed)
            assert {(it.kind, it.node) for it in events[:3]} == {(plan.Kind.UPGRADE, node) for node in range(3)}
            assert Counter(it.kind for it in events[3:]) == {plan.Kind.ENCRYPT: 1, **dict.fromkeys(plan.FAULTS, rounds)}
            assert all(first.second + first.seconds < then.second for first, then in itertools.pairwise(events))
            lengths = [length for _, length in plan.steps(events, minutes * 60, 1, 2)]
            assert min(lengths) > 0 and sum(lengths) == minutes * 60
            assert events[-1].second + events[-1].seconds < sum(lengths[:-1])

    def test_a_spike_raises_the_rate_at_its_time(self) -> None:
        spike = plan.Event(20, plan.Kind.SPIKE, seconds=5, factor=4)
        assert plan.steps([spike], 100, 7, 10) == [(7, 12), (10, 8), (40, 5), (10, 35), (10, 40)]

    def test_the_old_orders_are_ten_times_the_caches(self) -> None:
        assert shop.users(32) * sum(len(json.dumps(it)) for it in shop.old_orders(0).values()) >= 320 * MIB


class Verdict(unittest.TestCase):
    def test_growth_that_the_orders_explain_is_level(self) -> None:
        assert growing() == []

    def test_a_late_burst_is_no_trend(self) -> None:
        assert growing(resident_bytes=lambda it: (it > 7000) * 99 * MIB, cpu_seconds=lambda it: (it > 7000) * 99) == []

    def test_a_memory_leak_on_one_node_is_found(self) -> None:
        assert growing(resident_bytes=leak(16)) == ["b: memory without block indexes"]

    def test_disk_leaks_are_found_although_they_are_proportional_to_the_orders(self) -> None:
        assert growing(disk_bytes=leak(40)) == ["b: log and other files"]
        assert growing(disk_bytes=leak(800), run_bytes=leak(800)) == ["b: sorted runs"]
        assert growing(history_bytes=leak(40)) == ["b: change history"]

    def test_costs_that_grow_with_the_data_are_found(self) -> None:
        assert growing(cpu_seconds=lambda it: it**2 / 15_000) == ["CPU time per checkout"]
        assert growing(other_written_bytes=lambda it: it**2 * 200) == ["other writes per checkout"]
        assert not merging(lambda it: it).is_level
        assert not merging(lambda it: 3000 if it < 5700 else 5400).is_level
        assert not merging(lambda it: 3000 + 2400 * max(0, it - 4320) / 2880).is_level

    def test_the_cycle_of_merges_is_no_trend(self) -> None:
        assert merging(lambda it: 300 * math.log(RATE * it)).is_level
        # The calm stage may cover any part of the cycle.
        for phase in range(10):
            assert merging(functools.partial(cyclic_cost, phase / 10)).is_level

    def test_a_restart_hides_no_writes(self) -> None:
        trend = merging(lambda _: 3000, restart=3000)
        assert 2.95 < trend.start <= trend.end <= 3

    def test_a_partial_checkout_is_found_although_the_total_is_right(self) -> None:
        books = Books([-2, 2, 0], {0: -1, 1: 1}, orders=1, jobs=1, digest="")
        assert is_right(books) and not is_right(replace(books, jobs=0))
        assert not any(is_right(replace(books, balances=it)) for it in ([0, 0, 0], [-4, 4, 0], [-2, 0, 2]))

    def test_the_cpu_share_is_per_node(self) -> None:
        assert round(cpu_percent(*(Sample(it, 0, 0, dict.fromkeys("ab", healthy(it))) for it in (30, 90)))) == 33

    def test_idle_time_is_per_cpu(self) -> None:
        assert verdict.idle_percent(Sample(10, 0, 0, {}, [7, 3]), Sample(30, 0, 0, {}, [7, 18])) == [0, 75]

    def test_nodes_share_a_cpu_only_if_there_are_too_few(self) -> None:
        assert [plan.cpus([0, 1], node, 1) for node in range(3)] == [[1], [0], [1]]
        assert [plan.cpus(list(range(2, 10)), node, 2) for node in range(3)] == [[9, 8], [7, 6], [5, 4]]

    def test_a_stall_counts_consecutive_seconds(self) -> None:
        assert [longest_stall(it) for it in ([3, 3], [0, 1, 0, 0])] == [0, 2]


if __name__ == "__main__":
    unittest.main()
