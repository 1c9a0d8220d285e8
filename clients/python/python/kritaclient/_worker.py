"""Runs handlers for the jobs of queues, on threads or in tasks. A job is claimed only when it can start at once."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import os
import signal
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from queue import SimpleQueue
from typing import Any, Generic

from ._queue import _ACK, AsyncJob, BaseQueue, Job, JobT, _text_of
from ._running import blocking
from ._values import Duration
from .errors import JobLost, KritaError

_logger = logging.getLogger("kritaclient")

#: The ``last_error`` of a job whose visibility timeout has passed. The protocol defines it.
_TIMED_OUT = "the visibility timeout passed"

_CONCURRENCY_MAX = 1000

#: The seconds between two checks of ``stop``, because a thread cannot wait for two events at once.
_STOP_INTERVAL = 0.05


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
        self._queue, self._handler, self._concurrency, self._wait = (queue, handler, concurrency, wait)
        self._visibility = visibility.total_seconds() if isinstance(visibility, timedelta) else float(visibility)
        #: The running jobs by receipt.
        self._running: dict[str, JobT] = {}
        self._is_claiming = True
        self.is_stopped = False
        #: Why the whole worker must stop.
        self.failure: BaseException | None = None
        self.on_failure: Callable[[], None] = self.stop

    def stop(self) -> None:
        """Claims no more jobs. A signal handler may call it."""
        self.is_stopped = True
        self._receiver.close()

    @abstractmethod
    def _start(self, job: JobT) -> None: ...

    @abstractmethod
    async def _await(self, result: object) -> None:
        """Completes what the handler has returned."""

    @abstractmethod
    async def _until(self, condition: Callable[[], bool], timeout: float | None = None) -> bool: ...

    @abstractmethod
    def _notify(self) -> None: ...

    def _fail(self, error: BaseException) -> None:
        self.failure = self.failure or error
        self.on_failure()

    async def _claim_jobs(self) -> None:
        try:
            while await self._claim_once():
                pass
        except Exception as error:
            self._fail(error)
        finally:
            self._is_claiming = False
            self._notify()

    async def _claim_once(self) -> bool:
        """Claims a job for each free slot. Returns whether to continue."""
        await self._until(lambda: len(self._running) < self._concurrency)
        busy = len(self._running)
        jobs = await self._queue._claim(self._receiver, self._concurrency - busy, self._visibility, self._wait)
        if not jobs:
            # The end of a running job can make another one ready.
            return busy > 0 and await self._until(lambda: len(self._running) < busy)
        for job in jobs:
            self._running[job.receipt] = job
            self._start(job)
        # Jobs that time out again and again take turns, so that one that crashes the process fails alone.
        if jobs[0].attempts > 2 and jobs[0].last_error == _TIMED_OUT:
            await self._until(lambda: jobs[0].receipt not in self._running, self._visibility)
        return True

    async def _extend_jobs(self) -> None:
        """Extends the running jobs, until the last one has finished."""
        while not await self._until(lambda: not self._is_claiming and not self._running, self._visibility / 3):
            # A job's own ack reports that it is lost, or that the client is closed.
            with contextlib.suppress(KritaError, RuntimeError):
                # An unavailable partition must not delay the next extension of the others.
                await self._queue._update(list(self._running), ("extend", self._visibility, None), self._visibility / 3)

    async def _run_job(self, job: JobT) -> None:
        try:
            try:
                await self._await(self._handler(job))
            except Exception as error:
                _logger.warning("job %s has failed in attempt %d", job.id, job.attempts, exc_info=True)
                with contextlib.suppress(JobLost):
                    await job._update(("retry", None, _text_of(error)), None)
            else:
                if job._requested <= {"extend"}:
                    await job._update(_ACK, None)
                elif job._requested <= {"extend", "in a transaction"}:
                    # The job is lost if that transaction has committed.
                    with contextlib.suppress(JobLost):
                        await job._update(_ACK, None)
        except (KritaError, RuntimeError) as error:
            _logger.warning("job %s may be delivered again: %s", job.id, error)
        finally:
            del self._running[job.receipt]
            self._notify()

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
        self._changed = threading.Condition()
        self._started: SimpleQueue[Job | None] = SimpleQueue()
        for target in [self._serve_slot] * self._concurrency + [self._extend, self._claim]:
            threading.Thread(target=target, name="kritaclient-worker", daemon=True).start()
        return self._ended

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
                # A handler has called sys.exit(), for example.
                self._fail(error)

    def _start(self, job: Job) -> None:
        self._started.put(job)

    async def _await(self, result: object) -> None:
        self._reject_unstarted(result)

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
        self._changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._tasks: set[asyncio.Task[None]] = set()
        try:
            await asyncio.gather(self._claim_jobs(), self._extend_jobs())
        finally:
            for task in self._tasks:
                task.cancel()

    def _start(self, job: AsyncJob) -> None:
        self._tasks.add(task := asyncio.create_task(self._run_job(job)))
        task.add_done_callback(self._tasks.discard)

    async def _await(self, result: object) -> None:
        # A handler may return a coroutine that it has not awaited.
        while inspect.isawaitable(result):
            result = await result
        self._reject_unstarted(result)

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
    """Yields a function that stops all lanes, which a failure and a signal also call. Raises the first failure."""
    if not lanes:
        raise ValueError("a worker must have at least one queue")

    def stop_all() -> None:
        for lane in lanes:
            lane.stop()

    for lane in lanes:
        lane.on_failure = stop_all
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
