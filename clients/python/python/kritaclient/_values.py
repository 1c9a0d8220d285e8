"""The types of arguments and results."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, Literal, NamedTuple, Union

from . import _json
from ._increments import split_patch
from ._options import Restricted
from .errors import KritaError

#: The accepted types of keys and values. A ``str`` is stored as UTF-8.
Bytes = Union[str, bytes, bytearray, memoryview]

#: A length of time: seconds, or a ``timedelta``.
Duration = Union[float, timedelta]

#: A point in time: seconds since 1970, or a ``datetime`` with a time zone.
Timestamp = Union[float, datetime]

#: The arguments ``ttl``, ``keep_ttl`` and ``expires_at`` of a put.
_Expiry = tuple[Duration | None, bool, Timestamp | None]

#: The consistency level of a read.
Consistency = Literal["linearizable", "per_key", "available", "any"]


class Data(bytes):
    """A key or a value from the database: a ``bytes`` subclass with exactly the stored bytes.

    It has two conveniences for text. It prints and formats as text if it is valid UTF-8, and as ``b'...'`` otherwise.
    It compares equal to a ``str`` with the same UTF-8 encoding. :attr:`text` returns a real ``str``, and never replaces
    invalid bytes.

    It hashes like ``bytes``, so do not mix it with ``str`` keys in a ``dict`` or ``set``.
    """

    @property
    def text(self) -> str:
        """The bytes decoded as UTF-8. Raises :class:`UnicodeDecodeError` if they are invalid."""
        return self.decode("utf-8")

    def json(self, *, parse_float: Callable[[str], object] = Decimal) -> Any:  # noqa: ANN401
        """The bytes parsed as JSON. Raises :class:`kritaclient.DecodeError` if they are something else.

        Numbers are exact: an ``int``, or a ``Decimal`` if the number has a fraction or an exponent.

        :param parse_float: pass ``float`` to get floats instead of decimals.
        """
        return _json.loads(self, parse_float)

    def __str__(self) -> str:
        try:
            return self.decode("utf-8")
        except UnicodeDecodeError:
            return bytes.__repr__(self)

    def __format__(self, spec: str) -> str:
        return format(str(self), spec)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str):
            try:
                other = other.encode("utf-8")
            except UnicodeEncodeError:
                return False
        return bytes.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        equal = self.__eq__(other)
        return equal if equal is NotImplemented else not equal

    __hash__ = bytes.__hash__


class Value(Data):
    """A key's value, together with its version and deadline."""

    #: The key's version, for use with ``if_version``. It increases with every change, and is otherwise opaque.
    version: int

    #: ``None`` if a quorum confirmed the read. Otherwise the value may be stale, and this is the index of the shard's
    #: last log entry that it reflects. Only reads with a weaker ``consistency`` can be stale.
    stale_at: int | None

    #: The seconds that were left when the key was read, or ``None`` if it does not expire.
    expires_in: float | None = None

    #: When the key expires, in seconds since 1970 by the cluster's clocks, or ``None`` if it does not.
    expires_at: float | None = None

    def __new__(cls, data: bytes | str, version: int = 0, stale_at: int | None = None) -> Value:
        value = super().__new__(cls, data.encode("utf-8") if isinstance(data, str) else data)
        value.version = version
        value.stale_at = stale_at
        return value


class Secret(str):
    """A token's secret, which cannot be retrieved again. It is a ``str`` whose ``repr`` hides the contents."""

    #: The token's name, which is not secret.
    name: str

    def __new__(cls, secret: str, name: str = "") -> Secret:
        made = super().__new__(cls, secret)
        made.name = name
        return made

    def __repr__(self) -> str:
        return f"<secret of token {self.name!r}>"


class Read(NamedTuple):
    """The result of a read, and whether it may be stale."""

    #: The value, or ``None`` if the key does not exist.
    value: Value | None
    #: ``None`` if a quorum confirmed the read; see :attr:`Value.stale_at`.
    stale_at: int | None


class Item(NamedTuple):
    """One item of a scan."""

    key: Data
    #: The value and its version. The value is empty in a ``keys_only`` scan.
    value: Value

    @property
    def version(self) -> int:
        """The key's version."""
        return self.value.version

    def json(self) -> Any:  # noqa: ANN401
        """The value parsed as JSON; see :meth:`Value.json`."""
        return self.value.json()


