"""The locks and snapshots of a client, and what happens to them when it is closed or collected, or the program exits.

A lock is released only if no code can still be relying on it. Otherwise it is no longer renewed, so it passes on when
its holder releases it, or after its TTL.
"""

from __future__ import annotations

import atexit
import logging
import sys
import threading
import weakref

from . import _native

_logger = logging.getLogger("kritaclient")


class Grant:
    """One acquisition of a lock. It reports the loss of the lock once."""

    def __init__(self, lock: _native.Lock) -> None:
        self.lock = lock
        self.thread = threading.current_thread()
        #: A ``with`` block is running under the lock, and will release it.
        self.is_in_block = False
        self._is_reported = False

    def report_loss(self) -> None:
        """Logs a warning if the lock is known to have been lost before its release."""
        loss = self.lock.loss()
        if loss is not None and not self._is_reported:
            self._is_reported = True
            _logger.warning("%s; some work may have run without it", loss)


class Resources:
    """What one client holds. Its locks and snapshots refer to the client, so this is collected only after them."""

    _is_finalizing = staticmethod(sys.is_finalizing)

    def __init__(self, handle: _native.Handle) -> None:
        self._handle = handle
        #: The locks that have not been released. The reference keeps a lock held when the caller drops its own, as in
        #: ``if client.lock(...).acquire():``.
        self.grants: set[Grant] = set()
        #: The snapshots, and the threads that took them.
        self.snapshots: weakref.WeakKeyDictionary[_native.Snapshot, threading.Thread] = weakref.WeakKeyDictionary()
        _open.add(weakref.ref(self, _open.discard))

    def __del__(self) -> None:
        # The exit handler has released what it safely could, and this module may already be torn down.
        if self._is_finalizing():
            return
        for grant in self.grants:
            grant.report_loss()
            if grant.lock.remaining() > 0:
                _logger.warning(
                    "the lock %r is released because its client was garbage-collected: keep a reference to the client "
                    "or the lock while it is needed",
                    grant.lock.name,
                )
            grant.lock.discard()
        self._handle.finish_releases()

    def close(self) -> tuple[_native.Call[None] | None, list[Grant]]:
        """Closes the native client. Returns the call that waits for its releases, and the locks that it releases."""
        released = self._release([grant for grant in self.grants.copy() if not grant.is_in_block])
        return self._handle.close(), released

    def exit(self) -> list[Grant]:
        """Releases what the program has left, and returns those locks. Exit handlers can still use the client."""
        released = self._release(list(self.grants))
        for reference in self.snapshots.keyrefs():
            if (snapshot := reference()) is not None and _has_finished(self.snapshots[snapshot]):
                snapshot.end()
        self._handle.finish_releases()
        return released

    def _release(self, grants: list[Grant]) -> list[Grant]:
        released = [grant for grant in grants if _has_finished(grant.thread)]
        for grant in released:
            self.grants.discard(grant)
            grant.lock.discard()
            grant.report_loss()
        return released


def _has_finished(thread: threading.Thread) -> bool:
    """Whether ``thread`` is the caller, or has ended. Any other thread may still be working."""
    return thread is threading.current_thread() or thread not in threading.enumerate()


#: Not a ``WeakSet``, which cannot be copied while another thread adds to it.
_open: set[weakref.ref[Resources]] = set()


@atexit.register
def _release_at_exit() -> None:
    clients = [resources for reference in _open.copy() if (resources := reference()) is not None]
    released = [grant for resources in clients for grant in resources.exit()]
    _native.wait_for_releases()
    for grant in released:
        grant.report_loss()
