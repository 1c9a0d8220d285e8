"""Tests how `overload` summarizes a spike, and its cgroups. `tests/tests/processes/bench.rs` runs this file."""

import unittest
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

from machine import cgroup_limits
from results import Round
from workloads.overload import clients, report
from workloads.overload.measure import Case, Spike

# A letter stands for an interval that is normal, slow, failing or empty.
INTERVALS = {"n": (10, 10, 150), "s": (10, 10, 900), "f": (10, 5, 100), "e": (0, 0, None)}


def recovery(letters: str) -> float | None:
    """The load drops after the first four intervals."""
    intervals = [
        {"start_seconds": at / 4, "seconds": 0.25, "offered": offered, "timely": timely, "p99_us": p99_us}
        for at, (offered, timely, p99_us) in enumerate(INTERVALS[letter] for letter in letters)
    ]
    return report.recovery_seconds({"p99_us": 100}, {"start_seconds": 1}, intervals)


class Overload(unittest.TestCase):
    def test_recovery_needs_a_normal_second_after_the_drop(self) -> None:
        cases = ["ffffnnnn", "nnnnfnsnenn", "nnnnfnnn", "nnnneeee"]
        assert list(map(recovery, cases)) == [0, 0.75, None, None]

    def test_throughput_excludes_the_onset_but_unknown_outcomes_include_it(self) -> None:
        onset: Round = Counter(seconds=2, offered=800, timely=760, unknown=40)
        peak: Round = Counter(seconds=3, offered=1200, timely=240, rejected=960)
        spike = Spike(Case("puts", "etcd", "grpc"), 100, 4, onset, onset, peak, peak, [], {}, 0, 0)
        assert [report.row(spike)[name] for name in ("Timely / capacity", "Unknown %")] == [0.8, 2]
        assert "etcd: capacity 100/s" in ElementTree.fromstring(report.chart([spike])).itertext()

    def test_call_counts_when_it_is_due_and_completes_when_it_ends(self) -> None:
        calls: list[clients.Call] = [(0, (0.5, None)), (0.1, (1.5, None)), (0.2, None), (1, (1.2, "OutcomeUnknown"))]
        counts = ("offered", "timely", "late", "not_sent", "unknown", "completed")
        periods = [[period[name] for name in counts] for period in clients.periods(calls, [0, 1, 2], 1)]
        assert periods == [[3, 1, 1, 1, 0, 1], [1, 0, 0, 0, 1, 1]]

    def test_limits_need_a_cgroup_each_in_version_1_and_share_one_in_version_2(self) -> None:
        assert cgroup_limits("4:memory:/a\n2:cpu,cpuacct:/b\n0::/", 512, 15) == {
            Path("/sys/fs/cgroup/memory/a"): {"memory.limit_in_bytes": 512},
            Path("/sys/fs/cgroup/cpu/b"): {"cpu.cfs_period_us": 10_000, "cpu.cfs_quota_us": 1500},
        }
        both = {"memory.max": 512, "cpu.max": "1500 10000"}
        assert cgroup_limits("0::/a/b", 512, 15) == {Path("/sys/fs/cgroup/a"): both}
        assert cgroup_limits("0::/a/b", 0, 5) == {Path("/sys/fs/cgroup/a"): {"cpu.max": "1000 20000"}}
        assert cgroup_limits("0::/a/b", 0, 0) == {}


if __name__ == "__main__":
    unittest.main()
