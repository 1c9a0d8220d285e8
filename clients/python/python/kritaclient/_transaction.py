"""Optimistic transactions: writes are buffered, and committed atomically if nothing that was read has changed."""

from __future__ import annotations

import inspect
import random
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

from . import _calls
from ._scanned import Scanning, Seen, Wanted
from ._values import Bytes, Item, Value
from .errors import ConditionFailed, DeadlineExceeded

if TYPE_CHECKING:
    from ._asyncio import AsyncKritaClient
    from ._client import KritaClient

T = TypeVar("T")

#: Seconds before a transaction is run again: the first pause, and the longest.
_PAUSE_MIN = 0.001
_PAUSE_MAX = 0.1

#: So many runs read as they go; the next ones begin with what the one before has read, all of it as of one moment. A
#: report over busy keys comes to its end by that.
_RUNS_APART = 3

#: Seconds that a call is given at the least, while there are any.
_CALL_MIN = 0.001


class Draft:
    """The read set and the buffered writes of one attempt."""

    def __init__(self) -> None:
        self._reads: dict[bytes, Value | None] = {}
        self._changes: dict[bytes, Value | None] = {}
        self._scans: list[Seen] = []
        self._is_of_one_moment = False
        self._was_used = False
        #: The body has returned or raised, so further changes would never be committed.
        self._has_ended = False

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
        if refers_to_self or not self._was_used:
            if inspect.iscoroutine(result):
                # Otherwise Python would also warn that it was never awaited.
                result.close()
            raise TypeError(f"the function passed to transact() {problem}")

    def _use(self) -> None:
        """Precedes every read and write. Raises if the transaction has ended."""
        if self._has_ended:
            raise RuntimeError(
                "cannot use a transaction after the function passed to transact() has returned: "
                "do all reads and writes inside that function, and wait there for any threads or tasks that it starts"
            )
        self._was_used = True

    def _keys_to_read(self, keys: Iterable[Bytes]) -> tuple[list[bytes], list[bytes]]:
        """Returns all requested keys, and those that must be fetched from the cluster."""
        self._use()
        wanted = [_calls.data_of(key) for key in _calls.collection_of(keys, "keys")]
        return wanted, [key for key in wanted if not self.known(key)[0]]

    def known(self, key: bytes) -> tuple[bool, Value | None]:
        """Returns whether the key's value is already known to the transaction, and that value."""
        for seen in (self._changes, self._reads):
            if key in seen:
                return True, seen[key]
        for scan in self._scans:
            is_known, value = scan.known(key)
            if is_known:
                return True, value
        return False, None

    def was_read(self, keys: Iterable[bytes], found: Iterable[Value | None]) -> None:
        """Records reads. If concurrent reads of a key differ, the first is kept, and validated at commit."""
        # A read that was still in flight when the body returned is not validated at commit.
        self._use()
        for key, value in zip(keys, found, strict=True):
            self._reads.setdefault(key, value)
        self._is_of_one_moment = False

    def begin_with(self, keys: Iterable[bytes], found: Iterable[Value | None]) -> None:
        """Records the result of an atomic read, made before the body runs."""
        self._reads.update(zip(keys, found, strict=True))
        self._is_of_one_moment = True

    def read_keys(self) -> list[bytes]:
        """Returns the keys that were read."""
        return list(self._reads)

    def put(self, key: Bytes, value: Bytes) -> None:
        """Sets a key's value when the transaction commits."""
        self._use()
        self._changes[_calls.data_of(key)] = Value(_calls.data_of(value))

    def delete(self, key: Bytes) -> None:
        """Deletes a key when the transaction commits."""
        self._use()
        self._changes[_calls.data_of(key)] = None

    def _scan(self, wanted: Wanted) -> Scanning:
        self._use()
        return Scanning(wanted, self._changes)

    def _was_scanned(self, scanning: Scanning) -> list[Item]:
        self._use()
        items, seen = scanning.end()
        if seen.wanted.limit != 0:
            self._scans.append(seen)
        return items

    def forget_changes(self) -> None:
        """Discards the buffered writes and keeps the read set."""
        self._changes.clear()

    def _parts(self) -> _calls.NativeTransaction | None:
        """Returns the keys and ranges to validate and the writes, or ``None`` if one atomic read needs no commit."""
        if not self._changes and not self._scans and (len(self._reads) < 2 or self._is_of_one_moment):
            return None
        checks: list[tuple[Bytes, int]] = [
            (key, found.version if found is not None else 0) for key, found in self._reads.items()
        ]
        changes: list[_calls.NativeOperation] = [
            ("put", key, value, None, None) if value is not None else ("delete", key, b"", None, None)
            for key, value in self._changes.items()
        ]
        return checks, [scan.native() for scan in self._scans], changes


