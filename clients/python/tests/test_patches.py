"""The options and increments of patches, against a real node."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from decimal import Decimal

import pytest
from kritaclient import (
    ConditionFailed,
    Increment,
    Json,
    KritaClient,
    NotANumber,
    OutOfBounds,
    Patch,
    Transaction,
    WriteConditionFailed,
)
from kritaclient._patching import Attempts
from kritaclient._records import Namespace


@dataclass
class Item:
    stock: int


def test_if_exists_and_ttl(client: KritaClient, prefix: str) -> None:
    key = prefix + "session"
    with pytest.raises(ConditionFailed):
        client.patch(key, {"seen": 1}, if_exists=True, ttl=60)
    with pytest.raises(WriteConditionFailed):
        client.transact(lambda t: t.patch(key, {"seen": 1}))
    assert client.get(key) is None
    client.put(key, "{}")
    client.patch(key, {"seen": 1}, if_exists=True, ttl=60)
    value = client.get(key)
    assert value is not None
    assert value.expires_in is not None


def test_increments_are_exact_and_bounded(client: KritaClient, prefix: str) -> None:
    key = prefix + "item"
    client.put(key, '{"price":0.10,"name":"pen"}')
    client.patch(key, {"price": Increment(Decimal("0.2")), "sold": {"web": Increment()}})
    with pytest.raises(OutOfBounds) as raised:
        client.patch(key, {"name": "ink", "price": Increment(-1, at_least=0)})
    assert raised.value.key == key
    with pytest.raises(NotANumber):
        client.batch([Patch(key, {"name": Increment()})])
    assert client.get(key) == '{"price":0.30,"name":"pen","sold":{"web":1}}'


def test_transactions_that_patch_one_key_all_commit(client: KritaClient, prefix: str) -> None:
    def order(number: int) -> None:
        def body(t: Transaction) -> None:
            t.patch(prefix + "hot", {"n": Increment()}, create=True)
            t.put(f"{prefix}order/{number}", "{}")

        client.transact(body)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(order, range(24)))
    assert client.get(prefix + "hot") == '{"n":24}'


def test_typed_patch_increments(client: KritaClient, prefix: str) -> None:
    items = client.typed(prefix, Json(Item))
    items.put("a", Item(2))
    items.patch("a", {"stock": Increment(-1, at_least=0)})
    assert items.get("a") == Item(1)
    with pytest.raises(ConditionFailed):
        items.patch("b", {"stock": Increment()})


@pytest.mark.parametrize(("delta", "must_read"), [(1, False), (0.5, True)])
def test_typed_increment_reads_only_if_the_sum_may_not_fit(delta: float, must_read: bool) -> None:
    attempts = Attempts(Namespace("", Json(Item)), b"a", {"stock": Increment(delta)}, {"if_exists": True})
    assert attempts.must_read == must_read
