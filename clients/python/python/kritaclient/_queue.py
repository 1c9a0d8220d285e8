"""Queues, for the blocking and the asyncio client. ``_api`` explains how the two share their methods."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar, overload

from . import _calls, _jobs, _native
from ._claim import Claim, ending
from ._codecs import Codec
from ._idempotency import IdempotencyKey, Marker
from ._jobs import JobArguments, JobInfo, JobState, JobStatus, NewJob, QueueInfo, QueueSettings, Update
from ._options import given, guarded
from ._running import Runner, blocking
from ._transaction import AsyncTransaction, BaseTransaction, TracksCalls, Transaction
from ._values import Duration, Timestamp
from .errors import JobLost, KritaError, NotApplied, OutcomeUnknown

T = TypeVar("T")
JobT = TypeVar("JobT", bound="BaseJob")

_ACK: Update = ("ack", None, None)


def _text_of(error: object) -> str | None:
    """Describes why a job has failed. Lone surrogates are escaped, so that no text makes the nack fail."""
    if error is None:
        return None
    text = f"{type(error).__name__}: {error}" if isinstance(error, BaseException) else str(error)
    return text.encode("utf-8", "backslashreplace").decode()


def _check_transaction(transaction: BaseTransaction) -> BaseTransaction:
    if not isinstance(transaction, BaseTransaction):
        raise TypeError(f"within() needs the transaction that transact() passes, not {type(transaction).__name__}")
    return transaction


@dataclass(frozen=True)
class BaseJob(JobInfo):
    """The job methods that are not coroutines in either API."""

    #: The proof of this delivery.
    receipt: str = field(repr=False)
    _queue: BaseQueue[Any] = field(repr=False, compare=False)
    _visibility: Duration = field(repr=False, compare=False)
    #: The kinds of updates that the application has requested, for a worker.
    _requested: set[str] = field(default_factory=set, repr=False, compare=False, kw_only=True)
    _claim: Claim = field(default_factory=Claim, repr=False, compare=False, kw_only=True)
    #: Whether a worker should run the job alone, if the node has said so.
    _suspect: bool | None = field(default=None, repr=False, compare=False, kw_only=True)
    _is_lost: bool = field(default=False, repr=False, compare=False, kw_only=True)

    @property
    def lost(self) -> bool:
        """Whether ``work`` has found that the job's claim is lost. Another worker may have the job, so stop early."""
        return self._is_lost

    def _mark_lost(self) -> None:
        # The job is frozen only for the application.
        object.__setattr__(self, "_is_lost", True)

    def within(self, transaction: BaseTransaction) -> JobTransaction:
        """Returns the job inside a transaction. Acknowledging it there makes the transaction's writes happen exactly
        once per job::

            client.transact(lambda t: (t.add('sent', 1), job.within(t).ack()))
        """
        return JobTransaction(self, _check_transaction(transaction))

    def _extension(self, visibility: Duration | None) -> Update:
        return "extend", self._visibility if visibility is None else visibility, None

    async def _update(self, update: Update, timeout: float | None) -> None:
        self._requested.add(update[0])
        with ending([] if update[0] == "extend" else [self._claim]):
            (error,) = await self._queue._update([self.receipt], update, timeout)
            if error is not None:
                raise error


class JobMethods(BaseJob):
    """The job methods that wait for the cluster."""

    async def ack(self, *, timeout: float | None = None) -> None:
        """Completes the job, which is then deleted.

        :raises kritaclient.JobLost: the visibility timeout has passed, or the job was already acknowledged or nacked.
            The other methods raise it too.
        """
        await self._update(_ACK, timeout)

    async def nack(self, error: object = None, *, delay: Duration | None = None, timeout: float | None = None) -> None:
        """Reports a failed attempt. The job is delivered again, or becomes a dead letter after its last attempt.

        :param error: text or an exception, which becomes the job's ``last_error``.
        :param delay: when to deliver the job again. Default: after the queue's backoff.
        """
        await self._update(("retry", delay, _text_of(error)), timeout)

    async def release(self, *, delay: Duration | None = None, timeout: float | None = None) -> None:
        """Returns a job that was not started. It is delivered again, and this attempt does not count."""
        await self._update(("release", delay, None), timeout)

    async def dead_letter(self, error: object = None, *, timeout: float | None = None) -> None:
        """Makes the job a dead letter now, because another attempt cannot succeed."""
        await self._update(("dead_letter", None, _text_of(error)), timeout)

    async def extend(self, visibility: Duration | None = None, *, timeout: float | None = None) -> None:
        """Restarts the visibility timeout, by default with the length that the job was received with."""
        await self._update(self._extension(visibility), timeout)


