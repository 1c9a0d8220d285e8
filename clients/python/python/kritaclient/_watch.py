"""Watches, for the blocking and the asyncio client. ``_api`` explains how the two share their methods."""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from typing import Any, TypeVar

from . import _native
from ._changes import Change, Pause, WatchPage
from ._running import Runner, UntilNone, blocking
from ._values import Data, Value
from .errors import KritaError

T = TypeVar("T")

_logger = logging.getLogger("kritaclient")

#: Seconds that the first wait has to establish a watch, so that even ``poll(0)`` does so on a healthy cluster.
_ESTABLISH_SECONDS_MIN = 1.0


class _Events:
    """The changes and progress reports that the caller has not received, and its position."""

    def __init__(self, watch: _native.Watch, cursor: str | None) -> None:
        self._watch = watch
        #: The native module appends the fields of each :class:`Change` of a page, and then
        #: ``("progress", cursor, resolved_version, fields of the Pause or None)``.
        self._queue: deque[tuple[Any, ...] | Change] = deque()
        self.cursor = cursor
        self.resolved_version = 0
        self._pause_fields: tuple[str, list[int], KritaError | None] | None = None

    @property
    def pause(self) -> Pause | None:
        """The pause in the last progress report."""
        fields = self._pause_fields
        return None if fields is None else Pause(fields[0], tuple(fields[1]), fields[2])

    def skip_progress(self) -> bool:
        """Applies the progress reports that precede the next change. Returns whether there is such a change."""
        while self._refill():
            if self._peek_change() is not None:
                return True
            self._apply_progress()
        return False

    def pop_change(self) -> Change | None:
        """Returns the next change, if one has arrived."""
        change = self._peek_change() if self.skip_progress() else None
        if change is not None:
            self.cursor = change.cursor
            del self._queue[0]
        return change

    def pop_transaction(self, changes: list[Change]) -> list[Change] | None:
        """Appends the changes of the current transaction that have arrived. Returns ``changes`` once it is complete."""
        while True:
            has_change = self.skip_progress()
            # No change marks the end of the initial state if its remaining keys expire between two pages.
            if changes and changes[-1].initial and self.resolved_version != 0:
                return changes
            if not has_change or (change := self.pop_change()) is None:
                return None
            changes.append(change)
            if change.ends_transaction:
                return changes

    def pop_page(self) -> WatchPage | None:
        """Returns the rest of the current page, if one has arrived."""
        if not self._refill():
            return None
        changes = [change for change in map(_change_of, self._queue) if change is not None]
        self._queue = deque([self._queue[-1]])
        cursor = self._apply_progress()
        return WatchPage(changes, cursor, self.resolved_version, self.pause)

    def put_back(self, changes: list[Change], cursor: str | None) -> None:
        """Undoes the calls of :meth:`pop_change` that returned ``changes``, which follow ``cursor``."""
        if not self._queue:
            self._queue.append(("progress", changes[-1].cursor, self.resolved_version, self._pause_fields))
        self._queue.extendleft(reversed(changes))
        self.cursor = cursor

    def peek_cursor(self) -> bool:
        """Advances the cursor over a page without changes, which stays queued. Returns whether a page has arrived."""
        if self._refill() and isinstance(event := self._queue[0], tuple) and event[0] == "progress":
            self.cursor = event[1]
        return bool(self._queue)

    def _refill(self) -> bool:
        if not self._queue:
            self._watch.take_into(self._queue)
        return bool(self._queue)

    def _peek_change(self) -> Change | None:
        change = _change_of(self._queue[0])
        if change is not None:
            self._queue[0] = change
        return change

    def _apply_progress(self) -> str:
        event = self._queue.popleft()
        assert isinstance(event, tuple)
        before = self.pause
        _, cursor, self.resolved_version, self._pause_fields = event
        self.cursor = cursor
        if self.pause is not None and (before is None or not set(self.pause.shards) <= set(before.shards)):
            _logger.warning("the watch is paused: %s", self.pause)
        elif self.pause is None and before is not None:
            _logger.warning("the watch has resumed")
        return str(cursor)


def _change_of(event: tuple[Any, ...] | Change) -> Change | None:
    """Converts a queued event. Returns ``None`` for a progress report."""
    if isinstance(event, Change):
        return event
    if event[0] == "progress":
        return None
    kind, key, value, version, *rest = event
    return Change(kind, Data(key), None if value is None else Value(value, version), version, *rest)


