"""The steps that only a transaction's batch accepts."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from typing import Any

from ._options import Restricted
from ._values import Bytes, Get, Patch


@dataclass(frozen=True)
class GetForUpdate:
    """A step of :meth:`kritaclient.Transaction.batch` that waits for an exclusive lock on a key, and reads it."""

    key: Bytes

    def _native(self) -> tuple[Any, ...]:
        return ("get_for_update", self.key, None)


@dataclass(frozen=True)
class GetUnvalidated:
    """A step of :meth:`kritaclient.Transaction.batch`; see :meth:`kritaclient.Transaction.get_unvalidated`."""

    key: Bytes

    def _native(self) -> tuple[Any, ...]:
        return ("get_unvalidated", self.key, None)


@dataclass(frozen=True)
class ScanRange(Restricted):
    """A step of :meth:`kritaclient.Transaction.batch`; see :meth:`kritaclient.Transaction.scan`."""

    prefix: Bytes = b""
    _: KW_ONLY
    start: Bytes = b""
    #: Empty means no upper bound.
    end: Bytes = b""
    keys_only: bool = False
    reverse: bool = False
    limit: int | None = None

    def _native(self) -> tuple[Any, ...]:
        return ("scan", None, (self.prefix, self.start, self.end, self.keys_only, self.reverse, self.limit))


Step = Get | GetForUpdate | GetUnvalidated | ScanRange | Patch
