"""The values that describe jobs and queues, and their conversion from and to the native module's tuples."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Literal

from . import _calls, _json
from ._codecs import Codec
from ._options import Restricted
from ._records import decodable
from ._values import Bytes, Data, Duration, Timestamp

#: The state of a job; see :class:`QueueInfo`.
JobState = Literal["ready", "delayed", "blocked", "in_flight", "dead"]

#: The delay and the time of a job.
Schedule = tuple[Duration | None, Timestamp | None]

#: The body, the schedule, the group and the deduplication id of a job to send.
JobArguments = tuple[Bytes, Schedule, str | None, str | None]

#: The kind of an update, its delay or visibility timeout, and its error text.
Update = tuple[str, Duration | None, str | None]


@dataclass(frozen=True)
class NewJob(Restricted):
    """A job with options of its own, for :meth:`Queue.send_many`. The fields are the parameters of ``send``."""

    body: object
    delay: Duration | None = None
    group: str | None = None
    deduplication_id: str | None = None
    at: Timestamp | None = field(default=None, kw_only=True)


@dataclass(frozen=True)
class JobInfo:
    """A job as :meth:`Queue.peek` shows it."""

    #: The id that the send returned.
    id: str
    #: The stored bytes. See also :meth:`json` and :attr:`text`.
    body: Data
    #: The number of deliveries, including the current one.
    attempts: int
    group: str | None
    deduplication_id: str | None
    #: Why the previous attempt failed, if that is known.
    last_error: str | None
    #: When the send was committed, in seconds since 1970.
    sent_at: float
    #: When the job became or becomes ready. For a dead letter, when it became one.
    ready_at: float
    _codec: Codec[Any] | None = field(default=None, repr=False, compare=False, kw_only=True)

    @property
    def value(self) -> Any:  # noqa: ANN401
        """The body decoded by the queue's codec, or else as JSON. If that raises, the job can still be nacked."""
        return self.json() if self._codec is None else self._codec.decode(bytes(self.body))

    @property
    def text(self) -> str:
        """The body decoded as UTF-8."""
        return self.body.text

    def json(self) -> Any:  # noqa: ANN401
        """The body parsed as JSON; see :meth:`kritaclient.Data.json`."""
        return self.body.json()


@dataclass(frozen=True)
class JobStatus(JobInfo):
    """A job as :meth:`Queue.get` shows it."""

    #: A scheduled job is ``'delayed'``.
    state: JobState


@dataclass(frozen=True)
class QueueSettings:
    """The settings of a queue, with durations in seconds; see :meth:`Queue.configure`."""

    max_attempts: int
    backoff: float
    max_backoff: float
    max_depth: int
    deduplication_window: float


@dataclass(frozen=True)
class QueueInfo:
    """The settings of a queue, and the number of its jobs in each state."""

    name: str
    settings: QueueSettings
    #: Jobs that the next receive can claim.
    ready: int
    #: Jobs that wait for their delay or their backoff.
    delayed: int
    #: Jobs that wait for an earlier job of their group.
    blocked: int
    #: Jobs that a worker has claimed.
    in_flight: int
    #: Dead letters.
    dead: int
    #: For how many seconds the oldest ready job has been ready, or 0 if there is none.
    oldest_ready_age: float
    #: Sends raise :class:`kritaclient.QueueFull`.
    full: bool
    #: The number of the queue's partitions that did not respond. The counts omit them.
    unavailable_partitions: int

    @property
    def depth(self) -> int:
        """The number of jobs, not counting dead letters."""
        return self.ready + self.delayed + self.blocked + self.in_flight


def arguments_of(job: NewJob, codec: Codec[Any] | None) -> JobArguments:
    """Encodes a job to send. Without a codec, text and bytes are stored unchanged, and any other body as JSON."""
    body = job.body
    if isinstance(body, NewJob):
        raise TypeError("a NewJob is only for send_many: pass its body and options to send")
    if codec is not None:
        body = codec.encode(body)
    data = body if isinstance(body, (str, bytes, bytearray, memoryview)) else _json.dumps(body)
    if codec is not None:
        decodable(codec, _calls.data_of(data), "the job", job.body)
    return data, (job.delay, job.at), job.group, job.deduplication_id


def arguments_of_many(jobs: Iterable[object], codec: Codec[Any] | None) -> list[JobArguments]:
    """Encodes bodies and :class:`NewJob` objects."""
    if isinstance(jobs, dict):
        raise TypeError("jobs must be a list or another collection, not dict: use send for a single job")
    listed = _calls.collection_of(jobs, "jobs")
    return [arguments_of(job if isinstance(job, NewJob) else NewJob(job), codec) for job in listed]


def job_fields(native: tuple[Any, ...]) -> tuple[Any, ...]:
    """Converts a native job to the fields of :class:`JobInfo`, followed by its receipt."""
    return native[0], Data(native[1]), *native[2:-1]


def status_of(native: tuple[Any, ...] | None, codec: Codec[Any] | None) -> JobStatus | None:
    """Converts a native job and its state."""
    if native is None:
        return None
    fields = (*job_fields(native[0])[:-1], native[1])
    return JobStatus(*fields, _codec=codec)


def new_schedule(delay: Duration | None, at: Timestamp | None) -> Schedule:
    """Validates the arguments of ``reschedule``. The native module would take an empty schedule for a cancellation."""
    if delay is None and at is None:
        raise TypeError("reschedule() needs at or delay")
    return delay, at


def queue_info_of(native: tuple[Any, ...]) -> QueueInfo:
    """Converts a native queue, which has the fields of :class:`QueueInfo` in order."""
    return QueueInfo(native[0], QueueSettings(*native[1]), *native[2:])
