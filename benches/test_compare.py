"""Tests how `compare` selects and summarizes its cases. `tests/tests/processes/bench.rs` runs this file."""

import io
import unittest
from argparse import ArgumentError, ArgumentParser, Namespace
from contextlib import redirect_stdout

from machine import BenchmarkError
from options import add_server_options
from workloads import compare
from workloads.compare import reports
from workloads.compare.cases import Case, summary


def parse(words: str) -> Namespace:
    parser = ArgumentParser(exit_on_error=False)
    add_server_options(parser)
    compare.add_options(parser)
    options = parser.parse_args(words.split())
    compare.complete(options)
    return options


class Compare(unittest.TestCase):
    def test_shards_are_automatic_unless_they_are_the_subject(self) -> None:
        lines = ["", "--auto-shard", "--report", "--shards 8", "--features sharding"]
        assert [parse(words).shards for words in lines] == [None, None, None, 8, 64]

    def test_peers_run_only_payments(self) -> None:
        assert parse("--targets postgresql --operations transfer,pay").targets == ["postgresql"]
        for words in "", "--hot-keys", "--operations pay --pipeline 2":
            self.assertRaises(BenchmarkError, parse, f"--targets postgresql {words}")  # noqa: PT027

    def test_options_for_mongodb_are_rejected_with_a_reason(self) -> None:
        for words in "--targets krita,mongodb", "--mongod /usr/bin/mongod":
            self.assertRaisesRegex(ArgumentError, "cannot measure MongoDB", parse, words)  # noqa: PT027

    def test_shared_connections_get_a_separate_case(self) -> None:
        cases = compare.selected_cases(
            parse("--targets etcd,krita-rest --operations put --clients 1,8 --also-shared 3")
        )
        assert list(cases)[4:] == [Case("etcd", "put", 8, shared_connections=3)]

    def test_summary_has_medians_and_all_errors(self) -> None:
        row = summary(Case("etcd", "put"), [{"p50_us": it, "errors": {"TIMEOUT": 2}} for it in (90, 10, 20)])
        assert (row["p50_us"], row["errors"], row["flushes_per_second"]) == (20, 6, None)

    def test_ratio_uses_the_best_baseline_and_omits_unmeasured_cases(self) -> None:
        results = {
            Case("krita", "pay-merchant", 64, reports.ADD): [{"ops_per_second": 900}],
            Case("etcd", "pay-merchant", 1, reports.UPDATE): [{"ops_per_second": 300}],
            Case("etcd", "pay-merchant", 64, reports.UPDATE): [{"ops_per_second": 50}],
        }
        assert dict(reports.evaluate(reports.hot_key_ratios(), results)) == {"krita: add, merchant / etcd's best": 3}

    def test_report_has_every_case_that_a_ratio_needs(self) -> None:
        assert {case for it in reports.report_ratios() for case in [it.case, *it.baselines]} <= {
            *reports.report_cases()
        }

    def test_report_shows_only_what_was_measured(self) -> None:
        with redirect_stdout(io.StringIO()) as output:
            reports.print_tables({Case("etcd", "put"): [{"ops_per_second": 1_234_567, "p99_us": 7_240}]})
        assert "| 1,234,567, 7.24 ms |" in output.getvalue() and "REST" not in output.getvalue()


if __name__ == "__main__":
    unittest.main()
