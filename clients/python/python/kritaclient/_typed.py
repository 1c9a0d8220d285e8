"""Typed access to a prefix, blocking and with asyncio. Each method converts keys and values around the untyped one.

The two APIs do not share definitions as in ``_api``, because ``blocking`` cannot keep the type parameter of a class.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Generator, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from . import _patching
from ._aggregates import Groups
from ._native import is_queue_key
from ._options import check_arguments
from ._query import AsyncQuery, Query
from ._records import (
    AggregateOptions,
    BufferedPatchOptions,
    BufferedPutOptions,
    ChangeOptions,
    Condition,
    CountOptions,
    MatchOptions,
    MeasureOptions,
    Namespace,
    PatchOptions,
    PutManyOptions,
    PutOptions,
    QueryOptions,
    RangeOptions,
    ReadOptions,
    Record,
    ScanOptions,
    Timeout,
    TransactionQueryOptions,
    TypedChange,
    TypedWatchPage,
    WatchOptions,
)
from ._running import UntilNone
from ._transaction import AsyncTransaction, TracksCalls, Transaction
from ._values import Bytes, Item
from ._watch import AsyncWatch, Watch
from ._without_jobs import countdown, documents, has_jobs

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from ._asyncio import AsyncKritaClient, AsyncSnapshot
    from ._client import KritaClient, Snapshot

T = TypeVar("T")


class TypedReader(Generic[T]):
    """Reads the decoded values of a prefix, from the cluster or from a snapshot. Keys are relative to the prefix."""

    def __init__(self, source: KritaClient | Snapshot, namespace: Namespace[T]) -> None:
        self._source = source
        self._namespace = namespace

    def get(self, key: Bytes, **options: Unpack[Timeout]) -> T | None:
        """Returns a key's value, or ``None`` if the key does not exist."""
        record = self.get_record(key, **options)
        return None if record is None else record.value

    def get_record(self, key: Bytes, **options: Unpack[Timeout]) -> Record[T] | None:
        """Like :meth:`get`, but also returns the version, for a conditional write."""
        stored = self._namespace.key(key)
        return self._namespace.optional_record(stored, self._source.get(stored, **options))

    def get_many(self, keys: Iterable[Bytes], **options: Unpack[ReadOptions]) -> list[T | None]:
        """See :meth:`kritaclient.KritaClient.get_many`."""
        stored = self._namespace.keys(keys)
        arguments: dict[str, Any] = dict(options)
        return self._namespace.values(stored, self._source.get_many(stored, **arguments))

    def scan(self, prefix: Bytes = b"", **options: Unpack[ScanOptions]) -> Iterator[Record[T]]:
        """See :meth:`kritaclient.KritaClient.scan`."""
        return map(self._namespace.record, documents(self._source.scan(**self._namespace.range(prefix, options))))

    def query(self, prefix: Bytes = b"", **options: Unpack[QueryOptions]) -> Query[Record[T]]:
        """See :meth:`kritaclient.KritaClient.query`."""
        query = self._source.query(**self._namespace.range(prefix, options))
        return Query(query._client, query._pager, self._namespace.record)

    def count(self, prefix: Bytes = b"", **options: Unpack[CountOptions]) -> int:
        """See :meth:`kritaclient.KritaClient.count`."""
        return self._source.count(**self._namespace.range(prefix, options))

    def aggregate(self, prefix: Bytes = b"", **options: Unpack[AggregateOptions]) -> Groups:
        """See :meth:`kritaclient.KritaClient.aggregate`."""
        return self._source.aggregate(**self._namespace.range(prefix, options))


