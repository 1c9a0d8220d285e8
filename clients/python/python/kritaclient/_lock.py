"""Distributed locks. The Rust client acquires, renews and releases them; this module adds ``with``."""

from __future__ import annotations

import contextlib
import logging
import threading
from typing import TYPE_CHECKING, Any, TypeVar

from . import _calls, _native
from ._resources import Grant, unreleased
from ._running import Runner, blocking
from ._values import Bytes, Data, Duration
from .errors import KritaError, LockLost, LockTimeout, Unavailable

if TYPE_CHECKING:
    from ._api import BaseClient

T = TypeVar("T")

_logger = logging.getLogger("kritaclient")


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
        self._grant: Grant | None = None
        #: Holds the latest grant until ``release`` is called. Only one caller can remove it.
        self._unreleased: list[Grant] = []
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
        return 0.0 if self._grant is None else self._grant.lock.remaining()

    @property
    def fencing_number(self) -> int:
        """A number that is greater than that of every earlier grant of this lock.

        Pass it to other systems, so that they can reject an earlier holder. It is the version of the lock's key.
        """
        return self._granted().lock.number

    def _granted(self) -> Grant:
        if self._grant is None:
            raise RuntimeError("the lock has not been acquired: use it in a with block, or call acquire()")
        return self._grant

    def _timed_out(self) -> LockTimeout:
        return LockTimeout(f"cannot acquire the lock {str(self.key)!r}: it is still held (timeout={self._timeout})")

    async def _acquire(self) -> bool:
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError(
                "this lock object is already in use: release it first, or call client.lock() in each thread or task"
            )
        handle, lock = self._client._handle, None
        try:
            self._client._before_waiting()
            await self._client._await_watches([self.key], self._timeout)
            lock = await self._run(handle.lock(self.key, self._ttl, self._timeout, self._value))
            if lock is not None:
                self._hold(Grant(lock, handle))
                return True
        except BaseException:
            if lock is not None:
                lock.discard()
            self._in_use.release()
            raise
        self._in_use.release()
        return False

    def _hold(self, grant: Grant) -> None:
        # The grant may have been waiting for delivery.
        if self._client._handle.is_closed:
            raise Unavailable("the client was closed")
        unreleased.add(grant)
        self._grant, self._unreleased = grant, [grant]

    async def _release(self) -> bool:
        grant = self._granted()
        try:
            call = grant.lock.release()
            unreleased.discard(grant)
            with contextlib.suppress(ValueError):
                self._unreleased.remove(grant)
                self._in_use.release()
            return await self._run(call)
        finally:
            grant.report_loss()

    async def _end_block(self, error: BaseException | None) -> None:
        """Releases the lock. Raises ``LockLost`` if it was lost, unless the block has raised ``error``."""
        grant = self._granted()
        try:
            await self._release()
        except KritaError as failure:
            # A failed release says nothing about the block's work.
            _logger.warning("cannot release the lock %r, so it expires after its TTL: %s", str(self.key), failure)
        if error is None and (loss := grant.lock.loss()) is not None:
            raise LockLost(f"{loss}; some work may have run without it", self.key)


def grant_of(fence: BaseLock | None) -> _native.Lock | None:
    """Converts the ``fence`` argument of a transaction."""
    if fence is None:
        return None
    if not isinstance(fence, BaseLock):
        raise TypeError(f"fence must be a lock from client.lock(), not {type(fence).__name__}")
    return fence._granted().lock


class LockMethods(BaseLock):
    """The lock methods that wait. ``_api`` explains how both APIs share them."""

    async def acquire(self) -> bool:
        """Waits for the lock. Returns ``False`` if it was not granted within the lock's ``timeout``.

        Without a ``timeout``, it waits through any outage of the cluster. If the wait is interrupted, is cancelled or
        fails, a grant that still arrives is released.

        :raises RuntimeError: this object is already acquired or waiting. Each thread or task needs its own.
        :raises kritaclient.UnavailableError: an outage lasted beyond the ``timeout``, or the client was closed.
        :raises kritaclient.OutcomeUnknown: the same, but others may have to wait for the TTL.
        """
        return await self._acquire()

    async def release(self) -> bool:
        """Releases the lock and wakes the next waiter. Returns ``False`` if it was already released, or had been lost.
        The ``kritaclient`` logger reports a loss as a warning.

        :raises kritaclient.KritaError: the cluster is unavailable. The lock expires after its TTL.
        """
        return await self._release()

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost or released. Returns ``False`` if it is still held after ``timeout`` seconds."""
        return await self._run(self._granted().lock.wait_lost(timeout))


class DistributedLock(BaseLock):
    """A lock that is shared by all clients of a cluster; see :meth:`kritaclient.KritaClient.lock`."""

    acquire = blocking(LockMethods.acquire)
    release = blocking(LockMethods.release)
    wait_lost = blocking(LockMethods.wait_lost)
    _exit = blocking(BaseLock._end_block)

    def __enter__(self) -> DistributedLock:
        if not self.acquire():
            raise self._timed_out()
        self._granted().is_in_block = True
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._exit(error)


class AsyncDistributedLock(LockMethods):
    """The asyncio version of :class:`DistributedLock`. Use it with ``async with``."""

    async def __aenter__(self) -> AsyncDistributedLock:
        if not await self.acquire():
            raise self._timed_out()
        self._granted().is_in_block = True
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._end_block(error)
