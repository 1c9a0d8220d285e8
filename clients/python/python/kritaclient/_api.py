"""The one definition of the methods that the blocking and asyncio APIs share: signatures, documentation and logic.

A method that waits for the cluster is a coroutine that awaits nothing but ``self._run``. The asyncio classes inherit
it. The blocking classes have a ``_run`` that blocks instead of suspending, and expose the method with ``blocking``."""

from __future__ import annotations

import os
import threading
from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from types import EllipsisType
from typing import Any, Generic, TypeVar

from . import _calls, _json, _native, _tokens
from ._documents import BaseQueries, QueriesMethods, RangeAndIndexMethods
from ._filters import Where, filter_of
from ._idempotency import IdempotencyKey, Marker
from ._increments import split_patch
from ._jobs import QueueInfo, queue_info_of
from ._options import given, guarded
from ._query import Pager
from ._resources import Resources
from ._running import Bounds
from ._values import (
    Add,
    AddSpread,
    Bytes,
    Consistency,
    Delete,
    Duration,
    Get,
    LockList,
    MemberHealth,
    Operation,
    Patch,
    Put,
    Read,
    Result,
    Secret,
    Shard,
    Timestamp,
    Value,
)
from .errors import OutcomeUnknown, RequestError

T = TypeVar("T")
ScanT = TypeVar("ScanT")
KeysT = TypeVar("KeysT")
SnapshotT = TypeVar("SnapshotT")
WatchT = TypeVar("WatchT")
QueryT = TypeVar("QueryT")


