"""Typed patches, which check that their codec can decode the result. The servers do not know the codec's type.

A patch is *independent* if the type checks each patched member on its own, the patch need not store a null, and
it increments only top-level members that can hold any sum.

- An independent patch that is a valid value by itself keeps every valid value valid. The client just sends it. It
  also sends one that has only increments, unless it may create the key.
- For any other patch, the client reads the key, applies the patch, decodes the result, and writes it on the condition
  that the key is unchanged.
- On a contended key that could starve. So after a few conflicts, the client sends an independent patch as it is, unless
  it merges into a nested object: if another client removed that object, the patch would leave an incomplete one.
"""

from __future__ import annotations

import math
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from . import _hints, _json, _native
from ._codecs import Json
from ._idempotency import Marker, bound
from ._increments import Increment, split_patch
from ._options import check_arguments, given
from ._records import BufferedPatchOptions, Namespace, PatchOptions
from ._running import blocking
from ._values import Bytes, Data, Patch, Value
from .errors import ConditionFailed, Contention, DeadlineExceeded, OutOfBounds, RequestError, WriteConditionFailed

if TYPE_CHECKING:
    from ._asyncio import AsyncKritaClient
    from ._client import KritaClient

T = TypeVar("T")

_ATTEMPTS_MAX = 1000

#: After this many conflicts, the servers apply an independent patch.
_INDEPENDENT_CONFLICTS_MAX = 2

#: The longest pause between attempts, in seconds.
_PAUSE_MAX = 2.0


async def apply(
    client: KritaClient | AsyncKritaClient,
    namespace: Namespace[Any],
    key: Bytes,
    patch: Mapping[str, object],
    options: PatchOptions,
    sleep: Callable[[float], object],
) -> int:
    """Patches a key outside a transaction, and returns its version. With a blocking client, it never suspends."""
    stored = namespace.key(key)
    check_arguments("patch", options.items())
    attempts = Attempts(namespace, stored, patch, options)
    if (once := options.get("idempotency_key")) is not None:
        once = bound(once, attempts.operation(patch))
    write = given(**expiry(options), idempotency_key=once)
    while attempts.must_read:
        current: Value | None = await _result(client.get(stored, timeout=attempts.timeout()))
        try:
            version = attempts.version_of(current)
            value = patched(namespace, stored, current, patch)
        except Exception as error:
            if once is not None:
                await Marker(client, client._handle, once, attempts.timeout()).recover(error)
            raise
        try:
            return await _result(client.put(stored, value, if_version=version, timeout=attempts.timeout(), **write))
        except ConditionFailed as conflict:
            await _result(sleep(attempts.record_conflict(conflict)))
    return await _result(client.patch(stored, patch, **attempts.options() | given(idempotency_key=once)))


apply_blocking = blocking(apply)


async def _result(returned: Awaitable[T] | T) -> T:
    return await returned if isinstance(returned, Awaitable) else returned


def patched(namespace: Namespace[Any], key: bytes, current: Value | None, patch: Mapping[str, object]) -> bytes:
    """Returns what the patch makes of a stored value. Raises if the codec cannot decode that."""
    text, increments = split_patch(patch)
    # A merge patch cannot store null, so a unique string takes its place during the merge.
    marker = secrets.token_hex(16)
    if isinstance(namespace.codec, Json):
        members = _json.loads(text)
        if _hints.mark_nulls(namespace.codec._kind, members, marker):
            text = _json.dumps(members)
    merged = _native.merge_patch(key, current, (text, increments)).replace(_json.dumps(marker), b"null")
    return namespace.checked(key, merged)


def has_increments(patch: Mapping[str, object]) -> bool:
    """Whether a patch increments a field."""
    return bool(split_patch(patch)[1])


def expiry(options: BufferedPatchOptions) -> dict[str, Any]:
    """Returns the arguments with which a put sets the deadline like a patch with these options."""
    ttl = options.get("ttl")
    return {"keep_ttl": True} if ttl is None else {"ttl": ttl}


def check_buffered(key: bytes, current: Value | None, options: BufferedPatchOptions) -> None:
    """Raises if a patch in a transaction has an unknown option, or must find its key and does not."""
    if unknown := options.keys() - {"create", "if_exists", "ttl"}:
        raise TypeError(f"patch() got an unexpected keyword argument {min(unknown)!r}")
    if current is None and _requires_key(options):
        raise WriteConditionFailed(f"cannot patch {Data(key)}: the key does not exist", key=Data(key))


