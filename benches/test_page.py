"""Tests how `page` resumes, and what it makes of its parts. `tests/tests/processes/bench.rs` runs this file."""

# ruff: noqa: PT027

import importlib
import io
import re
import tempfile
import unittest
from argparse import ArgumentParser
from collections.abc import Iterable, Sequence
from contextlib import redirect_stdout
from pathlib import Path

from machine import BenchmarkError
from options import ROOT, add_server_options
from results import print_table
from tables import Table
from workloads import compare, queries, scaling, tpcc
from workloads.compare import reports
from workloads.page import load, render, save
from workloads.page.origin import common_version
from workloads.page.parts import PARTS
from workloads.page.render import RATE, Saved

VERSION = "1.0.0 (0123456789 2030-01-01)"
ORIGIN = {"krita": VERSION, "postgresql": "1", "etcd": "1", "machine": "one CPU"}


def printed(header: Sequence[str], rows: Iterable[Sequence[object]] = ()) -> str:
    with redirect_stdout(io.StringIO()) as output:
        print_table(header, list(rows) or [[1.0] * len(header)])
    return output.getvalue()


def example_page() -> str:
    """Renders made-up parts, in which stripes make PostgreSQL the faster system."""
    rates = {"krita, tag-per-user, 3 nodes": 3000.0, "postgresql": 1500.0}
    shops = [[merchants, *it] for merchants in ("uniform", "hot") for it in rates.items()]
    shop = printed(["Isolation"]) + printed(["Merchants", "System", RATE], [*shops, ["striped", "postgresql", 4000.0]])
    variants = [[at, *it, 10 + index] for at in ("2 ms", "70 ms") for index, it in enumerate(tpcc.VARIANTS)]
    systems = queries.TARGETS
    features = ["case", "result", "target", "median"]
    with redirect_stdout(io.StringIO()) as throughput:
        reports.print_tables({case: [{"ops_per_second": 1000, "p99_us": 1}] for case in reports.report_cases()})
    outputs = {
        **dict.fromkeys(["checkout", "quotas", "long"], shop),
        "scaling": printed(
            scaling.HEADER[:3],
            ([it, name, 1000.0 * sum(nodes)] for it in scaling.CLIENTS for name, nodes in scaling.GROUPS.items()),
        )
        + printed(scaling.SIMULATED_HEADER),
        "tpcc": printed(["Between nodes", "System", "Isolation", "Totals", RATE], variants),
        "throughput": throughput.getvalue(),
        "queries": printed(
            queries.HEADER[:6],
            (
                [name, 1, system, it, *{"krita": (5, "4 to 6"), "jsonb": (3, "2 to 3")}.get(it, (8, "6 to 9"))]
                for name in queries.OPERATIONS
                for it, (system, _) in queries.VARIANTS.items()
            ),
        ),
        "documents": printed(render.DOCUMENTS, (["get", it, *[1] * len(render.DOCUMENTS[2:])] for it in systems)),
        "watches": printed(features, ([*key, it, 1] for key in render.WATCHES.values() for it in ("krita", "etcd"))),
        "queues": printed(features, (["1 worker", it, "krita", 1] for it in render.QUEUES.values())),
        "overload": printed(render.OVERLOAD),
        **dict.fromkeys(
            ["failures", "backup", "standby", "languages"], printed(["Part", "Client", "Seconds", "Pause"])
        ),
    }
    return render.page({name: Saved(ORIGIN, part.words, outputs[name]) for name, part in PARTS.items()})


def anchors(text: str) -> set[str]:
    return {re.sub(r"[^\w-]", "", it.lower().replace(" ", "-")) for it in re.findall(r"(?m)^#+ (.*)", text)}


class Page(unittest.TestCase):
    def test_programs_must_name_the_same_commit(self) -> None:
        assert common_version({"a": VERSION, "b": VERSION}) == VERSION
        for versions in {"a": VERSION, "b": VERSION.replace("9", "a")}, {"a": "1.0.0", "b": "1.0.0"}:
            self.assertRaises(BenchmarkError, common_version, versions)

    def test_a_part_is_reused_only_with_its_origin_and_its_command(self) -> None:
        part = Saved(ORIGIN, PARTS["throughput"].arguments(is_trial=True), "output")
        with tempfile.TemporaryDirectory() as name:
            save(Path(name), "throughput", part)
            assert load(Path(name), ORIGIN, is_trial=True) == {"throughput": part}
            assert load(Path(name), ORIGIN, is_trial=False) == {}
            for key in ORIGIN:
                self.assertRaises(BenchmarkError, load, Path(name), {**ORIGIN, key: "other"}, is_trial=True)

    def test_a_part_without_etcd_is_reused_with_another_etcd(self) -> None:
        part = Saved(ORIGIN, PARTS["tpcc"].words, "output")
        with tempfile.TemporaryDirectory() as name:
            save(Path(name), "tpcc", part)
            assert load(Path(name), {**ORIGIN, "etcd": "other"}, is_trial=False) == {"tpcc": part}

    def test_the_workloads_accept_the_commands(self) -> None:
        for part in (it for it in PARTS.values() if not it.needs_package):
            workload, *words = part.arguments(is_trial=True).split()
            parser = ArgumentParser()
            add_server_options(parser)
            importlib.import_module(f"workloads.{workload}").add_options(parser)
            options = parser.parse_args(words)
            if workload == "compare":
                compare.complete(options)
            assert part.needs_etcd == ("etcd" in getattr(options, "targets", [])), part

    def test_a_table_drops_empty_columns_but_reports_a_missing_row(self) -> None:
        table = Table.find("Text\n" + printed(["X"]) + printed(["A", "B", "C"], [["a", None, "1,200, 3 ms"]]), "B")
        assert str(table) == "| A | C |\n| --- | --: |\n| a | 1,200, 3 ms |"
        assert table.where("a").best("C") == 1200
        self.assertRaises(BenchmarkError, table.where, "b")

    def test_goals_compare_with_the_best_variant(self) -> None:
        goals = Table.find(example_page(), "Goal").rows
        assert [it["Ratio"] for it in goals] == [*["2.00"] * 3, "0.75", "0.83", *["0.62, equal"] * 2, "2.00", "2.00"]
        assert [it["Goal"] for it in goals[:4]] == ["1.5, met", "3.5, missed", "1.5, met", "1.5, missed"]

    def test_losses_include_comparisons_without_a_goal_but_no_ties(self) -> None:
        losses = Table.find(example_page(), "PostgreSQL").rows
        assert [it["Ratio"] for it in losses] == ["0.75", "0.83", "0.83", "0.71", "0.71"]

    def test_links_to_and_from_the_page_resolve(self) -> None:
        page = example_page()
        for file in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]:
            assert set(re.findall(r"performance\.md#([\w-]+)", file.read_text())) <= anchors(page), file
        for path, anchor in re.findall(r"\]\(([\w./]+\.md)#?([\w-]*)\)", page):
            assert anchor in {"", *anchors((ROOT / "docs/reference" / path).read_text())}, (path, anchor)
        assert set(re.findall(r"images/(.*)\)", page)) == {it.chart for it in PARTS.values() if it.chart}


if __name__ == "__main__":
    unittest.main()
