"""The batches and the unvalidated reads of a transaction. The Rust client's tests count their requests."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from kritaclient import (
    AsyncKritaClient,
    AsyncTransaction,
    Get,
    GetForUpdate,
    GetUnvalidated,
    Increment,
    KritaClient,
    Patch,
    Put,
    ScanRange,
    Transaction,
    WriteConditionFailed,
)


@pytest.mark.parametrize(("changed", "expected"), [("price", 1), ("plain", 2), ("row/0", 2)])
def test_batch_validates_all_but_unvalidated_reads(
    client: KritaClient, prefix: str, changed: str, expected: int
) -> None:
    client.put(prefix + "price", "5")
    attempts = 0

    def order(t: Transaction) -> None:
        nonlocal attempts
        price, _, absent, _, _, rows = t.batch(
            [
                GetUnvalidated(prefix + "price"),
                Get(prefix + "plain"),
                GetForUpdate(prefix + "next"),
                Patch(prefix + "row/1", {"n": 1}, create=True),
                Patch(prefix + "row/1", {"n": Increment(2)}),
                ScanRange(prefix + "row/", reverse=True),
            ]
        )
        assert (price, absent, rows[0].value) == (b"5", None, b'{"n":3}')
        t.add(prefix + "price")
        assert t.get_unvalidated(prefix + "price") == b"6"
        attempts += 1
        if attempts == 1:
            client.put(prefix + changed, "7")

    client.transact(order)
    assert attempts == expected
    assert client.get(prefix + "price") == (b"8" if changed == "price" else b"6")


def test_async_batch_sees_its_own_patches(prefix: str) -> None:
    async def body(t: AsyncTransaction) -> None:
        patch = Patch(prefix, {"n": 1}, create=True)
        assert await t.batch([Get(prefix), patch, Get(prefix)]) == [None, None, b'{"n":1}']
        assert await t.get_many_unvalidated([prefix, prefix + "x"]) == [b'{"n":1}', None]

    async def main() -> None:
        async with AsyncKritaClient() as client:
            await client.transact(body)

    asyncio.run(main())


def test_batch_ignores_no_argument(client: KritaClient, prefix: str) -> None:
    put: Any = Put(prefix, "")
    unset: Any = None
    with pytest.raises(TypeError, match="not Put"):
        client.transact(lambda t: t.batch([put]))
    with pytest.raises(TypeError, match="must not be None"):
        client.transact(lambda t: t.batch([ScanRange(unset)]))
    with pytest.raises(WriteConditionFailed):
        client.transact(lambda t: t.batch([Patch(prefix, {"n": 1}, if_version=1)]))
