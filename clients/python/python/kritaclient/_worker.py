"""Runs handlers for the jobs of queues, on threads or in tasks. A job is claimed only when it can start at once.

A *suspect* is a job that may have crashed its earlier workers. It pauses all other queues, and runs while the worker
holds no other job. So its crash costs no other job an attempt. A job may wait for another one, so the worker waits for
no job beyond its *grace period*.

A lost job can be delivered again while its handler still runs. So a job waits for the worker's earlier deliveries of
the same job or group, except those that their handlers have acknowledged or nacked.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import logging
import os
import signal
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from queue import SimpleQueue
from typing import Any, Generic, Literal

from . import _native
from ._activity import Activity
from ._jobs import Update
from ._queue import _ACK, AsyncJob, BaseQueue, Job, JobT, _text_of
from ._running import blocking
from ._values import Duration
from .errors import JobLost, KritaError, ManyFailed, OutcomeUnknown, UnavailableError

_logger = logging.getLogger("kritaclient")

_CONCURRENCY_MAX = 1000

#: A job's grace period is its visibility timeout, but at least this many seconds.
_GRACE_MIN = 30.0

#: The seconds between two checks of ``stop``, because a thread cannot wait for two events at once.
_STOP_INTERVAL = 0.05

#: The seconds before a failed ack or nack is repeated, or an empty poll while jobs are running.
_RETRY_INTERVAL = 0.25

#: The seconds until a job returns whose handler was rejected by one of the cluster's limits.
_LIMIT_DELAY = 1.0

#: A chain of causes can be a cycle.
_CAUSES_MAX = 16


def _is_limit(error: BaseException | None, depth: int = 0) -> bool:
    """Whether an error, or its explicit cause, is a rejection by one of the cluster's limits."""
    if error is None or isinstance(error, OutcomeUnknown) or depth == _CAUSES_MAX:
        return False
    if isinstance(error, KritaError) and _native.is_limit(error.code):
        return True
    # A task group raises an ExceptionGroup, which Python 3.10 lacks.
    parts = tuple(error.errors) if isinstance(error, ManyFailed) else getattr(error, "exceptions", None)
    if isinstance(parts, tuple) and parts:
        return all(isinstance(part, BaseException) and _is_limit(part, depth + 1) for part in parts)
    return _is_limit(error.__cause__, depth + 1)


def _seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else float(duration)


