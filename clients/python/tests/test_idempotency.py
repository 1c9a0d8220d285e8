"""The application's idempotency keys."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

import pytest
from kritaclient import (
    Add,
    AlreadyApplied,
    AsyncKritaClient,
    AsyncTransaction,
    IdempotencyKey,
    Increment,
    Json,
    KeyReused,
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
    with pytest.raises(AlreadyApplied) as repeat:
        client.add(key, -7, at_least=0, idempotency_key=prefix + "add")
    assert repeat.value.result_json == "0"
    assert client.delete(key, idempotency_key=prefix + "delete")
    with pytest.raises(AlreadyApplied) as repeat:
        client.put_json(key, 5, idempotency_key=prefix + "put")
    assert repeat.value.version == version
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
    assert client.get(prefix + "k") is not None


def test_loser_of_a_race_learns_of_the_commit_despite_its_own_error(client: KritaClient, prefix: str) -> None:
    def pay(_: Transaction) -> None:
        client.transact(lambda t: t.add(prefix + "n", 5), idempotency_key=prefix)
        raise ValueError("insufficient funds")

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


@dataclass
class Account:
    owner: str
    n: int


def test_patches_batches_and_sends_apply_once(client: KritaClient, prefix: str) -> None:
    queue = client.queue(prefix + "q")
    accounts = client.typed(prefix, Json(Account))
    accounts.put("a", Account("ann", 0))
    calls: list[Callable[[str], object]] = [
        lambda key: client.patch(prefix + "a", {"n": Increment(1)}, create=True, idempotency_key=key),
        lambda key: accounts.patch("a", {"n": Increment(1)}, idempotency_key=key),
        lambda key: accounts.patch("a", {"n": Increment(1, at_most=3)}, idempotency_key=key),
        lambda key: client.batch([Add(prefix + "n", at_most=1)], atomic=True, idempotency_key=key),
        lambda key: queue.send("job", idempotency_key=key),
        lambda key: queue.send_many(["job"] * 1000, idempotency_key=key),
    ]
    for number, call in enumerate(calls):
        assert call(f"{prefix}{number}")
        with pytest.raises(AlreadyApplied):
            call(f"{prefix}{number}")
    for number, call in enumerate(calls):
        with pytest.raises(KeyReused):
            call(f"{prefix}{5 if number < 3 else 0}")
    with pytest.raises(KeyReused):
        accounts.patch("a", {"n": Increment(2)}, idempotency_key=prefix + "1")
    with pytest.raises(TypeError, match="atomic"):
        client.batch([Add(prefix + "n")], idempotency_key=prefix)
    assert (accounts.get("a"), queue.purge()) == (Account("ann", 3), 1001)
    assert client.get(prefix + "n") == "1"


def test_inner_already_applied_is_not_the_transactions(client: KritaClient, prefix: str) -> None:
    def inner(_: object) -> None:
        client.put(prefix + "k", "v", idempotency_key=prefix + "inner")

    inner(None)
    with pytest.raises(RequestError, match="inner call"):
        client.transact(inner, idempotency_key=prefix + "outer")
    assert not client.was_applied(prefix + "outer")


def test_result_must_fit_its_marker(client: KritaClient, prefix: str) -> None:
    with pytest.raises(RequestError, match="64 KiB"):
        client.transact(lambda _: "x" * 70_000, idempotency_key=prefix, request=1)
    assert not client.was_applied(prefix)
    with pytest.raises(TypeError, match="requires an idempotency_key"):
        client.transact(lambda _: None, request=1)
