"""A queue and documents under one prefix."""

from __future__ import annotations

import asyncio

import pytest
from kritaclient import AsyncKritaClient, Json, KritaClient

#: They are on both sides of the queue's keys.
IDS = [b"a", b"b", b"~c", b"~d"]


def fill(client: KritaClient, prefix: str) -> None:
    client.queue(prefix[:-1]).send_many([{"n": 0}] * 5)
    client.typed(prefix, Json()).put_many({key: {"n": n} for n, key in enumerate(IDS)})


def test_typed_reads_skip_jobs(client: KritaClient, prefix: str) -> None:
    view = client.typed(prefix, Json())
    with view.watch() as watch:
        fill(client, prefix)
        assert sorted(next(watch).key for _ in IDS) == IDS
        assert watch.poll(0) is None
    with client.snapshot(prefix) as snapshot:
        for reader in view, view.within(snapshot):
            assert reader.count() == 4
            assert [record.key for record in reader.scan(limit=3)] == IDS[:3]
            assert [record.key for record in reader.scan(reverse=True)] == IDS[::-1]
    assert [record.key for record in client.transact(lambda t: view.within(t).scan(limit=3))] == IDS[:3]


def test_typed_reads_skip_jobs_with_asyncio(client: KritaClient, prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as db:
            view = db.typed(prefix, Json())
            assert [record.key async for record in view.scan()] == IDS
            assert len(await db.transact(lambda t: view.within(t).scan())) == 4
            async with view.watch(initial=True) as watch:
                assert sorted([(await anext(watch)).key for _ in IDS]) == IDS

    fill(client, prefix)
    asyncio.run(main())


def test_a_unique_index_ignores_the_bodies_of_jobs(client: KritaClient, prefix: str) -> None:
    fill(client, prefix)
    client.create_index("beside_jobs", prefix=prefix, field="n", unique=True)
    try:
        client.wait_for_index("beside_jobs", timeout=60)
        client.queue(prefix[:-1]).send({"n": 0})
        query = client.typed(prefix, Json()).query(order_by="n")
        assert [record.key for record in query] == IDS
    finally:
        client.drop_index("beside_jobs")


def test_a_delete_spares_a_queue_or_names_it(
    client: KritaClient, prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    fill(client, prefix)
    assert client.delete_prefix(prefix, keep_queues=True) == 4
    assert client.queue(prefix[:-1]).info().depth == 5
    assert not caplog.text
    assert client.delete_prefix(prefix) == 0
    assert f'the queue "{prefix[:-1]}"' in caplog.text
    assert client.delete_prefix(prefix, delete_queues=True) == 5


def test_an_interrupted_delete_names_its_queue(
    client: KritaClient, prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as db:
            deleting = asyncio.create_task(db.delete_prefix(prefix))
            await asyncio.sleep(0)
            # The second request deletes this key. The blocked loop keeps the task from finishing.
            while client.get(prefix + "~10000") is not None:
                pass
            deleting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await deleting

    fill(client, prefix)
    client.put_many({f"{prefix}~{number:05}": "" for number in range(10_001)})
    asyncio.run(main())
    assert f'the queue "{prefix[:-1]}"' in caplog.text
