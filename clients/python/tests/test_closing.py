"""A client's locks, waits and snapshots end with it or with a cancelled call, and a lost lock is reported."""

from __future__ import annotations

import asyncio
import logging
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from kritaclient import AsyncKritaClient, KritaClient, LockLost, SnapshotEnded, UnavailableError

#: Longer than any test waits, so that only a release can pass the lock on.
LONG = 600


def warnings(caplog: pytest.LogCaptureFixture) -> str:
    return "\n".join(text for _, level, text in caplog.record_tuples if level == logging.WARNING)


def wait_until_free(client: KritaClient, key: str) -> None:
    with client.lock(key, ttl=LONG, timeout=60):
        pass


def test_close_releases_an_idle_lock(client: KritaClient, prefix: str, caplog: pytest.LogCaptureFixture) -> None:
    with KritaClient() as closing:
        lock = closing.lock(prefix, ttl=LONG)
        assert lock.acquire()
    wait_until_free(client, prefix)
    assert (bool(lock), lock.release(), warnings(caplog)) == (False, False, "")


def test_close_does_not_release_a_lock_held_by_a_with_block(
    client: KritaClient, prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    closing = KritaClient()
    with pytest.raises(LockLost), closing.lock(prefix, ttl=LONG) as held:  # noqa: PT012
        closing.close()
        assert not held and held.wait_lost(0) and client.get(prefix) is not None
    assert client.get(prefix) is None and "its client was closed" in warnings(caplog)


def test_close_does_not_release_a_lock_held_by_a_running_thread(client: KritaClient, prefix: str) -> None:
    with ThreadPoolExecutor(1) as thread:
        with KritaClient() as closing:
            lock = closing.lock(prefix, ttl=LONG)
            assert thread.submit(lock.acquire).result()
        assert not lock and client.get(prefix) is not None
        assert not thread.submit(lock.release).result() and client.get(prefix) is None


def test_close_does_not_release_a_lock_held_by_a_running_task(client: KritaClient, prefix: str) -> None:
    async def main() -> None:
        closing = AsyncKritaClient()
        lock = closing.lock(prefix, ttl=LONG)
        assert await lock.acquire()
        await asyncio.create_task(closing.__aexit__(None, None, None))
        assert not lock and client.get(prefix) is not None
        assert not await lock.release() and client.get(prefix) is None

    asyncio.run(main())


def test_lock_stays_held_until_exit_after_its_client_is_garbage_collected(client: KritaClient, prefix: str) -> None:
    program = f"""
import gc
from kritaclient import KritaClient

assert KritaClient().lock({prefix!r}, ttl={LONG}).acquire()
gc.collect()
assert not KritaClient().lock({prefix!r}, ttl={LONG}, timeout=1).acquire()
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert (ended.returncode, ended.stderr, client.get(prefix)) == (0, "", None)


def test_fenced_delete_of_the_lock_is_not_reported_as_lost(
    client: KritaClient, prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    with client.lock(prefix, ttl=LONG) as held:
        client.transact(lambda transaction: transaction.delete(prefix), fence=held)
        assert not held
    assert warnings(caplog) == ""


def test_wait_reports_a_wrong_address(caplog: pytest.LogCaptureFixture) -> None:
    async def main(port: int) -> None:
        client = AsyncKritaClient(host="127.0.0.1", port=port)
        with pytest.raises(UnavailableError):
            await client.lock("lock", ttl=LONG, timeout=1).acquire()

    with socket.socket() as unlistening:
        unlistening.bind(("127.0.0.1", 0))
        asyncio.run(main(unlistening.getsockname()[1]))
    assert "retrying" in warnings(caplog)


def test_close_ends_the_waits_of_other_tasks(client: KritaClient, prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as closing:
            waits = asyncio.gather(
                closing.lock(prefix, ttl=LONG).acquire(), closing.wait(prefix + "absent"), return_exceptions=True
            )
            await closing.get(prefix)
        for error in await waits:
            assert isinstance(error, UnavailableError) and "closed" in str(error)

    with client.lock(prefix, ttl=LONG):
        asyncio.run(main())
    wait_until_free(client, prefix)


def test_close_ends_snapshots_but_not_scans(client: KritaClient, prefix: str) -> None:
    client.put(prefix, "v")
    with KritaClient() as closing:
        snapshot = closing.snapshot(prefix, timeout=60)
        of_snapshot, scan = snapshot.scan(), closing.scan(prefix)
    with pytest.raises(SnapshotEnded, match="closed"):
        snapshot.get(prefix)
    with pytest.raises(SnapshotEnded, match="closed"):
        next(of_snapshot)
    assert [item.value for item in scan] == [b"v"]


def test_cancelled_acquire_releases_a_lock_that_was_already_granted(client: KritaClient, prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as waiter:
            lock = waiter.lock(prefix, ttl=LONG)
            # Driven by hand, to cancel it between the delivery and the wake-up.
            acquire = lock.acquire()
            await asyncio.wait([acquire.send(None)])
            with pytest.raises(asyncio.CancelledError) as cancelled:
                acquire.throw(asyncio.CancelledError())
            wait_until_free(client, prefix)
            assert cancelled.tb is not None and not lock

    asyncio.run(main())


def test_lock_granted_after_its_event_loop_has_closed_is_released(client: KritaClient, prefix: str) -> None:
    async def start() -> None:
        acquire.send(None)

    waiter = AsyncKritaClient()
    acquire = waiter.lock(prefix, ttl=LONG).acquire()
    with client.watch(key=prefix) as watch:
        with client.lock(prefix, ttl=LONG):
            asyncio.run(start())
        assert [getattr(watch.poll(60), "kind", None) for _ in range(4)] == ["put", "delete", "put", "delete"]


@pytest.mark.parametrize("closes_while_scheduling", [False, True])
def test_lock_is_released_if_its_event_loop_closes_before_the_delivery(
    client: KritaClient, prefix: str, monkeypatch: pytest.MonkeyPatch, closes_while_scheduling: bool
) -> None:
    loop = asyncio.new_event_loop()
    call_soon = loop.call_soon_threadsafe
    scheduled = threading.Event()
    kept = []

    def schedule(callback: Callable[[], None]) -> None:
        if loop.is_running():
            call_soon(callback)
            return
        if closes_while_scheduling:
            loop.close()
            kept.append(callback)
        else:
            call_soon(callback)
        scheduled.set()

    async def start() -> None:
        await waiter.__aenter__()
        acquire.send(None)

    monkeypatch.setattr(loop, "call_soon_threadsafe", schedule)
    waiter = AsyncKritaClient()
    acquire = waiter.lock(prefix, ttl=LONG).acquire()
    with client.lock(prefix, ttl=LONG):
        loop.run_until_complete(start())
    assert scheduled.wait(60)
    assert closes_while_scheduling or client.get(prefix) is not None
    loop.close()
    wait_until_free(client, prefix)


def test_with_block_logs_one_warning_if_its_lock_was_deleted(
    client: KritaClient, prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    lock = client.lock(prefix, ttl=LONG)

    def fail() -> None:
        with lock:
            client.delete(prefix, if_version=lock.fencing_number)
            raise OSError

    with pytest.raises(OSError, match=r"^$"):
        fail()
    assert not lock.release() and warnings(caplog).count("deleted or overwritten") == 1


def test_async_with_block_reports_that_its_lock_was_deleted(prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client, client.lock(prefix, ttl=LONG) as held:
            await client.delete(prefix, if_version=held.fencing_number)

    with pytest.raises(LockLost, match="deleted or overwritten"):
        asyncio.run(main())


def test_exit_reports_a_lost_lock(prefix: str) -> None:
    program = f"""
from kritaclient import KritaClient

client = KritaClient()
lock = client.lock({prefix!r}, ttl={LONG})
lock.acquire()
client.delete({prefix!r}, if_version=lock.fencing_number)
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert ended.returncode == 0 and "deleted or overwritten" in ended.stderr


def test_poll_honors_its_timeout_before_the_watch_is_established(silent_port: int) -> None:
    async def main() -> None:
        client = AsyncKritaClient(host="127.0.0.1", port=silent_port, timeout=LONG)
        assert await asyncio.wait_for(client.watch("p/").poll(0), 60) is None
        client.close()

    asyncio.run(main())
