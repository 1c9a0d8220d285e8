"""Counters, conditions in transactions, and queued locks, on a real cluster."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from kritaclient import (
    Add,
    AddFailed,
    AsyncKritaClient,
    AsyncTransaction,
    ConditionFailed,
    IntegerOverflow,
    KritaClient,
    NotAnInteger,
    OutOfBounds,
    Put,
    RequestError,
    Transaction,
    WriteConditionFailed,
)


def test_concurrent_adds_each_return_their_own_sum(client: KritaClient, prefix: str) -> None:
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(lambda _: client.add(prefix, timeout=60), range(40))) == list(range(1, 41))
    assert client.add(prefix, -50) == -10
    assert client.get(prefix) == "-10"


@pytest.mark.parametrize(
    ("stored", "expected"), [("5", OutOfBounds), (str(2**63 - 1), IntegerOverflow), ("05", NotAnInteger)]
)
def test_failed_add_names_its_key(client: KritaClient, prefix: str, stored: str, expected: type[AddFailed]) -> None:
    key, other = prefix + "n", prefix + "other"
    client.put(key, stored)

    def blind(t: Transaction) -> None:
        t.put(other, "v")
        t.add(key, 1, at_most=5)

    def after_read(t: Transaction) -> None:
        t.get(key)
        blind(t)

    calls: list[Callable[[], object]] = [
        lambda: client.add(key, 1, at_most=5),
        lambda: client.batch([Add(key, 1, at_most=5)]),
        lambda: client.batch([Put(other, "v"), Add(key, 1, at_most=5)], atomic=True),
        lambda: client.transact(blind),
        lambda: client.transact(after_read),
    ]
    for call in calls:
        with pytest.raises(expected, match=prefix.split("/")[-2]) as raised:
            call()
        assert raised.value.key == key
    assert client.get_together([key, other]) == [stored, None]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [({"delta": 1.5}, TypeError), ({"delta": 2**63}, RequestError), ({"at_least": 1, "at_most": 0}, RequestError)],
)
def test_invalid_add_is_rejected(
    client: KritaClient, prefix: str, arguments: dict[str, Any], expected: type[Exception]
) -> None:
    with pytest.raises(expected, match="must"):
        client.add(prefix, **arguments)
    with pytest.raises(expected, match="must"):
        client.transact(lambda t: t.add(prefix, **arguments))
    assert client.get(prefix) is None


def test_batch_returns_the_sums_that_were_requested(client: KritaClient, prefix: str) -> None:
    loud, quiet = client.batch([Add(prefix + "a", 3), Add(prefix + "b", 4, return_value=False)])
    stored = client.get(prefix + "b")
    assert loud.value == "3" and quiet.value is None
    assert stored is not None and stored == "4" and stored.version == quiet.version


def test_failed_condition_is_not_retried(client: KritaClient, prefix: str) -> None:
    runs = []

    def pay(t: Transaction) -> None:
        runs.append(t.get(prefix + "price"))
        t.add(prefix + "shop", 5)
        t.put(prefix + "receipt", "paid", if_version=0)

    client.transact(pay)
    with pytest.raises(ConditionFailed, match="receipt") as failed:
        client.transact(pay)
    assert isinstance(failed.value, WriteConditionFailed) and failed.value.key == prefix + "receipt"
    assert len(runs) == 2 and client.get(prefix + "shop") == "5"


def test_asyncio_payments_never_conflict_or_overdraw(prefix: str) -> None:
    runs = []

    async def pay(t: AsyncTransaction) -> None:
        runs.append(t)
        t.add(prefix + "ann", -1, at_least=0)
        t.add(prefix + "shop", 1)

    async def main() -> None:
        async with AsyncKritaClient(timeout=60) as client:
            assert await client.add(prefix + "ann", 7) == 7
            results = await asyncio.gather(*(client.transact(pay) for _ in range(10)), return_exceptions=True)
            assert [type(result) for result in results if result is not None] == [OutOfBounds] * 3
            assert await client.get_together([prefix + "ann", prefix + "shop"]) == ["0", "7"]

    asyncio.run(main())
    assert len(runs) == 10


def test_transaction_commits_despite_faster_writers(client: KritaClient, prefix: str) -> None:
    stop = threading.Event()

    def write() -> None:
        while not stop.is_set():
            client.add(prefix + "hot", timeout=60)

    def slow(t: Transaction) -> None:
        value = int(t.get(prefix + "hot") or 0)
        for number in range(3):
            client.put(prefix + "unrelated", str(number))
        t.put(prefix + "hot", str(value + 1_000_000))

    with ThreadPoolExecutor(2) as pool:
        writers = [pool.submit(write) for _ in range(2)]
        try:
            client.transact(slow, timeout=60)
        finally:
            stop.set()
    assert [writer.result() for writer in writers] == [None, None]
    assert 1_000_000 <= int(client.get(prefix + "hot") or 0) < 2_000_000


def test_read_for_update_is_listed_as_a_lock(client: KritaClient, prefix: str) -> None:
    def kinds(t: Transaction) -> list[str]:
        t.get(prefix, for_update=True)
        t.put(prefix, "v")
        return [lock.kind for lock in client.list_locks().locks if lock.key == prefix]

    # On a slow machine, the lease can expire before the listing.
    assert any(client.transact(kinds) == ["for_update"] for _ in range(10))