def _requires_key(options: Mapping[str, Any]) -> bool:
    return bool(options.get("if_exists") or not options.get("create")) and options.get("if_version") != 0


def _is_independent(namespace: Namespace[Any], patch: Mapping[str, object]) -> bool:
    if type(namespace.codec) is not Json:
        return False
    text, increments = split_patch(patch)
    kind, members = namespace.codec._kind, _json.loads(text)
    for (name, *_), *_ in increments:
        increment = patch[name]
        if not isinstance(increment, Increment) or not _hints.takes_any_sum(kind, name, increment.delta):
            return False
    return _hints.has_independent_members(kind, members) and not _hints.mark_nulls(kind, members, "")


def _is_complete(namespace: Namespace[Any], key: bytes, patch: Mapping[str, object]) -> bool:
    """Whether the patch makes a valid value of a missing key."""
    try:
        patched(namespace, key, None, patch)
    except (RequestError, OutOfBounds):
        return False
    return True


class Attempts:
    """The attempts of one patch outside a transaction."""

    def __init__(
        self, namespace: Namespace[Any], key: bytes, patch: Mapping[str, object], options: PatchOptions
    ) -> None:
        if unknown := options.keys() - {"if_value", *PatchOptions.__annotations__}:
            raise TypeError(f"patch() got an unexpected keyword argument {min(unknown)!r}")
        self._key = Data(key)
        self._options: Mapping[str, Any] = options
        self._started = time.monotonic()
        self._attempt_started = self._started
        self._conflicts = 0
        is_independent = _is_independent(namespace, patch)
        members = _json.loads(split_patch(patch)[0]).values() if is_independent else ()
        self._may_send = is_independent and not any(isinstance(member, dict) for member in members)
        only_increments = has_increments(patch) and all(isinstance(member, Increment) for member in patch.values())
        stays_valid = only_increments and _requires_key(options)
        #: Whether the next attempt reads and writes conditionally. If not, it sends the patch.
        self.must_read = not (is_independent and (stays_valid or _is_complete(namespace, key, patch)))

    def operation(self, patch: Mapping[str, object]) -> Patch:
        """Returns the patch as the caller has asked for it."""
        options = {name: it for name, it in self._options.items() if name not in ("timeout", "idempotency_key")}
        return Patch(self._key, patch, **options)

    def options(self) -> dict[str, Any]:
        """Returns the options for sending the patch."""
        # After a conflict, the patch alone may be an incomplete value.
        return {**self._options, "timeout": self.timeout(), "create": False} if self._conflicts else dict(self._options)

    def timeout(self) -> float | None:
        """Returns the timeout of the next request."""
        timeout: float | None = self._options.get("timeout")
        if timeout is None or not timeout > 0:
            # The request rejects an invalid timeout.
            return timeout
        remaining = timeout - (time.monotonic() - self._started)
        if remaining <= 0:
            raise DeadlineExceeded(f"cannot patch {self._key}: the timeout has passed")
        return remaining

    def version_of(self, current: Value | None) -> int:
        """Returns the version that the write must find. Raises if the caller's own condition does not hold."""
        version = 0 if current is None else current.version
        if_version, if_value = self._options.get("if_version"), self._options.get("if_value")
        is_missing = current is None and _requires_key(self._options)
        if is_missing or if_version not in (None, version) or (if_value is not None and current != if_value):
            message = f"the condition does not hold: {self._key} has version {version}"
            raise ConditionFailed(message, current_version=version)
        return version

    def record_conflict(self, conflict: ConditionFailed) -> float:
        """Records that another client has changed the key. Returns the seconds to wait before the next attempt."""
        if isinstance(conflict, Contention):
            # The write has used up its timeout. Callers take a ConditionFailed of a patch for a missing key.
            raise DeadlineExceeded(f"cannot patch {self._key}: {conflict}") from conflict
        self._conflicts += 1
        if self._may_send:
            self.must_read = self._conflicts < _INDEPENDENT_CONFLICTS_MAX or not conflict.current_version
            return 0
        if self._conflicts == _ATTEMPTS_MAX:
            raise DeadlineExceeded(f"cannot patch {self._key}: it changed during each of {_ATTEMPTS_MAX} attempts")
        now = time.monotonic()
        # Attempts collide if they overlap, so the pause is a multiple of their duration.
        longest = min(_PAUSE_MAX, (now - self._attempt_started) * 2 ** min(self._conflicts, 6))
        pause = random.uniform(0, min(longest, (self.timeout() or math.inf) / 2))
        self._attempt_started = now + pause
        return pause