class Job(BaseJob):
    """One delivery of a job. Acknowledge it or give it up before its visibility timeout ends."""

    ack = blocking(JobMethods.ack)
    nack = blocking(JobMethods.nack)
    release = blocking(JobMethods.release)
    dead_letter = blocking(JobMethods.dead_letter)
    extend = blocking(JobMethods.extend)


class AsyncJob(JobMethods):
    """The asyncio version of :class:`kritaclient.Job`."""


class JobTransaction:
    """A job inside a transaction. Its methods are those of :class:`Job`, but take effect at the commit, and are not
    awaited. If the job is lost, ``transact`` raises :class:`kritaclient.JobLost` without retrying, and writes nothing.
    """

    def __init__(self, job: BaseJob, transaction: BaseTransaction) -> None:
        self._job = job
        self._transaction = transaction

    def _update(self, update: Update) -> None:
        self._transaction._use().update_job(self._job._queue.name, self._job.receipt, update)
        if update[0] != "extend":
            self._transaction._claims.append(self._job._claim)

    def ack(self) -> None:
        """See :meth:`Job.ack`."""
        self._update(_ACK)

    def nack(self, error: object = None, *, delay: Duration | None = None) -> None:
        """See :meth:`Job.nack`."""
        self._update(("retry", delay, _text_of(error)))

    def release(self, *, delay: Duration | None = None) -> None:
        """See :meth:`Job.release`."""
        self._update(("release", delay, None))

    def dead_letter(self, error: object = None) -> None:
        """See :meth:`Job.dead_letter`."""
        self._update(("dead_letter", None, _text_of(error)))

    def extend(self, visibility: Duration | None = None) -> None:
        """See :meth:`Job.extend`."""
        self._update(self._job._extension(visibility))


class QueueTransaction:
    """A queue inside a transaction. Its jobs are sent if and only if the transaction commits. Sends are not awaited."""

    def __init__(self, name: str, transaction: BaseTransaction, codec: Codec[Any] | None) -> None:
        self._codec = codec
        self._name = name
        self._transaction = transaction

    @guarded
    def send(
        self,
        body: object,
        *,
        delay: Duration | None = None,
        at: Timestamp | None = None,
        group: str | None = None,
        deduplication_id: str | None = None,
    ) -> str:
        """See :meth:`Queue.send`. The returned id is valid if this attempt is the one that commits."""
        job = NewJob(body, **given(delay=delay, at=at, group=group, deduplication_id=deduplication_id))
        return self.send_many([job])[0]

    def send_many(self, jobs: Iterable[object]) -> list[str]:
        """See :meth:`Queue.send_many`."""
        attempt = self._transaction._writing((self._name, None, None))
        return attempt.send_jobs(self._name, _jobs.arguments_of_many(jobs, self._codec))


class QueueTransactionMethods(QueueTransaction):
    """The methods of a queue inside a transaction that wait for the cluster."""

    async def get(self, job_id: str) -> JobStatus | None:
        """See :meth:`Queue.get`. If the job is not in flight and changes before the commit, the transaction retries."""
        found = await self._transaction._read(lambda attempt: attempt.get_job(self._name, job_id))
        return _jobs.status_of(found, self._codec)

    async def cancel(self, job_id: str) -> bool:
        """Like :meth:`Queue.cancel`, if and only if the transaction commits."""
        return await self._transaction._run(self._transaction._use().edit_job(self._name, job_id, (None, None)))

    async def reschedule(self, job_id: str, *, at: Timestamp | None = None, delay: Duration | None = None) -> bool:
        """Like :meth:`Queue.reschedule`, if and only if the transaction commits."""
        schedule = _jobs.new_schedule(delay, at)
        return await self._transaction._run(self._transaction._use().edit_job(self._name, job_id, schedule))


class BlockingQueueTransaction(QueueTransaction):
    """A queue inside a :class:`kritaclient.Transaction`."""

    get = blocking(QueueTransactionMethods.get)
    cancel = blocking(QueueTransactionMethods.cancel)
    reschedule = blocking(QueueTransactionMethods.reschedule)


