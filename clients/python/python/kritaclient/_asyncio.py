"""The asyncio client. It never blocks the event loop. Most of its methods are defined in ``_api``."""

from __future__ import annotations

import asyncio
import logging
import os
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, TypeVar, cast
from weakref import WeakKeyDictionary

from . import _calls, _native
from ._api import ClientMethods, SnapshotMethods
from ._codecs import Codec
from ._idempotency import IdempotencyKey, Marker
from ._lock import AsyncDistributedLock, BaseLock, grant_of
from ._options import guarded
from ._query import AsyncQuery, Pager
from ._queue import AsyncJob, AsyncQueue
from ._records import Namespace
from ._running import Bounds
from ._transaction import AsyncTransaction
from ._typed import AsyncTyped
from ._values import Bytes, Data, Duration, Item, ShardVersion, Value
from ._waiting import discard, is_exiting
from ._watch import AsyncWatch
from ._without_jobs import countdown
from ._worker import TaskLane, run_tasks
from .errors import DeadlineExceeded, UnavailableError

T = TypeVar("T")

_logger = logging.getLogger("kritaclient")

#: Seconds between polls for a result while the interpreter exits. Long enough that a daemon thread is rarely inside the
#: native module when the interpreter stops it.
_EXIT_POLL_INTERVAL = 0.05

#: The seconds after which the native client ends a call that has no timeout.
_DEFAULT_TIMEOUT = 10.0


