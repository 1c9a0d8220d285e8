"""The object that a transaction's function receives.

The read and write sets, locks, retries and the deadline are implemented in the Rust client. This module runs the
function, and ``_guard`` rejects the uses that would silently lose writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import inspect
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from . import _calls, _json, _native
from ._aggregates import Fields, Groups, aggregation_of, groups_of
from ._claim import Claim, ending
from ._filters import Field, Where, filter_of, single_path_of
from ._guard import Guard
from ._helper_tasks import current_helper, has_waiting_task, has_waiting_thread, running_function
from ._increments import split_patch
from ._options import guarded
from ._query import check_limit, selected
from ._running import Bounds, Runner, blocking
from ._steps import GetUnvalidated, ScanRange, Step
from ._values import Bytes, Duration, Item, Patch, Timestamp, Value
from ._waiting import sleep

T = TypeVar("T")


class BaseTransaction(Runner):
    """The transaction methods that are not coroutines in either API."""

    def __init__(self, client: Runner, attempt: _native.Attempt) -> None:
        self._client = client
        self._attempt = attempt
        self._guard = Guard()
        #: The claims that the commit ends.
        self._claims: list[Claim] = []
        #: For each key that a typed view has read or deleted: a member that the type lacks, or "".
        self._unknown: dict[Bytes, str] = {}
        self._written: list[Bytes | Bounds] = []

    def _writing(self, *written: Bytes | Bounds) -> _native.Attempt:
        self._written += written
        return self._use()

    async def _run(self, call: _native.Call[T]) -> T:
        with self._guard.in_flight(self._caller, is_read=False):
            return await self._client._run(call)

    async def _read(self, call_of: Callable[[_native.Attempt], _native.Call[T]]) -> T:
        """Like ``_run`` for a call that buffers no write, and so may outlast the function."""
        with self._guard.in_flight(self._caller, is_read=True):
            return await self._client._run(call_of(self._use(is_read=True)))

    def _caller(self) -> Callable[[], bool]:
        """Returns a function that tells whether the helper that makes the current call has ended."""
        return current_helper()

    def _check_result(self, result: object, advice_for_awaitable: str) -> None:
        """Rejects a coroutine or generator whose code belongs to this transaction but would run after the commit.

        A body may still return one that only iterates over values that it has already read.
        """
        if inspect.isawaitable(result):
            problem = f"is async or returned an awaitable, so nothing was written: {advice_for_awaitable}"
        elif inspect.isgenerator(result) or inspect.isasyncgen(result):
            problem = "is or returned a generator, so nothing was written: remove the yield and return a list"
        else:
            return
        frames = (getattr(result, name, None) for name in ("cr_frame", "gi_frame", "ag_frame"))
        refers_to_self = any(value is self for frame in frames if frame for value in frame.f_locals.values())
        if refers_to_self or not self._guard.was_used:
            if inspect.iscoroutine(result):
                # Otherwise Python would also warn that it was never awaited.
                result.close()
            raise TypeError(f"the function passed to transact() {problem}")

    def _check_contents(self, result: object) -> None:
        """Rejects a helper's coroutine that the result holds in a collection or a dataclass, and has not started."""
        pending = [result]
        seen: set[int] = set()
        while pending:
            value = pending.pop()
            if id(value) in seen:
                continue
            seen.add(id(value))
            if isinstance(value, dict):
                pending.extend(value.values())
            elif isinstance(value, (tuple, list, set, frozenset)):
                pending.extend(value)
            elif dataclasses.is_dataclass(value):
                pending.extend(getattr(value, field.name, None) for field in dataclasses.fields(value))
            elif inspect.iscoroutine(value) and inspect.getcoroutinestate(value) == inspect.CORO_CREATED:
                self._check_result(value, "await every helper that was given the transaction")

    def _use(self, *, is_read: bool = False) -> _native.Attempt:
        """Returns the attempt for a call. Raises if it is too late for that."""
        self._guard.check(is_read=is_read)
        return self._attempt

    @guarded
    def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        if_version: int | None = None,
        if_value: Bytes | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        expires_at: Timestamp | None = None,
    ) -> None:
        """Sets a key's value when the transaction commits.

        The conditions are those of :meth:`kritaclient.KritaClient.put`, and refer to the key as it was before this
        transaction. If one does not hold, ``transact`` raises :class:`kritaclient.WriteConditionFailed` at once.

        ``ttl``, ``keep_ttl`` and ``expires_at`` are also those of that method. A TTL counts from the commit.
        """
        self._writing(key).put(key, value, if_version, if_value, (ttl, keep_ttl, expires_at))

    @guarded
    def put_json(
        self,
        key: Bytes,
        value: object,
        *,
        if_version: int | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool = False,
        expires_at: Timestamp | None = None,
    ) -> None:
        """Like :meth:`put`, but stores the value as JSON; see :meth:`kritaclient.KritaClient.put_json`."""
        self._writing(key).put(key, _json.dumps(value), if_version, None, (ttl, keep_ttl, expires_at))

    @guarded
    def delete(self, key: Bytes, *, if_version: int | None = None, if_value: Bytes | None = None) -> None:
        """Deletes a key when the transaction commits. The conditions are the same as for :meth:`put`."""
        self._writing(key).delete(key, if_version, if_value)

    @guarded
    def add(
        self,
        key: Bytes,
        delta: int = 1,
        *,
        at_least: int | None = None,
        at_most: int | None = None,
        ttl: Duration | None = None,
    ) -> None:
        """Adds to a key's integer value when the transaction commits; see :meth:`kritaclient.KritaClient.add`.

        Adds do not conflict with each other, unless the transaction also reads the key. If the add fails, ``transact``
        raises :class:`kritaclient.AddFailed` without retrying, and nothing is written.
        """
        self._writing(key).add(key, delta, at_least, at_most, ttl)

    @guarded
    def add_spread(self, key: Bytes, delta: int = 1, *, ttl: Duration | None = None) -> None:
        """Adds to a spread counter when the transaction commits; see :meth:`kritaclient.KritaClient.add_spread`.

        It does not conflict with other adds. Scans and queries see the amount in the cell ``KEY{~own}``.
        """
        self._writing(key).add_spread(key, delta, ttl)