class Typed(TypedReader[T]):
    """The keys of a prefix, with values that a codec converts; see :meth:`kritaclient.KritaClient.typed`."""

    def __init__(self, client: KritaClient, namespace: Namespace[T]) -> None:
        super().__init__(client, namespace)
        self._client = client

    def put(self, key: Bytes, value: T, **options: Unpack[PutOptions]) -> int:
        """See :meth:`kritaclient.KritaClient.put`."""
        self._check_replaceable([(key, value)], options.get("timeout"))
        return self._client.put(*self._namespace.pair(key, value), **options)

    def put_many(
        self, pairs: Mapping[Any, T] | Iterable[tuple[Bytes, T]], **options: Unpack[PutManyOptions]
    ) -> list[int]:
        """See :meth:`kritaclient.KritaClient.put_many`."""
        listed = list(pairs.items() if isinstance(pairs, Mapping) else pairs)
        self._check_replaceable(listed, options.get("timeout"))
        return self._client.put_many([self._namespace.pair(*pair) for pair in listed], **options)

    def _check_replaceable(self, pairs: list[tuple[Bytes, T]], timeout: float | None) -> None:
        if keys := self._namespace.to_check(pairs):
            self._namespace.check_replaceable(keys, self._client.get_many(keys, timeout=timeout))

    def patch(self, key: Bytes, patch: Mapping[str, object], **options: Unpack[PatchOptions]) -> int:
        """See :meth:`kritaclient.KritaClient.patch`. An optional field that is set to ``None`` is read as ``None``.

        Unless the patch alone shows that the result fits the type, it first reads the key to check that.

        :raises kritaclient.RequestError: the result does not fit the codec's type, and nothing was written.
        """
        return _patching.apply_blocking(self._client, self._namespace, key, patch, options, time.sleep)

    def delete(self, key: Bytes, **options: Unpack[ChangeOptions]) -> bool:
        """See :meth:`kritaclient.KritaClient.delete`."""
        return self._client.delete(self._namespace.key(key), **options)

    def watch(self, prefix: Bytes = b"", **options: Unpack[WatchOptions]) -> TypedWatch[T]:
        """See :meth:`kritaclient.KritaClient.watch`."""
        return TypedWatch(self._client.watch(**self._namespace.range(prefix, options)), self._namespace)

    @overload
    def within(self, scope: Transaction) -> TypedTransaction[T]: ...

    @overload
    def within(self, scope: Snapshot) -> TypedReader[T]: ...

    def within(self, scope: Transaction | Snapshot) -> TypedTransaction[T] | TypedReader[T]:
        """Returns the same prefix and codec inside a transaction or a snapshot."""
        if isinstance(scope, Transaction):
            return TypedTransaction(scope, self._namespace)
        return TypedReader(scope, self._namespace)


class TypedTransaction(Generic[T]):
    """The keys of a prefix in a transaction; see :meth:`Typed.within`."""

    def __init__(self, transaction: Transaction, namespace: Namespace[T]) -> None:
        self._transaction = transaction
        self._namespace = namespace.recording(transaction._unknown)

    def get(self, key: Bytes, *, for_update: bool = False) -> T | None:
        """See :meth:`kritaclient.Transaction.get`."""
        return self.get_many([key], for_update=for_update)[0]

    def get_many(self, keys: Iterable[Bytes], *, for_update: bool = False) -> list[T | None]:
        """See :meth:`kritaclient.Transaction.get_many`."""
        stored = self._namespace.keys(keys)
        return self._namespace.values(stored, self._transaction.get_many(stored, for_update=for_update))

    def get_unvalidated(self, key: Bytes) -> T | None:
        """See :meth:`kritaclient.Transaction.get_unvalidated`."""
        return self.get_many_unvalidated([key])[0]

    def get_many_unvalidated(self, keys: Iterable[Bytes]) -> list[T | None]:
        """See :meth:`kritaclient.Transaction.get_many_unvalidated`."""
        stored = self._namespace.keys(keys)
        return self._namespace.values(stored, self._transaction.get_many_unvalidated(stored))

    def scan(self, prefix: Bytes = b"", **options: Unpack[RangeOptions]) -> list[Record[T]]:
        """See :meth:`kritaclient.Transaction.scan`."""
        arguments = self._namespace.range(prefix, options)
        items = self._transaction.scan(**arguments)
        if has_jobs(items):
            items = self._transaction.query(**arguments)
        return list(map(self._namespace.record, items))

    def query(self, prefix: Bytes = b"", **options: Unpack[TransactionQueryOptions]) -> list[Record[T]]:
        """See :meth:`kritaclient.Transaction.query`."""
        items = self._transaction.query(**self._namespace.range(prefix, options))
        return list(map(self._namespace.record, items))

    def count(self, prefix: Bytes = b"", **options: Unpack[MatchOptions]) -> int:
        """See :meth:`kritaclient.Transaction.count`."""
        return self._transaction.count(**self._namespace.range(prefix, options))

    def aggregate(self, prefix: Bytes = b"", **options: Unpack[MeasureOptions]) -> Groups:
        """See :meth:`kritaclient.Transaction.aggregate`."""
        return self._transaction.aggregate(**self._namespace.range(prefix, options))

    def put(self, key: Bytes, value: T, **options: Unpack[BufferedPutOptions]) -> None:
        """See :meth:`kritaclient.Transaction.put`."""
        if unread := self._namespace.to_check([(key, value)]):
            self._namespace.check_replaceable(unread, self._transaction.get_many_unvalidated(unread))
        self._transaction.put(*self._namespace.pair(key, value), **options)

    def patch(self, key: Bytes, patch: Mapping[str, object], **options: Unpack[BufferedPatchOptions]) -> None:
        """See :meth:`kritaclient.Transaction.patch` and :meth:`kritaclient.Typed.patch`."""
        stored = self._namespace.key(key)
        check_arguments("patch", options.items())
        current = self._transaction.get(stored, for_update=_patching.has_increments(patch))
        _patching.check_buffered(stored, current, options)
        value = _patching.patched(self._namespace, stored, current, patch)
        self._transaction.put(stored, value, **_patching.expiry(options))

    def delete(self, key: Bytes, **options: Unpack[Condition]) -> None:
        """See :meth:`kritaclient.Transaction.delete`."""
        self._transaction.delete(stored := self._namespace.key(key), **options)
        self._transaction._unknown[stored] = ""