class Lane(ABC, Generic[JobT]):
    """Serves one queue of a worker."""

    def __init__(
        self,
        queue: BaseQueue[JobT],
        handler: Callable[[JobT], object],
        concurrency: int,
        visibility: Duration,
        wait: Duration | None,
    ) -> None:
        if not callable(handler):
            raise TypeError(f"the handler of {queue.name!r} must be a function, not {type(handler).__name__}")
        if not isinstance(concurrency, int) or not 1 <= concurrency <= _CONCURRENCY_MAX:
            raise ValueError(f"concurrency must be an integer from 1 to {_CONCURRENCY_MAX}")
        self._receiver = queue._queue.receiver(visibility, 1)
        self._queue = queue
        self._handler = handler
        self._concurrency = concurrency
        self._wait = None if wait is None else _seconds(wait)
        self._visibility = _seconds(visibility)
        #: The running jobs by receipt, in the order of their delivery.
        self._running: dict[str, JobT] = {}
        #: When the grace period of each started job ends, by receipt.
        self._grace_ends: dict[str, float] = {}
        self._is_claiming = True
        self.is_stopped = False
        #: The worker itself is cancelled, and has cancelled its handlers.
        self._is_cancelled = False
        #: The lanes of a worker share it.
        self.activity = Activity(1)
        #: Why the whole worker must stop.
        self.failure: BaseException | None = None
        #: The worker's other lanes, and the lock that they share. The lane that has a suspect holds it.
        self.others: Sequence[Lane[Any]] = []
        self.turn = threading.Lock()
        #: The holder of ``turn`` sets "pausing" and "serving". In between, this lane sets "paused".
        self._state: Literal["serving", "pausing", "paused"] = "serving"
        self._prepare()

    def stop(self) -> None:
        """Claims no more jobs. A signal handler may call it."""
        self.is_stopped = True
        self._receiver.close()

    @abstractmethod
    def _prepare(self) -> None:
        """Creates what ``_notify`` needs, because another lane may call it before this one starts."""

    @abstractmethod
    def _start(self, job: JobT) -> None: ...

    @abstractmethod
    async def _handle(self, job: JobT) -> None:
        """Runs the handler to its end."""

    @abstractmethod
    async def _until(self, condition: Callable[[], bool], timeout: float | None = None) -> bool: ...

    @abstractmethod
    def _notify(self) -> None: ...

    def _lose(self, job: JobT) -> None:
        """Informs a job's handler that its claim is lost."""
        job._mark_lost()

    def _remove(self, job: JobT) -> None:
        del self._running[job.receipt]
        self._count_jobs(-1)
        self._notify()

    def _count_jobs(self, change: int) -> None:
        self.activity.count_jobs(change)
        if self._wait is not None:
            self._notify_others()

    def _fail(self, error: BaseException) -> None:
        self.failure = self.failure or error
        for lane in (self, *self.others):
            lane.stop()

    def _notify_others(self) -> None:
        for lane in self.others:
            lane._notify()

    async def _claim_jobs(self) -> None:
        try:
            while await self._claim_once():
                pass
        except Exception as error:
            self._fail(error)
        finally:
            self._is_claiming = False
            self._notify()
            self._notify_others()

    async def _claim_once(self) -> bool:
        """Claims a job for each free slot. Returns whether to continue."""
        await self._until(lambda: len(self._running) < self._concurrency or self._state == "pausing")
        if self._state == "pausing":
            await self._pause()
            return True
        jobs = await self._poll()
        if not jobs:
            return self._state != "serving" or not (self.is_stopped or self.activity.is_idle)
        self._count_jobs(len(jobs))
        suspect = None
        for job in jobs:
            self._running[job.receipt] = job
            if not job._suspect:
                self._begin(job)
            elif self.turn.acquire(blocking=False):
                suspect = job
            else:
                await self._release(job)
        if suspect is not None:
            await self._run_alone(suspect)
        return True

    async def _poll(self) -> list[JobT]:
        """Claims jobs. If there are none, it returns once another poll is useful, or the lane must pause or end."""
        activity = self.activity
        poll = activity.begin_poll(self._wait)
        free = self._concurrency - len(self._running)
        try:
            if jobs := await self._queue._claim(self._receiver, free, self._visibility, poll.wait):
                return jobs
        except UnavailableError:
            # An outage is an error only at the end of the worker's wait.
            if activity.is_conclusive(poll):
                raise
        activity.record_empty(poll)
        self._notify_others()

        def has_news() -> bool:
            return activity.has_changed(poll) or activity.is_idle or self.is_stopped or self._state == "pausing"

        while not await self._until(has_news, _RETRY_INTERVAL) and not poll.was_busy:
            pass
        return []

    async def _run_alone(self, job: JobT) -> None:
        """Runs a suspect once the worker is drained. The caller has acquired ``turn``."""
        for lane in self.others:
            lane._state = "pausing"
            lane._receiver.close()
        self._notify_others()
        await self._until(lambda: all(lane._state == "paused" or not lane._is_claiming for lane in self.others))
        await self._drain()
        if self.is_stopped or not await self._is_held(job):
            await self._release(job)
        else:
            self._begin(job)
            await self._drain()
        for lane in self.others:
            lane._state = "serving"
        self.turn.release()
        self._notify_others()

    def _begin(self, job: JobT) -> None:
        self._grace_ends[job.receipt] = time.monotonic() + max(self._visibility, _GRACE_MIN)
        self._start(job)

    async def _drain(self) -> None:
        """Waits until no job of the worker is in its grace period, or the worker stops."""

        def is_drained() -> bool:
            ends = (end for lane in (self, *self.others) for end in lane._grace_ends.copy().values())
            return max(ends, default=0) <= time.monotonic()

        while not self.is_stopped and not await self._until(is_drained, _STOP_INTERVAL):
            pass

    async def _pause(self) -> None:
        """Holds no poll that could claim a job, until another lane's suspect has had its turn."""
        await self._queue._run(self._receiver.released())
        self._state = "paused"
        self._notify_others()
        await self._until(lambda: self._state != "paused")
        # If the client is closed, the closed receiver ends the lane.
        with contextlib.suppress(RuntimeError):
            self._receiver = self._queue._queue.receiver(self._visibility, 1)
        if self.is_stopped:
            self._receiver.close()

    async def _is_held(self, job: JobT) -> bool:
        """Whether a job that has waited can still be acknowledged, as far as is known."""
        try:
            await job._update(("extend", self._visibility, None), None)
        except (KritaError, RuntimeError) as error:
            return not isinstance(error, (JobLost, RuntimeError))
        return True

    async def _release(self, job: JobT) -> None:
        # After a failure, the job returns after its visibility timeout.
        with contextlib.suppress(KritaError, RuntimeError):
            await job._update(("release", None, None), None)
        self._remove(job)

    async def _extend_jobs(self) -> None:
        """Extends the running jobs, until the last one has finished."""
        pause = self._visibility / 3
        while not await self._until(lambda: not self._is_claiming and not self._running, pause):
            due_at = time.monotonic() + self._visibility / 3
            jobs = {receipt: job for receipt, job in self._running.copy().items() if not job.lost}
            # A job's own ack reports that the client is closed.
            with contextlib.suppress(KritaError, RuntimeError):
                # An unavailable partition must not delay the next extension of the others.
                errors = await self._queue._update(list(jobs), ("extend", self._visibility, None), self._visibility / 3)
                for job, error in zip(jobs.values(), errors, strict=True):
                    # A handler may end the claim itself, and then continue.
                    if isinstance(error, JobLost) and not job._claim.may_be_ended:
                        self._lose(job)
            # The interval counts from the start, because an outage can make the attempt use much of the claims' time.
            pause = max(0, due_at - time.monotonic())

    async def _run_job(self, job: JobT) -> None:
        try:
            # A handler's own ack does not notify the lane.
            while not await self._until(lambda: self._has_turn(job), _STOP_INTERVAL):
                pass
            if not job.lost and (result := await self._result_of(job)):
                await self._report(job, result)
        except (KritaError, RuntimeError) as error:
            _logger.warning("job %s may be delivered again: %s", job.id, error)
        finally:
            del self._grace_ends[job.receipt]
            self._remove(job)

    def _has_turn(self, job: JobT) -> bool:
        """Whether no earlier delivery is running that this one must not overlap."""
        earlier = itertools.takewhile(lambda other: other is not job, self._running.copy().values())
        return all(it._claim.is_ended for it in earlier if it.id == job.id or (job.group and it.group == job.group))

    async def _result_of(self, job: JobT) -> Update | None:
        """Runs the handler. Returns the ack or the nack, unless the handler has sent one itself."""
        try:
            await self._handle(job)
        except BaseException as error:
            if self._is_cancelled or isinstance(error, (GeneratorExit, KeyboardInterrupt)):
                raise
            if not isinstance(error, (Exception, asyncio.CancelledError)):
                # The handler has called sys.exit(), for example.
                self._fail(error)
            outcome = "lost its claim" if job.lost else "failed"
            _logger.warning("job %s has %s in attempt %d", job.id, outcome, job.attempts, exc_info=True)
            if _is_limit(error):
                return "release", _LIMIT_DELAY, None
            return "retry", None, _text_of(error)
        return _ACK if job._requested <= {"extend"} else None

    async def _report(self, job: JobT, result: Update) -> None:
        """Sends an ack or a nack, and repeats it during an outage for as long as the claim can last."""
        end = time.monotonic() + self._visibility
        # The handler's transaction may have ended the claim, and a failure is already logged.
        is_loss_expected = result != _ACK or job._claim.may_be_ended
        while True:
            try:
                return await job._update(result, None)
            except JobLost:
                if is_loss_expected:
                    return None
                raise
            except (UnavailableError, OutcomeUnknown):
                if time.monotonic() >= end:
                    raise
            await self._until(lambda: False, _RETRY_INTERVAL)

    def _reject_unstarted(self, result: object) -> None:
        """Stops the worker if the handler's code has not run, because it would then run for no job."""
        if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
            if inspect.iscoroutine(result):
                result.close()
            error = TypeError("a handler must not be a generator, and an async one needs AsyncKritaClient")
            self._fail(error)
            raise error