class TransactionMethods(BaseTransaction):
    """The transaction methods that wait for the cluster. ``_api`` explains how both APIs share them."""

    async def get(self, key: Bytes, *, for_update: bool = False) -> Value | None:
        """Returns a key's value, including this transaction's own writes, or ``None`` if the key does not exist.

        :param for_update: first wait for an exclusive lock on the key, so that other writers queue behind this attempt
            instead of conflicting with it. Requires write permission on the key.
        """
        return (await self._read(lambda attempt: attempt.get_many([key], for_update)))[0]

    async def get_many(self, keys: Iterable[Bytes], *, for_update: bool = False) -> list[Value | None]:
        """Like :meth:`get` for many keys, in few round trips. If any read fails, it raises that read's error."""
        return await self._read(lambda attempt: attempt.get_many(_calls.collection_of(keys, "keys"), for_update))

    async def get_unvalidated(self, key: Bytes) -> Value | None:
        """Like :meth:`get`, but the transaction commits even if the value has changed in the meantime.

        The commit neither checks nor locks the key. Use it for data such as prices, and never to compute the key's
        next value.
        """
        return (await TransactionMethods.get_many_unvalidated(self, [key]))[0]

    async def get_many_unvalidated(self, keys: Iterable[Bytes]) -> list[Value | None]:
        """Like :meth:`get_unvalidated` for many keys."""
        steps = [GetUnvalidated(key)._native() for key in _calls.collection_of(keys, "keys")]
        return [value for value, _ in await self._read(lambda attempt: attempt.batch(steps))]

    async def batch(self, steps: Iterable[Step]) -> list[Any]:
        """Runs gets, scans and patches as if in order, but sends their requests together.

        Returns a value or ``None`` for a :class:`kritaclient.Get`, :class:`kritaclient.GetForUpdate` or
        :class:`kritaclient.GetUnvalidated`, a list of items for a :class:`kritaclient.ScanRange`, and ``None`` for a
        :class:`kritaclient.Patch`. It raises the error of the first step that fails; earlier patches stay buffered.
        """
        listed = _calls.collection_of(steps, "steps")
        for step in listed:
            if not isinstance(step, Step):
                raise TypeError(
                    f"a step must be a Get, GetForUpdate, GetUnvalidated, ScanRange or Patch, not {type(step).__name__}"
                )
        native = [step._native() for step in listed]
        if any(isinstance(step, Patch) for step in listed):
            keys = (step.key for step in listed if isinstance(step, Patch))
            results = await self._run(self._writing(*keys).batch(native))
        else:
            results = await self._read(lambda attempt: attempt.batch(native))
        return [
            list(map(_calls.item_of, items)) if isinstance(step, ScanRange) else value
            for step, (value, items) in zip(listed, results, strict=True)
        ]

    @guarded
    async def get_total(self, key: Bytes) -> int:
        """Returns the total of a spread counter, including this transaction's own adds.

        It counts as a :meth:`scan` of the cells, so another client's add makes the transaction run again.
        """
        return await self._read(lambda attempt: attempt.get_total(key))

    @guarded
    async def touch(self, key: Bytes, ttl: Duration) -> bool:
        """Reads a key and writes its value back with a new TTL. Returns ``False`` if the key does not exist."""
        return await self._run(self._writing(key).touch(key, ttl))

    async def persist(self, key: Bytes) -> bool:
        """Like :meth:`touch`, but removes the key's deadline."""
        return await self._run(self._writing(key).persist(key))

    @guarded
    async def patch(
        self,
        key: Bytes,
        patch: Mapping[str, object],
        *,
        create: bool = False,
        if_exists: bool = False,
        ttl: Duration | None = None,
    ) -> None:
        """Reads a key and writes it back with a patch applied; see :meth:`kritaclient.KritaClient.patch`.

        It sees this transaction's own writes, and raises its errors at once. Without ``create``, the error for a
        missing key is :class:`kritaclient.WriteConditionFailed`. A patch with increments reads its key for update.
        """
        await self._run(self._writing(key).patch(key, (split_patch(patch), if_exists or not create, ttl)))

    @guarded
    async def scan(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        keys_only: bool = False,
        reverse: bool = False,
        limit: int | None = None,
    ) -> list[Item]:
        """Returns a range as a list in key order, including this transaction's own writes; at most 100,000 keys.

        The parameters are those of :meth:`kritaclient.KritaClient.scan`. If another client adds, changes or deletes a
        key in the range before the commit, the transaction runs again. With a ``limit``, only the range up to the last
        returned key is checked. A transaction that scans involves every shard in its commit.
        """
        items = await self._read(lambda attempt: attempt.scan(prefix, start, end, keys_only, reverse, limit))
        return [_calls.item_of(item) for item in items]

    @guarded
    async def query(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        where: Where | None = None,
        select: Iterable[Field] | None = None,
        order_by: Field | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        use_index: bool = True,
        index: str | None = None,
    ) -> list[Item]:
        """Returns the matches of a query as a list, including this transaction's own writes; at most 100,000.

        The parameters are those of :meth:`kritaclient.KritaClient.query`. The commit runs the query again, and the
        transaction runs again if a match was added, changed or removed. With a ``limit``, only the returned matches
        count. Other writes to the range cause no retry.

        :raises kritaclient.RequestError: the query examines more than 250,000 keys and index entries.
        """
        check_limit(limit)
        query = _native.Query(prefix, start, end, filter_of(where), "linearizable", None).returning(
            select=selected(select),
            order_by=None if order_by is None else single_path_of(order_by, "order_by"),
            reverse=reverse,
            keys_only=keys_only,
            page_items=0,
            use_index=use_index,
        )
        return list(map(_calls.item_of, await self._read(lambda attempt: attempt.query(query.using(index), limit))))

    @guarded
    async def count(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        where: Where | None = None,
        index: str | None = None,
    ) -> int:
        """Like :meth:`query`, but only counts the matches. The transaction runs again only if their number changes."""
        query = _native.Query(prefix, start, end, filter_of(where), "linearizable", None)
        return await self._read(lambda attempt: attempt.count(query.using(index)))

    @guarded
    async def aggregate(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        where: Where | None = None,
        group_by: Fields = (),
        sum: Fields = (),
        min: Fields = (),
        max: Fields = (),
        avg: Fields = (),
        count_of: Fields = (),
        index: str | None = None,
    ) -> Groups:
        """Like :meth:`kritaclient.KritaClient.aggregate`, with the guarantees and limits of :meth:`query`.

        The transaction runs again only if the result changes.
        """
        query = _native.Query(prefix, start, end, filter_of(where), "linearizable", None).using(index)
        fields = aggregation_of(group_by, sum=sum, min=min, max=max, avg=avg, count_of=count_of)
        return groups_of(await self._read(lambda attempt: attempt.aggregate(query, fields)))

    async def _commit(self) -> _native.Attempt | None:
        """Returns the next attempt after a conflict."""
        with ending(self._claims) as ended:
            retry = await self._client._run(self._attempt.finish(failed=False))
            if retry is not None:
                ended.clear()
            return retry


