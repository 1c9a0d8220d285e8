"""The Python client for Krita, a replicated, transactional key-value database.

    from kritaclient import KritaClient

    client = KritaClient()
    client.put('testkey', 'testvalue')
    value = client.get('testkey')
    print(value)

``KritaClient()`` needs no arguments in the directory where ``init`` or the demo was run. Elsewhere, pass the node
address, cluster name, token and CA as arguments or in ``KRITA_*`` environment variables. :class:`AsyncKritaClient` has
the same methods for asyncio.

Reads are linearizable by default. A write that returns is durable on a majority of replicas. :mod:`kritaclient.errors`
describes how calls can fail.
"""

from __future__ import annotations

from . import errors
from ._aggregates import Group, Groups
from ._asyncio import AsyncKritaClient, AsyncScan, AsyncSnapshot
from ._changes import Change, Pause, WatchPage
from ._client import KritaClient, Scan, Snapshot
from ._codecs import Codec, Json, MessagePack, Protobuf
from ._documents import Index
from ._filters import F, Filter
from ._idempotency import IdempotencyKey
from ._increments import Increment
from ._jobs import JobInfo, JobStatus, NewJob, QueueInfo, QueueSettings
from ._lock import AsyncDistributedLock, DistributedLock
from ._native import VERSION as __version__  # noqa: N811
from ._query import AsyncQuery, Explanation, Query, QueryPage
from ._queue import AsyncJob, AsyncQueue, AsyncReceiver, Job, JobTransaction, Queue, QueueTransaction, Receiver
from ._records import Record, TypedChange, TypedWatchPage
from ._steps import GetForUpdate, GetUnvalidated, ScanRange
from ._transaction import AsyncTransaction, Transaction
from ._typed import (
    AsyncTyped,
    AsyncTypedReader,
    AsyncTypedTransaction,
    AsyncTypedWatch,
    Typed,
    TypedReader,
    TypedTransaction,
    TypedWatch,
)
from ._values import (
    ALL_KEYS,
    END_OF_KEYS,
    FIRST_KEY,
    Add,
    AddSpread,
    Data,
    Delete,
    Get,
    Item,
    Lock,
    LockList,
    MemberHealth,
    Operation,
    Patch,
    Persist,
    Put,
    Read,
    Result,
    Secret,
    Shard,
    ShardVersion,
    Touch,
    Value,
)
from ._watch import AsyncWatch, Watch
from .errors import (
    AccessError,
    AddFailed,
    AlreadyApplied,
    ConditionFailed,
    ConfigurationError,
    Contention,
    DecodeError,
    FailedError,
    HistoryGone,
    IndexBuildFailed,
    IntegerOverflow,
    JobLost,
    KeyReused,
    KritaError,
    LockLost,
    LockTimeout,
    ManyFailed,
    NotAnInteger,
    NotANumber,
    NotApplied,
    NotJson,
    OutcomeUnknown,
    OutOfBounds,
    PermissionDenied,
    QueueFull,
    QuotaExceeded,
    RateLimited,
    RequestError,
    SnapshotEnded,
    UnavailableError,
    UniqueViolation,
    ValueOmitted,
    WriteConditionFailed,
)

__all__ = [
    "ALL_KEYS",
    "END_OF_KEYS",
    "FIRST_KEY",
    "AccessError",
    "Add",
    "AddFailed",
    "AddSpread",
    "AlreadyApplied",
    "AsyncDistributedLock",
    "AsyncJob",
    "AsyncKritaClient",
    "AsyncQuery",
    "AsyncQueue",
    "AsyncReceiver",
    "AsyncScan",
    "AsyncSnapshot",
    "AsyncTransaction",
    "AsyncTyped",
    "AsyncTypedReader",
    "AsyncTypedTransaction",
    "AsyncTypedWatch",
    "AsyncWatch",
    "Change",
    "Codec",
    "ConditionFailed",
    "ConfigurationError",
    "Contention",
    "Data",
    "DecodeError",
    "Delete",
    "DistributedLock",
    "Explanation",
    "F",
    "FailedError",
    "Filter",
    "Get",
    "GetForUpdate",
    "GetUnvalidated",
    "Group",
    "Groups",
    "HistoryGone",
    "IdempotencyKey",
    "Increment",
    "Index",
    "IndexBuildFailed",
    "IntegerOverflow",
    "Item",
    "Job",
    "JobInfo",
    "JobLost",
    "JobStatus",
    "JobTransaction",
    "Json",
    "KeyReused",
    "KritaClient",
    "KritaError",
    "Lock",
    "LockList",
    "LockLost",
    "LockTimeout",
    "ManyFailed",
    "MemberHealth",
    "MessagePack",
    "NewJob",
    "NotANumber",
    "NotAnInteger",
    "NotApplied",
    "NotJson",
    "Operation",
    "OutOfBounds",
    "OutcomeUnknown",
    "Patch",
    "Pause",
    "PermissionDenied",
    "Persist",
    "Protobuf",
    "Put",
    "Query",
    "QueryPage",
    "Queue",
    "QueueFull",
    "QueueInfo",
    "QueueSettings",
    "QueueTransaction",
    "QuotaExceeded",
    "RateLimited",
    "Read",
    "Receiver",
    "Record",
    "RequestError",
    "Result",
    "Scan",
    "ScanRange",
    "Secret",
    "Shard",
    "ShardVersion",
    "Snapshot",
    "SnapshotEnded",
    "Touch",
    "Transaction",
    "Typed",
    "TypedChange",
    "TypedReader",
    "TypedTransaction",
    "TypedWatch",
    "TypedWatchPage",
    "UnavailableError",
    "UniqueViolation",
    "Value",
    "ValueOmitted",
    "Watch",
    "WatchPage",
    "WriteConditionFailed",
    "__version__",
    "errors",
]
