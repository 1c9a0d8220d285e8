"""The application's idempotency keys."""

from __future__ import annotations

import asyncio

import pytest
from kritaclient import (
    AlreadyApplied,
    AsyncKritaClient,
    AsyncTransaction,
    IdempotencyKey,
    KritaClient,
    OutOfBounds,
    RequestError,
    Transaction,
)


def test_each_write_applies_once(client: KritaClient, prefix: str) -> None:
    key = prefix + "n"
    version = client.put(key, "5", idempotency_key=prefix + "put")
    client.put(key, "7", if_version=version)
    assert client.add(key, -7, at_least=0, idempotency_key=prefix + "add") == 0
    with pytest.raises(AlreadyApplied):
        client.add(key, -7, at_least=0, idempotency_key=prefix + "add")
    assert client.delete(key, idempotency_key=prefix + "delete")
    with pytest.raises(AlreadyApplied):
        client.put_json(key, 5, idempotency_key=prefix + "put")
    assert client.get(key) is None
    with pytest.raises(RequestError):
        client.put(key, "5", idempotency_key="")


def test_failure_leaves_the_key_unused(client: KritaClient, prefix: str) -> None:
    key = IdempotencyKey("k", prefix=prefix, ttl=600)
    with pytest.raises(OutOfBounds):
        client.add(prefix + "n", -1, at_least=0, idempotency_key=key)
    assert not client.was_applied(key)
    assert client.transact(lambda _: 7, idempotency_key=key) == 7
    assert client.was_applied(key)
    assert client.get(prefix + "k") == "1"


@pytest.mark.parametrize("refuses", [False, True])
def test_loser_of_a_race_learns_of_the_commit(client: KritaClient, prefix: str, refuses: bool) -> None:
    def pay(t: Transaction) -> None:
        client.add(prefix + "n", 5, idempotency_key=prefix)
        if refuses:
            raise ValueError("insufficient funds")
        t.add(prefix + "n", 5)

    with pytest.raises(AlreadyApplied):
        client.transact(pay, idempotency_key=prefix)
    assert client.get(prefix + "n") == "5"


def test_one_of_many_tasks_commits(client: KritaClient, prefix: str) -> None:
    async def pay(t: AsyncTransaction) -> None:
        t.add(prefix + "n", 5, at_most=5)

    async def race() -> None:
        async with AsyncKritaClient() as other:
            calls = [other.transact(pay, idempotency_key=prefix) for _ in range(8)]
            results = await asyncio.gather(*calls, return_exceptions=True)
        assert [result for result in results if not isinstance(result, AlreadyApplied)] == [None]

    asyncio.run(race())
    assert client.get(prefix + "n") == "5"
