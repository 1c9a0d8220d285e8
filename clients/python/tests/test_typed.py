"""Typed values in calls, transactions, snapshots, scans and watches. mypy checks the types that these tests assert."""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import kritaclient
import pytest
from kritaclient import (
    AsyncKritaClient,
    AsyncTransaction,
    ConditionFailed,
    DecodeError,
    F,
    Json,
    KritaClient,
    Record,
    Transaction,
    Typed,
)
from typing_extensions import assert_type


@dataclass
class Account:
    email: str
    balance: Decimal


ANN, BOB = Account("ann@example.org", Decimal("100.10")), Account("bob@example.org", Decimal(5))


@pytest.fixture
def accounts(client: KritaClient, prefix: str) -> Typed[Account]:
    typed = client.typed(prefix, codec=Json(Account))
    typed.put_many({"ann": ANN, "bob": BOB})
    return assert_type(typed, Typed[Account])


def test_json_is_stored_and_read(client: KritaClient, prefix: str) -> None:
    client.put_json(prefix + "a", {"balance": Decimal("0.10"), "id": 2**70}, if_version=0, ttl=60)
    value = client.get(prefix + "a")
    assert value is not None and value.expires_in and value.json() == {"balance": Decimal("0.10"), "id": 2**70}


def test_keys_are_relative_to_the_prefix(client: KritaClient, prefix: str, accounts: Typed[Account]) -> None:
    assert client.get(prefix + "bob") == '{"email":"bob@example.org","balance":5}'
    assert assert_type(accounts.get("ann"), Account | None) == ANN
    assert accounts.get_many(["bob", "cy"]) == [BOB, None]
    assert [(record.key.text, record.value) for record in accounts.scan(reverse=True)] == [("bob", BOB), ("ann", ANN)]
    assert [record.key for record in accounts.scan(start="b")] == ["bob"]
    assert (accounts.count(end="b"), accounts.count("bo"), accounts.count(end="")) == (1, 1, 2)
    assert assert_type(next(accounts.query(where=F("balance") > 50)), Record[Account]).value == ANN


def test_a_record_has_the_version_for_a_condition(accounts: Typed[Account]) -> None:
    record = accounts.get_record("ann")
    assert record is not None
    accounts.patch("ann", {"balance": 0}, if_version=record.version)
    with pytest.raises(ConditionFailed):
        accounts.delete("ann", if_version=record.version)


def test_a_value_of_another_type_names_its_key(client: KritaClient, prefix: str, accounts: Typed[Account]) -> None:
    client.put(prefix + "cy", "text")
    with pytest.raises(DecodeError, match=prefix + "cy"):
        list(accounts.scan())


def test_any_object_can_be_a_codec(client: KritaClient, prefix: str) -> None:
    class Hexadecimal:
        def encode(self, value: int) -> bytes:
            return b"%x" % value

        def decode(self, data: bytes) -> int:
            return int(data, 16)

    numbers = client.typed(prefix, Hexadecimal())
    numbers.put("a", 255)
    assert client.get(prefix + "a") == "ff" and assert_type(numbers.get("a"), int | None) == 255
    with pytest.raises(TypeError, match="codec must be"):
        client.typed(prefix, Json)  # type: ignore[arg-type]


def test_a_transaction_sees_its_typed_writes(client: KritaClient, accounts: Typed[Account]) -> None:
    def rename(t: Transaction) -> list[Record[Account]]:
        within = accounts.within(t)
        ann = within.get("ann")
        assert ann is not None
        within.put("cy", ann, if_version=0)
        within.delete("ann")
        within.patch("cy", {"email": "cy@example.org"})
        return within.scan(reverse=True, limit=1)

    (last,) = client.transact(rename)
    assert accounts.get_many(["ann", "cy"]) == [None, last.value] == [None, Account("cy@example.org", ANN.balance)]


def test_a_snapshot_keeps_its_typed_values(client: KritaClient, accounts: Typed[Account]) -> None:
    with client.snapshot() as snapshot:
        accounts.delete("ann")
        before = accounts.within(snapshot)
        assert (before.get("ann"), before.count(), next(before.scan()).value) == (ANN, 2, ANN)
        assert [record.key for record in before.query(where="balance > 50")] == ["ann"]


def test_a_watch_decodes_changes(accounts: Typed[Account]) -> None:
    with accounts.watch() as watch:
        accounts.put("cy", BOB)
        put = next(watch)
        accounts.delete("cy")
        delete = watch.poll(30)
    assert (put.kind, put.key.text, assert_type(put.value, Account | None)) == ("put", "cy", BOB)
    assert delete is not None and (delete.kind, delete.value, delete.cursor) == ("delete", None, watch.raw.cursor)


def test_asyncio_is_typed_too(prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client:
            accounts = client.typed(prefix, codec=Json(Account))

            async def copy(t: AsyncTransaction) -> None:
                within = accounts.within(t)
                within.put("bob", await within.get("ann") or ANN)
                await within.patch("bob", {"email": BOB.email, "balance": 5})
                assert len(await within.scan()) == 2

            async with accounts.watch() as watch:
                await accounts.put("ann", ANN)
                assert (await anext(watch)).value == ANN
            await client.transact(copy)
            async with client.snapshot() as snapshot:
                assert await accounts.delete("bob")
                before = accounts.within(snapshot)
                assert assert_type(await before.get("bob"), Account | None) == BOB
                assert [record.value async for record in before.scan(reverse=True)] == [BOB, ANN]
                assert [record.key async for record in before.query(where=F("balance") == 5)] == ["bob"]
            assert (await accounts.count(), await accounts.get_many(["bob"])) == (1, [None])

    asyncio.run(main())


@pytest.mark.parametrize("name", ["Typed", "TypedReader", "TypedTransaction", "TypedWatch", "Query"])
def test_both_apis_have_the_same_methods(name: str) -> None:
    def methods(kind: Any) -> dict[str, list[str]]:  # noqa: ANN401
        members = inspect.getmembers(kind, inspect.isfunction)
        return {name: list(inspect.signature(member).parameters) for name, member in members if name[0] != "_"}

    assert methods(getattr(kritaclient, name)) == methods(getattr(kritaclient, "Async" + name))
