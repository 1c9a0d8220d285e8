"""Applies a call once for each idempotency key of the application.

The call's transaction also creates a marker, which is an ordinary key with a TTL. All clients write the same markers;
the Rust client's ``transaction/idempotency.rs`` explains the design.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import TypeVar

from . import _native
from ._running import Runner, blocking
from ._values import Bytes, Duration, Operation, Put, Value
from .errors import AlreadyApplied, KritaError, OutcomeUnknown, RequestError, UnavailableError

T = TypeVar("T")

_KEY_BYTES_MAX = 255


@dataclass(frozen=True)
class IdempotencyKey:
    """An ``idempotency_key`` with options. A plain string has the defaults."""

    #: The application's name for one operation, such as a payment's ID: 1 to 255 bytes.
    key: str
    _: KW_ONLY
    #: Where the key is stored. The token must be allowed to read and write this prefix.
    prefix: str = "~idempotency/"
    #: For how long after the commit the key is remembered.
    ttl: Duration = 24 * 3600


class Marker:
    """The marker of one call. ``_api`` explains how both APIs share its coroutines."""

    def __init__(
        self, client: Runner, handle: _native.Handle, key: str | IdempotencyKey, timeout: float | None
    ) -> None:
        self._options = key if isinstance(key, IdempotencyKey) else IdempotencyKey(key)
        if not isinstance(self._options.key, str):
            raise TypeError(f"an idempotency key must be str, not {type(self._options.key).__name__}")
        if not 0 < len(self._options.key.encode()) <= _KEY_BYTES_MAX:
            raise RequestError(f"an idempotency key must have 1 to {_KEY_BYTES_MAX} bytes")
        self._key = self._options.prefix + self._options.key
        self._run = client._run
        self._handle = handle
        self._timeout = timeout
        self._applied: AlreadyApplied | None = None

    async def read(self) -> Value | None:
        """Reads the marker. Unlike a plain read, an atomic one never falls back to a stale replica."""
        return (await self._run(self._handle.get_together([self._key], self._timeout)))[0]

    async def mark(self, attempt: _native.Attempt) -> None:
        """Buffers the marker, or raises if it exists."""
        if (await self._run(attempt.get_many([self._key], False)))[0] is not None:
            raise self._already_applied()
        attempt.put(self._key, "1", None, None, (self._options.ttl, False, None))

    async def raise_if_applied(self, error: Exception) -> None:
        """Replaces a failure if another call with the key has committed, because that call may be its cause."""
        if error is self._applied or isinstance(error, (OutcomeUnknown, UnavailableError)):
            return
        if await self.read() is not None:
            raise self._already_applied() from error
        if isinstance(error, AlreadyApplied):
            # The caller would take the transaction for done.
            message = f"cannot commit: the function must handle this error of an inner call: {error}"
            raise RequestError(message) from error

    mark_blocking = blocking(mark)
    raise_if_applied_blocking = blocking(raise_if_applied)

    async def put(self, write: Callable[[_native.Attempt], None]) -> int:
        """Commits a put, and returns its version."""
        await self.write(write)
        return await self.version()

    async def commit(self, operations: Sequence[Operation]) -> None:
        """Commits an atomic batch. The marker comes last, so that errors keep the positions of the operations."""
        writes: list[Operation] = [*operations, Put(self._key, "1", if_version=0, ttl=self._options.ttl)]
        try:
            await self._run(self._handle.commit([write._native() for write in writes], self._timeout))
        except KritaError as error:
            await self.raise_if_applied(error)
            raise

    async def write(self, write: Callable[[_native.Attempt], T]) -> T:
        """Commits what ``write`` buffers, and returns its result."""

        async def body(attempt: _native.Attempt) -> T:
            return write(attempt)

        return await self._transact(body)

    async def version(self) -> int:
        """Returns the version of the commit, which all its writes share, or 0 if it cannot be read."""
        try:
            marker = await self.read()
        except KritaError:
            return 0
        return 0 if marker is None else marker.version

    async def delete(self, key: Bytes, if_version: int | None, if_value: Bytes | None) -> bool:
        """Commits a delete, and returns whether the key existed."""

        async def body(attempt: _native.Attempt) -> bool:
            [value] = await self._run(attempt.get_many([key], False))
            attempt.delete(key, if_version, if_value)
            return value is not None

        return await self._transact(body)

    async def add(self, key: Bytes, delta: int, at_least: int | None, at_most: int | None, ttl: Duration | None) -> int:
        """Commits an add, and returns the sum."""

        async def body(attempt: _native.Attempt) -> int:
            attempt.add(key, delta, at_least, at_most, ttl)
            [total] = await self._run(attempt.get_many([key], False))
            assert total is not None, "a transaction reads its own add"
            return int(total)

        return await self._transact(body)

    async def _transact(self, body: Callable[[_native.Attempt], Awaitable[T]]) -> T:
        attempt: _native.Attempt | None = self._handle.begin_transaction(self._timeout, None)
        try:
            while attempt is not None:
                current = attempt
                try:
                    await self.mark(current)
                    result = await body(current)
                except KritaError:
                    attempt = await self._run(current.finish(failed=True))
                    if attempt is None:
                        raise
                else:
                    attempt = await self._run(current.finish(failed=False))
                finally:
                    current.abort()
        except KritaError as error:
            await self.raise_if_applied(error)
            raise
        return result

    def _already_applied(self) -> AlreadyApplied:
        self._applied = AlreadyApplied(f"a call with the idempotency key {self._options.key!r} has already committed")
        return self._applied
