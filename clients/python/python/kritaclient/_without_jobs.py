"""Keeps the keys of queues out of typed scans and watches."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, TypeVar

from ._native import is_queue_key
from ._values import Item

if TYPE_CHECKING:
    from ._asyncio import AsyncScan
    from ._client import Scan

ScanT = TypeVar("ScanT", "Scan", "AsyncScan")


def has_jobs(items: Iterable[Item]) -> bool:
    """Whether some of the keys belong to a queue."""
    return any(is_queue_key(item.key) for item in items)


def countdown(timeout: float | None) -> Callable[[], float | None]:
    """Returns a function that returns what is left of a timeout."""
    began = time.monotonic()
    return lambda: None if timeout is None else max(0.0, timeout - (time.monotonic() - began))


def documents(scan: ScanT) -> ScanT:
    """Makes a scan that has not started omit the keys of queues."""
    scan._scan.skip_queues()
    return scan
