"""Tests how `checkout` compares systems. `tests/tests/processes/bench.rs` runs this file."""

import unittest
from argparse import Namespace

import charts
from workloads.checkout import Case, Shop, intervals, measure, ratios


def shop(best_clients: int, **rates: int) -> Shop:
    return lambda merchants, clients, _: {"per_second": rates[merchants] - abs(clients - best_clients)}


class Checkout(unittest.TestCase):
    def test_ratios_compare_the_best_variants_at_their_best_numbers_of_clients(self) -> None:
        six = Case("krita", "tag-per-user", 6)
        shops = {
            Case("krita", "tag-per-user"): shop(16, uniform=400, hot=400),
            six: shop(32, uniform=800, hot=600),
            Case("postgresql"): shop(8, uniform=200, hot=50, striped=300),
        }
        results = measure(shops, Namespace(clients=[8, 16, 32], rounds=1, seconds=1))
        assert [results["hot", case]["clients"] for case in shops] == [16, 32, 8]
        assert [ratios(results, merchants, six) for merchants in ("uniform", "hot")] == [[4, 2], [2, 1.5]]

    def test_intervals_include_stalls_and_end_with_the_run(self) -> None:
        assert intervals([5, 0, 7], 4) == [(1, 5), (2, 0), (3, 7), (4, 0)]
        assert intervals([10] * 62, 61)[-2:] == [(60, 10), (61, 10)]

    def test_an_axis_covers_its_values(self) -> None:
        assert [charts.ticks(it)[-1] for it in (0, 1.21, 600, 2890)] == [1, 1.25, 600, 3000]


if __name__ == "__main__":
    unittest.main()
