"""Operations on keys that share a hash tag, on a real cluster."""

from __future__ import annotations

import asyncio

import pytest
from kritaclient import AsyncKritaClient, F, KritaClient, Transaction

ORDERS = 30


@pytest.fixture
def orders(client: KritaClient, prefix: str) -> str:
    """The prefix of Ann's orders. Bob has the same orders."""
    for user in ("{ann}", "{bob}"):
        client.put_many({f"{prefix}{user}/{number:02}": f'{{"total": {-number}}}' for number in range(ORDERS)})
    return prefix + "{ann}/"


def test_range_operations_see_exactly_their_tag(client: KritaClient, prefix: str, orders: str) -> None:
    keys = [f"{orders}{number:02}" for number in range(ORDERS)]
    assert [item.key for item in client.scan(orders)] == keys
    assert [item.key for item in client.scan(orders, reverse=True, limit=2)] == [keys[-1], keys[-2]]
    assert [item.key for item in client.query(orders, where=F("total") > -2)] == keys[:2]
    with client.snapshot(orders) as snapshot:
        assert client.delete_prefix(orders) == ORDERS
        assert [item.key for item in snapshot.scan()] == keys
    assert (client.count(orders), client.count(prefix)) == (0, ORDERS)


def test_aggregate_sees_exactly_its_tag(client: KritaClient, orders: str) -> None:
    def body(t: Transaction) -> object:
        t.put_json(f"{orders}new", {"total": 1})
        return t.aggregate(orders, sum="total")[0].sum["total"]

    [totals] = client.aggregate(orders, sum="total")
    assert (totals.count, totals.sum["total"]) == (ORDERS, -sum(range(ORDERS)))
    assert client.transact(body) == 1 - sum(range(ORDERS))


def test_ordered_query_examines_only_its_tag(client: KritaClient, prefix: str, orders: str) -> None:
    client.create_index("tagged_totals", prefix=prefix, field="total")
    try:
        client.wait_for_index("tagged_totals")
        query = client.query(orders, order_by="total")
        assert [item.key for item in query] == [f"{orders}{number:02}" for number in reversed(range(ORDERS))]
        assert query.explain().examined == ORDERS
    finally:
        client.drop_index("tagged_totals")


def test_transaction_notices_a_key_that_appears_in_its_tag(client: KritaClient, prefix: str, orders: str) -> None:
    counts = []

    def summarize(t: Transaction) -> None:
        counts.append(len(t.scan(orders)))
        if len(counts) == 1:
            client.put(orders + "late", "{}")
        t.put(prefix + "count/{ann}", str(counts[-1]))

    client.transact(summarize)
    assert counts == [ORDERS, ORDERS + 1]
    assert client.get(prefix + "count/{ann}") == str(ORDERS + 1)


def test_async_scan_and_count_see_exactly_their_tag(orders: str) -> None:
    async def run() -> None:
        async with AsyncKritaClient() as client:
            assert [item.key async for item in client.scan(orders, limit=1)] == [orders + "00"]
            assert await client.count(orders) == ORDERS

    asyncio.run(run())