class Attempts:
    """The deadline and backoff shared by all attempts of a transaction."""

    def __init__(self, timeout: float) -> None:
        #: When this run began.
        self._began = time.monotonic()
        self._until = self._began + timeout
        self._pause = _PAUSE_MIN
        self._runs = 1
        #: Why there was another run.
        self.overtaken: ConditionFailed | None = None

    def left(self) -> float:
        """Returns the seconds until the deadline. Raises if it has passed."""
        left = self._until - time.monotonic()
        if left <= 0:
            raise DeadlineExceeded("the transaction timed out before it could commit: nothing was written")
        return max(left, _CALL_MIN)

    def reads_before(self) -> bool:
        """Whether the next attempt starts by atomically reading the previous attempt's keys."""
        return self._runs > _RUNS_APART

    def pause(self, failed: ConditionFailed) -> float:
        """Returns the backoff in seconds. Raises ``failed`` if there is no time for another attempt."""
        # Only to spread them.
        pause = self._pause * (0.5 + random.random())
        self._pause = min(2 * self._pause, _PAUSE_MAX)
        self._runs += 1
        self.overtaken = failed
        now = time.monotonic()
        # A run that time cuts short could leave its outcome unknown: it must have as long as the last one took.
        if now + pause + (now - self._began) > self._until:
            raise failed
        self._began = now + pause
        return pause


class Transaction(Draft):
    """One attempt of :meth:`kritaclient.KritaClient.transact`.

    It is valid only while the transaction function runs. Afterwards, its methods raise :class:`RuntimeError`.
    """

    def __init__(self, client: KritaClient, attempts: Attempts) -> None:
        super().__init__()
        self._client = client
        self._attempts = attempts

    def _run(self, body: Callable[[Transaction], T]) -> T:
        try:
            result = body(self)
        finally:
            self._has_ended = True
        self._check_result(result, "use a plain def, or AsyncKritaClient")
        return result

    def get(self, key: Bytes) -> Value | None:
        """Returns a key's value, including this transaction's own writes, or ``None`` if the key does not exist."""
        return self.get_many([key])[0]

    def get_many(self, keys: Iterable[Bytes]) -> list[Value | None]:
        """Like :meth:`get` for many keys, in few round trips."""
        wanted, missing = self._keys_to_read(keys)
        if missing:
            self.was_read(missing, self._client.get_many(missing, timeout=self._attempts.left()))
        return [self.known(key)[1] for key in wanted]

    def scan(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        keys_only: bool = False,
        limit: int | None = None,
    ) -> list[Item]:
        """Returns a range as a list in key order, including this transaction's own writes; at most 100,000 keys.

        The parameters are those of :meth:`kritaclient.KritaClient.scan`. If another client adds, changes or deletes a
        key in the range before the commit, the transaction runs again. With a ``limit``, only the range up to the last
        returned key is checked. A transaction that scans involves every shard in its commit.
        """
        scanning = self._scan(Wanted.of(prefix, start, end, keys_only, limit))
        left, limit = self._attempts.left, scanning.limit
        scan = self._client.scan(prefix, start=start, end=end, keys_only=keys_only, limit=limit, timeout=left())
        for item in scan:
            # Each page has the time that was left for the first.
            left()
            scanning.add(item)
        return self._was_scanned(scanning)


class AsyncTransaction(Draft):
    """One attempt of :meth:`kritaclient.AsyncKritaClient.transact`. Await its reads, but not ``put`` or ``delete``.

    It is valid only while the transaction function runs. Afterwards, its methods raise :class:`RuntimeError`.
    """

    def __init__(self, client: AsyncKritaClient, attempts: Attempts) -> None:
        super().__init__()
        self._client = client
        self._attempts = attempts

    async def _run(self, body: Callable[[AsyncTransaction], Awaitable[T]]) -> T:
        try:
            running = body(self)
            if not inspect.isawaitable(running):
                raise TypeError(
                    "the function passed to AsyncKritaClient.transact() is not a coroutine function, so nothing was "
                    "written: define it with async def and without yield, or use KritaClient"
                )
            result = await running
        finally:
            self._has_ended = True
        self._check_result(result, "add the missing await")
        return result

    async def get(self, key: Bytes) -> Value | None:
        """See :meth:`kritaclient.Transaction.get`."""
        return (await self.get_many([key]))[0]

    async def get_many(self, keys: Iterable[Bytes]) -> list[Value | None]:
        """See :meth:`kritaclient.Transaction.get_many`."""
        wanted, missing = self._keys_to_read(keys)
        if missing:
            self.was_read(missing, await self._client.get_many(missing, timeout=self._attempts.left()))
        return [self.known(key)[1] for key in wanted]

    async def scan(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        keys_only: bool = False,
        limit: int | None = None,
    ) -> list[Item]:
        """See :meth:`kritaclient.Transaction.scan`."""
        scanning = self._scan(Wanted.of(prefix, start, end, keys_only, limit))
        left, limit = self._attempts.left, scanning.limit
        scan = self._client.scan(prefix, start=start, end=end, keys_only=keys_only, limit=limit, timeout=left())
        async for item in scan:
            left()
            scanning.add(item)
        return self._was_scanned(scanning)
