"""The results, keys and options that the blocking and asyncio versions of :class:`kritaclient.Typed` share."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, Literal, TypedDict, TypeVar, cast

from . import _calls
from ._aggregates import Fields
from ._changes import Change, WatchPage
from ._codecs import Codec, Json
from ._fidelity import differences, unknown_members
from ._filters import Field, Where
from ._idempotency import IdempotencyKey
from ._native import is_queue_key
from ._values import Bytes, Consistency, Data, Duration, Item, Timestamp, Value
from .errors import DecodeError, RequestError

T = TypeVar("T")


@dataclass(frozen=True)
class Record(Generic[T]):
    """A key with its decoded value."""

    #: The key, without the prefix.
    key: Data
    value: T
    #: The key's version, for use with ``if_version``.
    version: int
    #: The seconds that were left when the key was read, or ``None`` if it does not expire.
    expires_in: float | None = None


#: The names of the types that have ignored a stored member. Only their puts read the stored value first.
_OUTDATED: set[str] = set()


def decodable(codec: Codec[Any], data: bytes, subject: object, *written: object) -> bytes:
    """Returns ``data``, or raises an error that names ``subject`` unless the codec decodes it to ``written``."""
    try:
        read = codec.decode(Value(data))
    except NotImplementedError:
        # The codec only writes.
        return data
    except Exception as error:
        reason = error.message if isinstance(error, DecodeError) else repr(error)
        raise RequestError(f"cannot write {subject}, because it could not be read back: {reason}") from error
    for value in written:
        for reason in differences(value, read, codec._kind if isinstance(codec, Json) else Any):
            raise RequestError(f"cannot write {subject}, because it could not be read back: {reason}")
    return data


class Namespace(Generic[T]):
    """A prefix and the codec of its values."""

    def __init__(self, prefix: Bytes, codec: Codec[T], unknown: dict[Bytes, str] | None = None) -> None:
        if isinstance(codec, type) or not (hasattr(codec, "encode") and hasattr(codec, "decode")):
            raise TypeError(f"codec must be an object with encode and decode, such as Json(Account), not {codec!r}")
        self.prefix = _calls.data_of(prefix)
        self.codec = codec
        #: For each stored key that a transaction has read or deleted: a member that its type lacks, or "".
        self._unknown = unknown

    def recording(self, unknown: dict[Bytes, str]) -> Namespace[T]:
        """Returns a copy that refuses to encode the value of a key whose read has ignored a member."""
        return Namespace(self.prefix, self.codec, unknown)

    def to_check(self, pairs: Iterable[tuple[Bytes, T]]) -> list[Bytes]:
        """Returns the stored keys that :meth:`check_replaceable` must see before these puts."""
        if not (_OUTDATED and isinstance(self.codec, Json) and repr(self.codec._kind) in _OUTDATED):
            return []
        return [stored for key, _ in pairs if (stored := self.key(key)) not in (self._unknown or ())]

    def check_replaceable(self, keys: list[Bytes], values: Iterable[Value | None]) -> None:
        """Raises if one of the current values has a member that the type lacks."""
        recording = self.recording({})
        for key, value in zip(keys, values, strict=True):
            with contextlib.suppress(DecodeError):
                recording.value(key, value)
            recording._check_known(key)

    def _check_known(self, key: Bytes) -> None:
        if self._unknown and self._unknown.get(key):
            raise RequestError(
                f"cannot write {Data(_calls.data_of(key))}: it would lose the stored {self._unknown[key]}, which its "
                "type lacks; declare that field, or use patch"
            )

    def key(self, key: Bytes) -> bytes:
        """Returns the stored key."""
        return self.prefix + _calls.data_of(key)

    def keys(self, keys: Iterable[Bytes]) -> list[Bytes]:
        """Returns the stored keys."""
        return [self.key(key) for key in _calls.collection_of(keys, "keys")]

    def pair(self, key: Bytes, value: T) -> tuple[bytes, bytes]:
        """Returns the stored key and value."""
        stored = self.key(key)
        self._check_known(stored)
        return stored, decodable(self.codec, _calls.data_of(self.codec.encode(value)), Data(stored), value)

    def checked(self, key: bytes, data: bytes) -> bytes:
        """Returns the data for a stored key. Raises if the codec cannot decode it, as every later read would."""
        return decodable(self.codec, data, Data(key))

    def range(self, prefix: Bytes, options: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the arguments of a call on a range, with stored keys. An empty bound is no bound."""
        arguments = {**options, "prefix": self.key(prefix)}
        for name in ("start", "end"):
            # None stays, so that the call refuses it.
            if options.get(name) is not None and (bound := arguments.pop(name)):
                arguments[name] = self.key(bound)
        return arguments

    def value(self, key: Bytes, value: Value | None) -> T | None:
        """Decodes the value of a stored key, if there is one."""
        return None if value is None else self._decode(key, value)

    def values(self, keys: Iterable[Bytes], values: Iterable[Value | None]) -> list[T | None]:
        """Decodes the values of stored keys."""
        return [self.value(key, value) for key, value in zip(keys, values, strict=True)]

    def record(self, item: Item) -> Record[T]:
        """Decodes a stored key and its value."""
        key, value = item
        return Record(self.relative(key), self._decode(key, value), value.version, value.expires_in)

    def optional_record(self, key: bytes, value: Value | None) -> Record[T] | None:
        """Like :meth:`record`, for a key that may be missing."""
        return None if value is None else self.record(Item(Data(key), value))

    def relative(self, key: bytes) -> Data:
        """Returns a stored key without the prefix."""
        return Data(key[len(self.prefix) :])

    def _decode(self, key: Bytes, value: Value) -> T:
        try:
            if type(self.codec) is not Json:
                return self.codec.decode(value)
            decoded, stored = cast("Json[T]", self.codec)._decode(value)
        except DecodeError as error:
            raise DecodeError(f"cannot decode {Data(_calls.data_of(key))}: {error.message}") from error
        if member := next(unknown_members(stored, decoded), ""):
            _OUTDATED.add(repr(cast("Json[T]", self.codec)._kind))
        if self._unknown is not None and not self._unknown.get(read := bytes(_calls.data_of(key))):
            self._unknown[read] = member
        return decoded


