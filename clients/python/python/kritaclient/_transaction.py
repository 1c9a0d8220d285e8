"""Transactions: what was read and changed becomes one change over all shards, at one moment, or none."""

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
    """What a transaction has read, and what it will change."""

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
        """Whether the transaction need not ask for the key, and what it sees there."""
        for seen in (self._changes, self._reads):
            if key in seen:
                return True, seen[key]
        for scan in self._scans:
            is_known, value = scan.known(key)
            if is_known:
                return True, value
        return False, None

    def was_read(self, keys: Iterable[bytes], found: Iterable[Value | None]) -> None:
        """Notes what was there. Of two reads side by side the first counts: all see the same, and that is checked."""
        # A read that was still in flight when the body returned is not validated at commit.
        self._use()
        for key, value in zip(keys, found, strict=True):
            self._reads.setdefault(key, value)
        self._is_of_one_moment = False

    def begin_with(self, keys: Iterable[bytes], found: Iterable[Value | None]) -> None:
        """Notes what was there at one moment, before anything else is read."""
        self._reads.update(zip(keys, found, strict=True))
        self._is_of_one_moment = True

    def read_keys(self) -> list[bytes]:
        """What was read."""
        return list(self._reads)

    def put(self, key: Bytes, value: Bytes) -> None:
        """Sets a key's value, if the transaction is applied."""
        self._use()
        self._changes[_calls.data_of(key)] = Value(_calls.data_of(value))

    def delete(self, key: Bytes) -> None:
        """Removes a key, if the transaction is applied."""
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
        """Leaves only what was read."""
        self._changes.clear()

    def _parts(self) -> _calls.NativeTransaction | None:
        """What must still be so, of keys and of ranges, and what changes; ``None`` if one read is the whole of it."""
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
    """How long a transaction may take, in which it is run again because others were faster."""

    def __init__(self, timeout: float) -> None:
        #: When this run began.
        self._began = time.monotonic()
        self._until = self._began + timeout
        self._pause = _PAUSE_MIN
        self._runs = 1
        #: Why there was another run.
        self.overtaken: ConditionFailed | None = None

    def left(self) -> float:
        """Seconds that are left for whatever comes next; raises if there are none."""
        left = self._until - time.monotonic()
        if left <= 0:
            raise DeadlineExceeded("the transaction's time was up before it was applied: nothing was changed")
        return max(left, _CALL_MIN)

    def reads_before(self) -> bool:
        """Whether the next run begins with what the last one has read."""
        return self._runs > _RUNS_APART

    def pause(self, failed: ConditionFailed) -> float:
        """Seconds to wait before the next run; raises what failed if there is no time for it."""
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
    """One run of :meth:`kritaclient.KritaClient.transact`."""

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
        """The key's value, with the changes that this transaction has made; ``None`` if it is absent."""
        return self.get_many([key])[0]

    def get_many(self, keys: Iterable[Bytes]) -> list[Value | None]:
        """The same for many keys, in few round trips."""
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
        """Keys and values in order, as :meth:`kritaclient.KritaClient.scan` gives them, with the changes that this
        transaction has made; all at once, so at most 100,000.

        If anybody adds, changes or removes a key there before the transaction is applied, it runs again. With a
        ``limit``, that holds as far as the last key returned. The transaction then has every shard take part.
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
    """One run of :meth:`kritaclient.AsyncKritaClient.transact`."""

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
