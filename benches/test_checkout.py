"""Tests how `checkout` compares systems. `tests/tests/processes/bench.rs` runs this file."""

import unittest
from argparse import Namespace

import charts
from results import Round
from turns import Contender, Load, compare
from workloads.checkout import Case, Shop, intervals, measure, ratios


def shop(best_clients: int, **rates: int) -> Shop:
    return lambda merchants, load, _: {"per_second": rates[merchants] - abs(load.clients - best_clients)}


class Checkout(unittest.TestCase):
    def test_ratios_compare_the_best_variants_at_their_best_numbers_of_clients(self) -> None:
        six = Case("krita", "tag-per-user", 6)
        shops = {
            Case("krita", "tag-per-user"): shop(16, uniform=400, hot=400),
            six: shop(32, uniform=800, hot=600),
            Case("postgresql"): shop(8, uniform=200, hot=50, striped=300),
        }
        results = measure(shops, Namespace(clients=[8, 16, 32], rounds=1, seconds=1))
        assert [results["hot", case]["load"].clients for case in shops] == [16, 32, 8]
        assert [ratios(results, merchants, six) for merchants in ("uniform", "hot")] == [[4, 2], [2, 1.5]]

    def test_striped_postgresql_takes_turns_with_hot_krita_at_its_best_commit_delay(self) -> None:
        calls = []

        def record(merchants: str, load: Load, _: int) -> Round:
            calls.append((merchants, load.commit_delay_us))
            return {"per_second": 1 + load.commit_delay_us}

        measure({Case("krita"): record, Case("postgresql"): record}, Namespace(clients=[8], rounds=2, seconds=1))
        assert calls[-6:] == [("hot", 0), ("hot", 1000), ("striped", 1000)] * 2

    def test_neither_the_sweep_nor_the_warm_ups_count(self) -> None:
        rates = iter([1, 900, 800, 2, 30, 10, 20])
        contender = Contender(lambda *_: {"per_second": next(rates)}, [Load(1), Load(2)])
        assert compare({"a": contender}, 3, 1) == {"a": {"per_second": 20, "spread": "10 to 30", "load": Load(1)}}

    def test_intervals_include_stalls_and_end_with_the_run(self) -> None:
        assert intervals([5, 0, 7], 4) == [(1, 5), (2, 0), (3, 7), (4, 0)]
        assert intervals([10] * 62, 61)[-2:] == [(60, 10), (61, 10)]

    def test_an_axis_covers_its_values(self) -> None:
        assert [charts.ticks(it)[-1] for it in (0, 1.21, 600, 2890)] == [1, 1.25, 600, 3000]


if __name__ == "__main__":
    unittest.main()