class TypedWatch(Iterator[TypedChange[T]]):
    """An iterator over the changes to a prefix; see :meth:`Typed.watch`. A ``with`` block closes it."""

    def __init__(self, watch: Watch, namespace: Namespace[T]) -> None:
        #: The untyped watch, which has the ``cursor``, the ``pause``, ``current_version`` and ``close``.
        self.raw = watch
        self._namespace = namespace

    def __enter__(self) -> TypedWatch[T]:
        return self

    def __exit__(self, *exception: object) -> None:
        self.raw.close()

    def __next__(self) -> TypedChange[T]:
        change = next(self.raw)
        while is_queue_key(change.key):
            change = next(self.raw)
        return TypedChange(self._namespace, change)

    def poll(self, timeout: float | None) -> TypedChange[T] | None:
        """See :meth:`kritaclient.Watch.poll`."""
        left = countdown(timeout)
        change = self.raw.poll(timeout)
        while change is not None and is_queue_key(change.key):
            change = self.raw.poll(left())
        return None if change is None else TypedChange(self._namespace, change)

    def pages(self) -> Iterator[TypedWatchPage[T]]:
        """See :meth:`kritaclient.Watch.pages`."""
        return map(partial(TypedWatchPage, self._namespace), self.raw.pages())


class AsyncTypedReader(Generic[T]):
    """The asyncio version of :class:`kritaclient.TypedReader`."""

    def __init__(self, source: AsyncKritaClient | AsyncSnapshot, namespace: Namespace[T]) -> None:
        self._source = source
        self._namespace = namespace

    async def get(self, key: Bytes, **options: Unpack[Timeout]) -> T | None:
        """Returns a key's value, or ``None`` if the key does not exist."""
        record = await self.get_record(key, **options)
        return None if record is None else record.value

    async def get_record(self, key: Bytes, **options: Unpack[Timeout]) -> Record[T] | None:
        """Like :meth:`get`, but also returns the version, for a conditional write."""
        stored = self._namespace.key(key)
        return self._namespace.optional_record(stored, await self._source.get(stored, **options))

    async def get_many(self, keys: Iterable[Bytes], **options: Unpack[ReadOptions]) -> list[T | None]:
        """See :meth:`kritaclient.KritaClient.get_many`."""
        stored = self._namespace.keys(keys)
        arguments: dict[str, Any] = dict(options)
        return self._namespace.values(stored, await self._source.get_many(stored, **arguments))

    def scan(self, prefix: Bytes = b"", **options: Unpack[ScanOptions]) -> AsyncIterator[Record[T]]:
        """See :meth:`kritaclient.KritaClient.scan`."""
        return _Records(self._namespace, documents(self._source.scan(**self._namespace.range(prefix, options))))

    def query(self, prefix: Bytes = b"", **options: Unpack[QueryOptions]) -> AsyncQuery[Record[T]]:
        """See :meth:`kritaclient.KritaClient.query`."""
        query = self._source.query(**self._namespace.range(prefix, options))
        return AsyncQuery(query._client, query._pager, self._namespace.record)

    async def count(self, prefix: Bytes = b"", **options: Unpack[CountOptions]) -> int:
        """See :meth:`kritaclient.KritaClient.count`."""
        return await self._source.count(**self._namespace.range(prefix, options))

    async def aggregate(self, prefix: Bytes = b"", **options: Unpack[AggregateOptions]) -> Groups:
        """See :meth:`kritaclient.KritaClient.aggregate`."""
        return await self._source.aggregate(**self._namespace.range(prefix, options))