class Transaction(BaseTransaction):
    """One attempt of :meth:`kritaclient.KritaClient.transact`.

    It is valid only while the transaction function runs. Afterwards, its methods raise :class:`RuntimeError`.
    """

    get = blocking(TransactionMethods.get)
    get_many = blocking(TransactionMethods.get_many)
    get_unvalidated = blocking(TransactionMethods.get_unvalidated)
    get_many_unvalidated = blocking(TransactionMethods.get_many_unvalidated)
    batch = blocking(TransactionMethods.batch)
    get_total = blocking(TransactionMethods.get_total)
    touch = blocking(TransactionMethods.touch)
    persist = blocking(TransactionMethods.persist)
    patch = blocking(TransactionMethods.patch)
    scan = blocking(TransactionMethods.scan)
    query = blocking(TransactionMethods.query)
    count = blocking(TransactionMethods.count)
    aggregate = blocking(TransactionMethods.aggregate)
    _commit = blocking(TransactionMethods._commit)

    def _call(self, body: Callable[[Transaction], T]) -> T:
        with running_function(self):
            references = sys.getrefcount(self)
            try:
                result = body(self)
                self._guard.forbid_writes()
                self._check_result(result, "use a plain def, or AsyncKritaClient")
                # The search is slow, and can succeed only if something still refers to this transaction.
                is_shared = sys.getrefcount(self) > references
                for seconds in self._guard.drain(lambda: is_shared and has_waiting_thread(self)):
                    sleep(seconds)
                if is_shared:
                    self._check_contents(result)
            finally:
                self._guard.end()
        self._guard.accept("wait for every thread that uses the transaction")
        return result


