"""Applies a call once for each idempotency key of the application.

The call's transaction also creates a marker, which is an ordinary key with a TTL. All clients write the same markers;
the Rust client's ``transaction/idempotency.rs`` explains the design.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Any, TypeVar, cast

from . import _json, _native
from ._running import Runner, blocking
from ._values import Bytes, Duration, Operation, Put, Value
from .errors import AlreadyApplied, KeyReused, KritaError, OutcomeUnknown, RequestError, UnavailableError

if TYPE_CHECKING:
    from ._jobs import JobArguments

T = TypeVar("T")

_KEY_BYTES_MAX = 255
_RESULT_BYTES_MAX = 64 << 10

#: The marker of release 0.4.0 and earlier, which matches every request.
_NO_DIGEST = b"1"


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

    digest: str = ""


def digest_of(*operations: Operation, queue: str = "", jobs: Sequence[JobArguments] = ()) -> str:
    """Returns the digest of writes, and of jobs for ``queue``."""
    return _native.digest_of_writes([operation._native() for operation in operations], queue, jobs)


def bound(key: str | IdempotencyKey, operation: Operation) -> IdempotencyKey:
    """Makes the key stand for ``operation``, whichever write it is passed to."""
    options = vars(key) if isinstance(key, IdempotencyKey) else {"key": key}
    return _BoundKey(**options, digest=digest_of(operation))


class Marker:
    """The marker of one call. ``_api`` explains how both APIs share its coroutines."""

    def __init__(
        self, client: Runner, handle: _native.Handle, key: str | IdempotencyKey, timeout: float | None, digest: str = ""
    ) -> None:
        self._options = key if isinstance(key, IdempotencyKey) else IdempotencyKey(key)
        if not isinstance(self._options.key, str):
            raise TypeError(f"an idempotency key must be str, not {type(self._options.key).__name__}")
        if not 0 < len(self._options.key.encode()) <= _KEY_BYTES_MAX or not self._options.prefix:
            raise RequestError(f"an idempotency key must have 1 to {_KEY_BYTES_MAX} bytes, and a prefix")
        self._key = self._options.prefix + self._options.key
        self._run = client._run
        self._handle = handle
        self._timeout = timeout
        self._digest = (key.digest if isinstance(key, _BoundKey) else digest).encode()
        self._stores_result = False
        self._found: Value | None = None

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
        text = b"" if request is None else _json.dumps(request)
        marker = cls(client, handle, key, timeout, _native.digest_of_request(text))
        marker._stores_result = request is not None
        return marker

    async def read(self) -> Value | None:
        """Reads the marker. Unlike a plain read, an atomic one never falls back to a stale replica."""
        return (await self._run(self._handle.get_together([self._key], self._timeout)))[0]

    async def mark(self, attempt: _native.Attempt) -> None:
        """Buffers the marker. If it exists, raises an error for :meth:`recover`."""
        [self._found] = await self._run(attempt.get_many([self._key], False))
        if self._found is not None:
            raise AlreadyApplied()
        attempt.put(self._key, self._digest, None, None, (self._options.ttl, False, None))

    def store(self, attempt: _native.Attempt, result: T) -> T:
        """Adds the result to the marker. The first call returns it decoded too, so that a repeat cannot differ."""
        if not self._stores_result:
            return result
        text = _json.dumps(result)
        if len(text) > _RESULT_BYTES_MAX:
            raise RequestError("the result of a request must have at most 64 KiB as JSON")
        attempt.put(self._key, self._digest + b" " + text, None, None, (self._options.ttl, False, None))
        return cast(T, _json.loads(text))

    async def recover(self, error: Exception) -> Any:  # noqa: ANN401
        """Raises ``error``, unless another call with the key has committed, because that call may be its cause.

        It returns only a stored result, and only a transaction with a request can have one.
        """
        found = self._found
        if found is None and not isinstance(error, (OutcomeUnknown, UnavailableError)):
            found = await self.read()
        if found is None:
            if isinstance(error, AlreadyApplied):
                # The caller would take the transaction for done.
                message = f"cannot commit: the function must handle this error of an inner call: {error}"
                raise RequestError(message) from error
            raise error
        digest, _, result = bytes(found).partition(b" ")
        if digest not in (self._digest, _NO_DIGEST):
            raise KeyReused(f"the idempotency key {self._options.key!r} was used for a different request") from None
        if not result:
            raise AlreadyApplied(f"a call with the idempotency key {self._options.key!r} has committed") from None
        return _json.loads(result)

    mark_blocking = blocking(mark)
    recover_blocking = blocking(recover)

    async def put(self, write: Callable[[_native.Attempt], None]) -> int:
        """Commits a put, and returns its version."""
        await self.write(write)
        return await self.version()

    async def commit(self, operations: Sequence[Operation]) -> None:
        """Commits an atomic batch. The marker comes last, so that errors keep the positions of the operations."""
        self._digest = digest_of(*operations).encode()
        writes: list[Operation] = [*operations, Put(self._key, self._digest, if_version=0, ttl=self._options.ttl)]
        try:
            await self._run(self._handle.commit([write._native() for write in writes], self._timeout))
        except KritaError as error:
            await self.recover(error)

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
            await self.recover(error)
        return result