class AsyncTyped(AsyncTypedReader[T]):
    """The asyncio version of :class:`kritaclient.Typed`."""

    def __init__(self, client: AsyncKritaClient, namespace: Namespace[T]) -> None:
        super().__init__(client, namespace)
        self._client = client

    async def put(self, key: Bytes, value: T, **options: Unpack[PutOptions]) -> int:
        """See :meth:`kritaclient.KritaClient.put`."""
        await self._check_replaceable([(key, value)], options.get("timeout"))
        return await self._client.put(*self._namespace.pair(key, value), **options)

    async def put_many(
        self, pairs: Mapping[Any, T] | Iterable[tuple[Bytes, T]], **options: Unpack[PutManyOptions]
    ) -> list[int]:
        """See :meth:`kritaclient.KritaClient.put_many`."""
        listed = list(pairs.items() if isinstance(pairs, Mapping) else pairs)
        await self._check_replaceable(listed, options.get("timeout"))
        return await self._client.put_many([self._namespace.pair(*pair) for pair in listed], **options)

    async def _check_replaceable(self, pairs: list[tuple[Bytes, T]], timeout: float | None) -> None:
        if keys := self._namespace.to_check(pairs):
            self._namespace.check_replaceable(keys, await self._client.get_many(keys, timeout=timeout))

    async def patch(self, key: Bytes, patch: Mapping[str, object], **options: Unpack[PatchOptions]) -> int:
        """See :meth:`kritaclient.Typed.patch`."""
        return await _patching.apply(self._client, self._namespace, key, patch, options, asyncio.sleep)

    async def delete(self, key: Bytes, **options: Unpack[ChangeOptions]) -> bool:
        """See :meth:`kritaclient.KritaClient.delete`."""
        return await self._client.delete(self._namespace.key(key), **options)

    def watch(self, prefix: Bytes = b"", **options: Unpack[WatchOptions]) -> AsyncTypedWatch[T]:
        """See :meth:`kritaclient.KritaClient.watch`."""
        return AsyncTypedWatch(self._client.watch(**self._namespace.range(prefix, options)), self._namespace)

    @overload
    def within(self, scope: AsyncTransaction) -> AsyncTypedTransaction[T]: ...

    @overload
    def within(self, scope: AsyncSnapshot) -> AsyncTypedReader[T]: ...

    def within(self, scope: AsyncTransaction | AsyncSnapshot) -> AsyncTypedTransaction[T] | AsyncTypedReader[T]:
        """Returns the same prefix and codec inside a transaction or a snapshot."""
        if isinstance(scope, AsyncTransaction):
            return AsyncTypedTransaction(scope, self)
        return AsyncTypedReader(scope, self._namespace)