class AsyncQueueTransaction(QueueTransactionMethods, TracksCalls):
    """A queue inside a :class:`kritaclient.AsyncTransaction`. Await ``get``, ``cancel`` and ``reschedule``."""

    def __init__(self, name: str, transaction: AsyncTransaction, codec: Codec[Any] | None) -> None:
        super().__init__(name, transaction, codec)
        self._coroutines = transaction._coroutines


class BaseQueue(Runner, Generic[JobT]):
    """The queue methods that are not coroutines in either API."""

    def __init__(
        self, client: Runner, handle: _native.Handle, name: str, resolver: object, codec: Codec[Any] | None
    ) -> None:
        self._codec = codec
        self._client = client
        self._handle = handle
        self._queue = _native.Queue(handle, name)
        self._resolver = resolver
        #: The queue's name.
        self.name = name

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @property
    @abstractmethod
    def _job_class(self) -> type[JobT]: ...

    async def _run(self, call: _native.Call[T]) -> T:
        return await self._client._run(call)

    async def _send(
        self, jobs: list[JobArguments], key: str | IdempotencyKey | None, timeout: float | None
    ) -> list[str]:
        await self._client._await_watches([(self.name, None, None)], timeout)
        if key is None:
            return await self._run(self._queue.send(jobs, timeout))

        async def send(attempt: _native.Attempt) -> list[str]:
            return attempt.send_jobs(self.name, jobs)

        return await Marker(self, self._handle, key, timeout).transact(send)

    @overload
    def within(self, transaction: AsyncTransaction) -> AsyncQueueTransaction: ...
    @overload
    def within(self, transaction: Transaction) -> BlockingQueueTransaction: ...
    @overload
    def within(self, transaction: BaseTransaction) -> QueueTransaction: ...
    def within(self, transaction: BaseTransaction) -> QueueTransaction:
        """Returns the queue inside a transaction. However often the transaction is retried, it sends its jobs once."""
        if isinstance(transaction, AsyncTransaction):
            return AsyncQueueTransaction(self.name, transaction, self._codec)
        return BlockingQueueTransaction(self.name, _check_transaction(transaction), self._codec)

    async def _claim(
        self, receiver: _native.Receiver, limit: int, visibility: Duration, wait: Duration | None
    ) -> list[JobT]:
        self._client._before_waiting()
        delivery = await self._run(receiver.claim(limit, wait))
        if delivery is None:
            return []
        jobs: list[tuple[tuple[Any, ...], bool | None]] = [
            ((*_jobs.job_fields(job), self, visibility), job[-1]) for job in delivery.take()
        ]
        return [self._job_class(*fields, _codec=self._codec, _suspect=suspect) for fields, suspect in jobs]

    async def _update(self, receipts: list[str], update: Update, timeout: float | None) -> list[KritaError | None]:
        errors = await self._run(self._queue.update(receipts, update, timeout))
        for error in errors:
            if isinstance(error, OutcomeUnknown):
                error.client = self._resolver
        return errors


