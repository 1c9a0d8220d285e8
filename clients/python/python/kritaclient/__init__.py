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
from ._asyncio import AsyncKritaClient, AsyncScan, AsyncSnapshot
from ._changes import Change, Pause, WatchPage
from ._client import KritaClient, Scan, Snapshot
from ._lock import AsyncDistributedLock, DistributedLock
from ._native import VERSION as __version__  # noqa: N811
from ._transaction import AsyncTransaction, Transaction
from ._values import (
    Add,
    Data,
    Delete,
    Get,
    Item,
    Lock,
    LockList,
    MemberHealth,
    Operation,
    Persist,
    Put,
    Read,
    Result,
    Secret,
    ShardVersion,
    Touch,
    Value,
)
from ._watch import AsyncWatch, Watch
from .errors import (
    AccessError,
    AddFailed,
    ConditionFailed,
    ConfigurationError,
    FailedError,
    HistoryGone,
    IntegerOverflow,
    KritaError,
    LockLost,
    LockTimeout,
    ManyFailed,
    NotAnInteger,
    NotApplied,
    OutcomeUnknown,
    OutOfBounds,
    RequestError,
    SnapshotEnded,
    UnavailableError,
    ValueOmitted,
    WriteConditionFailed,
)

__all__ = [
    "AccessError",
    "Add",
    "AddFailed",
    "AsyncDistributedLock",
    "AsyncKritaClient",
    "AsyncScan",
    "AsyncSnapshot",
    "AsyncTransaction",
    "AsyncWatch",
    "Change",
    "ConditionFailed",
    "ConfigurationError",
    "Data",
    "Delete",
    "DistributedLock",
    "FailedError",
    "Get",
    "HistoryGone",
    "IntegerOverflow",
    "Item",
    "KritaClient",
    "KritaError",
    "Lock",
    "LockList",
    "LockLost",
    "LockTimeout",
    "ManyFailed",
    "MemberHealth",
    "NotAnInteger",
    "NotApplied",
    "Operation",
    "OutOfBounds",
    "OutcomeUnknown",
    "Pause",
    "Persist",
    "Put",
    "Read",
    "RequestError",
    "Result",
    "Scan",
    "Secret",
    "ShardVersion",
    "Snapshot",
    "SnapshotEnded",
    "Touch",
    "Transaction",
    "UnavailableError",
    "Value",
    "ValueOmitted",
    "Watch",
    "WatchPage",
    "WriteConditionFailed",
    "__version__",
    "errors",
]