class TracksCalls:
    """Records each coroutine that a public method returns, even one that never starts.

    Decorated methods would no longer be coroutine functions for ``inspect`` and ``unittest.mock``.
    """

    _coroutines: list[Coroutine[Any, Any, object]]

    # Hidden from type checkers, which would otherwise accept any attribute.
    if not TYPE_CHECKING:

        def __getattribute__(self, name: str) -> object:
            member = object.__getattribute__(self, name)
            if name.startswith("_") or not (inspect.ismethod(member) and inspect.iscoroutinefunction(member)):
                return member

            def tracked(*args: object, **options: object) -> object:
                self._coroutines.append(call := member(*args, **options))
                return call

            return tracked


class AsyncTransaction(TransactionMethods, TracksCalls):
    """One attempt of :meth:`kritaclient.AsyncKritaClient.transact`. Await all methods that read a key.

    It is valid only while the transaction function runs. Afterwards, its methods raise :class:`RuntimeError`.
    """

    def __init__(self, client: Runner, attempt: _native.Attempt) -> None:
        super().__init__(client, attempt)
        self._coroutines = []
        self._tasks: set[asyncio.Task[Any]] = set()
        #: The reads that typed puts need before the commit. A put cannot await them.
        self._checks: list[Callable[[], Awaitable[None]]] = []

    def _use(self, *, is_read: bool = False) -> _native.Attempt:
        # A thread has no event loop.
        with contextlib.suppress(RuntimeError):
            if task := asyncio.current_task():
                self._tasks.add(task)
        return super()._use(is_read=is_read)

    def _caller(self) -> Callable[[], bool]:
        task = asyncio.current_task()
        return super()._caller() if task is None else task.done

    def _unnoticed_failures(self) -> list[asyncio.Task[Any]]:
        # asyncio has no public way to tell that an exception was never retrieved.
        return [task for task in self._tasks if getattr(task, "_log_traceback", False)]

    def _has_helper(self, origin: object, *, is_shared: bool) -> bool:
        """Whether a call or a helper is unfinished. So is a failed task until its exception has been retrieved."""
        return (
            any(inspect.getcoroutinestate(call) != inspect.CORO_CLOSED for call in self._coroutines)
            or bool(self._unnoticed_failures())
            or (is_shared and has_waiting_task(self, origin, has_late_reads=self._guard.has_late_reads))
            or (is_shared and has_waiting_thread(self))
        )

    async def _call(self, body: Callable[[AsyncTransaction], Awaitable[T]]) -> T:
        with running_function(self) as origin:
            references = sys.getrefcount(self)
            try:
                running = body(self)
                if not inspect.isawaitable(running):
                    raise TypeError(
                        "the function passed to AsyncKritaClient.transact() is not a coroutine function, so nothing "
                        "was written: define it with async def and without yield, or use KritaClient"
                    )
                result = await running
                self._guard.forbid_writes()
                self._check_result(result, "add the missing await")
                # This lets a new task make its first call, and a cancelled one end.
                await asyncio.sleep(0)
                # The search is slow, and can succeed only if something still refers to this transaction.
                is_shared = sys.getrefcount(self) > references
                for seconds in self._guard.drain(lambda: self._has_helper(origin, is_shared=is_shared)):
                    await asyncio.sleep(seconds)
                if is_shared:
                    self._check_contents(result)
            finally:
                self._guard.end()
        if not self._guard.was_used_late:
            for task in self._unnoticed_failures():
                task.result()
        self._guard.accept("await every call, and every helper, task and thread that was given the transaction")
        await asyncio.gather(*(check() for check in self._checks))
        return result
