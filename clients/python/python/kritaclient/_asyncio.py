"""The asyncio client. It has the same methods as the synchronous client, and never blocks the event loop."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import TypeVar

from . import _calls, _native
from ._transaction import AsyncTransaction, Attempts
from ._values import (
    Bytes,
    Consistency,
    Data,
    Item,
    MemberHealth,
    Operation,
    Read,
    Result,
    Secret,
    ShardVersion,
    Value,
)
from ._waiting import is_exiting
from .errors import ConditionFailed, DeadlineExceeded, KritaError, OutcomeUnknown, RequestError

T = TypeVar("T")

#: Seconds between polls for a result while the interpreter exits. Long enough that a daemon thread is rarely inside the
#: native module when the interpreter stops it.
_EXIT_POLL_INTERVAL = 0.05


class AsyncKritaClient:
    """The asyncio version of :class:`kritaclient.KritaClient`, with the same parameters. The first call connects.

    Tasks can share one client. If a task is cancelled during a write, the write may or may not be applied.
    """

    def __init__(
        self,
        host: str | None = None,
        port: int | None = None,
        cluster_name: str | None = None,
        *,
        profile: str | os.PathLike[str] | None = None,
        nodes: str | Iterable[str] = (),
        token: str | None = None,
        ca: _calls.Authority | None = None,
        insecure: bool = False,
        timeout: float | None = None,
    ) -> None:
        self._handle = _calls.handle(host, port, cluster_name, profile, nodes, token, ca, insecure, timeout)
        #: Where answers go: to which loop of which process, and how. One object, since several threads may change it.
        self._answers: tuple[asyncio.AbstractEventLoop, int, _native.Completions] | None = None

    async def __aenter__(self) -> AsyncKritaClient:
        await self._run(self._handle.connect())
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<AsyncKritaClient {self._handle.description}{' (closed)' if self._handle.is_closed else ''}>"

    def close(self) -> None:
        """Closes the connections once the calls in flight have finished. Later calls raise :class:`RuntimeError`."""
        self._handle.close()

    def _begin(self, call: _native.Call[T]) -> tuple[asyncio.Future[T], _native.Task]:
        """Starts a call whose result is delivered to the running loop. It runs until it finishes or is aborted."""
        loop, process = asyncio.get_running_loop(), os.getpid()
        answers = self._answers
        if answers is None or answers[0] is not loop or answers[1] != process:
            answers = self._answers = (loop, process, _native.Completions(loop.call_soon_threadsafe))
        future: asyncio.Future[T] = loop.create_future()
        if is_exiting():
            loop.call_later(_EXIT_POLL_INTERVAL, _poll, answers[2], future)
        return future, call.start(answers[2], future)

    async def _run(self, call: _native.Call[T]) -> T:
        future, task = self._begin(call)
        try:
            return await future
        except asyncio.CancelledError:
            task.abort()
            raise

    async def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        if_version: int | None = None,
        if_value: Bytes | None = None,
        timeout: float | None = None,
    ) -> int:
        """See :meth:`kritaclient.KritaClient.put`."""
        return await self._run(self._handle.put(key, value, if_version, if_value, timeout))

    async def get(
        self, key: Bytes, *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> Value | None:
        """See :meth:`kritaclient.KritaClient.get`."""
        return await self._run(self._handle.get(key, consistency, timeout))

    async def read(
        self, key: Bytes, *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> Read:
        """See :meth:`kritaclient.KritaClient.read`."""
        return Read(*await self._run(self._handle.read(key, consistency, timeout)))

    async def delete(
        self,
        key: Bytes,
        *,
        if_version: int | None = None,
        if_value: Bytes | None = None,
        timeout: float | None = None,
    ) -> bool:
        """See :meth:`kritaclient.KritaClient.delete`."""
        return await self._run(self._handle.delete(key, if_version, if_value, timeout))

    async def settle(self, error: OutcomeUnknown, *, timeout: float | None = None) -> bool:
        """Resolves an unknown outcome; see :meth:`kritaclient.KritaClient.settle`."""
        return await self._run(self._handle.settle(error.message, timeout))

    async def get_many(
        self,
        keys: Iterable[Bytes],
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> list[Value | None]:
        """See :meth:`kritaclient.KritaClient.get_many`."""
        distinct = _calls.Distinct(keys)
        found = await self._run(self._handle.get_many(distinct.keys, consistency, timeout))
        return _calls.all_or_raise(distinct.spread(found))

    async def get_together(self, keys: Iterable[Bytes], *, timeout: float | None = None) -> list[Value | None]:
        """See :meth:`kritaclient.KritaClient.get_together`."""
        distinct = _calls.Distinct(keys)
        return distinct.spread(await self._run(self._handle.get_together(distinct.keys, timeout)))

    async def put_many(self, pairs: _calls.Pairs, *, timeout: float | None = None) -> list[int]:
        """See :meth:`kritaclient.KritaClient.put_many`."""
        return _calls.all_or_raise(await self._run(self._handle.put_many(_calls.pairs_of(pairs), timeout)))

    async def batch(
        self, operations: Iterable[Operation], *, atomic: bool = False, timeout: float | None = None
    ) -> list[Result]:
        """See :meth:`kritaclient.KritaClient.batch`."""
        operations = _calls.operations_of(operations)
        natives = [operation._native() for operation in operations]
        if keys := _calls.keys_read(operations, atomic):
            return _calls.results_read(operations, await self._run(self._handle.get_together(keys, timeout)))
        if atomic:
            await self._run(self._handle.commit([], [], natives, timeout))
            return [Result(operation) for operation in operations]
        return _calls.results_of(operations, await self._run(self._handle.batch(natives, timeout)))

    async def transact(self, body: Callable[[AsyncTransaction], Awaitable[T]], *, timeout: float | None = None) -> T:
        """See :meth:`kritaclient.KritaClient.transact`. Here ``body`` must be an ``async def`` function."""
        attempts = Attempts(self._handle.timeout if timeout is None else timeout)
        try:
            return await self._transact(body, attempts)
        except DeadlineExceeded as late:
            if attempts.overtaken is None:
                raise
            raise attempts.overtaken from late

    async def _transact(self, body: Callable[[AsyncTransaction], Awaitable[T]], attempts: Attempts) -> T:
        keys: list[bytes] = []
        while True:
            transaction = AsyncTransaction(self, attempts)
            if keys and attempts.reads_before():
                # If that is too much for one answer, it goes on piece by piece.
                with suppress(RequestError):
                    transaction.begin_with(keys, await self.get_together(keys, timeout=attempts.left()))
            try:
                outcome = await transaction._run(body)
            except Exception as error:
                if isinstance(error, KritaError) and not isinstance(error, RequestError):
                    raise
                overtaken = await self._overtaken(transaction, attempts)
                if overtaken is None:
                    raise
                keys = transaction.read_keys()
                await asyncio.sleep(attempts.pause(overtaken))
                continue
            keys = transaction.read_keys()
            parts = transaction._parts()
            if parts is None:
                return outcome
            try:
                await self._run(self._handle.commit(*parts, attempts.left()))
            except ConditionFailed as failed:
                await asyncio.sleep(attempts.pause(failed))
            else:
                return outcome

    async def _overtaken(self, transaction: AsyncTransaction, attempts: Attempts) -> ConditionFailed | None:
        """See :meth:`kritaclient.KritaClient._overtaken`."""
        transaction.forget_changes()
        parts = transaction._parts()
        if parts is None:
            return None
        try:
            await self._run(self._handle.commit(*parts, attempts.left()))
        except ConditionFailed as failed:
            return failed
        except KritaError:
            return None
        return None

    def scan(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        keys_only: bool = False,
        limit: int | None = None,
        page_items: int = 0,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> AsyncScan:
        """See :meth:`kritaclient.KritaClient.scan`. Use it with ``async for``."""
        scan = self._handle.scan(
            prefix=prefix,
            start=start,
            end=end,
            keys_only=keys_only,
            limit=limit,
            page_items=page_items,
            consistency=consistency,
            timeout=timeout,
        )
        return AsyncScan(self, scan)

    def snapshot(self, prefix: Bytes | None = None, *, timeout: float | None = None) -> AsyncSnapshot:
        """See :meth:`kritaclient.KritaClient.snapshot`. Use it with ``async with``."""
        return AsyncSnapshot(self, self._handle.snapshot(prefix, timeout))

    def list_keys(self, prefix: Bytes = b"", *, limit: int | None = None) -> AsyncIterator[Data]:
        """See :meth:`kritaclient.KritaClient.list_keys`. Use it with ``async for``."""
        return _AsyncKeys(self.scan(prefix, keys_only=True, limit=limit))

    async def create_token(
        self,
        name: str | None = None,
        *,
        roles: Iterable[str] = (),
        read: Iterable[Bytes] = (),
        write: Iterable[Bytes] = (),
        admin: Iterable[Bytes] = (),
        monitor: bool = False,
        lifetime: float | None = None,
    ) -> Secret:
        """See :meth:`kritaclient.KritaClient.create_token`."""
        name, rights = _calls.token_of(name, roles, read, write, admin)
        return Secret(await self._run(self._handle.create_token(name, *rights, monitor, lifetime)), name)

    async def rotate_token(self, name: str, *, keep: float = 0.0) -> Secret:
        """See :meth:`kritaclient.KritaClient.rotate_token`."""
        return Secret(await self._run(self._handle.rotate_token(name, keep)), name)

    async def revoke_token(self, name: str) -> None:
        """See :meth:`kritaclient.KritaClient.revoke_token`."""
        await self._run(self._handle.revoke_token(name))

    async def health(self) -> Sequence[MemberHealth]:
        """See :meth:`kritaclient.KritaClient.health`."""
        return _calls.members_of(await self._run(self._handle.health()))


class AsyncSnapshot:
    """A consistent, read-only view of all shards; see :meth:`kritaclient.KritaClient.snapshot`."""

    def __init__(self, client: AsyncKritaClient, snapshot: _native.Snapshot) -> None:
        self._client = client
        self._snapshot = snapshot

    async def __aenter__(self) -> AsyncSnapshot:
        await self._client._run(self._snapshot.begin())
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._snapshot.end()

    async def get(self, key: Bytes, *, timeout: float | None = None) -> Value | None:
        """See :meth:`kritaclient.Snapshot.get`."""
        return await self._client._run(self._snapshot.get(key, timeout))

    async def get_many(self, keys: Iterable[Bytes], *, timeout: float | None = None) -> list[Value | None]:
        """See :meth:`kritaclient.Snapshot.get_many`."""
        distinct = _calls.Distinct(keys)
        found = await self._client._run(self._snapshot.get_many(distinct.keys, timeout))
        return _calls.all_or_raise(distinct.spread(found))

    def scan(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        keys_only: bool = False,
        limit: int | None = None,
        page_items: int = 0,
        timeout: float | None = None,
    ) -> AsyncScan:
        """See :meth:`kritaclient.Snapshot.scan`. Use it with ``async for``."""
        scan = self._snapshot.scan(
            prefix=prefix,
            start=start,
            end=end,
            keys_only=keys_only,
            limit=limit,
            page_items=page_items,
            timeout=timeout,
        )
        return AsyncScan(self._client, scan)


class AsyncScan(AsyncIterator[Item]):
    """An async iterator over the items of a scan. Cancelling a wait for the next item loses no items."""

    def __init__(self, client: AsyncKritaClient, scan: _native.Scan) -> None:
        self._client = client
        self._scan = scan
        self._fetched: deque[tuple[bytes, bytes, int]] = deque()
        #: What fetches the next items, also if nobody waits for it any more.
        self._step: tuple[asyncio.Future[list[tuple[bytes, bytes, int]]], _native.Task] | None = None

    def __del__(self) -> None:
        if self._step is not None:
            self._step[1].abort()

    def __aiter__(self) -> AsyncScan:
        return self

    async def __anext__(self) -> Item:
        while not self._fetched:
            if self._step is None:
                self._step = self._client._begin(self._scan.step())
                self._step[0].add_done_callback(_hear)
            step = self._step
            await _ended(step[0])
            # Another task may have waited as well, and taken them.
            if self._step is step:
                self._step = None
                items = step[0].result()
                if not items:
                    raise StopAsyncIteration
                self._fetched.extend(items)
        return _calls.item_of(self._fetched.popleft())

    @property
    def versions(self) -> dict[int, ShardVersion]:
        """See :attr:`kritaclient.Scan.versions`."""
        return _calls.versions_of(self._scan)


def _poll(completions: _native.Completions, future: asyncio.Future[T]) -> None:
    """Delivers results until ``future`` is done. Daemon threads and exit handlers still make calls during exit."""
    completions.deliver()
    if not future.done():
        future.get_loop().call_later(_EXIT_POLL_INTERVAL, _poll, completions, future)


def _hear(future: asyncio.Future[T]) -> None:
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
