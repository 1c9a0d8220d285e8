"""Keeps the keys of queues out of typed scans and watches.

A scan returns every key. If it meets a job, a query reads the rest of the range, because the nodes then skip the jobs.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

from ._native import is_queue_key
from ._values import Item

if TYPE_CHECKING:
    from ._asyncio import AsyncKritaClient, AsyncSnapshot
    from ._client import KritaClient, Snapshot


def has_jobs(items: Iterable[Item]) -> bool:
    """Whether some of the keys belong to a queue."""
    return any(is_queue_key(item.key) for item in items)


def countdown(timeout: float | None) -> Callable[[], float | None]:
    """Returns a function that returns what is left of a timeout."""
    began = time.monotonic()
    return lambda: None if timeout is None else max(0.0, timeout - (time.monotonic() - began))


class _Rest:
    """The arguments that select what a scan has not returned yet."""

    def __init__(self, arguments: dict[str, Any]) -> None:
        self.arguments = dict(arguments)
        #: How many jobs were met. Nodes of release 0.2.0 return them to the query too.
        self.jobs = 0

    def accepts(self, item: Item) -> bool:
        """Counts a document toward the limit, or moves the range past a job."""
        if is_queue_key(item.key):
            self.arguments.update({"end": item.key} if self.arguments.get("reverse") else {"start": item.key + b"\0"})
            self.jobs += 1
            return False
        if self.arguments.get("limit") is not None:
            self.arguments["limit"] -= 1
        return True


class Documents(Iterator[Item]):
    """A scan without the keys of queues."""

    def __init__(self, source: KritaClient | Snapshot, arguments: dict[str, Any]) -> None:
        self._source = source
        self._items: Iterator[Item] = source.scan(**arguments)
        self._rest = _Rest(arguments)

    def __next__(self) -> Item:
        while not self._rest.accepts(item := next(self._items)):
            if self._rest.jobs == 1:
                self._items = self._source.query(**self._rest.arguments)
        return item


class AsyncDocuments(AsyncIterator[Item]):
    """The asyncio version of :class:`Documents`."""

    def __init__(self, source: AsyncKritaClient | AsyncSnapshot, arguments: dict[str, Any]) -> None:
        self._source = source
        self._items: AsyncIterator[Item] = source.scan(**arguments)
        self._rest = _Rest(arguments)

    async def __anext__(self) -> Item:
        while not self._rest.accepts(item := await anext(self._items)):
            if self._rest.jobs == 1:
                self._items = self._source.query(**self._rest.arguments)
        return item
