"""Decides whether a transaction's function has finished its work, so that a commit cannot lose a helper's writes.

A correct function can return while reads are in flight, for example after the first failure in ``asyncio.gather``. So
the attempt then *drains*: reads may finish and lead to further reads, and the commit validates them all. The attempt
is refused only if something tries to write, if such a read fails, or if a helper keeps waiting for something else.
"""

from __future__ import annotations

import contextlib
import enum
import logging
import time
from collections.abc import Callable, Iterator

from .errors import KritaError

_UNFINISHED = "the function passed to transact() returned before its calls had finished, so nothing was written"
_USED_LATE = "a transaction was used after its function had returned, and may have committed without this call"

#: The most reads that may finish while an attempt drains. A helper that polls a key would otherwise never end.
_LATE_READS_MAX = 10_000

#: A result takes a few turns of the event loop to pass through each task between a read and its helper.
_HELPER_TURNS = 32

#: The seconds that a helper may take to end or to read again, and the seconds between two checks of that.
_HELPER_TIMEOUT = 0.5
_POLL_INTERVAL = 0.001


class _Phase(enum.Enum):
    RUNNING = enum.auto()
    #: The function has returned. Only reads are allowed.
    DRAINING = enum.auto()
    ENDED = enum.auto()
    #: The function has passed all checks, so a later use can no longer prevent the commit.
    ACCEPTED = enum.auto()


class Guard:
    """The calls of one attempt. Any thread may make them."""

    def __init__(self) -> None:
        self.was_used = False
        self.was_used_late = False
        self._phase = _Phase.RUNNING
        self._in_flight: set[object] = set()
        self._has_helper = False
        #: For each call that has finished during the drain: whether the helper that made it has ended.
        self._late_callers: list[Callable[[], bool]] = []
        self._late_error: KritaError | None = None

    @property
    def has_late_reads(self) -> bool:
        """Whether a read has finished after the function had returned."""
        return bool(self._late_callers)

    def check(self, *, is_read: bool) -> None:
        """Raises if it is too late for a call."""
        may_read = self._phase is _Phase.DRAINING and len(self._late_callers) < _LATE_READS_MAX
        if self._phase is _Phase.RUNNING or (is_read and may_read):
            self.was_used = True
            return
        if self._phase is _Phase.ACCEPTED and not self.was_used_late:
            # A future that is never read would hide the exception.
            logging.getLogger("kritaclient").error(_USED_LATE, stack_info=True)
        self.was_used_late = True
        raise RuntimeError(
            "cannot use a transaction after the function passed to transact() has returned: "
            "do all reads and writes inside that function, and wait there for any threads or tasks that it starts"
        )

    @contextlib.contextmanager
    def in_flight(self, caller: Callable[[], Callable[[], bool]], *, is_read: bool) -> Iterator[None]:
        """Surrounds a call that waits for the cluster. ``caller`` returns a test for the end of the current helper."""
        self._in_flight.add(call := object())
        try:
            yield
            # A read that outlasts the attempt is not validated, so its result must not be used.
            self.check(is_read=is_read)
            if self._phase is _Phase.DRAINING:
                self._late_callers.append(caller())
        except KritaError as error:
            self.check(is_read=is_read)
            if self._phase is _Phase.DRAINING:
                self._late_error = error
            raise
        finally:
            # This comes last, so that `drain` sees either the call or its caller.
            self._in_flight.remove(call)

    def forbid_writes(self) -> None:
        """Records that the function has returned."""
        self._phase = _Phase.DRAINING

    def drain(self, has_helper: Callable[[], bool]) -> Iterator[float]:
        """Yields the seconds to sleep until the outcome is known. If the function has left nothing, it yields none.

        The transaction's timeout limits each read.
        """
        reads = 0
        turns = 0
        idle_since = time.monotonic()
        while not self.was_used_late and self._late_error is None:
            if self._in_flight or reads != len(self._late_callers):
                reads = len(self._late_callers)
                turns = 0
                idle_since = time.monotonic()
                yield _POLL_INTERVAL
                continue
            turns += 1
            if reads == 0 or turns > _HELPER_TURNS:
                had_helper = self._has_helper
                self._has_helper = has_helper() or not all(has_ended() for has_ended in self._late_callers)
                is_overdue = turns > _HELPER_TURNS and time.monotonic() - idle_since > _HELPER_TIMEOUT
                if had_helper and not self._has_helper:
                    # Look again, because a call is invisible while it moves from a pool's queue to a thread.
                    yield _POLL_INTERVAL
                elif is_overdue or not self._has_helper:
                    return
            yield _POLL_INTERVAL if turns > _HELPER_TURNS else 0

    def end(self) -> None:
        """Forbids all calls."""
        self._phase = _Phase.ENDED

    def accept(self, advice: str) -> None:
        """Raises unless the attempt may commit."""
        assert self._phase is _Phase.ENDED
        # After a successful read, the helper might have written.
        if self._late_error is not None:
            raise self._late_error
        if self._in_flight or self._has_helper or self.was_used_late:
            raise TypeError(f"{_UNFINISHED}: {advice}")
        self._phase = _Phase.ACCEPTED
