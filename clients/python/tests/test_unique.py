"""Unique indexes, through every kind of write."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from kritaclient import (
    ConditionFailed,
    IndexBuildFailed,
    KritaClient,
    ManyFailed,
    Put,
    Transaction,
    UniqueViolation,
)


def user(email: object) -> str:
    return json.dumps({"email": email})


@pytest.fixture
def by_email(client: KritaClient, prefix: str) -> Iterator[str]:
    """The name of a unique index, which was built after the key `ann` got the address `a`."""
    name = f"by_email_{secrets.token_hex(4)}"
    client.put(prefix + "ann", user("a"))
    client.create_index(name, prefix=prefix, field="email", unique=True)
    client.wait_for_index(name, timeout=60)
    yield name
    client.drop_index(name)


def test_every_kind_of_write_is_rejected_with_the_name_of_the_index(
    client: KritaClient, prefix: str, by_email: str
) -> None:
    bob = prefix + "bob"
    writes: list[Callable[[], object]] = [
        lambda: client.put(bob, user("a")),
        lambda: client.put(bob, user("a"), ttl=60),
        lambda: client.patch(bob, {"email": "a"}, create=True),
        lambda: client.batch([Put(prefix + "cat", user("c")), Put(bob, user("a"))], atomic=True),
        lambda: client.transact(lambda t: t.put(bob, user("a"))),
    ]
    for write in writes:
        with pytest.raises(UniqueViolation) as raised:
            write()
        assert (raised.value.index, raised.value.key) == (by_email, bob.encode())
        assert prefix + "ann" not in str(raised.value)
    assert (client.get(bob), client.get(prefix + "cat")) == (None, None)
    with pytest.raises(ConditionFailed):
        client.put(bob, user("a"), if_version=7)


def test_value_is_free_once_its_key_changes_expires_or_is_deleted(
    client: KritaClient, prefix: str, by_email: str
) -> None:
    client.put(prefix + "ann", user("a"))
    client.patch(prefix + "ann", {"email": None})
    client.put(prefix + "bob", user("a"), ttl=0.05)
    time.sleep(0.2)
    client.put(prefix + "cat", user("a"))
    client.delete(prefix + "cat")
    client.put(prefix + "dan", user("a"))
    with pytest.raises(UniqueViolation):
        client.put(prefix + "ann", user("a"))


def test_two_keys_swap_their_values_in_a_transaction(client: KritaClient, prefix: str, by_email: str) -> None:
    def swap(t: Transaction) -> None:
        t.put(prefix + "ann", user("b"))
        t.put(prefix + "bob", user("a"))

    client.put(prefix + "bob", user("b"))
    client.transact(swap)
    for email in "ab":
        with pytest.raises(UniqueViolation):
            client.put(prefix + "cat", user(email))


def test_put_many_moves_a_value_but_swaps_none(client: KritaClient, prefix: str, by_email: str) -> None:
    first, second = prefix + "{tag}1", prefix + "{tag}2"
    client.put_many({first: user(1), second: user(2)})
    with pytest.raises(ManyFailed) as raised:
        client.put_many({first: user(2), second: user(1)})
    assert all(isinstance(result, UniqueViolation) for result in raised.value.results)
    client.put_many({first: user(3), second: user(1)})


def test_put_many_fails_only_the_duplicates(client: KritaClient, prefix: str, by_email: str) -> None:
    with pytest.raises(ManyFailed) as raised:
        client.put_many({f"{prefix}{number}": user("a" if number == 7 else number) for number in range(40)})
    failed = [number for number, result in enumerate(raised.value.results) if isinstance(result, Exception)]
    assert failed == [7] and isinstance(raised.value.errors[0], UniqueViolation)


def test_only_one_of_many_racing_writers_gets_a_value(client: KritaClient, prefix: str, by_email: str) -> None:
    def register(number: int) -> bool:
        try:
            client.put(f"{prefix}{number}", user("wanted"))
        except UniqueViolation:
            return False
        return True

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(register, range(16))) == 1


def test_build_on_duplicates_fails_and_lists_them(client: KritaClient, prefix: str) -> None:
    name = f"by_email_{secrets.token_hex(4)}"
    client.put_many({prefix + "ann": '{"email": 1}', prefix + "bob": '{"email": 1.0}', prefix + "cat": user(None)})
    with pytest.raises(IndexBuildFailed):
        client.create_index(name, prefix=prefix, field="email", unique=True)
    with pytest.raises(IndexBuildFailed) as raised:
        client.wait_for_index(name, timeout=60)
    assert {bytes(key) for key in raised.value.duplicates[0]} == {(prefix + key).encode() for key in ("ann", "bob")}
    index = client.get_index(name)
    assert index is not None and index.failed and not index.is_ready
    client.drop_index(name)
