"""The results of a query, for the blocking and the asyncio client.

Each page is a call of its own. The native module keeps the latest page, so an interrupted call can be repeated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Generic, SupportsIndex, TypeVar

from . import _calls, _native
from ._filters import Field, path_of
from ._running import Runner, UntilNone, blocking
from ._values import Item
from .errors import RequestError

T = TypeVar("T")


@dataclass(frozen=True)
class Explanation:
    """How the cluster has executed a query."""

    #: The index that was used, if any.
    index: str | None = None
    #: The number of keys and index entries that the shards examined.
    examined: int = 0
    #: The most shards that read a page key by key, without an index.
    shards_scanned: int = 0
    #: No quorum confirmed the read of some shard, so the items may be stale.
    is_stale: bool = False
    #: How the shards found the items of the first page, and why that way. The text is for people, and may change.
    plan: str | None = None
    #: A ``kritactl`` command that creates an index with which the query would examine fewer keys.
    suggested_index: str | None = None
    #: Set if nothing matched, and the filter compares a field with a constant of another type than its values.
    type_mismatch: str | None = None

    def _plus(self, page: Explanation) -> Explanation:
        return Explanation(
            page.index or self.index,
            self.examined + page.examined,
            max(self.shards_scanned, page.shards_scanned),
            self.is_stale or page.is_stale,
            self.plan or page.plan,
            self.suggested_index or page.suggested_index,
            self.type_mismatch or page.type_mismatch,
        )


@dataclass(frozen=True)
class QueryPage(Generic[T]):
    """Consecutive items of a query."""

    #: The items. There may be none, because the work for one page is bounded.
    items: list[T]
    #: Pass it to the same query as ``cursor`` to continue after this page. ``None`` at the end.
    cursor: str | None


@dataclass(frozen=True)
class Pager:
    """What a query reads next."""

    source: _native.Handle | _native.Snapshot
    pages: _native.Pages
    cursor: str | None
    #: The number of items that the limit still allows.
    remaining: int | None
    explanation: Explanation = Explanation()
    pages_read: int = 0
    has_items: bool = False
    #: Requests the first page again, and has the shards look for a type mismatch even if an index finds nothing.
    check_types: _native.Query | None = None

    @property
    def is_done(self) -> bool:
        """Whether the range or the limit is exhausted."""
        return self.remaining == 0 or (self.pages_read > 0 and self.cursor is None)

    def after(self, page: _native._Page) -> Pager:
        """Returns the state after a page."""
        items, cursor, explanation = page
        return replace(
            self,
            cursor=cursor,
            remaining=None if self.remaining is None else self.remaining - len(items),
            explanation=self.explanation._plus(Explanation(*explanation)),
            pages_read=self.pages_read + 1,
            has_items=self.has_items or bool(items),
        )


class BaseQuery(Generic[T]):
    """The query methods that are not coroutines in either API."""

    def __init__(self, client: Runner, pager: Pager, convert: Callable[[Item], T]) -> None:
        self._client = client
        self._pager = pager
        self._convert = convert
        #: The rest of the current page.
        self._items: deque[Item] = deque()

    @property
    def cursor(self) -> str | None:
        """Pass it to the same query as ``cursor`` to get the items after ``limit``. ``None`` if there are no more.

        It is valid on any node and at any time, and the new query reads a later point in time.

        :raises RuntimeError: the iteration has not started, or has stopped inside a page.
        """
        if self._items or not self._pager.pages_read:
            raise RuntimeError("the cursor is known only after a page: pass limit and read all items, or use pages()")
        return self._pager.cursor

    async def _fetch(self) -> bool:
        """Reads the next page, unless items are left. Returns ``False`` at the end."""
        pager = self._pager
        if self._items or pager.is_done:
            return bool(self._items)
        page = await self._client._run(pager.source.query_page(pager.pages, pager.pages_read))
        # Another task may have read the same page meanwhile.
        if self._pager is pager:
            self._items, self._pager = deque(map(_calls.item_of, page[0])), pager.after(page)
        return True

    async def _next_item(self) -> Item | None:
        while not self._items:
            if not await self._fetch():
                return None
        self._pager.pages.keep_alive()
        return self._items.popleft()

    async def _next_page(self) -> QueryPage[T] | None:
        if not await self._fetch():
            return None
        items = [self._convert(item) for item in self._items]
        self._items.clear()
        return QueryPage(items, self._pager.cursor)


class QueryMethods(BaseQuery[T]):
    """The query methods that wait for the cluster."""

    async def explain(self) -> Explanation:
        """Returns how the query was executed, and which index would help. It first reads and discards what is left."""
        while await self._fetch():
            self._items.clear()
        pager = self._pager
        if pager.has_items:
            return replace(pager.explanation, type_mismatch=None)
        if pager.check_types and pager.explanation.index and not pager.explanation.type_mismatch:
            page = await self._client._run(pager.source.query_page(pager.check_types.pages(None, 1), 0))
            checked = Explanation(*page[2])
            return replace(pager.explanation, type_mismatch=checked.type_mismatch)
        return pager.explanation


class Query(BaseQuery[T], Iterator[T]):
    """An iterator over the matches of :meth:`KritaClient.query`. Only one thread may read it at a time.

    After an error, iterating again repeats the request that failed.
    """

    explain = blocking(QueryMethods[Any].explain)
    _blocking_item = blocking(BaseQuery[Any]._next_item)
    _blocking_page = blocking(BaseQuery[Any]._next_page)

    def __next__(self) -> T:
        item = self._blocking_item()
        if item is None:
            raise StopIteration
        return self._convert(item)

    def pages(self) -> Iterator[QueryPage[T]]:
        """Iterates over the pages as the cluster returns them, each with its cursor."""
        return iter(self._blocking_page, None)


class AsyncQuery(QueryMethods[T], AsyncIterator[T]):
    """The asyncio version of :class:`kritaclient.Query`. Cancelling a wait loses no items."""

    async def __anext__(self) -> T:
        item = await self._next_item()
        if item is None:
            raise StopAsyncIteration
        return self._convert(item)

    def pages(self) -> AsyncIterator[QueryPage[T]]:
        """See :meth:`kritaclient.Query.pages`."""
        return UntilNone(self._next_page)


def check_limit(limit: int | None) -> None:
    """Validates the argument ``limit`` of a query."""
    if limit is not None and not isinstance(limit, SupportsIndex):
        raise TypeError(f"limit must be an integer, not {type(limit).__name__}")
    if limit is not None and limit < 0:
        raise RequestError(f"limit must be 0 or more, not {limit}")


def selected(select: Iterable[Field] | None) -> list[str | list[str]]:
    """Returns the argument ``select`` of a query in the native module's format."""
    fields = [] if select is None else [path_of(field) for field in _calls.collection_of(select, "select")]
    if select is not None and not fields:
        raise RequestError("select must name at least one field; for no values, pass keys_only=True")
    return fields
