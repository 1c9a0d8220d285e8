"""Typed values in calls, transactions, snapshots, scans and watches. mypy checks the types that these tests assert."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, TypedDict
from uuid import UUID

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
    RequestError,
    Transaction,
    Typed,
    TypedWatchPage,
)
from typing_extensions import assert_type


@dataclass
class Account:
    email: str
    balance: Decimal


class Label(TypedDict):
    text: str | None


@dataclass
class Order:
    quantity: int
    note: str | None
    carrier: str | None = "post"
    label: Label | None = None
    parent: Order | None = None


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


def test_version_of_a_record_can_be_used_in_a_conditional_write(accounts: Typed[Account]) -> None:
    record = accounts.get_record("ann")
    assert record is not None
    accounts.patch("ann", {"balance": 0}, if_version=record.version)
    with pytest.raises(ConditionFailed):
        accounts.delete("ann", if_version=record.version)


def test_error_for_a_value_of_the_wrong_type_names_its_key(
    client: KritaClient, prefix: str, accounts: Typed[Account]
) -> None:
    client.put(prefix + "cy", "text")
    with pytest.raises(DecodeError, match=prefix + "cy"):
        list(accounts.scan())


def test_a_write_that_cannot_be_read_back_is_rejected(client: KritaClient, accounts: Typed[Account]) -> None:
    wrong = Account(None, Decimal(1))  # type: ignore[arg-type]
    writes: list[Callable[[], object]] = [
        lambda: accounts.put("ann", wrong),
        lambda: accounts.put_many({"cy": BOB, "ann": wrong}),
        lambda: accounts.patch("ann", {"email": None}),
        lambda: accounts.patch("ann", {"balance": "1"}),
        lambda: accounts.patch("cy", {"balance": 1}, create=True),
        lambda: client.transact(lambda t: accounts.within(t).put("ann", wrong)),
        lambda: client.transact(lambda t: accounts.within(t).patch("ann", {"email": 1})),
    ]
    for write in writes:
        with pytest.raises(RequestError, match="could not be read back"):
            write()
    assert [record.value for record in accounts.scan()] == [ANN, BOB]


def test_field_cleared_by_a_patch_reads_as_none(client: KritaClient, prefix: str) -> None:
    orders = client.typed(prefix, Json(Order))
    orders.put("1", Order(1, "a", "b", {"text": "c"}, Order(2, "d")), ttl=600)
    orders.patch("1", {"note": None, "carrier": None, "label": {"text": None}, "parent": {"carrier": None}})
    record = orders.get_record("1")
    assert record is not None and record.expires_in is not None
    assert record.value == Order(1, None, None, {"text": None}, Order(2, "d", None))


def test_model_field_cleared_by_a_patch_reads_as_none(client: KritaClient, prefix: str) -> None:
    pydantic = pytest.importorskip("pydantic")
    model = pydantic.create_model("Note", text=(str | None, pydantic.Field(alias="Text")), tag=(str | None, "new"))
    notes = client.typed(prefix, Json(model))
    notes.put("1", model(Text="a"))
    notes.patch("1", {"Text": None, "tag": None})
    assert notes.get("1") == model(Text=None, tag=None)


def test_concurrent_patches_all_apply(client: KritaClient, prefix: str) -> None:
    counts = client.typed(prefix, Json(dict[str, int]))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda number: counts.patch("k", {str(number): number}, create=True), range(12)))
    assert counts.get("k") == {str(number): number for number in range(12)}


@dataclass
class Span:
    low: int
    high: int

    def __post_init__(self) -> None:
        if self.low > self.high:
            raise ValueError("low is above high")


def after_each_read(monkeypatch: pytest.MonkeyPatch, interfere: Callable[[], object]) -> None:
    """Makes ``interfere`` run between a patch's read and its write."""
    get = KritaClient.get

    def get_and_interfere(client: KritaClient, key: bytes, timeout: float | None) -> object:
        value = get(client, key, timeout=timeout)
        interfere()
        return value

    monkeypatch.setattr(KritaClient, "get", get_and_interfere)


