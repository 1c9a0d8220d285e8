"""Applies a call once for each idempotency key of the application.

The call's commit includes the operation ``once``, with which the node stores a marker and recognizes a repeat.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any, TypeVar, cast

from . import _json, _native
from ._running import Runner, blocking
from ._values import Add, Delete, Duration, Operation, Value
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


@dataclass(frozen=True)
class _BoundKey(IdempotencyKey):
    """A key whose request differs from the write that carries it out."""

    writes: Sequence[Operation] = ()


def bound(key: str | IdempotencyKey, operation: Operation) -> IdempotencyKey:
    """Makes the key stand for ``operation``, whichever write it is passed to."""
    options = vars(key) if isinstance(key, IdempotencyKey) else {"key": key}
    return _BoundKey(**options, writes=[operation])


class Marker:
    """The marker of one call. ``_api`` explains how both APIs share its coroutines."""

    def __init__(
        self, client: Runner, handle: _native.Handle, key: str | IdempotencyKey, timeout: float | None
    ) -> None:
        options = key if isinstance(key, IdempotencyKey) else IdempotencyKey(key)
        if not isinstance(options.key, str):
            raise TypeError(f"an idempotency key must be str, not {type(options.key).__name__}")
        if not 0 < len(options.key.encode()) <= _KEY_BYTES_MAX or not options.prefix:
            raise RequestError(f"an idempotency key must have 1 to {_KEY_BYTES_MAX} bytes, and a prefix")
        self._key = options.prefix + options.key
        self._ttl = options.ttl
        self._run = client._run
        self._handle = handle
        self._timeout = timeout
        self._request = b""
        self._writes = key.writes if isinstance(key, _BoundKey) else ()
        self._returns_result = False

    @classmethod
    def of_transaction(
        cls,
        client: Runner,
        handle: _native.Handle,
        key: str | IdempotencyKey | None,
        request: object,
        timeout: float | None,
    ) -> Marker | None:
        """Returns the marker of ``transact``, which stores the result if the call names its request."""
        if key is None:
            if request is not None:
                raise TypeError("request of transact() requires an idempotency_key")
            return None
        marker = cls(client, handle, key, timeout)
        marker._request = b"{}" if request is None else _json.dumps(request)
        marker._returns_result = request is not None
        return marker

    def _arguments(self) -> tuple[Any, ...]:
        return (self._key, self._ttl, self._request, [write._native() for write in self._writes])

    async def read(self) -> Value | None:
        """Reads the marker. Unlike a plain read, an atomic one never falls back to a stale replica."""
        return (await self._run(self._handle.get_together([self._key], self._timeout)))[0]

    async def find(self) -> list[Any]:
        """Returns the result of the same request, or an empty list if the key is unused. Otherwise it raises."""
        try:
            await self._run(self._handle.commit_once(self._arguments(), None, self._timeout))
        except AlreadyApplied as repeat:
            if self._returns_result and repeat.result_json is not None:
                return [_json.loads(repeat.result_json.encode())]
            raise
        return []

    def store(self, attempt: _native.Attempt, result: T) -> T:
        """Adds the marker to the commit. The first call returns the result decoded too, as a repeat does."""
        text = _json.dumps(result) if self._returns_result or self._writes else b""
        attempt.mark(self._arguments(), text)
        return cast(T, _json.loads(text)) if self._returns_result else result

    async def recover(self, error: Exception) -> Any:  # noqa: ANN401
        """Raises ``error``, unless another call with the key has committed, because that call may be its cause."""
        if not isinstance(error, (OutcomeUnknown, UnavailableError)) and (found := await self.find()):
            return found[0]
        if isinstance(error, AlreadyApplied):
            # The caller would take the transaction for done.
            message = f"cannot commit: the function must handle this error of an inner call: {error}"
            raise RequestError(message) from error
        raise error

    find_blocking = blocking(find)
    recover_blocking = blocking(recover)

    async def commit(self, operations: Sequence[Operation]) -> None:
        """Commits an atomic batch."""
        await self._run(self._handle.commit_once(self._arguments(), [it._native() for it in operations], self._timeout))

    async def write(self, operation: Operation) -> int:
        """Commits one write. Returns the version of the commit, which the marker shares, or 0 if it cannot be read."""
        await self.commit([operation])
        try:
            marker = await self.read()
        except KritaError:
            return 0
        return 0 if marker is None else marker.version

    async def delete(self, delete: Delete) -> bool:
        """Commits a delete, and returns whether the key existed."""

        async def body(attempt: _native.Attempt) -> bool:
            [value] = await self._run(attempt.get_many([delete.key], False))
            attempt.delete(delete.key, delete.if_version, delete.if_value)
            return value is not None

        self._writes = [delete]
        return await self.transact(body)

    async def add(self, add: Add) -> int:
        """Commits an add, and returns the sum."""

        async def body(attempt: _native.Attempt) -> int:
            attempt.add(add.key, add.delta, add.at_least, add.at_most, add.ttl)
            [total] = await self._run(attempt.get_many([add.key], False))
            assert total is not None, "a transaction reads its own add"
            return int(total)

        self._writes = [add]
        return await self.transact(body)

    async def transact(self, body: Callable[[_native.Attempt], Awaitable[T]]) -> T:
        """Commits what ``body`` buffers. A body that reads stands for ``_writes``, and can fail without a commit."""
        attempt: _native.Attempt | None = self._handle.begin_transaction(self._timeout, None)
        try:
            while attempt is not None:
                current = attempt
                try:
                    result = self.store(current, await body(current))
                except KritaError:
                    attempt = await self._run(current.finish(failed=True))
                    if attempt is None:
                        raise
                else:
                    attempt = await self._run(current.finish(failed=False))
                finally:
                    current.abort()
        except KritaError as error:
            if self._writes:
                await self.recover(error)
            raise
        return result