class _AllKeys(bytes):
    """An empty prefix that does not come from an empty variable."""


#: The prefix with which a token gets a permission on all keys.
ALL_KEYS: bytes = _AllKeys()

#: The start of a range delete that has no lower bound.
FIRST_KEY = b"\0"

#: The end of a range delete that has no upper bound. It follows the greatest key.
END_OF_KEYS = b"\xff" * 4097


@dataclass(frozen=True)
class Put(Restricted):
    """A batch operation that sets a key's value."""

    key: Bytes
    value: Bytes
    #: Write only if the key has this version. 0 means that the key must not exist.
    if_version: int | None = None
    #: Apply the operation only if the key has this value.
    if_value: Bytes | None = None
    #: The key expires after this long; see :meth:`kritaclient.KritaClient.put`.
    ttl: Duration | None = field(default=None, kw_only=True)
    #: The key keeps its deadline.
    keep_ttl: bool = field(default=False, kw_only=True)
    #: The key expires at this time.
    expires_at: Timestamp | None = field(default=None, kw_only=True)

    def _native(self) -> tuple[Any, ...]:
        expiry = (self.ttl, self.keep_ttl, self.expires_at)
        return ("put", self.key, (self.value, (self.if_version, self.if_value), expiry))


@dataclass(frozen=True)
class Delete(Restricted):
    """A batch operation that deletes a key."""

    key: Bytes
    #: Delete only if the key has this version.
    if_version: int | None = None
    #: Apply the operation only if the key has this value.
    if_value: Bytes | None = None

    def _native(self) -> tuple[Any, ...]:
        return ("delete", self.key, (self.if_version, self.if_value))


@dataclass(frozen=True)
class Get:
    """A batch operation that reads a key."""

    key: Bytes

    def _native(self) -> tuple[Any, ...]:
        return ("get", self.key, None)


@dataclass(frozen=True)
class Add(Restricted):
    """A batch operation that adds to a key's integer value; see :meth:`kritaclient.KritaClient.add`."""

    key: Bytes
    delta: int = 1
    #: Fail if the sum is less than this.
    at_least: int | None = None
    #: Fail if the sum is greater than this.
    at_most: int | None = None
    #: Whether to return the sum. Without the sum and without bounds, an add needs only write permission.
    return_value: bool = True
    #: The key's TTL if this add creates it.
    ttl: Duration | None = field(default=None, kw_only=True)

    def _native(self) -> tuple[Any, ...]:
        return ("add", self.key, (self.delta, self.at_least, self.at_most, self.ttl, self.return_value))


@dataclass(frozen=True)
class AddSpread(Restricted):
    """An add to a spread counter, for an atomic batch; see :meth:`kritaclient.KritaClient.add_spread`."""

    key: Bytes
    delta: int = 1
    #: The counter's TTL if this add creates it.
    ttl: Duration | None = field(default=None, kw_only=True)

    def _native(self) -> tuple[Any, ...]:
        return ("add_spread", self.key, (self.delta, self.ttl))


@dataclass(frozen=True)
class Touch(Restricted):
    """A batch operation that sets a key's TTL; see :meth:`kritaclient.KritaClient.touch`."""

    key: Bytes
    ttl: Duration
    #: Apply the operation only if the key has this version.
    if_version: int | None = None
    #: Apply the operation only if the key has this value.
    if_value: Bytes | None = None

    def _native(self) -> tuple[Any, ...]:
        return ("touch", self.key, (self.ttl, (self.if_version, self.if_value)))


@dataclass(frozen=True)
class Persist(Restricted):
    """A batch operation that removes a key's deadline; see :meth:`kritaclient.KritaClient.persist`."""

    key: Bytes
    #: Apply the operation only if the key has this version.
    if_version: int | None = None
    #: Apply the operation only if the key has this value.
    if_value: Bytes | None = None

    def _native(self) -> tuple[Any, ...]:
        return ("persist", self.key, (self.if_version, self.if_value))