class BaseWatch(Runner):
    """The watch methods that are not coroutines in either API."""

    def __init__(self, client: Runner, watch: _native.Watch, cursor: str | None) -> None:
        self._client = client
        self._watch = watch
        self._events = _Events(watch, cursor)
        self._has_started = False
        self._is_established = False

    async def _run(self, call: _native.Call[T]) -> T:
        return await self._client._run(call)

    @property
    def cursor(self) -> str | None:
        """The position after everything that has been returned. It advances while the caller waits on an idle watch.

        It is ``None`` only before the first change of a watch that starts in the past without a cursor.
        """
        return self._events.cursor

    @property
    def pause(self) -> Pause | None:
        """Why the watch is paused, if it is. The ``kritaclient`` logger also reports pauses, as warnings."""
        return self._events.pause

    def close(self) -> None:
        """Ends the iteration, also while another thread or task waits for a change. Closing twice has no effect."""
        self._watch.close()

    async def _establish(self, timeout: float | None = None) -> None:
        """Waits for the first page. After the timeout, the native watch keeps trying in the background."""
        if self._is_established:
            return
        if timeout is not None and timeout >= 0 and not self._has_started:
            timeout = max(timeout, _ESTABLISH_SECONDS_MIN)
        self._has_started = True
        self._client._before_waiting()
        await self._run(self._watch.step(timeout))
        self._is_established = self._events.peek_cursor()

    async def _wait_for(self, pop: Callable[[], T | None], timeout: float | None) -> T | None:
        """Returns the first result of ``pop`` that is not ``None``; or ``None`` after the timeout or once closed."""
        began, remaining, is_over = time.monotonic(), timeout, False
        if not self._is_established:
            await self._establish(timeout)
            if not self._is_established:
                return None
            remaining = None if timeout is None else max(timeout - (time.monotonic() - began), 0)
        while not self._watch.is_closed:
            if (found := pop()) is not None or is_over:
                return found
            await self._run(self._watch.step(remaining))
            if timeout is not None:
                remaining = timeout - (time.monotonic() - began)
                is_over = remaining <= 0
        return None

    async def _next_page(self) -> WatchPage | None:
        return await self._wait_for(self._events.pop_page, None)

    async def _next_transaction(self) -> list[Change] | None:
        changes: list[Change] = []
        cursor = self.cursor
        transaction = None
        try:
            transaction = await self._wait_for(lambda: self._events.pop_transaction(changes), None)
            return transaction
        finally:
            # The cursor must not pass changes that the caller never received.
            if changes and transaction is None:
                self._events.put_back(changes, cursor)


class WatchMethods(BaseWatch):
    """The watch methods that wait for the cluster."""

    async def poll(self, timeout: float | None) -> Change | None:
        """Returns the next change, or ``None`` if there is none within ``timeout`` seconds or the watch is closed."""
        return await self._wait_for(self._events.pop_change, timeout)

    async def current_version(self) -> int:
        """Returns a version that covers every write to the range that was acknowledged before the call.

        To catch up, read pages until their ``resolved_version`` reaches it. They arrive at once, even without changes.
        """
        await self._establish()
        return await self._run(self._watch.current_version())


class Watch(BaseWatch, Iterator[Change]):
    """An iterator over changes; see :meth:`KritaClient.watch`. A ``with`` block closes it.

    Only one thread may read it at a time. It can continue after a signal handler has raised an exception.
    """

    poll = blocking(WatchMethods.poll)
    current_version = blocking(WatchMethods.current_version)
    _blocking_establish = blocking(BaseWatch._establish)
    _blocking_page = blocking(BaseWatch._next_page)
    _blocking_transaction = blocking(BaseWatch._next_transaction)

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Change:
        change = self.poll(None)
        if change is None:
            raise StopIteration
        return change

    def transactions(self) -> Iterator[list[Change]]:
        """Iterates over complete transactions, each as the list of its changes. A single write is a list of one."""
        return iter(self._blocking_transaction, None)

    def pages(self) -> Iterator[WatchPage]:
        """Iterates over batches of whole transactions, and over the progress reports of an idle or paused watch."""
        return iter(self._blocking_page, None)


class AsyncWatch(WatchMethods, AsyncIterator[Change]):
    """The asyncio version of :class:`kritaclient.Watch`. Cancelling a wait loses no changes.

    It starts when it is created. ``await``, ``async with`` and its client's later writes to the range wait for that.
    """

    def __await__(self) -> Generator[Any, None, AsyncWatch]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> AsyncWatch:
        await self._establish()
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> Change:
        change = await self.poll(None)
        if change is None:
            raise StopAsyncIteration
        return change

    def transactions(self) -> AsyncIterator[list[Change]]:
        """See :meth:`kritaclient.Watch.transactions`."""
        return UntilNone(self._next_transaction)

    def pages(self) -> AsyncIterator[WatchPage]:
        """See :meth:`kritaclient.Watch.pages`."""
        return UntilNone(self._next_page)