def test_patch_that_sets_every_field_does_not_read_the_key(
    accounts: Typed[Account], monkeypatch: pytest.MonkeyPatch
) -> None:
    after_each_read(monkeypatch, lambda: pytest.fail("the patch has read the key"))
    accounts.patch("cy", {"email": BOB.email, "balance": BOB.balance}, if_version=0)
    assert accounts.get_many(["cy"]) == [BOB]


def test_typed_patch_succeeds_despite_constant_concurrent_writes(
    client: KritaClient, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = client.typed(prefix, Json(Order))
    orders.put("1", Order(1, "a"), ttl=600)
    after_each_read(monkeypatch, lambda: client.patch(prefix + "1", {"quantity": 2}))
    version = orders.patch("1", {"note": None}, timeout=60)
    [record] = orders.scan()
    assert (record.value, record.version) == (Order(2, None), version) and record.expires_in is not None
    with pytest.raises(ConditionFailed):
        orders.patch("1", {"note": "b"}, if_version=version)


@dataclass
class Shipment:
    order: Order | None


def test_contended_patch_leaves_no_partial_object(
    client: KritaClient, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shipments = client.typed(prefix, Json(Shipment))
    shipments.put("1", Shipment(Order(1, "a")))
    changes = iter([{"note": "b"}])
    after_each_read(monkeypatch, lambda: client.patch(prefix + "1", {"order": next(changes, None)}))
    with pytest.raises(RequestError, match="quantity is missing"):
        shipments.patch("1", {"order": {"note": "c"}})


def test_a_patch_does_not_recreate_a_deleted_key(accounts: Typed[Account], monkeypatch: pytest.MonkeyPatch) -> None:
    after_each_read(monkeypatch, lambda: accounts.delete("ann"))
    with pytest.raises(RequestError, match="email is missing"):
        accounts.patch("ann", {"balance": 1}, create=True)
    assert accounts.get_many(["ann"]) == [None]


def test_a_validator_sees_concurrent_changes(client: KritaClient, prefix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    spans, highs = client.typed(prefix, Json(Span)), iter([8, 7, 4, 4])
    spans.put("1", Span(0, 9))
    after_each_read(monkeypatch, lambda: spans.put("1", Span(0, next(highs))))
    with pytest.raises(RequestError, match="low is above high"):
        spans.patch("1", {"low": 5})


def test_string_with_a_lone_surrogate_can_be_written_and_queried(client: KritaClient, prefix: str) -> None:
    client.put_json(prefix + "half", {"\ud83d": 1})
    client.patch(prefix + "half", {"text": "great \ud83d"})
    client.put_json(prefix + "whole", {"text": "great \U0001f600"})
    for where in (F("text") == "great \ud83d", F("text").startswith("great \ud83d"), 'text = "great \ud83d"'):
        assert [item.json() for item in client.query(prefix, where=where)] == [{"\ud83d": 1, "text": "great \ud83d"}]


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


def test_pages_of_a_watch_decode_changes(accounts: Typed[Account], prefix: str) -> None:
    async def first_page() -> TypedWatchPage[Account]:
        async with AsyncKritaClient() as client:
            typed = client.typed(prefix, codec=Json(Account))
            async with typed.watch("cy", initial=True) as watch:
                return await anext(page async for page in watch.pages() if page.changes)

    accounts.put("cy", BOB)
    with accounts.watch("cy", initial=True) as watch:
        for page in (next(page for page in watch.pages() if page.changes), asyncio.run(first_page())):
            assert [(change.key.text, change.value) for change in page.changes] == [("cy", BOB)]
            assert page.cursor


def test_async_client_supports_typed_access(prefix: str) -> None:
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
            with pytest.raises(RequestError):
                await accounts.patch("bob", {"email": None})
            await accounts.patch("bob", {"balance": 5})
            async with client.snapshot() as snapshot:
                assert await accounts.delete("bob")
                before = accounts.within(snapshot)
                assert assert_type(await before.get("bob"), Account | None) == BOB
                assert [record.value async for record in before.scan(reverse=True)] == [BOB, ANN]
                assert [record.key async for record in before.query(where=F("balance") == 5)] == ["bob"]
            assert (await accounts.count(), await accounts.get_many(["bob"])) == (1, [None])

    asyncio.run(main())


@pytest.mark.parametrize("name", ["Typed", "TypedReader", "TypedTransaction", "TypedWatch", "Query"])
def test_blocking_and_async_apis_have_the_same_methods(name: str) -> None:
    def methods(kind: Any) -> dict[str, list[str]]:  # noqa: ANN401
        members = inspect.getmembers(kind, inspect.isfunction)
        return {name: list(inspect.signature(member).parameters) for name, member in members if name[0] != "_"}

    assert methods(getattr(kritaclient, name)) == methods(getattr(kritaclient, "Async" + name))


@dataclass
class Void:
    id: str


@dataclass
class Refund:
    id: str


@dataclass
class Capture(Void):
    amount: int


def test_a_value_is_read_back_as_it_was_written_or_refused(client: KritaClient, prefix: str) -> None:
    def view(kind: Any) -> Any:  # noqa: ANN401
        return client.typed(prefix, codec=Json(kind))

    for value in (Void("a"), Capture("a", 5)):
        view(Void | Capture).put("k", value)
        assert view(Void | Capture).get("k") == value
    refused: list[Any] = [(Void | Refund, Void("a")), (Void, Capture("a", 5)), (list[Void], [Capture("a", 5)])]
    refused += [(float, Decimal("0.12345678901234567890")), (str | UUID, UUID(int=1))]
    for kind, lossy in refused:
        with pytest.raises(RequestError, match="could not be read back"):
            view(kind).put("new", lossy)
        with pytest.raises(RequestError, match="could not be read back"):
            client.queue(prefix + "jobs", Json(kind)).send(lossy)


def test_a_model_keeps_its_secrets_and_hides_no_field(client: KritaClient, prefix: str) -> None:
    pydantic = pytest.importorskip("pydantic")
    base = pydantic.create_model("Base", key=(pydantic.SecretStr, ...), note=(str, pydantic.Field("", exclude=True)))
    derived = pydantic.create_model("Derived", __base__=base, amount=(int, ...))
    client.put_json(prefix, base(key="live"))
    assert client.get(prefix) == b'{"key":"live"}'
    outer = pydantic.create_model("Outer", inner=(base, ...))
    for lossy in (base(key="k", note="n"), outer(inner=derived(key="k", amount=1))):
        with pytest.raises(RequestError, match="leaves it out"):
            client.put_json(prefix, lossy)


def test_an_update_loses_no_member_that_the_type_lacks(client: KritaClient, prefix: str) -> None:
    client.put(prefix + "k", stored := '[{"id":"a","added":1}]')
    view = client.typed(prefix, codec=Json(list[Void]))

    async def put_unread(key: str) -> None:
        async with AsyncKritaClient() as other:

            async def put(transaction: AsyncTransaction) -> None:
                other.typed(prefix, codec=Json(list[Void])).within(transaction).put(key, [Void("a")])

            await other.transact(put)

    updates: list[Callable[[], object]] = [
        lambda: view.put("k", view.get("k") or []),
        lambda: view.put_many({"k": view.get("k") or []}),
        lambda: client.transact(lambda t: view.within(t).put("k", view.within(t).scan()[0].value)),
        lambda: client.transact(lambda t: view.within(t).put("k", [Void("a")])),
        lambda: asyncio.run(put_unread("k")),
    ]
    for update in updates:
        with pytest.raises(RequestError, match=r"value\[0\].added"):
            update()
    assert client.get(prefix + "k") == stored
    assert view.put("other", [Void("b")])
    asyncio.run(put_unread("other"))