class AsyncKritaClient(ClientMethods["AsyncScan", AsyncIterator[Data], "AsyncSnapshot", AsyncWatch, AsyncQuery[Item]]):
    """The asyncio version of :class:`kritaclient.KritaClient`, with the same parameters. The first call connects.

    Tasks can share one client. If a task is cancelled during a write, the write may or may not be applied.
    """

    def _start(self) -> None:
        #: The loop and process that receive results, and their queue. One tuple, so threads replace it atomically.
        self._delivery: tuple[asyncio.AbstractEventLoop, int, _native.Completions] | None = None
        self._is_address_checked = False
        self._starting: WeakKeyDictionary[AsyncWatch, Bounds] = WeakKeyDictionary()

    async def __aenter__(self) -> AsyncKritaClient:
        await self._run(self._handle.connect())
        self._is_address_checked = True
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._close_and_wait()

    def _before_waiting(self) -> None:
        """Logs a warning if no node responds. Otherwise a wrong address would make the call hang silently."""
        if not self._is_address_checked and not self._handle.is_closed:
            self._is_address_checked = True
            connected, _ = self._begin(self._handle.connect())
            connected.add_done_callback(_warn_if_unreachable)

    def _close(self) -> None:
        self._resources.close()

    def _wrap_scan(self, scan: _native.Scan) -> AsyncScan:
        return AsyncScan(self, scan)

    def _wrap_keys(self, scan: AsyncScan) -> AsyncIterator[Data]:
        return _AsyncKeys(scan)

    def _wrap_snapshot(self, snapshot: _native.Snapshot) -> AsyncSnapshot:
        return AsyncSnapshot(self, snapshot)

    def _wrap_watch(self, watch: _native.Watch, cursor: str | None, keys: Bounds) -> AsyncWatch:
        created = AsyncWatch(self, watch, cursor)
        self._starting[created] = keys
        return created

    def _wrap_query(self, pager: Pager) -> AsyncQuery[Item]:
        return AsyncQuery(self, pager, lambda item: item)

    def _begin(self, call: _native.Call[T]) -> tuple[asyncio.Future[T], _native.Task]:
        """Starts a call whose result is delivered to the running loop. It runs until it finishes or is aborted."""
        loop, process = asyncio.get_running_loop(), os.getpid()
        delivery = self._delivery
        if delivery is None or delivery[0] is not loop or delivery[1] != process:
            delivery = self._delivery = (loop, process, _native.Completions(partial(_schedule, loop)))
        future: asyncio.Future[T] = loop.create_future()
        if is_exiting():
            loop.call_later(_EXIT_POLL_INTERVAL, _poll, delivery[2], future)
        return future, call.start(delivery[2], future)

    async def _await_watches(self, written: Iterable[Bytes | Bounds], timeout: Duration | None) -> None:
        if not self._starting:
            return
        written, left = list(written), countdown(_calls.seconds_of(timeout or self._timeout or _DEFAULT_TIMEOUT))
        for watch, keys in list(self._starting.items()):
            if (start := watch._watch.starting()) is None:
                self._starting.pop(watch, None)
            elif any(_overlaps(keys, it) for it in written):
                try:
                    await asyncio.wait_for(self._run(start), left())
                except asyncio.TimeoutError:
                    message = "cannot send the write: an earlier watch of its key has not started"
                    raise DeadlineExceeded(message) from None

    async def _run(self, call: _native.Call[T]) -> T:
        future, task = self._begin(call)
        try:
            return await future
        except BaseException:
            task.abort()
            # asyncio can cancel a task whose future already has its result.
            if future.done() and not future.cancelled() and future.exception() is None:
                discard(future.result())
            raise

    def typed(self, prefix: Bytes, codec: Codec[T]) -> AsyncTyped[T]:
        """See :meth:`kritaclient.KritaClient.typed`."""
        return AsyncTyped(self, Namespace(prefix, codec))

    def queue(self, name: str, codec: Codec[Any] | None = None) -> AsyncQueue:
        """See :meth:`kritaclient.KritaClient.queue`."""
        return AsyncQueue(self, self._handle, name, self._resolver, codec)

    async def work(
        self,
        handlers: Mapping[Any, Callable[[AsyncJob], object]],
        *,
        concurrency: int = 1,
        visibility: Duration = 30,
        wait: Duration | None = None,
        stop: asyncio.Event | None = None,
    ) -> None:
        """See :meth:`kritaclient.KritaClient.work`. Each job runs in a task. A cancellation also waits for the running
        jobs, and a second one cancels them. A handler is also cancelled if its job is lost.
        """
        if not isinstance(handlers, Mapping):
            raise TypeError("handlers must be a dict from queues or their names to functions")
        queues = {key if isinstance(key, AsyncQueue) else self.queue(key): handler for key, handler in handlers.items()}
        await run_tasks([TaskLane(*served, concurrency, visibility, wait) for served in queues.items()], stop)

    def lock(
        self, key: Bytes, ttl: Duration, *, timeout: Duration | None = None, value: Bytes = b""
    ) -> AsyncDistributedLock:
        """See :meth:`kritaclient.KritaClient.lock`. Use ``async with``. A blocked event loop does not stop renewals."""
        return AsyncDistributedLock(self, key, ttl, timeout, value)

    @guarded
    async def transact(
        self,
        body: Callable[[AsyncTransaction], Awaitable[T]],
        *,
        fence: BaseLock | None = None,
        idempotency_key: str | IdempotencyKey | None = None,
        request: object = None,
        timeout: float | None = None,
    ) -> T:
        """See :meth:`kritaclient.KritaClient.transact`. Here ``body`` must be an ``async def`` function."""
        marker = Marker.of_transaction(self, self._handle, idempotency_key, request, timeout)
        if marker is None:
            return await self._transact(body, fence, None, timeout)
        if found := await marker.find():
            return cast(T, found[0])
        try:
            return await self._transact(body, fence, marker, timeout)
        except Exception as error:
            return cast(T, await marker.recover(error))

    async def _transact(
        self,
        body: Callable[[AsyncTransaction], Awaitable[T]],
        fence: BaseLock | None,
        marker: Marker | None,
        timeout: float | None,
    ) -> T:
        attempt: _native.Attempt | None = self._handle.begin_transaction(timeout, grant_of(fence))
        while attempt is not None:
            current = attempt
            transaction = AsyncTransaction(self, current)
            try:
                result = await transaction._call(body)
                if marker is not None:
                    result = marker.store(current, result)
            except Exception:
                attempt = await self._run(current.finish(failed=True))
                if attempt is None:
                    raise
            else:
                await self._await_watches(transaction._written, timeout)
                attempt = await transaction._commit()
            finally:
                # After an interrupt or a cancellation, this releases the attempt's locks.
                current.abort()
        return result