class TypedChange(Generic[T]):
    """A :class:`kritaclient.Change` whose value is decoded when it is read."""

    def __init__(self, namespace: Namespace[T], change: Change) -> None:
        self._namespace = namespace
        #: The change as it is stored, with all of its attributes.
        self.raw = change
        self.kind: Literal["put", "delete", "expire", "leave"] = change.kind
        #: The key, without the prefix.
        self.key = namespace.relative(change.key)
        self.version = change.version
        #: The position after this change, for ``watch(after=...)``.
        self.cursor = change.cursor

    @property
    def value(self) -> T | None:
        """The new value, or ``None`` if the key was deleted or has expired."""
        return self._namespace.value(self.raw.key, self.raw.value)

    @property
    def previous(self) -> T | None:
        """The value before this change; see :attr:`kritaclient.Change.previous`."""
        return self._namespace.value(self.raw.key, self.raw.previous)

    def __repr__(self) -> str:
        return f"TypedChange({self.raw!r})"


class TypedWatchPage(Generic[T]):
    """A :class:`kritaclient.WatchPage` with typed changes."""

    def __init__(self, namespace: Namespace[T], page: WatchPage) -> None:
        self.changes = [TypedChange(namespace, change) for change in page.changes if not is_queue_key(change.key)]
        self.cursor = page.cursor
        self.resolved_version = page.resolved_version
        self.pause = page.pause
        self.consistent = page.consistent


# The keyword arguments that typed methods pass on. The methods of the client document them.


class Timeout(TypedDict, total=False):
    timeout: float | None


class ReadOptions(Timeout, total=False):
    #: The scans and gets of a snapshot do not take it.
    consistency: Consistency


class Condition(TypedDict, total=False):
    if_version: int | None


class Expiry(TypedDict, total=False):
    ttl: Duration | None
    keep_ttl: bool
    expires_at: Timestamp | None


class Bounds(TypedDict, total=False):
    start: Bytes | None
    end: Bytes | None


class ChangeOptions(Condition, Timeout, total=False):
    idempotency_key: str | IdempotencyKey | None


class BufferedPatchOptions(TypedDict, total=False):
    create: bool
    if_exists: bool
    ttl: Duration | None


class PatchOptions(ChangeOptions, BufferedPatchOptions, total=False):
    pass


class BufferedPutOptions(Condition, Expiry, total=False):
    pass


class PutOptions(BufferedPutOptions, ChangeOptions, total=False):
    pass


class PutManyOptions(Expiry, Timeout, total=False):
    pass


class RangeOptions(Bounds, total=False):
    reverse: bool
    limit: int | None


class ScanOptions(RangeOptions, ReadOptions, total=False):
    page_items: int


class CountOptions(Bounds, ReadOptions, total=False):
    where: Where | None
    index: str | None


class QueryOptions(ScanOptions, total=False):
    where: Where | None
    order_by: Field | None
    cursor: str | None
    use_index: bool
    index: str | None


class MatchOptions(Bounds, total=False):
    where: Where | None
    index: str | None


class TransactionQueryOptions(MatchOptions, RangeOptions, total=False):
    order_by: Field | None
    use_index: bool


class MeasureOptions(MatchOptions, total=False):
    group_by: Fields
    sum: Fields
    min: Fields
    max: Fields
    avg: Fields
    count_of: Fields


class AggregateOptions(MeasureOptions, ReadOptions, total=False):
    pass


class WatchOptions(Bounds, Timeout, total=False):
    where: Where | None
    previous: bool
    initial: bool
    after: str | None
    after_version: int | None
    since: Duration | None
