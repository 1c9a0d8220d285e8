"""The asyncio client on a real cluster."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import threading
import time
from collections.abc import AsyncIterator
from typing import Any, TypeVar

import pytest
from kritaclient import AsyncKritaClient, ConditionFailed, Delete, Get, KritaClient, ManyFailed, Put, UnavailableError

T = TypeVar("T")


def test_async_client_supports_reads_writes_batches_and_scans(prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client:
            version = await client.put(prefix + "k", "v", if_version=0)
            value = await client.get(prefix + "k")
            assert value == "v" and value is not None and value.version == version
            with pytest.raises(ConditionFailed):
                await client.put(prefix + "k", "w", if_value="x")
            assert await client.delete(prefix + "k") and await client.get(prefix + "k") is None
            pairs = {f"{prefix}{number:03}": str(number) for number in range(300)}
            assert len(await client.put_many(pairs)) == 300
            assert [str(value) for value in await client.get_many(pairs)] == list(pairs.values())
            with pytest.raises(ManyFailed):
                await client.put_many([("", "x"), (prefix + "x", "x")])
            results = await client.batch([Put(prefix + "y", "1"), Get(prefix + "x"), Delete(prefix + "absent")])
            assert all(result.ok for result in results) and results[1].value == "x"
            assert [str(item.key) async for item in client.scan(prefix, limit=300)] == list(pairs)
            assert [str(key) async for key in client.list_keys(prefix, limit=2)] == list(pairs)[:2]
            async with contextlib.aclosing(client.list_keys(prefix)) as some_keys:  # type: ignore[type-var]
                assert await anext(some_keys) == next(iter(pairs))
            assert [key async for key in some_keys] == []
            deadline = time.monotonic() + 60
            while not all(member.healthy for member in await client.health()):
                assert time.monotonic() < deadline
        assert "closed" in repr(client)
        with pytest.raises(RuntimeError, match="closed"):
            await client.get("k")

    asyncio.run(main())


def test_client_completes_a_thousand_concurrent_calls(prefix: str) -> None:
    async def main() -> None:
        client = AsyncKritaClient()
        await asyncio.gather(*(client.put(f"{prefix}{number}", str(number)) for number in range(1000)))
        values = await asyncio.gather(*(client.get(f"{prefix}{number}") for number in range(1000)))
        assert [str(value) for value in values] == [str(number) for number in range(1000)]
        client.close()

    asyncio.run(main())


def test_call_does_not_block_the_loop(silent_port: int) -> None:
    async def main() -> int:
        client = AsyncKritaClient(host="127.0.0.1", port=silent_port, timeout=3)
        call = asyncio.ensure_future(client.get("k"))
        turns = 0
        while not call.done():
            await asyncio.sleep(0.001)
            turns += 1
        with pytest.raises(UnavailableError):
            await call
        return turns

    assert asyncio.run(main()) > 10, "the call blocked the loop"


def test_cancelled_call_does_not_affect_others(silent_port: int, prefix: str) -> None:
    async def main() -> None:
        silent = AsyncKritaClient(host="127.0.0.1", port=silent_port)
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(silent.get("k"), 0.05)
        async with AsyncKritaClient() as client:
            calls = [asyncio.ensure_future(client.put(f"{prefix}{number}", "v")) for number in range(200)]
            await asyncio.sleep(0)
            for call in calls[::2]:
                call.cancel()
            done = await asyncio.gather(*calls, return_exceptions=True)
            assert all(isinstance(version, int) for version in done[1::2])
            assert all(isinstance(ending, (int, asyncio.CancelledError)) for ending in done)
            found = [str(key) async for key in client.list_keys(prefix)]
            assert {f"{prefix}{number}" for number in range(1, 200, 2)} <= set(found)

    asyncio.run(main())


def test_client_works_across_successive_loops(prefix: str) -> None:
    client = AsyncKritaClient()

    async def main(turn: int) -> None:
        await client.put(prefix + str(turn), "v")

    for turn in range(3):
        asyncio.run(main(turn))

    async def count() -> int:
        return len([key async for key in client.list_keys(prefix)])

    assert asyncio.run(count()) == 3


def test_loops_of_several_threads_share_a_client(prefix: str) -> None:
    """A second loop makes a call while the first is in the middle of starting its own."""
    client = AsyncKritaClient()

    async def put(key: str) -> int:
        return await asyncio.wait_for(client.put(prefix + key, "v"), 60)

    class Interrupted(asyncio.SelectorEventLoop):
        def create_future(self) -> asyncio.Future[Any]:
            other = threading.Thread(target=lambda: asyncio.run(put("other")))
            other.start()
            other.join()
            return super().create_future()

    loop = Interrupted()
    try:
        assert loop.run_until_complete(put("k")) > 0
    finally:
        loop.close()


def test_client_survives_a_loop_that_ends_with_calls_in_flight(prefix: str, capfd: pytest.CaptureFixture[str]) -> None:
    client = AsyncKritaClient()

    async def main() -> None:
        started = [asyncio.ensure_future(client.put(f"{prefix}{number}", "v")) for number in range(100)]
        await asyncio.sleep(0)
        assert len(started) == 100

    asyncio.run(main())
    gc.collect()

    async def after() -> None:
        await client.put(prefix + "after", "v")

    asyncio.run(after())
    assert "panicked" not in capfd.readouterr().err


async def _read_impatiently(scan: AsyncIterator[T], client: KritaClient) -> list[T]:
    """Reads a scan to the end, and cancels each wait just after its response has arrived."""
    found: list[T] = []
    while True:
        wait = asyncio.ensure_future(anext(scan))
        await asyncio.sleep(0)
        if not wait.done():
            # Block the loop, so that the response arrives in the background.
            assert len(list(client.scan(limit=300))) == 300
            wait.cancel()
        try:
            found.append(await wait)
        except asyncio.CancelledError:
            pass
        except StopAsyncIteration:
            return found
        try:
            found.append(await anext(scan))
        except StopAsyncIteration:
            return found


def test_cancelled_wait_loses_no_scan_items(client: KritaClient, prefix: str) -> None:
    keys = [f"{prefix}{number:04}" for number in range(2000)]
    client.put_many(dict.fromkeys(keys, "v"))

    async def main() -> None:
        async with AsyncKritaClient() as impatient:
            assert [item.key for item in await _read_impatiently(impatient.scan(prefix), client)] == keys
            assert await _read_impatiently(impatient.list_keys(prefix), client) == keys

    asyncio.run(main())


def test_tasks_may_share_a_scan(client: KritaClient, prefix: str) -> None:
    keys = {f"{prefix}{number:04}" for number in range(1000)}
    client.put_many(dict.fromkeys(keys, "v"))

    async def main() -> None:
        async with AsyncKritaClient() as shared:
            scan = shared.scan(prefix)

            async def read() -> list[str]:
                return [item.key.text async for item in scan]

            parts = await asyncio.gather(*(read() for _ in range(5)))
            assert sorted(key for part in parts for key in part) == sorted(keys)

    asyncio.run(main())


def test_discarded_scan_logs_no_exception(silent_port: int) -> None:
    reports: list[dict[str, Any]] = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context))
        client = AsyncKritaClient(host="127.0.0.1", port=silent_port, timeout=0.2)
        scans = [client.scan(), client.scan()]
        for scan in scans:
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(anext(scan), 0.02)
        # Drop one scan before its fetch fails, and the other afterwards.
        del scan, scans[0]
        with pytest.raises(UnavailableError):
            await client.get("k")
        scans.clear()
        gc.collect()
        await asyncio.sleep(0)

    asyncio.run(main())
    gc.collect()
    assert not reports


def test_scan_raises_if_it_is_already_waiting_on_another_event_loop(silent_port: int) -> None:
    scan = AsyncKritaClient(host="127.0.0.1", port=silent_port).scan()

    async def abort() -> None:
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(anext(scan), 0.02)

    async def resume() -> None:
        with pytest.raises(RuntimeError, match="another event loop"):
            await anext(scan)

    asyncio.run(abort())
    asyncio.run(resume())