@dataclass(frozen=True)
class Patch(Restricted):
    """A batch operation that changes fields of a JSON value; see :meth:`kritaclient.KritaClient.patch`."""

    key: Bytes
    patch: Mapping[str, object]
    #: Apply the operation only if the key has this version.
    if_version: int | None = None
    #: Apply the operation only if the key has this value.
    if_value: Bytes | None = None
    #: Create the key if it is missing.
    create: bool = field(default=False, kw_only=True)
    #: States the default, that the key must exist.
    if_exists: bool = field(default=False, kw_only=True)
    #: The key's new TTL. By default, the key keeps its deadline.
    ttl: Duration | None = field(default=None, kw_only=True)

    def _native(self) -> tuple[Any, ...]:
        arguments = (split_patch(self.patch), self.if_exists or not self.create, self.ttl)
        return ("patch", self.key, (arguments, (self.if_version, self.if_value)))


Operation = Union[Put, Delete, Get, Add, AddSpread, Touch, Persist, Patch]


@dataclass(frozen=True)
class Result:
    """The result of one operation of a batch."""

    #: The operation.
    operation: Operation
    #: The value that a get returned, or the sum of an add as text. ``None`` for a missing key and for other writes.
    value: Value | None = None
    #: The key's new version after a put, a patch, an add or a touch, or its current version for a get.
    version: int | None = None
    #: For a get, a delete, a touch or a persist, whether the key existed.
    existed: bool | None = None
    #: Always true, because a batch raises its failures.
    ok: bool = True


@dataclass(frozen=True)
class MemberHealth:
    """The health of one cluster member. If the member did not respond, ``error`` has the reason."""

    #: The node's name, or empty if unknown.
    node_id: str
    #: The node's address.
    address: str
    #: The node's state, normally ``serving``. ``None`` if it did not respond.
    state: str | None = None
    #: The problems that the node reports, one line each.
    problems: tuple[str, ...] = ()
    #: The number of shards that the node leads.
    shards_led: int = 0
    #: The number of shards for which the node knows a leader.
    shards_with_leader: int = 0
    #: The total number of shards.
    shards_total: int = 0
    #: The error, if the node did not respond.
    error: KritaError | None = None

    @property
    def healthy(self) -> bool:
        """Whether the node is serving, reports no problems, and knows a leader for every shard."""
        return self.state == "serving" and not self.problems and self.shards_with_leader == self.shards_total


@dataclass(frozen=True)
class Lock:
    """The locks of one transaction on one shard. For a lock that a program holds, see ``DistributedLock``."""

    #: The shard.
    shard: int
    #: ``write``, ``read``, ``range``, ``snapshot``, ``for_update``, or ``committed`` for a transaction that has
    #: committed but not yet finished on all of its shards.
    kind: str
    #: The transaction's id.
    transaction: int
    #: The shard that coordinates the transaction, or 0 before its commit.
    coordinator_shard: int
    #: The age in seconds.
    age: float
    #: The first locked key. ``None`` if there is none, or the token may not read it.
    key: Data | None
    #: The number of locked keys.
    keys: int
    #: The number of requests that wait for these locks.
    waiters: int


@dataclass(frozen=True)
class LockList:
    """The result of :meth:`kritaclient.KritaClient.list_locks`."""

    #: The locks, oldest first.
    locks: list[Lock]
    #: The shards that did not respond, whose locks are missing.
    unreachable_shards: list[int]
    #: Whether more locks exist than the limit allowed.
    truncated: bool


@dataclass(frozen=True)
class Shard:
    """A shard that owns keys; see :meth:`kritaclient.KritaClient.shards`."""

    #: The shard's number, which is never reused.
    number: int
    #: The first and the last position of its hash range.
    first_position: int
    last_position: int
    #: The numbers of the nodes that hold a replica.
    nodes: list[int]
    #: The number of the leader's node, if it is known.
    leader: int | None


class ShardVersion(NamedTuple):
    """The log position at which a scan reads one shard."""

    #: The index of the shard's last log entry that the items reflect.
    applied_index: int
    #: The first key that was read at this position.
    start: Data
    #: Keys before ``start`` were read at an earlier position. That happens only in a scan that is per key or stale.
    is_newer: bool
    #: No quorum confirmed the read, so the items may be stale.
    is_stale: bool