class ThreadLane(Lane[Job]):
    """Runs the jobs on daemon threads, so that a second Ctrl-C ends the process."""

    def start(self) -> threading.Event:
        """Returns an event that is set after the last job."""
        self._ended = threading.Event()
        self._started: SimpleQueue[Job | None] = SimpleQueue()
        for target in [self._serve_slot] * self._concurrency + [self._extend, self._claim]:
            threading.Thread(target=target, name="kritaclient-worker", daemon=True).start()
        return self._ended

    def _prepare(self) -> None:
        self._changed = threading.Condition()

    def _claim(self) -> None:
        blocking(ThreadLane._claim_jobs)(self)
        for _ in range(self._concurrency):
            self._started.put(None)

    def _extend(self) -> None:
        blocking(ThreadLane._extend_jobs)(self)
        self._ended.set()

    def _serve_slot(self) -> None:
        run = blocking(ThreadLane._run_job)
        while (job := self._started.get()) is not None:
            try:
                run(self, job)
            except BaseException as error:
                self._fail(error)

    def _start(self, job: Job) -> None:
        self._started.put(job)

    async def _handle(self, job: Job) -> None:
        self._reject_unstarted(self._handler(job))

    async def _until(self, condition: Callable[[], bool], timeout: float | None = None) -> bool:
        with self._changed:
            return self._changed.wait_for(condition, timeout)

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()