def _overlaps(bounds: Bounds, other: Bytes | Bounds) -> bool:
    if isinstance(other, tuple):
        # The first key that two ranges share is one of their lower bounds.
        return any(_overlaps(bounds, key or b"") and _overlaps(other, key or b"") for key in (*bounds[:2], *other[:2]))
    key, prefix, start, end = (_calls.data_of(it or b"") for it in (other, *bounds))
    return key.startswith(prefix) and start <= key and (not end or key < end)


def _warn_if_unreachable(connected: asyncio.Future[None]) -> None:
    if isinstance(error := connected.exception(), UnavailableError):
        _logger.warning("%s; retrying", error)


class AsyncSnapshot(SnapshotMethods["AsyncScan", AsyncQuery[Item]]):
    """A consistent, read-only view of the keys; see :meth:`kritaclient.KritaClient.snapshot`."""

    async def __aenter__(self) -> AsyncSnapshot:
        try:
            await self._run(self._snapshot.begin())
        except BaseException:
            self._snapshot.end()
            raise
        return self

    async def __aexit__(self, *exception: object) -> None:
        self._snapshot.end()


class AsyncScan(AsyncIterator[Item]):
    """An async iterator over the items of a scan. Cancelling a wait for the next item loses no items."""

    def __init__(self, client: AsyncKritaClient, scan: _native.Scan) -> None:
        self._client = client
        self._scan = scan
        self._fetched: deque[tuple[bytes, Value]] = deque()
        #: The fetch of the next items. It continues if the waiting task is cancelled.
        self._step: tuple[asyncio.Future[list[tuple[bytes, Value]]], _native.Task] | None = None

    def __del__(self) -> None:
        if self._step is not None:
            self._step[1].abort()

    def __aiter__(self) -> AsyncScan:
        return self

    async def __anext__(self) -> Item:
        while not self._fetched:
            if self._step is None:
                self._step = self._client._begin(self._scan.step())
                self._step[0].add_done_callback(_retrieve_exception)
            step = self._step
            await _ended(step[0])
            # Another task may have waited for the same fetch, and taken its items.
            if self._step is step:
                self._step = None
                items = step[0].result()
                if not items:
                    raise StopAsyncIteration
                self._fetched.extend(items)
        self._scan.keep_alive()
        return _calls.item_of(self._fetched.popleft())

    @property
    def versions(self) -> dict[int, ShardVersion]:
        """See :attr:`kritaclient.Scan.versions`."""
        return _calls.versions_of(self._scan)


def _schedule(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    loop.call_soon_threadsafe(callback)
    # A loop that closes during that call may keep the callback, and never run it.
    if loop.is_closed():
        raise RuntimeError("the event loop is closed")


def _poll(completions: _native.Completions, future: asyncio.Future[T]) -> None:
    """Delivers results until ``future`` is done. Daemon threads and exit handlers still make calls during exit."""
    completions.deliver()
    if not future.done():
        future.get_loop().call_later(_EXIT_POLL_INTERVAL, _poll, completions, future)


def _retrieve_exception(future: asyncio.Future[T]) -> None:
    """Retrieves the future's exception, so that asyncio does not log it as never retrieved."""
    if not future.cancelled():
        future.exception()


async def _ended(future: asyncio.Future[T]) -> None:
    """Waits for a future without cancelling it if the wait is cancelled."""
    if future.done():
        return
    if future.get_loop() is not asyncio.get_running_loop():
        raise RuntimeError("cannot continue a scan that is waiting on another event loop: start a new scan")
    await asyncio.wait([future])


class _AsyncKeys(AsyncIterator[Data]):
    """The keys of a scan. Unlike an async generator, it can continue after a cancelled wait."""

    def __init__(self, scan: AsyncScan) -> None:
        self._scan: AsyncScan | None = scan

    async def __anext__(self) -> Data:
        if self._scan is None:
            raise StopAsyncIteration
        return (await self._scan.__anext__()).key

    async def aclose(self) -> None:
        """Ends the iteration, like an async generator's ``aclose``."""
        self._scan = None