class AsyncTypedTransaction(TracksCalls, Generic[T]):
    """The asyncio version of :class:`kritaclient.TypedTransaction`. Await its reads and ``patch``."""

    def __init__(self, transaction: AsyncTransaction, view: AsyncTyped[T]) -> None:
        self._transaction = transaction
        self._coroutines = transaction._coroutines
        self._view = view
        self._namespace = view._namespace.recording(transaction._unknown)

    async def get(self, key: Bytes, *, for_update: bool = False) -> T | None:
        """See :meth:`kritaclient.Transaction.get`."""
        return (await self.get_many([key], for_update=for_update))[0]

    async def get_many(self, keys: Iterable[Bytes], *, for_update: bool = False) -> list[T | None]:
        """See :meth:`kritaclient.Transaction.get_many`."""
        stored = self._namespace.keys(keys)
        return self._namespace.values(stored, await self._transaction.get_many(stored, for_update=for_update))

    async def get_unvalidated(self, key: Bytes) -> T | None:
        """See :meth:`kritaclient.Transaction.get_unvalidated`."""
        return (await self.get_many_unvalidated([key]))[0]

    async def get_many_unvalidated(self, keys: Iterable[Bytes]) -> list[T | None]:
        """See :meth:`kritaclient.Transaction.get_many_unvalidated`."""
        stored = self._namespace.keys(keys)
        return self._namespace.values(stored, await self._transaction.get_many_unvalidated(stored))

    async def scan(self, prefix: Bytes = b"", **options: Unpack[RangeOptions]) -> list[Record[T]]:
        """See :meth:`kritaclient.Transaction.scan`."""
        arguments = self._namespace.range(prefix, options)
        items = await self._transaction.scan(**arguments)
        if has_jobs(items):
            items = await self._transaction.query(**arguments)
        return list(map(self._namespace.record, items))

    async def query(self, prefix: Bytes = b"", **options: Unpack[TransactionQueryOptions]) -> list[Record[T]]:
        """See :meth:`kritaclient.Transaction.query`."""
        items = await self._transaction.query(**self._namespace.range(prefix, options))
        return list(map(self._namespace.record, items))

    async def count(self, prefix: Bytes = b"", **options: Unpack[MatchOptions]) -> int:
        """See :meth:`kritaclient.Transaction.count`."""
        return await self._transaction.count(**self._namespace.range(prefix, options))

    async def aggregate(self, prefix: Bytes = b"", **options: Unpack[MeasureOptions]) -> Groups:
        """See :meth:`kritaclient.Transaction.aggregate`."""
        return await self._transaction.aggregate(**self._namespace.range(prefix, options))

    def put(self, key: Bytes, value: T, **options: Unpack[BufferedPutOptions]) -> None:
        """See :meth:`kritaclient.Transaction.put`."""
        self._transaction.put(*self._namespace.pair(key, value), **options)
        if self._namespace.to_check([(key, value)]):
            self._transaction._checks.append(lambda: self._view._check_replaceable([(key, value)], None))

    async def patch(self, key: Bytes, patch: Mapping[str, object], **options: Unpack[BufferedPatchOptions]) -> None:
        """See :meth:`kritaclient.Transaction.patch` and :meth:`kritaclient.Typed.patch`."""
        stored = self._namespace.key(key)
        check_arguments("patch", options.items())
        current = await self._transaction.get(stored, for_update=_patching.has_increments(patch))
        _patching.check_buffered(stored, current, options)
        value = _patching.patched(self._namespace, stored, current, patch)
        self._transaction.put(stored, value, **_patching.expiry(options))

    def delete(self, key: Bytes, **options: Unpack[Condition]) -> None:
        """See :meth:`kritaclient.Transaction.delete`."""
        self._transaction.delete(stored := self._namespace.key(key), **options)
        self._transaction._unknown[stored] = ""


class AsyncTypedWatch(AsyncIterator[TypedChange[T]]):
    """The asyncio version of :class:`kritaclient.TypedWatch`."""

    def __init__(self, watch: AsyncWatch, namespace: Namespace[T]) -> None:
        #: The untyped watch, which has the ``cursor``, the ``pause``, ``current_version`` and ``close``.
        self.raw = watch
        self._namespace = namespace

    def __await__(self) -> Generator[Any, None, AsyncTypedWatch[T]]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> AsyncTypedWatch[T]:
        await self.raw
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.raw.close()

    async def __anext__(self) -> TypedChange[T]:
        change = await anext(self.raw)
        while is_queue_key(change.key):
            change = await anext(self.raw)
        return TypedChange(self._namespace, change)

    async def poll(self, timeout: float | None) -> TypedChange[T] | None:
        """See :meth:`kritaclient.Watch.poll`."""
        left = countdown(timeout)
        change = await self.raw.poll(timeout)
        while change is not None and is_queue_key(change.key):
            change = await self.raw.poll(left())
        return None if change is None else TypedChange(self._namespace, change)

    def pages(self) -> AsyncIterator[TypedWatchPage[T]]:
        """See :meth:`kritaclient.Watch.pages`."""
        return UntilNone(self._next_page)

    async def _next_page(self) -> TypedWatchPage[T] | None:
        page = await self.raw._next_page()
        return None if page is None else TypedWatchPage(self._namespace, page)


class _Records(AsyncIterator[Record[T]]):
    """The decoded items of a scan. Unlike an async generator, it can continue after a cancelled wait."""

    def __init__(self, namespace: Namespace[T], items: AsyncIterator[Item]) -> None:
        self._namespace = namespace
        self._items = items

    async def __anext__(self) -> Record[T]:
        return self._namespace.record(await anext(self._items))