class TaskLane(Lane[AsyncJob]):
    """Runs each job in a task."""

    async def run(self) -> None:
        """Returns after the last job. Cancelling it cancels the handlers."""
        self._tasks: set[asyncio.Task[None]] = set()
        #: The tasks that are inside their handlers, by receipt.
        self._handling: dict[str, asyncio.Task[Any] | None] = {}
        try:
            await asyncio.gather(self._claim_jobs(), self._extend_jobs())
        finally:
            self._is_cancelled = True
            for task in self._tasks:
                task.cancel()

    def _prepare(self) -> None:
        self._changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def _start(self, job: AsyncJob) -> None:
        self._tasks.add(task := asyncio.create_task(self._run_job(job)))
        task.add_done_callback(self._tasks.discard)

    async def _handle(self, job: AsyncJob) -> None:
        self._handling[job.receipt] = asyncio.current_task()
        try:
            result = self._handler(job)
            # A handler may return a coroutine that it has not awaited.
            while inspect.isawaitable(result):
                result = await result
        finally:
            del self._handling[job.receipt]
        self._reject_unstarted(result)

    def _lose(self, job: AsyncJob) -> None:
        super()._lose(job)
        if task := self._handling.get(job.receipt):
            task.cancel()

    async def _until(self, condition: Callable[[], bool], timeout: float | None = None) -> bool:
        now = asyncio.get_running_loop().time
        end = None if timeout is None else now() + timeout
        while not condition() and (end is None or now() < end):
            await asyncio.wait([self._changed], timeout=None if end is None else end - now())
        return condition()

    def _notify(self) -> None:
        self._changed.set_result(None)
        self._changed = self._changed.get_loop().create_future()


def run_threads(lanes: Sequence[ThreadLane], stop: threading.Event | None) -> None:
    """See :meth:`kritaclient.KritaClient.work`."""
    with _supervised(lanes, handles_signals=stop is None) as stop_all:
        endings = [lane.start() for lane in lanes]
        try:
            for ended in endings:
                while not ended.wait(_STOP_INTERVAL):
                    if stop is not None and stop.is_set():
                        stop_all()
        except BaseException:
            # A signal handler has raised. Only the first signal waits for the jobs.
            if not lanes[0].is_stopped:
                stop_all()
                for ended in endings:
                    ended.wait()
            raise


async def run_tasks(lanes: Sequence[TaskLane], stop: asyncio.Event | None) -> None:
    """See :meth:`kritaclient.AsyncKritaClient.work`."""
    with _supervised(lanes, handles_signals=stop is None) as stop_all:
        stopping = asyncio.create_task((stop or asyncio.Event()).wait())
        stopping.add_done_callback(lambda _: stop_all())
        running = asyncio.gather(*(lane.run() for lane in lanes))
        try:
            await asyncio.shield(running)
        finally:
            stopping.cancel()
            await running


class _Signals:
    """Stops all workers of the main thread at the first SIGINT or SIGTERM. A second one has its usual effect."""

    def __init__(self) -> None:
        self._stops: list[Callable[[], None]] = []
        self._replaced: dict[signal.Signals, Any] = {}
        self._process = 0

    def add(self, stop: Callable[[], None]) -> None:
        self._stops.append(stop)
        self._process = os.getpid()
        for number in (signal.SIGINT, signal.SIGTERM):
            if signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler):
                self._replaced[number] = signal.signal(number, self._handle)

    def remove(self, stop: Callable[[], None]) -> None:
        if stop in self._stops:
            self._stops.remove(stop)
            if not self._stops:
                self._restore()

    def _restore(self) -> None:
        while self._replaced:
            signal.signal(*self._replaced.popitem())

    def _handle(self, number: int, _frame: object) -> None:
        self._restore()
        # A child that a handler has forked inherits this function, but no worker.
        if os.getpid() != self._process:
            signal.raise_signal(number)
        for stop in self._stops:
            stop()


_SIGNALS = _Signals()


@contextlib.contextmanager
def _supervised(lanes: Sequence[Lane[Any]], *, handles_signals: bool) -> Iterator[Callable[[], None]]:
    """Yields a function that stops all lanes, as a failure and a signal also do. Raises the first failure."""
    if not lanes:
        raise ValueError("a worker must have at least one queue")

    def stop_all() -> None:
        for lane in lanes:
            lane.stop()

    activity = Activity(len(lanes))
    for lane in lanes:
        lane.activity = activity
        lane.others, lane.turn = [other for other in lanes if other is not lane], lanes[0].turn
    if handles_signals and threading.current_thread() is threading.main_thread():
        _SIGNALS.add(stop_all)
    try:
        yield stop_all
    finally:
        stop_all()
        _SIGNALS.remove(stop_all)
    for lane in lanes:
        if lane.failure is not None:
            raise lane.failure
