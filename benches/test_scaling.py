"""Tests how `scaling` compares cluster sizes. `tests/tests/processes/bench.rs` runs this file."""

import threading
import unittest
from collections import Counter

from workloads.scaling import BASELINE, CONTROL, HEADER, LARGE, Runner, Sample, chart, compare, predictions


def runner(*rates: float, nodes: int = 3) -> Runner:
    remaining = iter(rates)
    work = [Counter(entry=200, send=50, cpu_us=1000 * (2 if node == 0 else 1)) for node in range(nodes)]
    return lambda: Sample(100, next(remaining), work)


def table(runners: dict[str, list[Runner]], rounds: int) -> dict[object, dict[str, object]]:
    return {row[0]: dict(zip(HEADER[1:], row, strict=True)) for row in compare(runners, rounds)}


class Scaling(unittest.TestCase):
    def test_a_ratio_is_the_median_of_simultaneous_runs_after_a_warm_up(self) -> None:
        # The machine's speed drifts. The baseline runs twice in each turn.
        runners = {
            BASELINE: [runner(1, 1, 100, 100, 400, 200, 200, 50)],
            LARGE: [runner(900, 160, 600, 380, nodes=6)],
            CONTROL: [runner(900, 100, 200, 50), runner(900, 100, 190, 55)],
        }
        rows = [[it[name] for name in ("Per second", "Ratio", "Range")] for it in table(runners, 3).values()]
        assert rows == [[100, None, None], [160, 1.6, "1.50 to 1.90"], [200, 2, "1.95 to 2.10"]]

    def test_costs_are_per_operation_and_an_entry_counts_once(self) -> None:
        runners = {BASELINE: [runner(*[1] * 4)], LARGE: [runner(1, 1, nodes=6)], CONTROL: [runner(1, 1), runner(1, 1)]}
        rows = table(runners, 1).values()
        assert [(it["Entries"], it["Sends"]) for it in rows] == [(2, 1.5), (4, 3), (2, 1.5)]
        assert [it["Busiest node / mean"] for it in rows] == [1.5, 12 / 7, 1.5]

    def test_the_baseline_runs_at_the_same_time_as_its_rival(self) -> None:
        both = threading.Barrier(2, timeout=60)

        def meet() -> Sample:
            both.wait()
            return runner(1)()

        assert table({BASELINE: [meet], LARGE: [meet], CONTROL: [meet]}, 1)[LARGE]["Ratio"] == 1

    def test_the_chart_marks_simulated_points(self) -> None:
        output = (
            "running 1 test\n| Workload | Nodes \u00d7 cores | Ratio | Busiest core / mean | Entries | Sends |\n|---|\n"
            "| Put | 3 \u00d7 1 | 1 | 1 | 1 | 1 |\n"
            "| Transfer | 3 \u00d7 1 | 1 | 1 | 2 | 1 |\n| Transfer | 24 \u00d7 1 | 6.5 | 1.1 | 3 | 2 |\n"
        )
        simulated = predictions(output, ["transfers"])
        assert simulated == [["transfers", 3, 1, 1, 2, 1], ["transfers", 24, 6.5, 1.1, 3, 2]]
        measured = [["transfers", BASELINE, 100, None], ["transfers", LARGE, 160, 1.6], ["transfers", CONTROL, 200, 2]]
        for rows, dashed, hollow in (simulated, 1, 2), ([], 0, 0):
            svg = chart(measured, rows)
            assert (svg.count("stroke-dasharray"), svg.count('r="3" fill="white"')) == (dashed, hollow)


if __name__ == "__main__":
    unittest.main()
