"""The locks and snapshots of a client, and what happens to them when it is closed, or the program exits.

A lock is released only if no code can still be relying on it. Otherwise it is no longer renewed, so it passes on when
its holder releases it, or after its TTL.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import threading
import weakref
from collections.abc import Iterable

from . import _native

_logger = logging.getLogger("kritaclient")


class Grant:
    """One acquisition of a lock. It reports the loss of the lock once."""

    def __init__(self, lock: _native.Lock, handle: _native.Handle) -> None:
        self.lock = lock
        self.handle = handle
        self._thread = threading.current_thread()
        self._task = _current_task()
        #: A ``with`` block is running under the lock, and will release it.
        self.is_in_block = False
        self._is_reported = False

    def may_be_in_use(self) -> bool:
        """Whether another thread or task than the caller's may still be working under the lock."""
        if self._thread is not threading.current_thread():
            return not _has_finished(self._thread)
        task = _current_task()
        # A task that has finished may have acquired the lock for another, as with ``gather`` or ``wait_for``.
        return self._task not in (None, task) and bool(_unfinished_tasks() - {task})

    def report_loss(self) -> None:
        """Logs a warning if the lock is known to have been lost before its release."""
        loss = self.lock.loss()
        if loss is not None and not self._is_reported:
            self._is_reported = True
            _logger.warning("%s; some work may have run without it", loss)


#: The locks that have not been released. The reference keeps a lock held when the caller drops its own, and even its
#: client, as in ``if KritaClient().lock(...).acquire():``.
unreleased: set[Grant] = set()


class Resources:
    """What one client holds. Its snapshots refer to the client, so this is collected only after them."""

    def __init__(self, handle: _native.Handle) -> None:
        self._handle = handle
        #: The snapshots, and the threads that took them.
        self.snapshots: weakref.WeakKeyDictionary[_native.Snapshot, threading.Thread] = weakref.WeakKeyDictionary()
        _open.add(weakref.ref(self, _open.discard))

    def close(self) -> tuple[_native.Call[None] | None, list[Grant]]:
        """Closes the native client. Returns the call that waits for its releases, and the locks that it releases."""
        released = _release(
            grant for grant in unreleased.copy() if grant.handle is self._handle and not grant.is_in_block
        )
        return self._handle.close(), released

    def exit(self) -> None:
        """Releases the snapshots that the program has left. Exit handlers can still use the client."""
        for reference in self.snapshots.keyrefs():
            if (snapshot := reference()) is not None and _has_finished(self.snapshots[snapshot]):
                snapshot.end()
        self._handle.finish_releases()


def _release(grants: Iterable[Grant]) -> list[Grant]:
    """Starts to release the locks that are no longer in use, and returns them."""
    released = [grant for grant in grants if not grant.may_be_in_use()]
    for grant in released:
        unreleased.discard(grant)
        grant.lock.discard()
        grant.report_loss()
    return released


def _has_finished(thread: threading.Thread) -> bool:
    """Whether ``thread`` is the caller, or has ended. Any other thread may still be working."""
    return thread is threading.current_thread() or thread not in threading.enumerate()


def _current_task() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def _unfinished_tasks() -> set[object]:
    try:
        return set(asyncio.all_tasks())
    except RuntimeError:
        return set()


#: Not a ``WeakSet``, which cannot be copied while another thread adds to it.
_open: set[weakref.ref[Resources]] = set()


@atexit.register
def _release_at_exit() -> None:
    released = _release(unreleased.copy())
    for reference in _open.copy():
        if (resources := reference()) is not None:
            resources.exit()
    _native.wait_for_releases()
    for grant in released:
        grant.report_loss()
