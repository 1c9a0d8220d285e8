"""Measures a worker's ``wait`` across all its queues, because a job of one queue can send a job to another.

Each start or end of a job begins a new *epoch*. The worker is idle once every queue has had an empty poll that began
and ended within one epoch without jobs. Such a queue polls no more in that epoch, so an idle worker has no open poll.
"""

from __future__ import annotations

import threading
import time
from typing import NamedTuple


class Poll(NamedTuple):
    """The state of the worker when a poll began."""

    epoch: int
    was_busy: bool
    #: The seconds for which the poll must wait.
    wait: float | None


class Activity:
    """The jobs and the idle queues of one worker. It is thread-safe."""

    def __init__(self, queues: int) -> None:
        self._lock = threading.Lock()
        self._queues = queues
        self._idle_queues = 0
        self._jobs = 0
        self._epoch = 0
        self._epoch_start = time.monotonic()

    @property
    def is_idle(self) -> bool:
        return self._idle_queues == self._queues

    def count_jobs(self, change: int) -> None:
        with self._lock:
            self._jobs += change
            self._idle_queues = 0
            self._epoch += 1
            self._epoch_start = time.monotonic()

    def begin_poll(self, wait: float | None) -> Poll:
        with self._lock:
            if wait is not None and wait > 0 and self._jobs == 0:
                wait = max(0, self._epoch_start + wait - time.monotonic())
            return Poll(self._epoch, self._jobs > 0, wait)

    def has_changed(self, poll: Poll) -> bool:
        return poll.epoch != self._epoch

    def is_conclusive(self, poll: Poll) -> bool:
        """Whether the worker has had no job since the poll began."""
        return not poll.was_busy and not self.has_changed(poll)

    def record_empty(self, poll: Poll) -> None:
        with self._lock:
            self._idle_queues += self.is_conclusive(poll)
