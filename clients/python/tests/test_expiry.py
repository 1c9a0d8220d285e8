"""TTLs on every kind of write, and deadlines on every kind of read."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest
from kritaclient import Add, AsyncKritaClient, Get, KritaClient, Persist, Put, RequestError, Touch, Transaction, Value

HOUR = 3600


def hours_left(value: Value | None) -> int | None:
    assert value is not None
    return None if value.expires_in is None else round(value.expires_in / HOUR)


def test_expired_key_is_absent(client: KritaClient, prefix: str) -> None:
    version = client.put(prefix, "v", ttl=0.05)
    assert client.wait(prefix, after_version=version, timeout=30) is None
    assert (client.get(prefix), list(client.scan(prefix)), client.touch(prefix, ttl=HOUR)) == (None, [], False)
    client.put(prefix, "again", if_version=0)


def test_writes_set_keep_and_remove_the_deadline(client: KritaClient, prefix: str) -> None:
    writes: list[tuple[Callable[[], object], int | None]] = [
        (lambda: client.add(prefix, 1, ttl=HOUR), 1),
        (lambda: client.add(prefix, 1, ttl=2 * HOUR), 1),
        (lambda: client.put(prefix, "1", keep_ttl=True), 1),
        (lambda: client.touch(prefix, ttl=timedelta(hours=3)), 3),
        (lambda: client.persist(prefix), None),
        (lambda: client.put_many({prefix: "1"}, ttl=4 * HOUR), 4),
        (lambda: client.put(prefix, "1", expires_at=datetime.now(timezone.utc) + timedelta(hours=5)), 5),
        (lambda: client.batch([Touch(prefix, 6 * HOUR)], atomic=True), 6),
        (lambda: client.batch([Add(prefix, ttl=HOUR)]), 6),
        (lambda: client.batch([Persist(prefix)]), None),
        (lambda: client.batch([Put(prefix, "1", ttl=7 * HOUR)]), 7),
        (lambda: client.transact(lambda t: t.put(prefix, "2", keep_ttl=True)), 7),
        (lambda: client.transact(lambda t: t.touch(prefix, 8 * HOUR)), 8),
        (lambda: client.put(prefix, "1"), None),
    ]
    for number, (write, expected) in enumerate(writes):
        write()
        assert hours_left(client.get(prefix)) == expected, number


def test_every_kind_of_read_returns_the_deadline(client: KritaClient, prefix: str) -> None:
    deadline = round(time.time() + HOUR, 3)
    client.put(prefix, "v", expires_at=deadline)
    with client.snapshot(prefix) as snapshot:
        values = [snapshot.get(prefix), *snapshot.get_many([prefix]), next(snapshot.scan()).value]
    values += [client.read(prefix).value, *client.get_many([prefix]), *client.get_together([prefix, prefix + "x"])[:1]]
    values += [next(client.scan(prefix, keys_only=True)).value, client.batch([Get(prefix)])[0].value]
    values += [client.transact(lambda t: t.get(prefix, for_update=True))]
    values += [client.transact(lambda t: t.scan(prefix)[0].value)]
    assert [(hours_left(value), value is not None and value.expires_at) for value in values] == [(1, deadline)] * 10


def test_add_after_a_read_keeps_the_deadline(client: KritaClient, prefix: str) -> None:
    keys = [f"{prefix}{number}" for number in range(4)]

    def count(t: Transaction) -> None:
        t.get_many(keys[:2])
        for key in keys:
            t.add(key, 1, ttl=2 * HOUR)

    client.put_many({keys[0]: "1", keys[2]: "1"}, ttl=HOUR)
    client.transact(count)
    assert [hours_left(value) for value in client.get_many(keys)] == [1, 2, 1, 2]


@pytest.mark.parametrize(
    ("ttl", "error"),
    [
        *((ttl, RequestError) for ttl in (0, -1, float("nan"), float("inf"), 10**400, 1_800_000_000, timedelta(-1))),
        *((ttl, TypeError) for ttl in (True, False, "60", datetime.now(timezone.utc))),
    ],
    ids=lambda value: type(value).__name__,
)
def test_invalid_ttl_writes_nothing(client: KritaClient, prefix: str, ttl: Any, error: type[Exception]) -> None:  # noqa: ANN401
    for write in (
        lambda: client.put(prefix, "v", ttl=ttl),
        lambda: client.put_many({prefix: "v"}, ttl=ttl),
        lambda: client.add(prefix, 1, ttl=ttl),
        lambda: client.touch(prefix, ttl),
        lambda: client.batch([Put(prefix, "v", ttl=ttl)]),
        lambda: client.transact(lambda t: t.put(prefix, "v", ttl=ttl)),
        lambda: client.lock(prefix, ttl).acquire(),
    ):
        with pytest.raises(error, match=r"ttl|TTL"):
            write()
    assert client.get(prefix) is None


def test_invalid_deadline_is_rejected(client: KritaClient, prefix: str) -> None:
    for expires_at in (3600, time.time() * 1000, float("nan"), datetime(2100, 1, 1)):
        with pytest.raises(RequestError, match="expires_at"):
            client.put(prefix, "v", expires_at=expires_at)
    with pytest.raises(RequestError, match="at most one"):
        client.put(prefix, "v", ttl=1, keep_ttl=True)


def test_async_client_sets_and_reads_ttls(prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client:
            await client.put(prefix, "v", ttl=HOUR)
            assert await client.transact(lambda t: t.touch(prefix, 2 * HOUR))
            assert [hours_left(item.value) async for item in client.scan(prefix)] == [2]

    asyncio.run(main())
