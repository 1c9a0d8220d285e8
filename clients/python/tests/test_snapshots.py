"""Snapshots on a real cluster."""

from __future__ import annotations

import asyncio
import threading

import pytest
from kritaclient import AsyncKritaClient, KritaClient, RequestError, SnapshotEnded, Transaction

ACCOUNTS = 40


def test_snapshot_ignores_later_writes(client: KritaClient, prefix: str) -> None:
    keys = [f"{prefix}{number:02}" for number in range(ACCOUNTS)]
    client.put_many(dict.fromkeys(keys, "old"))
    with client.snapshot(timeout=60) as snapshot:
        client.put_many(dict.fromkeys(keys[1:], "new"))
        client.delete(keys[0])
        client.put(prefix + "added", "new")
        assert [item.value for item in snapshot.scan(prefix)] == ["old"] * ACCOUNTS
        assert [item.key for item in snapshot.scan(prefix, start=keys[3], limit=2, keys_only=True)] == keys[3:5]
        assert snapshot.get_many([keys[0], keys[-1], prefix + "added", keys[0]]) == ["old", "old", None, "old"]
        found = snapshot.get(keys[1])
        assert found == "old" and found.version
    with pytest.raises(SnapshotEnded):
        snapshot.get(keys[0])
    late = snapshot.scan(prefix)
    for _ in range(2):
        with pytest.raises(SnapshotEnded):
            next(late)
    assert client.get_many(keys[:2]) == [None, "new"]


def test_prefix_snapshot_excludes_other_keys(client: KritaClient, prefix: str) -> None:
    client.put_many({prefix + "in/a": "1", prefix + "out": "2"})
    with client.snapshot(prefix + "in/", timeout=60) as snapshot:
        assert [item.key for item in snapshot.scan()] == [prefix + "in/a"]
        with pytest.raises(RequestError):
            snapshot.get(prefix + "out")


def test_range_snapshot_has_the_writes_up_to_its_version(client: KritaClient, prefix: str) -> None:
    client.put_many({prefix + name: "old" for name in "abc"})
    with client.snapshot(start=prefix + "b", end=prefix + "c", complete=True, timeout=60) as snapshot:
        client.put(prefix + "b", "new")
        (item,), later = snapshot.scan(), client.get(prefix + "b")
        assert item.key == prefix + "b"
        assert item.value == "old"
        assert not snapshot.missing_shards
        assert snapshot.version is not None and later is not None
        assert item.value.version <= snapshot.version < later.version
        with pytest.raises(RequestError):
            snapshot.get(prefix + "c")


def test_snapshot_inside_a_hash_tag_ignores_later_writes(client: KritaClient, prefix: str) -> None:
    tagged = prefix + "{ann}/"
    client.put_many({tagged + "a": "1", tagged + "b": "1"})
    with client.snapshot(tagged, timeout=60) as snapshot:
        client.put_many({tagged + "b": "2", tagged + "c": "2"})
        assert [item.value for item in snapshot.scan()] == ["1", "1"]
        assert snapshot.get(tagged + "b") == "1"
        assert snapshot.count(tagged) == 2
        with pytest.raises(RequestError):
            snapshot.get(prefix + "{bob}/a")


def test_snapshot_total_is_constant_during_transfers(client: KritaClient, prefix: str) -> None:
    keys = [f"{prefix}{number:02}" for number in range(ACCOUNTS)]
    client.put_many(dict.fromkeys(keys, "10"))
    ended = threading.Event()

    def pay(step: int) -> None:
        place = 0
        while not ended.is_set():
            place = (place + step) % ACCOUNTS
            giver, taker = keys[place], keys[(place + 7) % ACCOUNTS]

            def move(t: Transaction, giver: str = giver, taker: str = taker) -> None:
                has, gets = t.get_many([giver, taker])
                assert has is not None and gets is not None
                t.put(giver, str(int(has) - 1))
                t.put(taker, str(int(gets) + 1))

            client.transact(move, timeout=120)

    payers = [threading.Thread(target=pay, args=(step,)) for step in (3, 11)]
    for payer in payers:
        payer.start()
    try:
        for _ in range(5):
            with client.snapshot(prefix, timeout=60) as snapshot:
                assert sum(int(item.value) for item in snapshot.scan()) == 10 * ACCOUNTS
    finally:
        ended.set()
        for payer in payers:
            payer.join()


def test_async_snapshot_ignores_later_writes(client: KritaClient, prefix: str) -> None:
    client.put(prefix + "a", "1")

    async def run() -> None:
        async with AsyncKritaClient() as later:
            async with later.snapshot(timeout=60) as snapshot:
                await later.put(prefix + "a", "2")
                assert snapshot.version and snapshot.missing_shards == []
                assert await snapshot.get(prefix + "a") == "1"
                assert await snapshot.get_many([prefix + "a", prefix + "b"]) == ["1", None]
                assert [item.value async for item in snapshot.scan(prefix)] == ["1"]
            with pytest.raises(SnapshotEnded):
                await snapshot.get(prefix + "a")

    asyncio.run(run())
