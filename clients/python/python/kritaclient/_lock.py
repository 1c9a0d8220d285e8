"""Distributed locks. The Rust client acquires, renews and releases them; this module adds ``with`` and cleanup."""

from __future__ import annotations

import atexit
import contextlib
import threading
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar

from . import _calls, _native
from ._running import Runner, blocking
from ._values import Bytes, Data, Duration
from .errors import KritaError, LockTimeout

if TYPE_CHECKING:
    from ._api import BaseClient

T = TypeVar("T")

#: The locks that have not been released, and the threads that acquired them. The reference keeps a lock held when the
#: caller drops its own, as in ``if client.lock(...).acquire():``.
_unreleased: dict[_native.Lock, threading.Thread] = {}


@atexit.register
def _release_at_exit() -> None:
    """Releases what the program has left. A daemon thread may still be working, so its locks expire instead."""
    for grant, thread in _unreleased.copy().items():
        if thread is threading.main_thread() or not thread.is_alive():
            with contextlib.suppress(KritaError):
                grant.release().wait()


class BaseLock(Runner):
    """The lock methods that are not coroutines in either API."""

    def __init__(
        self,
        client: BaseClient[Any, Any, Any, Any, Any],
        key: Bytes,
        ttl: Duration,
        timeout: Duration | None,
        value: Bytes,
    ) -> None:
        #: The lock's key.
        self.key = Data(_calls.data_of(key))
        self._client = client
        self._ttl = ttl
        self._timeout = timeout
        self._value = value
        #: The latest grant, also after its release.
        self._grant: _native.Lock | None = None
        #: Locked from the start of ``acquire`` until it fails or the lock is released.
        self._in_use = threading.Lock()

    async def _run(self, call: _native.Call[T]) -> T:
        return await self._client._run(call)

    def __bool__(self) -> bool:
        """Whether the lock is held. It sends no request. A lock that was lost stays lost until it is acquired again."""
        return self.remaining > 0

    def __repr__(self) -> str:
        state = f"held with fencing number {self.fencing_number}" if self else "not held"
        return f"<{type(self).__name__} {str(self.key)!r}, {state}>"

    @property
    def remaining(self) -> float:
        """For how many seconds the lock is certain to last without another renewal, or 0 if it is not held."""
        return 0.0 if self._grant is None else self._grant.remaining()

    @property
    def fencing_number(self) -> int:
        """A number that is greater than that of every earlier grant of this lock.

        Pass it to other systems, so that they can reject an earlier holder. It is the version of the lock's key.
        """
        return self._granted().number

    def _granted(self) -> _native.Lock:
        if self._grant is None:
            raise RuntimeError("the lock has not been acquired: use it in a with block, or call acquire()")
        return self._grant

    def _timed_out(self) -> LockTimeout:
        return LockTimeout(f"cannot acquire the lock {str(self.key)!r}: it is still held (timeout={self._timeout})")


def grant_of(fence: BaseLock | None) -> _native.Lock | None:
    """Converts the ``fence`` argument of a transaction."""
    if fence is None:
        return None
    if not isinstance(fence, BaseLock):
        raise TypeError(f"fence must be a lock from client.lock(), not {type(fence).__name__}")
    return fence._granted()


class LockMethods(BaseLock):
    """The lock methods that wait. ``_api`` explains how both APIs share them."""

    async def acquire(self) -> bool:
        """Waits for the lock. Returns ``False`` if it was not granted within the lock's ``timeout``.

        Once it is in the lock's queue, it waits through outages of the cluster. If the wait is interrupted or
        cancelled, a grant that still arrives is released.

        :raises RuntimeError: this object is already acquired or waiting. Each thread or task needs its own.
        :raises kritaclient.OutcomeUnknown: the caller does not hold the lock, but others may have to wait for the TTL.
        """
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError(
                "this lock object is already in use: release it first, or call client.lock() in each thread or task"
            )
        grant = None
        try:
            grant = await self._run(self._client._handle.lock(self.key, self._ttl, self._timeout, self._value))
        finally:
            if grant is None:
                self._in_use.release()
            else:
                self._grant, _unreleased[grant] = grant, threading.current_thread()
        return grant is not None

    async def release(self) -> bool:
        """Releases the lock and wakes the next waiter. Returns ``False`` if it had already ended.

        :raises kritaclient.KritaError: the cluster is unavailable. The lock expires after its TTL.
        """
        grant = self._granted()
        call = grant.release()
        if _unreleased.pop(grant, None) is not None:
            self._in_use.release()
        return await self._run(call)

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost or released. Returns ``False`` if it is still held after ``timeout`` seconds."""
        return await self._run(self._granted().wait_lost(timeout))


class DistributedLock(BaseLock):
    """A lock that is shared by all clients of a cluster; see :meth:`kritaclient.KritaClient.lock`."""

    acquire = blocking(LockMethods.acquire)
    release = blocking(LockMethods.release)
    wait_lost = blocking(LockMethods.wait_lost)

    def __enter__(self) -> DistributedLock:
        if not self.acquire():
            raise self._timed_out()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        # The block's work is done, and a lock that cannot be released expires.
        with contextlib.suppress(KritaError):
            self.release()


class AsyncDistributedLock(LockMethods):
    """The asyncio version of :class:`DistributedLock`. Use it with ``async with``."""

    async def __aenter__(self) -> AsyncDistributedLock:
        if not await self.acquire():
            raise self._timed_out()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        with contextlib.suppress(KritaError):
            await self.release()
