"""Scans inside a transaction: the range to validate at commit, merged with the transaction's own writes."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from . import _calls
from ._values import Bytes, Data, Item, Value
from .errors import InvalidArgument

if TYPE_CHECKING:
    from collections.abc import Iterable

#: Most keys that one scan of a transaction may find.
_KEYS_MAX = 100_000

#: A range as the native module takes it: its first key, its end, and each key with its version.
NativeRange = tuple[bytes, bytes, list[tuple[bytes, int]]]


class Wanted(NamedTuple):
    """The range and options of a scan."""

    start: bytes
    #: Exclusive; empty = to the last key.
    end: bytes
    keys_only: bool
    limit: int | None

    @classmethod
    def of(
        cls, prefix: Bytes | None, start: Bytes | None, end: Bytes | None, keys_only: bool, limit: int | None
    ) -> Wanted:
        """Computes the range that a regular scan with these arguments covers."""
        begins = b"" if prefix is None else _calls.data_of(prefix)
        # The first key behind all that begin with the prefix; empty = there is none.
        kept = begins.rstrip(b"\xff")
        ends = [kept[:-1] + bytes([kept[-1] + 1])] if kept else []
        if end is not None and (given := _calls.data_of(end)):
            ends.append(given)
        first = b"" if start is None else _calls.data_of(start)
        return cls(max(begins, first), min(ends, default=b""), keys_only, limit)

    def has(self, key: bytes) -> bool:
        """Whether the key is in the range."""
        return self.start <= key and (not self.end or key < self.end)


class Seen(NamedTuple):
    """The complete contents of a scanned range."""

    wanted: Wanted
    found: dict[bytes, Value]

    def native(self) -> NativeRange:
        """Returns the range and its keys' versions, for validation at commit."""
        return self.wanted.start, self.wanted.end, [(key, value.version) for key, value in self.found.items()]

    def known(self, key: bytes) -> tuple[bool, Value | None]:
        """Returns whether this scan determines the key's value, and that value."""
        if not self.wanted.has(key) or (self.wanted.keys_only and key in self.found):
            return False, None
        return True, self.found.get(key)


class Scanning:
    """A scan in progress. It sees the writes that the transaction made before it started."""

    def __init__(self, wanted: Wanted, changes: dict[bytes, Value | None]) -> None:
        self._wanted = wanted
        self._changes = {key: value for key, value in changes.items() if wanted.has(key)}
        self._found: dict[bytes, Value] = {}
        removed = sum(value is None for value in self._changes.values())
        #: So many keys must be read: a few more than are wanted, where the transaction has removed some.
        self.limit = None if wanted.limit is None else wanted.limit + removed

    def add(self, item: Item) -> None:
        """Adds an item returned by the cluster."""
        if len(self._found) == _KEYS_MAX:
            raise InvalidArgument(f"a transaction can scan at most {_KEYS_MAX} keys: use a snapshot instead")
        self._found[bytes(item.key)] = item.value

    def end(self) -> tuple[list[Item], Seen]:
        """Returns the items as the transaction sees them, and the stored contents of the range."""
        wanted, found = self._wanted, self._found
        merged: dict[bytes, Value | None] = {**found, **self._changes}
        keys = sorted(key for key, value in merged.items() if value is not None)[: wanted.limit]
        if wanted.limit is not None and len(keys) == wanted.limit:
            # What lies behind was not looked at. Without a key, nothing was.
            wanted = wanted._replace(end=keys[-1] + b"\0" if keys else wanted.start)
            found = {key: value for key, value in found.items() if wanted.has(key)}
        return list(self._items(keys, merged)), Seen(wanted, found)

    def _items(self, keys: Iterable[bytes], merged: dict[bytes, Value | None]) -> Iterable[Item]:
        for key in keys:
            value = merged[key]
            if value is not None:
                yield Item(Data(key), Value(b"", value.version) if self._wanted.keys_only else value)
