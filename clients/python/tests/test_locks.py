"""Distributed locks: exclusion, renewal, fencing, cancellation, forks and exit."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from kritaclient import KritaClient, LockLost, LockTimeout, Transaction

#: Longer than any test waits, so that only a release can pass the lock on.
LONG = 600


def test_only_one_thread_holds_the_lock_at_a_time(client: KritaClient, prefix: str) -> None:
    numbers = []

    def increment(_: int) -> None:
        with client.lock(prefix + "lock", ttl=LONG, timeout=60) as held:
            numbers.append(held.fencing_number)
            client.put(prefix + "n", str(int(client.get(prefix + "n") or 0) + 1))

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(increment, range(24)))
    assert (client.get(prefix + "n"), client.get(prefix + "lock")) == (b"24", None)
    assert numbers == sorted(set(numbers))


def test_renewal_keeps_the_lock_and_its_fencing_number(client: KritaClient, prefix: str) -> None:
    with client.lock(prefix, ttl=2, value="ann") as held:
        with pytest.raises(LockTimeout), client.lock(prefix, ttl=2, timeout=2.5):
            pass
        value = client.get(prefix)
        assert held and value is not None and (value, value.version) == (b"ann", held.fencing_number)
        assert not held.wait_lost(0)
    assert not held and held.wait_lost()


def test_fence_rejects_a_former_holder(client: KritaClient, prefix: str) -> None:
    runs = []

    def work(t: Transaction) -> None:
        runs.append(t.get(prefix + "n"))
        t.add(prefix + "n", 1)

    with pytest.raises(LockLost, match="without it"), client.lock(prefix, ttl=LONG) as former:  # noqa: PT012
        client.transact(work, fence=former)
        client.delete(prefix, if_version=former.fencing_number)
        with client.lock(prefix, ttl=LONG, timeout=60) as current:
            assert former, "it has not noticed yet"
            for _ in range(2):
                with pytest.raises(LockLost) as lost:
                    client.transact(work, fence=former)
            assert (bool(former), lost.value.key.text, len(runs)) == (False, prefix, 2)
            assert client.get(prefix + "n") == b"1"
            assert not former.release()
            client.transact(work, fence=current)


def test_transaction_that_scans_all_shards_releases_its_lock(client: KritaClient, prefix: str) -> None:
    def work(transaction: Transaction) -> None:
        transaction.scan(prefix + "orders/")
        transaction.delete(prefix)

    with client.lock(prefix, ttl=LONG) as held:
        client.transact(work, fence=held)
        assert client.get(prefix) is None


def test_holder_notices_a_deleted_key(client: KritaClient, prefix: str) -> None:
    with pytest.raises(ZeroDivisionError), client.lock(prefix, ttl=2) as held:  # noqa: PT012
        client.delete(prefix, if_version=held.fencing_number)
        assert held.wait_lost(30) and not held
        raise ZeroDivisionError("the loss must not hide the block's own error")


def test_acquiring_twice_or_passing_an_invalid_fence_raises(client: KritaClient, prefix: str) -> None:
    lock = client.lock(prefix, ttl=LONG)
    with pytest.raises(RuntimeError, match="not been acquired"):
        client.transact(lambda t: None, fence=lock)
    with lock, pytest.raises(RuntimeError, match="already in use"):
        lock.acquire()
    with lock, pytest.raises(TypeError, match="fence must be a lock"):
        client.transact(lambda t: None, fence=lock.fencing_number)  # type: ignore[arg-type]


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
def test_forked_child_neither_holds_nor_releases_the_lock_of_its_parent(client: KritaClient, prefix: str) -> None:
    program = f"""
import os, sys
from kritaclient import KritaClient, LockLost

client = KritaClient()
with client.lock({prefix!r}, ttl={LONG}) as held:
    if os.fork() == 0:
        try:
            client.transact(lambda t: None, fence=held)
        except LockLost:
            print(bool(held), held.wait_lost(), client.lock({prefix!r}, ttl=1, timeout=0).acquire(), flush=True)
        sys.exit()
    os.wait()
    client.transact(lambda t: print(bool(held)), fence=held)
"""
    assert _run(program) == "False True False\nTrue\n"


def test_exit_releases_only_locks_of_threads_that_have_ended(client: KritaClient, prefix: str) -> None:
    program = f"""
import threading
from kritaclient import KritaClient

client, acquired = KritaClient(), threading.Event()

def hold():
    with client.lock({prefix!r} + "daemon", ttl={LONG}):
        acquired.set()
        threading.Event().wait()

threading.Thread(target=hold, daemon=True).start()
client.lock({prefix!r} + "main", ttl={LONG}).acquire()
acquired.wait()
print(len(list(client.list_keys({prefix!r}))))
"""
    assert _run(program) == "2\n"
    assert list(client.list_keys(prefix)) == [prefix + "daemon"]


def _run(program: str) -> str:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (ended.returncode, ended.stderr) == (0, "")
    return ended.stdout