class BaseClient(BaseQueries[QueryT], Generic[ScanT, KeysT, SnapshotT, WatchT, QueryT]):
    """The client methods that are not coroutines in either API."""

    def __init__(
        self,
        host: str | None = None,
        port: int | None = None,
        cluster_name: str | None = None,
        *,
        profile: str | os.PathLike[str] | None = None,
        nodes: str | Iterable[str] = (),
        token: _tokens.Token | EllipsisType | None = ...,
        token_file: str | os.PathLike[str] | EllipsisType | None = ...,
        ca: _calls.CaCertificate | None = None,
        insecure: bool = False,
        timeout: float | None = None,
        strict: bool = True,
    ) -> None:
        auth = None if isinstance(token, EllipsisType) else _tokens.for_native(token, self)
        file = None if isinstance(token_file, EllipsisType) else token_file
        # An unset variable must not fall back to the admin token of a profile.
        if auth is None and file is None and None in (token, token_file):
            raise TypeError("token and token_file must not be None: pass a value or omit them")
        self._handle = _calls.handle(host, port, cluster_name, profile, nodes, auth, file, ca, insecure, timeout)
        self._resources = Resources(self._handle)
        self._timeout = timeout
        self._start()

    @abstractmethod
    def _start(self) -> None:
        """Completes the construction."""

    @abstractmethod
    def _wrap_scan(self, scan: _native.Scan) -> ScanT: ...

    @abstractmethod
    def _wrap_keys(self, scan: ScanT) -> KeysT: ...

    @abstractmethod
    def _wrap_snapshot(self, snapshot: _native.Snapshot) -> SnapshotT: ...

    @abstractmethod
    def _wrap_watch(self, watch: _native.Watch, cursor: str | None, keys: Bounds) -> WatchT: ...

    @property
    def _source(self) -> _native.Handle:
        return self._handle

    @property
    def _resolver(self) -> object:
        """The client to attach to an unknown outcome, so that ``error.resolve()`` works. ``None`` with asyncio."""
        return None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._handle.description}{' (closed)' if self._handle.is_closed else ''}>"

    def close(self) -> None:
        """Ends the client's locks, waits, watches, receivers and snapshots, also those of other threads and tasks.
        Other calls in flight finish first, and later calls raise :class:`RuntimeError`. Closing twice has no effect.

        A lock that is in a ``with`` block, or that another running thread or task has acquired, is lost but not
        released: it passes on when its holder releases it, or after its TTL.

        The blocking client and ``async with`` wait up to 2 s for the releases.
        """
        self._close()

    @abstractmethod
    def _close(self) -> None: ...

    async def _close_and_wait(self) -> None:
        releases, grants = self._resources.close()
        if releases is not None:
            await self._run(releases)
        for grant in grants:
            grant.report_loss()

    @guarded
    def scan(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        limit: int | None = None,
        page_items: int = 0,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> ScanT:
        """Iterates over keys and values in key order, across all shards. Pages are fetched on demand, in bounded
        memory. With asyncio, use ``async for``.

        By default, all items show one point in time. A long scan opens a snapshot for that, which lasts while you
        iterate. If a node stops, the scan raises :class:`kritaclient.SnapshotEnded`; ``consistency="per_key"`` opts
        out.

        :param prefix: return only keys that start with this prefix.
        :param start: the start of the range, inclusive.
        :param end: the end of the range, exclusive.
        :param keys_only: do not fetch values.
        :param reverse: iterate in descending order. ``versions`` is then empty.
        :param limit: the maximum number of items.
        :param page_items: the number of keys per page and shard. 0 selects a default with low memory use.
        :param consistency: see :meth:`get`.
        :param timeout: the timeout for each page.
        """
        scan = self._handle.scan(
            prefix=prefix,
            start=start,
            end=end,
            keys_only=keys_only,
            reverse=reverse,
            limit=limit,
            page_items=page_items,
            consistency=consistency,
            timeout=timeout,
        )
        return self._wrap_scan(scan)

    @guarded
    def snapshot(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        complete: bool = False,
        timeout: float | None = None,
    ) -> SnapshotT:
        """Takes a read-only snapshot, in which several calls read the same point in time. Use it in a ``with`` block::

            with client.snapshot() as snapshot:
                orders, invoices = snapshot.count('order/'), snapshot.count('invoice/')

        With asyncio, use ``async with``.

        The snapshot includes every write acknowledged before the call, and never part of a transaction. It lasts until
        five minutes after its last read, and expires earlier if memory or disk space runs low, a node stops, or a
        replica moves. Reads then raise :class:`kritaclient.SnapshotEnded`. So does a read that needs one of the
        snapshot's ``missing_shards``.

        :param prefix: include only keys with this prefix. The token needs permission to read only those. A range inside
            a hash tag needs only that tag's shard.
        :param start: include only keys from this one on.
        :param end: include only keys before this one.
        :param complete: wait for an unavailable shard and fail at the timeout, instead of omitting the shard.
        :param timeout: the timeout in seconds for taking the snapshot.
        """
        snapshot = self._handle.snapshot(prefix, start, end, complete, timeout)
        self._resources.snapshots[snapshot] = threading.current_thread()
        return self._wrap_snapshot(snapshot)

    @guarded
    def watch(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        key: Bytes | None = None,
        where: Where | None = None,
        previous: bool = False,
        initial: bool = False,
        after: str | None = None,
        after_version: int | None = None,
        since: Duration | None = None,
        timeout: float | None = None,
    ) -> WatchT:
        """Iterates over the changes to a prefix, a range or one key, each once and in version order::

            for change in client.watch('flag/', initial=True):
                flags[change.key] = change.value

        Every write that starts after this call returns is delivered. With asyncio, that holds for this client's writes,
        and for those of others once the result has been awaited. The watch outlasts any outage, without a gap.

        Pass at most one of ``initial``, ``after``, ``after_version`` and ``since``.

        :param prefix: watch only keys that start with this prefix.
        :param start: the start of the range, inclusive.
        :param end: the end of the range, exclusive.
        :param key: watch only this key, instead of a prefix or range.
        :param where: a filter as in :meth:`query`. The servers deliver only the changes of values that match it before
            or after the change. A value that stops matching has the kind ``leave``.
        :param previous: deliver each key's previous value, as :attr:`Change.previous`.
        :param initial: start with the current state of the range.
        :param after: resume after this cursor, which a watch of the same range returned.
        :param after_version: start with the first change whose version is greater than this. A version that the cluster
            has not reached raises :class:`~kritaclient.RequestError`.
        :param since: start with the changes of this many seconds before now.
        :param timeout: the timeout for establishing the watch. ``None`` waits through any outage. To wait for a change
            with a timeout, use :meth:`Watch.poll`.
        :raises kritaclient.HistoryGone: changes after the starting point are not stored. The iteration also raises it
            if the reader falls behind the retention period. Start again with ``initial=True``.
        """
        if key is not None and (prefix, start, end) != (None, None, None):
            raise RequestError("pass either key, or a prefix or range, not both")
        if sum([bool(initial), after is not None, after_version is not None, since is not None]) > 1:
            raise RequestError("pass at most one of initial, after, after_version and since")
        watch = self._handle.watch(
            prefix=prefix,
            start=start,
            end=end,
            key=key,
            initial=initial,
            after=after,
            after_version=after_version,
            since=_calls.seconds_of(since),
            selection=(filter_of(where), previous),
            timeout=timeout,
        )
        return self._wrap_watch(watch, after, (prefix if key is None else key, start, end))

    @guarded
    def list_keys(
        self, prefix: Bytes = b"", *, limit: int | None = None, consistency: Consistency = "linearizable"
    ) -> KeysT:
        """Iterates over the keys that start with ``prefix``, in order. Pages are fetched on demand.

        With asyncio, use ``async for``.
        """
        return self._wrap_keys(self.scan(prefix, keys_only=True, limit=limit, consistency=consistency))


class ClientMethods(BaseClient[ScanT, KeysT, SnapshotT, WatchT, QueryT], QueriesMethods[QueryT], RangeAndIndexMethods):
    """The client methods that wait for the cluster."""

    @guarded
    async def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        if_version: int | None = None,
        if_value: Bytes | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        expires_at: Timestamp | None = None,
        idempotency_key: str | IdempotencyKey | None = None,
        timeout: float | None = None,
    ) -> int:
        """Sets a key's value and returns its new version. On return, the write is durable on a majority of replicas.

        :param if_version: write only if the key has this version. 0 means that the key must not exist.
        :param if_value: write only if the key has this value.
        :param ttl: the key expires after this many seconds, or this ``timedelta``: more than 0, and at most 30 years.
            Without ``ttl``, ``keep_ttl`` or ``expires_at``, the put removes the key's deadline.
        :param keep_ttl: the key keeps its deadline.
        :param expires_at: the key expires at this time by the cluster's clocks: seconds since 1970, or a ``datetime``
            with a time zone. If that time has passed, the key is absent after the put.
        :param idempotency_key: see :meth:`transact`. The version then takes another read, and is 0 if that fails.
        :raises kritaclient.ConditionFailed: the condition did not hold, and nothing was written.
        :raises kritaclient.OutcomeUnknown: the write may have been applied, or may still be. See :meth:`resolve`.
        """
        await self._await_watches([key], timeout)
        expiry = (ttl, keep_ttl, expires_at)
        if idempotency_key is not None:
            options = given(if_version=if_version, if_value=if_value, ttl=ttl, expires_at=expires_at)
            put = Put(key, value, keep_ttl=keep_ttl, **options)
            return await Marker(self, self._handle, idempotency_key, timeout).write(put)
        return await self._run(self._handle.put(key, value, if_version, if_value, expiry, timeout))

    @guarded
    async def put_json(
        self,
        key: Bytes,
        value: object,
        *,
        if_version: int | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        expires_at: Timestamp | None = None,
        idempotency_key: str | IdempotencyKey | None = None,
        timeout: float | None = None,
    ) -> int:
        """Like :meth:`put`, but stores the value as JSON. Read it with :meth:`Value.json`.

        An ``int`` of any size and a ``Decimal`` are stored exactly, as numbers. Besides the types of ``json.dumps``, a
        value may contain dataclasses, pydantic models, sets and enums. Dates, datetimes and UUIDs become strings.

        :raises kritaclient.RequestError: the value contains NaN or an infinity.
        """
        options = given(if_version=if_version, ttl=ttl, expires_at=expires_at, idempotency_key=idempotency_key)
        return await ClientMethods.put(self, key, _json.dumps(value), keep_ttl=keep_ttl, timeout=timeout, **options)

    @guarded
    async def patch(
        self,
        key: Bytes,
        patch: Mapping[str, object],
        *,
        create: bool = False,
        if_exists: bool = False,
        ttl: Duration | None = None,
        if_version: int | None = None,
        if_value: Bytes | None = None,
        idempotency_key: str | IdempotencyKey | None = None,
        timeout: float | None = None,
    ) -> int:
        """Changes some fields of a JSON value, atomically and exactly once, and returns the key's new version.

        ``patch`` is a JSON merge patch (RFC 7396): nested mappings are merged, ``None`` removes a field, and any other
        value replaces it. A :class:`kritaclient.Increment` adds to a number. Other fields stay as they are. It requires
        both read and write permission. Conditions and errors are the same as for :meth:`put`.

        :param create: create a missing or expired key, instead of raising :class:`kritaclient.ConditionFailed`.
        :param if_exists: states the default, that the key must exist.
        :param ttl: the key's new TTL. By default, the key keeps its deadline.
        :param idempotency_key: see :meth:`put`.
        :raises kritaclient.NotJson: the key holds something else, and nothing was written.
        :raises kritaclient.NotANumber: an incremented field holds something else, and nothing was written.
        :raises kritaclient.OutOfBounds: an increment would violate a bound, and nothing was written.
        """
        await self._await_watches([key], timeout)
        if idempotency_key is not None:
            marker = Marker(self, self._handle, idempotency_key, timeout)
            options = given(if_version=if_version, if_value=if_value, ttl=ttl)
            return await marker.write(Patch(key, patch, create=create, if_exists=if_exists, **options))
        arguments = (split_patch(patch), if_exists or not create, ttl)
        return await self._run(self._handle.patch(key, arguments, if_version, if_value, timeout))

    async def get(
        self, key: Bytes, *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> Value | None:
        """Returns a key's value, or ``None`` if the key does not exist. The value has ``version`` and ``expires_in``.

        :param consistency: ``"linearizable"`` sees every write that completed before the call. ``"any"`` reads from any
            replica and may be stale. ``"available"`` is linearizable if possible, and falls back to ``"any"`` if no
            leader is reachable for most of the timeout. A value that may be stale has :attr:`Value.stale_at` set.
            ``"per_key"`` lets a read of several keys read each one linearizably, but at its own time.
        """
        return await self._run(self._handle.get(key, consistency, timeout))

    async def read(
        self, key: Bytes, *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> Read:
        """Like :meth:`get`, but also reports whether a "not found" result may be stale."""
        return Read(*await self._run(self._handle.read(key, consistency, timeout)))

    async def wait(self, key: Bytes, *, after_version: int = 0, timeout: Duration | None = None) -> Value | None:
        """Waits until a key's version differs from ``after_version``. Returns its value, or ``None`` if it is absent.

        It may skip intermediate versions; :meth:`watch` does not.

        :param after_version: the version that the caller knows. 0 waits until the key exists.
        :param timeout: return the unchanged key after this many seconds. ``None`` waits indefinitely, through any
            outage.
        :raises kritaclient.UnavailableError: an outage lasted beyond ``timeout``, or the client was closed.
        """
        self._before_waiting()
        return await self._run(self._handle.wait(key, after_version, _calls.seconds_of(timeout)))

    @guarded
    async def delete(
        self,
        key: Bytes,
        *,
        if_version: int | None = None,
        if_value: Bytes | None = None,
        idempotency_key: str | IdempotencyKey | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Deletes a key and returns whether it existed. Conditions and errors are the same as for :meth:`put`."""
        await self._await_watches([key], timeout)
        if idempotency_key is not None:
            marker = Marker(self, self._handle, idempotency_key, timeout)
            return await marker.delete(Delete(key, **given(if_version=if_version, if_value=if_value)))
        return await self._run(self._handle.delete(key, if_version, if_value, timeout))

    @guarded
    async def add(
        self,
        key: Bytes,
        delta: int = 1,
        *,
        at_least: int | None = None,
        at_most: int | None = None,
        ttl: Duration | None = None,
        idempotency_key: str | IdempotencyKey | None = None,
        timeout: float | None = None,
    ) -> int:
        """Atomically adds to a key's value and returns the sum. The add is applied exactly once.

        The value is a signed 64-bit integer in decimal text, and a missing key counts as 0. Concurrent adds do not
        conflict. It requires both read and write permission on the key.

        :param delta: the amount to add, which may be negative.
        :param at_least: fail if the sum is less than this.
        :param at_most: fail if the sum is greater than this.
        :param ttl: the key's TTL if this add creates it. An existing key keeps its deadline.
        :param idempotency_key: see :meth:`transact`. The add then reads the key, so it can conflict with others.
        :raises kritaclient.OutOfBounds: the sum would violate a bound, and nothing was written.
        :raises kritaclient.IntegerOverflow: the sum does not fit in 64 bits, and nothing was written.
        :raises kritaclient.NotAnInteger: the key holds something else, and nothing was written.
        :raises kritaclient.OutcomeUnknown: the add may have been applied, or may still be. See :meth:`resolve`.
        """
        await self._await_watches([key], timeout)
        if idempotency_key is not None:
            marker = Marker(self, self._handle, idempotency_key, timeout)
            return await marker.add(Add(key, delta, **given(at_least=at_least, at_most=at_most, ttl=ttl)))
        return await self._run(self._handle.add(key, delta, at_least, at_most, ttl, timeout))

    @guarded
    async def add_spread(
        self,
        key: Bytes,
        delta: int = 1,
        *,
        ttl: Duration | None = None,
        idempotency_key: str | IdempotencyKey | None = None,
        timeout: float | None = None,
    ) -> None:
        """Adds to a spread counter: a total, such as a fee account, that has a cell on each shard.

        The add is applied exactly once, has no bounds, and returns no sum. In a transaction, it goes to the cell on a
        shard that commits anyway. The cells are the ordinary keys ``KEY{~NUMBER}``, and ``key`` itself is not one.

        :param delta: the amount to add, which may be negative.
        :param ttl: the counter's TTL if this add creates it. All cells expire together.
        :param idempotency_key: see :meth:`transact`.
        :raises kritaclient.AddFailed: the cell is not an integer or would overflow, and nothing was written.
        :raises kritaclient.OutcomeUnknown: the add may have been applied, or may still be. See :meth:`resolve`.
        """
        await self._await_watches([key], timeout)
        add = AddSpread(key, delta, **given(ttl=ttl))
        if idempotency_key is not None:
            return await Marker(self, self._handle, idempotency_key, timeout).commit([add])
        return await self._run(self._handle.commit([add._native()], timeout))

    @guarded
    async def get_total(self, key: Bytes, *, timeout: float | None = None) -> int:
        """Returns the exact total of a spread counter, strictly serializably, or 0 if it has no cells.

        It needs every shard, unless ``key`` has a hash tag.

        :raises kritaclient.AddFailed: a cell is not an integer, or the total does not fit in 64 bits.
        """
        return await self._run(self._handle.get_total(key, timeout))

    @guarded
    async def move_total(self, key: Bytes, to: Bytes, *, timeout: float | None = None) -> int:
        """Atomically adds the total of a spread counter to the key ``to``, resets the counter, and returns the amount.

        Concurrent adds wait briefly, and count either in this move or afterwards.

        :raises kritaclient.AddFailed: a cell or ``to`` is not an integer, or a sum overflows. Nothing was written.
        :raises kritaclient.OutcomeUnknown: the total may have been moved. It is safe to move again.
        """
        await self._await_watches([key, to], timeout)
        return await self._run(self._handle.move_total(key, to, timeout))

    @guarded
    async def touch(self, key: Bytes, ttl: Duration, *, timeout: float | None = None) -> bool:
        """Makes a key expire ``ttl`` from now, and keeps its value. Returns ``False`` if the key does not exist.

        The key gets a new version. To remove its deadline, use :meth:`persist`.
        """
        await self._await_watches([key], timeout)
        return await self._run(self._handle.touch(key, ttl, timeout))

    async def persist(self, key: Bytes, *, timeout: float | None = None) -> bool:
        """Removes a key's deadline, and keeps its value. Returns ``False`` if the key does not exist."""
        await self._await_watches([key], timeout)
        return await self._run(self._handle.persist(key, timeout))

    async def resolve(self, error: OutcomeUnknown, *, timeout: float | None = None) -> bool:
        """Resolves an unknown outcome: ``True`` if the write was applied, ``False`` if it was not and never will be.

        With the blocking client, :meth:`kritaclient.OutcomeUnknown.resolve` does the same.

        :raises kritaclient.OutcomeUnknown: the outcome still cannot be determined. Resolve the new error to try again.
        """
        return await self._run(self._handle.resolve(error.write_id, timeout))

    async def was_applied(self, idempotency_key: str | IdempotencyKey, *, timeout: float | None = None) -> bool:
        """Whether a call with this key has committed within its TTL. After ``False``, one in flight still can."""
        return await Marker(self, self._handle, idempotency_key, timeout).read() is not None

    async def get_many(
        self,
        keys: Iterable[Bytes],
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> list[Value | None]:
        """Reads many keys in few round trips. Returns one value or ``None`` per key, in order.

        By default, all values show one point in time.

        :param consistency: see :meth:`get`.
        :param timeout: the timeout for each chunk. A large call is split into many chunks.
        :raises kritaclient.ManyFailed: some reads failed. Its ``results`` has a value or an error for each key.
        :raises TypeError: ``keys`` is a single string instead of a collection.
        """
        distinct = _calls.Distinct(keys)
        found = await self._run(self._handle.get_many(distinct.keys, consistency, timeout))
        return _calls.all_or_raise(distinct.spread(found))

    async def get_together(self, keys: Iterable[Bytes], *, timeout: float | None = None) -> list[Value | None]:
        """Like :meth:`get_many`, but raises the error of a failed read instead of ``ManyFailed``."""
        distinct = _calls.Distinct(keys)
        return distinct.spread(await self._run(self._handle.get_together(distinct.keys, timeout)))

    @guarded
    async def put_many(
        self,
        pairs: _calls.Pairs,
        *,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        expires_at: Timestamp | None = None,
        timeout: float | None = None,
    ) -> list[int]:
        """Writes a mapping or ``(key, value)`` pairs in few round trips. Returns one version per pair, in order.

        The pairs are sent in chunks that succeed or fail independently. For an atomic write, use :meth:`batch` with
        ``atomic=True``. Keys must be unique. ``ttl``, ``keep_ttl`` and ``expires_at`` apply to each key, as in
        :meth:`put`.

        :param timeout: the timeout for each chunk. A large call is split into many chunks.
        :raises kritaclient.ManyFailed: some writes failed. Its ``results`` has a version or an error for each pair.
        """
        listed = _calls.pairs_of(pairs)
        await self._await_watches((pair[0] for pair in listed), timeout)
        return _calls.all_or_raise(
            await self._run(self._handle.put_many(listed, (ttl, keep_ttl, expires_at), timeout)),
            self._resolver,
        )

    @guarded
    async def batch(
        self,
        operations: Iterable[Operation],
        *,
        atomic: bool = False,
        idempotency_key: str | IdempotencyKey | None = None,
        timeout: float | None = None,
    ) -> list[Result]:
        """Runs several operations in one round trip. Returns one result per operation, in order.

        By default each operation succeeds or fails alone. Keys must be unique.

        :raises kritaclient.ManyFailed: some operations failed. Its ``results`` has a result or an error for each. A
            batch of one operation raises that operation's error.
        :param atomic: apply all operations atomically across shards, and raise an error on failure. The batch must
            contain only writes, whose results then have no versions or sums, or only gets. For writes that depend
            on reads, use :meth:`transact`.
        :param idempotency_key: see :meth:`transact`. It requires ``atomic``, and writes.
        :param timeout: the timeout for each shard. Shards are contacted in parallel, so it roughly bounds the whole
            call.
        """
        operations = _calls.operations_of(operations)
        if keys := _calls.keys_read(operations, atomic):
            if idempotency_key is not None:
                raise TypeError("idempotency_key of batch() requires writes")
            return _calls.results_read(operations, await self._run(self._handle.get_together(keys, timeout)))
        await self._await_watches((it.key for it in operations if not isinstance(it, Get)), timeout)
        if idempotency_key is not None:
            if not atomic:
                raise TypeError("idempotency_key of batch() requires atomic=True")
            await Marker(self, self._handle, idempotency_key, timeout).commit(operations)
            return [Result(operation) for operation in operations]
        if atomic:
            await self._run(self._handle.commit([operation._native() for operation in operations], timeout))
            return [Result(operation) for operation in operations]
        answers = await self._run(self._handle.batch([operation._native() for operation in operations], timeout))
        return _calls.results_of(operations, answers, self._resolver)

    @guarded
    async def create_token(
        self,
        name: str | None = None,
        *,
        roles: Iterable[str] = (),
        read: Iterable[Bytes] = (),
        write: Iterable[Bytes] = (),
        create: Iterable[Bytes] = (),
        admin: Iterable[Bytes] = (),
        monitor: bool = False,
        backup: bool = False,
        lifetime: float | None = None,
        issuer: str | None = None,
        claims: Mapping[str, str] | None = None,
        manage_tokens: bool = False,
    ) -> Secret:
        """Creates a token with exactly these permissions and returns its secret, which cannot be retrieved later.

        :param name: the token's name, which is not secret. Default: a generated name; see :attr:`Secret.name`.
        :param roles: roles whose permissions the token inherits.
        :param read: key prefixes that the token may read. For all keys, pass ``[kritaclient.ALL_KEYS]``.
        :param write: key prefixes that the token may write and delete.
        :param create: key prefixes in which the token may add keys, but not change, expire or delete them.
        :param admin: key prefixes that the token may read and write, and within which it may manage tokens.
        :param monitor: whether the token may read the cluster's status.
        :param backup: whether the token may create backups and run the archiver. It can then read all keys.
        :param lifetime: how many seconds the token is valid. By default, until it is revoked.
        :param issuer: the token accepts JWTs of this issuer, and its secret is empty.
        :param claims: the claims that those JWTs must have, such as ``{"sub": "payments"}``.
        :param manage_tokens: whether their holders may create and rotate tokens, given the admin permission.
        :raises kritaclient.AccessError: this client may not grant these permissions.
        """
        if issuer is None and (claims or manage_tokens):
            raise ValueError("claims and manage_tokens require an issuer")
        name, options = _calls.token_of(name, roles=roles, read=read, write=write, create=create, admin=admin)
        options.update(monitor=monitor, backup=backup, lifetime=lifetime)
        options.update(issuer=issuer, claims=[*(claims or {}).items()], manage_tokens=manage_tokens)
        return Secret(await self._run(self._handle.create_token(name, options)), name)

    @guarded
    async def rotate_token(self, name: str, *, keep: float = 0.0, lifetime: float | None = None) -> Secret:
        """Replaces a token's secret and returns the new one. The old secret stays valid for ``keep`` seconds.

        :param lifetime: renews the token for this many seconds from now. By default, it keeps its expiry.
        """
        return Secret(await self._run(self._handle.rotate_token(name, keep, lifetime)), name)

    @guarded
    async def set_token_rate(self, name: str, rate: int) -> None:
        """Limits a token to ``rate`` request units per second in the whole cluster.

        :raises kritaclient.AccessError: this client lacks the admin permission on all keys.
        """
        await self._run(self._handle.set_token_rate(name, rate))

    async def remove_token_rate(self, name: str) -> None:
        """Removes the limit that :meth:`set_token_rate` has set."""
        await self._run(self._handle.set_token_rate(name, None))

    async def revoke_token(self, name: str) -> None:
        """Revokes a token. All nodes reject it within seconds."""
        await self._run(self._handle.revoke_token(name))

    async def health(self) -> Sequence[MemberHealth]:
        """Returns the health of every cluster member, including those that do not respond."""
        return _calls.members_of(await self._run(self._handle.health()))

    async def list_queues(self) -> list[QueueInfo]:
        """Returns the queues that the token may read, with their settings and counts."""
        return [queue_info_of(queue) for queue in await self._run(self._handle.list_queues())]

    async def list_locks(self, *, limit: int = 100) -> LockList:
        """Returns the oldest locks of all shards. It requires the same permission as :meth:`health`.

        :param limit: the maximum number of locks.
        """
        return _calls.locks_of(*await self._run(self._handle.list_locks(limit)))

    async def shards(self) -> Sequence[Shard]:
        """Returns the shards that own keys, in the order of the hash ring. They change when shards split or merge."""
        return [Shard(**fields) for fields in await self._run(self._handle.shards())]

    async def split_shard(self, shard: int, *, position: int | None = None) -> int:
        """Starts a job that splits a shard, and returns the job's number. It requires admin permission on all keys.

        :param position: the first ring position of the new shard. By default the range is roughly halved.
        """
        return await self._run(self._handle.split_shard(shard, position))

    async def merge_shard(self, shard: int, *, neighbour: int | None = None) -> int:
        """Starts a job that merges a shard into an adjacent one, and returns the job's number. It requires admin
        permission on all keys.

        :param neighbour: the shard that takes the keys. By default it is the neighbour with the smaller range.
        """
        return await self._run(self._handle.merge_shard(shard, neighbour))


class BaseSnapshot(BaseQueries[QueryT], Generic[ScanT, QueryT]):
    """The snapshot methods that are not coroutines in either API."""

    def __init__(self, client: BaseClient[ScanT, Any, Any, Any, QueryT], snapshot: _native.Snapshot) -> None:
        self._client = client
        self._snapshot = snapshot

    async def _run(self, call: _native.Call[T]) -> T:
        return await self._client._run(call)

    @property
    def version(self) -> int | None:
        """A write is in the snapshot if and only if its version is at most this."""
        return self._snapshot.version()

    @property
    def missing_shards(self) -> list[int]:
        """The shards that were unavailable when the snapshot was taken. A read that needs one of them raises
        :class:`kritaclient.SnapshotEnded`; it never omits keys."""
        return self._snapshot.missing_shards()

    @property
    def _source(self) -> _native.Snapshot:
        return self._snapshot

    def _wrap_query(self, pager: Pager) -> QueryT:
        return self._client._wrap_query(pager)

    @guarded
    def scan(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        limit: int | None = None,
        page_items: int = 0,
        timeout: float | None = None,
    ) -> ScanT:
        """Iterates over the snapshot in key order. The parameters are those of :meth:`KritaClient.scan`."""
        scan = self._snapshot.scan(
            prefix=prefix,
            start=start,
            end=end,
            keys_only=keys_only,
            reverse=reverse,
            limit=limit,
            page_items=page_items,
            timeout=timeout,
        )
        return self._client._wrap_scan(scan)


class SnapshotMethods(BaseSnapshot[ScanT, QueryT], QueriesMethods[QueryT]):
    """The snapshot methods that wait for the cluster."""

    async def get(self, key: Bytes, *, timeout: float | None = None) -> Value | None:
        """Returns a key's value in the snapshot, or ``None`` if the key did not exist."""
        return await self._run(self._snapshot.get(key, timeout))

    async def get_many(self, keys: Iterable[Bytes], *, timeout: float | None = None) -> list[Value | None]:
        """Reads many keys from the snapshot. Returns one value or ``None`` per key, in order."""
        distinct = _calls.Distinct(keys)
        found = await self._run(self._snapshot.get_many(distinct.keys, timeout))
        return _calls.all_or_raise(distinct.spread(found))