class QueueMethods(BaseQueue[JobT]):
    """The queue methods that wait for the cluster."""

    @guarded
    async def send(
        self,
        body: object,
        *,
        delay: Duration | None = None,
        at: Timestamp | None = None,
        group: str | None = None,
        deduplication_id: str | None = None,
        idempotency_key: str | IdempotencyKey | None = None,
        timeout: float | None = None,
    ) -> str:
        """Sends a job, and returns its id. The job is then durable.

        :param body: at most 256 KiB. Without a codec, a ``str`` or ``bytes`` is stored unchanged, and the rest as JSON.
        :param delay: do not deliver the job until this long after the commit.
        :param at: instead of ``delay``, a ``datetime`` with a time zone, or seconds since 1970. Such a job joins its
            group only when it is due, whereas a delayed job blocks its group.
        :param group: the jobs of one group are delivered one at a time, in the order of their commits.
        :param deduplication_id: drop the job if one of the same group had this id within the deduplication window.
            The returned id then stands for that earlier job.
        :param idempotency_key: see :meth:`kritaclient.KritaClient.transact`.
        :raises kritaclient.QueueFull: the queue has reached its maximum depth.
        """
        job = NewJob(body, **given(delay=delay, at=at, group=group, deduplication_id=deduplication_id))
        return (await self._send([_jobs.arguments_of(job, self._codec)], idempotency_key, timeout))[0]

    @guarded
    async def send_many(
        self,
        jobs: Iterable[object],
        *,
        idempotency_key: str | IdempotencyKey | None = None,
        timeout: float | None = None,
    ) -> list[str]:
        """Sends up to 1,000 jobs atomically, and returns their ids. Each is a body or a :class:`kritaclient.NewJob`."""
        return await self._send(_jobs.arguments_of_many(jobs, self._codec), idempotency_key, timeout)

    async def receive_batch(self, limit: int, *, visibility: Duration = 30, wait: Duration | None = None) -> list[JobT]:
        """Returns up to ``limit`` jobs, at most 1,000, as soon as there is one. Returns an empty list after ``wait``,
        or if the client is closed meanwhile. The parameters are those of :meth:`receive`.
        """
        return await self._claim(self._queue.receiver(visibility, 1), limit, visibility, wait)

    async def ack_many(self, jobs: Iterable[JobT], *, timeout: float | None = None) -> list[JobT]:
        """Acknowledges jobs in few requests, each independently. Returns those that were lost.

        :raises kritaclient.ManyFailed: some acknowledgements failed for another reason.
        """
        listed = list(jobs)
        for job in listed:
            job._requested.add("ack")
        with ending([job._claim for job in listed]) as ended:
            errors = await self._update([job.receipt for job in listed], _ACK, timeout)
            outcomes = zip(listed, errors, strict=True)
            ended &= {job._claim for job, error in outcomes if not isinstance(error, NotApplied)}
        if any(error is not None and not isinstance(error, JobLost) for error in errors):
            _calls.all_or_raise(errors, self._resolver)
        return [job for job, error in zip(listed, errors, strict=True) if error is not None]

    async def get(self, job_id: str, *, timeout: float | None = None) -> JobStatus | None:
        """Returns a job and its state, or ``None`` if it was acknowledged, canceled or never sent."""
        return _jobs.status_of(await self._run(self._queue.get(job_id, timeout)), self._codec)

    async def cancel(self, job_id: str, *, timeout: float | None = None) -> bool:
        """Deletes a job or a dead letter. Returns ``False`` if it is in flight or does not exist."""
        return await self._run(self._queue.edit(job_id, (None, None), timeout))

    async def reschedule(
        self, job_id: str, *, at: Timestamp | None = None, delay: Duration | None = None, timeout: float | None = None
    ) -> bool:
        """Gives a job a new time. It leaves its group, and joins its end when it is due. A dead letter starts again
        with no attempts counted. Returns ``False`` if the job is in flight or does not exist.
        """
        return await self._run(self._queue.edit(job_id, _jobs.new_schedule(delay, at), timeout))

    async def info(self, *, timeout: float | None = None) -> QueueInfo:
        """Returns the queue's settings and counts. A queue that was never used is empty."""
        return _jobs.queue_info_of((await self._run(self._queue.info(timeout)))[0])

    async def peek(self, state: JobState = "ready", *, limit: int = 100, timeout: float | None = None) -> list[JobInfo]:
        """Returns jobs in this state without claiming them, roughly the oldest first."""
        jobs = await self._run(self._queue.peek(state, limit, timeout))
        return [JobInfo(*_jobs.job_fields(job)[:-1], _codec=self._codec) for job in jobs]

    @guarded
    async def configure(
        self,
        *,
        max_attempts: int | None = None,
        backoff: Duration | None = None,
        max_backoff: Duration | None = None,
        max_depth: int | None = None,
        deduplication_window: Duration | None = None,
        timeout: float | None = None,
    ) -> QueueSettings:
        """Changes the given settings for all clients, and returns all settings.

        :param max_attempts: a job becomes a dead letter after this many failed attempts; 0 means never. Default: 10.
        :param backoff: the delay after the first nack, which doubles with each attempt. Default: 1 second.
        :param max_backoff: the longest backoff. Default: 15 minutes.
        :param max_depth: sends fail while the queue has this many jobs; 0 means no limit. Default: 10 million.
        :param deduplication_window: how long a deduplication id is remembered. Default: 5 minutes.
        """
        settings = max_attempts, backoff, max_backoff, max_depth, deduplication_window
        return QueueSettings(*await self._run(self._queue.configure(settings, timeout)))

    @guarded
    async def redrive(self, ids: Iterable[str] | None = None, *, timeout: float | None = None) -> int:
        """Makes the dead letters with these ids, or all of them, ready again. Returns their number."""
        return await self._run(self._queue.redrive(None if ids is None else _calls.collection_of(ids, "ids"), timeout))

    @guarded
    async def purge(self, *, dead: bool = False, timeout: float | None = None) -> int:
        """Deletes all jobs except dead letters or, with ``dead``, only those. Returns their number. It is not
        atomic, but keeps the jobs that are sent after it has begun.
        """
        return await self._run(self._queue.purge("dead_letters" if dead else "jobs", timeout))

    async def delete(self, *, timeout: float | None = None) -> int:
        """Deletes the jobs, the dead letters and the settings. Returns the number of jobs. Not atomic."""
        return await self._run(self._queue.purge("queue", timeout))


