"""The results of a watch."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from ._values import Data, Value
from .errors import KritaError, ValueOmitted


@dataclass(frozen=True)
class Change:
    """One committed change to one key."""

    #: ``put`` is also an add, a touch, or the grant of a lock. ``expire`` means that the key's deadline passed.
    #: ``leave`` is a put whose value does not match the watch's filter; the previous value matched, or is unknown.
    kind: Literal["put", "delete", "expire", "leave"]
    #: The key.
    key: Data
    _value: Value | None
    #: The version of the change.
    version: int
    #: The id that all changes of one transaction or atomic write share, or 0 in the initial state.
    transaction: int
    #: Whether this is its transaction's last change in the watched range. The initial state is one transaction.
    ends_transaction: bool
    #: Whether this is part of the initial state. A key that changes while that state is read can appear in it more than
    #: once, or as deleted.
    initial: bool
    #: The deadline that a put gave the key, in seconds since the Unix epoch.
    expires_at: float | None
    #: The position after this change. To resume, save each page's cursor, which also advances on a quiet range.
    cursor: str = field(repr=False)
    _previous: bytes | None = field(default=None, repr=False)
    #: Whether the previous value is unknown: the watch lacks ``previous=True``, the value was larger than 64 KiB, or
    #: previous values were not being recorded yet.
    previous_omitted: bool = field(default=True, repr=False)

    @property
    def previous(self) -> Value | None:
        """The value before this change, without its version. It is ``None`` if the change created the key, and for the
        keys that the initial state lists.

        :raises kritaclient.ValueOmitted: see :attr:`previous_omitted`.
        """
        if self.previous_omitted:
            raise ValueOmitted(
                f"cannot read the value of {self.key} before version {self.version}: the watch lacks previous=True, "
                "or the value is larger than 64 KiB or was not recorded"
            )
        return None if self._previous is None else Value(self._previous, 0)

    @property
    def value(self) -> Value | None:
        """The new value, or ``None`` if the key was deleted or has expired.

        :raises kritaclient.ValueOmitted: see :attr:`value_omitted`.
        """
        if self.value_omitted:
            raise ValueOmitted(
                f"cannot read version {self.version} of {self.key}: the value is larger than 64 KiB and has been "
                "overwritten; a later change has the key's current state"
            )
        return self._value

    @property
    def value_omitted(self) -> bool:
        """Whether the value was not delivered, because it is larger than 64 KiB and the key has changed again."""
        return self.kind == "put" and self._value is None


@dataclass(frozen=True)
class Pause:
    """Why a watch cannot deliver further changes for now. It continues without a gap once the cause is gone."""

    #: A description that names the shards or the error.
    message: str
    #: The unavailable shards.
    shards: tuple[int, ...]
    #: The last error, if no node served the watch.
    error: KritaError | None

    def __str__(self) -> str:
        return self.message


@dataclass(frozen=True)
class WatchPage:
    """Whole transactions or a part of the initial state, and the progress of the watch after them."""

    #: The changes, in order. Empty in a progress report.
    changes: list[Change]
    #: The position after this page, for ``watch(after=...)``.
    cursor: str
    #: Every change up to this version is in this page or an earlier one. 0 until the initial state is complete.
    resolved_version: int
    #: Set while the watch is paused.
    pause: Pause | None

    @property
    def consistent(self) -> bool:
        """Whether the changes up to here add up to a state that the range had. Only the initial state has others."""
        return self.resolved_version != 0
