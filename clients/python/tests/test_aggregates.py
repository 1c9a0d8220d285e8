"""Aggregates, and queries in transactions."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import pytest
from kritaclient import AsyncKritaClient, AsyncTransaction, F, KritaClient, RequestError, Transaction

OPEN = F("status") == "open"


@pytest.fixture
def orders(client: KritaClient, prefix: str) -> str:
    client.put_many(
        {
            f"{prefix}1": '{"status":"open","total":1.10,"at":"2026-01-01T12:00:00Z","lines":[{"sku":"a","n":2}]}',
            f"{prefix}2": '{"status":"open","total":2.20,"at":"2026-01-01T12:30:00+01:00"}',
            f"{prefix}3": '{"status":"paid","total":1,"lines":[{"sku":"a","n":1},{"sku":"b","n":5}]}',
            f"{prefix}4": "{}",
        }
    )
    return prefix


def test_aggregates_are_exact(client: KritaClient, orders: str) -> None:
    [everything] = client.aggregate(orders, sum=["total", "lines[].n"], avg="total", min="at")
    assert (everything.count, str(everything.sum["total"]), everything.sum["lines[].n"]) == (4, "4.30", 8)
    assert (everything.min["at"], everything.rounded) == ("2026-01-01T12:30:00+01:00", ["total"])
    groups = client.aggregate(orders, group_by="status", avg="total")
    assert groups.explanation.examined >= 4
    averages = [(group.key["status"], group.avg["total"]) for group in groups]
    assert averages == [(None, None), ("open", Decimal("1.65")), ("paid", 1)]
    by_sku = client.aggregate(orders, group_by="lines[].sku", sum="lines[].n")
    assert [group.sum["lines[].n"] for group in by_sku] == [3, 5]


def test_aggregate_reads_a_snapshot_and_refuses_huge_numbers(client: KritaClient, orders: str) -> None:
    with client.snapshot() as snapshot:
        client.put(f"{orders}5", '{"total":1e999999999}')
        assert snapshot.aggregate(orders, sum="total")[0].sum["total"] == Decimal("4.30")
    with pytest.raises(RequestError, match="1000 digits"):
        client.aggregate(orders, sum="total")


def test_transaction_sees_its_own_writes(client: KritaClient, orders: str) -> None:
    async def body(t: AsyncTransaction) -> tuple[list[bytes], int, object]:
        t.delete(f"{orders}1")
        t.put_json(f"{orders}3", {"status": "open", "total": 5})
        keys = [bytes(item.key) for item in await t.query(orders, where=OPEN, reverse=True)]
        [totals] = await t.aggregate(orders, where=OPEN, sum="total")
        return keys, await t.count(orders, where=OPEN), totals.sum["total"]

    async def run() -> tuple[list[bytes], int, object]:
        async with AsyncKritaClient() as asynchronous:
            return await asynchronous.transact(body)

    assert asyncio.run(run()) == ([f"{orders}3".encode(), f"{orders}2".encode()], 2, Decimal("7.20"))


@pytest.mark.parametrize(("status", "counts"), [("paid", [2]), ("open", [2, 3])])
def test_only_a_change_of_the_result_causes_a_retry(
    client: KritaClient, orders: str, status: str, counts: list[int]
) -> None:
    seen: list[int] = []

    def body(t: Transaction) -> None:
        seen.append(len(t.query(orders, where=OPEN)))
        if len(seen) == 1:
            client.put_json(f"{orders}9", {"status": status})
        t.put(f"{orders}report", "done")

    client.transact(body)
    assert seen == counts


def test_contended_transactions_finish_without_write_skew(client: KritaClient, prefix: str) -> None:
    def book(number: int) -> bool:
        def body(t: Transaction) -> bool:
            is_free = t.count(prefix, where=OPEN) < 3
            t.put_json(f"{prefix}{number}", {"status": "open" if is_free else "refused"})
            return is_free

        return client.transact(body)

    with ThreadPoolExecutor(6) as pool:
        assert sum(pool.map(book, range(6))) == 3


def test_own_write_of_another_type_fails_the_aggregate(client: KritaClient, prefix: str) -> None:
    def with_own_write(t: Transaction) -> None:
        t.put_json(f"{prefix}own", {"fee": True})
        t.aggregate(prefix, avg="fee")

    with pytest.raises(RequestError, match=f"{prefix}own"):
        client.transact(with_own_write)