class Queue(BaseQueue[Job]):
    """A queue of jobs; see :meth:`kritaclient.KritaClient.queue`. It is thread-safe."""

    @property
    def _job_class(self) -> type[Job]:
        return Job

    def receive(self, *, visibility: Duration = 30, wait: Duration | None = None, prefetch: int = 1) -> Receiver:
        """Iterates over jobs as they become ready. It blocks without polling, and waits through any outage::

            for job in emails.receive(visibility=30):
                deliver(job.json())
                job.ack()

        :param visibility: how long a job is hidden from other workers. If it is not acknowledged by then, it is
            delivered again; see :meth:`Job.extend`.
        :param wait: end the iteration if no job arrives for this long; 0 takes only the jobs that are ready. An outage
            that lasts this long raises :class:`kritaclient.UnavailableError`. Default: no limit.
        :param prefetch: claim up to this many jobs per request. Their visibility timeouts run while they wait for their
            turn; if one passes, that attempt does not count. By default, a job is claimed only while the loop waits.
        """
        return Receiver(self, visibility, wait, prefetch)

    send = blocking(QueueMethods.send)
    send_many = blocking(QueueMethods.send_many)
    get = blocking(QueueMethods.get)
    cancel = blocking(QueueMethods.cancel)
    reschedule = blocking(QueueMethods.reschedule)
    info = blocking(QueueMethods.info)
    peek = blocking(QueueMethods.peek)
    configure = blocking(QueueMethods.configure)
    redrive = blocking(QueueMethods.redrive)
    purge = blocking(QueueMethods.purge)
    delete = blocking(QueueMethods.delete)
    receive_batch = blocking(QueueMethods[Job].receive_batch)
    ack_many = blocking(QueueMethods[Job].ack_many)


class AsyncQueue(QueueMethods[AsyncJob]):
    """The asyncio version of :class:`kritaclient.Queue`."""

    @property
    def _job_class(self) -> type[AsyncJob]:
        return AsyncJob

    def receive(self, *, visibility: Duration = 30, wait: Duration | None = None, prefetch: int = 1) -> AsyncReceiver:
        """See :meth:`kritaclient.Queue.receive`. Use ``async for``."""
        return AsyncReceiver(self, visibility, wait, prefetch)


class BaseReceiver(Generic[JobT]):
    """What the blocking and the asyncio iterator over jobs share."""

    def __init__(self, queue: BaseQueue[JobT], visibility: Duration, wait: Duration | None, prefetch: int) -> None:
        self._queue = queue
        self._receiver = queue._queue.receiver(visibility, prefetch)
        self._visibility = visibility
        self._wait = wait

    def close(self) -> None:
        """Ends the iteration, also from a signal handler or while another thread or task waits for a job. Prefetched
        jobs are released. Jobs that were already returned can still be acknowledged.
        """
        self._receiver.close()

    async def _next(self) -> list[JobT]:
        return await self._queue._claim(self._receiver, 1, self._visibility, self._wait)


class Receiver(BaseReceiver[Job], Iterator[Job]):
    """An iterator over jobs; see :meth:`Queue.receive`. It ends when it or its client is closed, and a ``with`` block
    closes it. It can continue after a signal handler has raised an exception.
    """

    _blocking_next = blocking(BaseReceiver[Job]._next)

    def __enter__(self) -> Receiver:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __next__(self) -> Job:
        jobs = self._blocking_next()
        if not jobs:
            raise StopIteration
        return jobs[0]


class AsyncReceiver(BaseReceiver[AsyncJob], AsyncIterator[AsyncJob]):
    """The asyncio version of :class:`kritaclient.Receiver`. A job that arrives for a cancelled wait is released."""

    async def __aenter__(self) -> AsyncReceiver:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    async def __anext__(self) -> AsyncJob:
        jobs = await self._next()
        if not jobs:
            raise StopAsyncIteration
        return jobs[0]
