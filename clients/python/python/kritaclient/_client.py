"""The synchronous client."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from types import TracebackType
from typing import TypeVar

from . import _calls, _native
from ._transaction import Attempts, Transaction
from ._values import (
    Bytes,
    Consistency,
    Data,
    Item,
    MemberHealth,
    Operation,
    Read,
    Result,
    Secret,
    ShardVersion,
    Value,
)
from ._waiting import BackgroundCall, is_cooperative, sleep, wait
from .errors import ConditionFailed, DeadlineExceeded, KritaError, OutcomeUnknown, RequestError

T = TypeVar("T")


class KritaClient:
    """A client for one cluster. It is thread-safe, and calls from different threads share its connections.

    Connect to any node: the client discovers the shard leaders, follows leader changes, and retries until the timeout.
    A retry never applies a write twice. If the addresses that the nodes advertise are unreachable, as through an SSH
    tunnel, requests go through the node that you named.

    A call releases the GIL while it waits. Under gevent it blocks only the calling greenlet. After a fork, the child
    opens its own connections.

    Settings that you omit come from the environment, then from the profile, then from the defaults. In the directory
    where ``init`` or the demo was run, ``KritaClient()`` needs no arguments.

    :param host: a node's host name or IP address. Default: ``KRITA_HOST``, the profile's nodes, or ``localhost``.
    :param port: that node's port. Default: ``KRITA_PORT``, the profile's port, or 8080.
    :param cluster_name: the expected cluster name, which prevents connecting to the wrong cluster. Default:
        ``KRITA_CLUSTER_NAME``, the profile's name, or ``mycluster``.
    :param profile: a directory created by ``init`` or the demo, ``"demo"``, or a name under
        ``~/.config/krita/profiles/``. Default: ``KRITA_PROFILE``, or the current directory.
    :param nodes: one or more ``host:port`` addresses, instead of ``host`` and ``port``. One reachable node is enough.
    :param token: the access token. Default: ``KRITA_TOKEN``, or the profile's ``admin.token``.
    :param ca: the CA certificate: a directory that contains ``ca.crt``, a file, or PEM text. Default:
        ``KRITA_TLS_CERT_PATH``, or the profile's ``certs`` directory.
    :param insecure: disable TLS. Anyone on the network path can then read and modify the traffic, including the token.
    :param timeout: the default timeout of a call in seconds, including retries. Default: 10.
    :raises kritaclient.ConfigurationError: no connection settings were found, or the cluster name or CA is wrong.
    :raises kritaclient.AccessError: the token is missing or invalid.
    :raises kritaclient.UnavailableError: no node is reachable, or the node's certificate has expired.
    """

    def __init__(
        self,
        host: str | None = None,
        port: int | None = None,
        cluster_name: str | None = None,
        *,
        profile: str | os.PathLike[str] | None = None,
        nodes: str | Iterable[str] = (),
        token: str | None = None,
        ca: _calls.Authority | None = None,
        insecure: bool = False,
        timeout: float | None = None,
    ) -> None:
        self._handle = _calls.handle(host, port, cluster_name, profile, nodes, token, ca, insecure, timeout)
        wait(self._handle.connect())

    def __enter__(self) -> KritaClient:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<KritaClient {self._handle.description}{' (closed)' if self._handle.is_closed else ''}>"

    def close(self) -> None:
        """Closes the connections. Later calls raise :class:`RuntimeError`. Closing twice has no effect."""
        self._handle.close()

    def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        if_version: int | None = None,
        if_value: Bytes | None = None,
        timeout: float | None = None,
    ) -> int:
        """Sets a key's value and returns its new version. On return, the write is durable on a majority of replicas.

        :param if_version: write only if the key has this version. 0 means that the key must not exist.
        :param if_value: write only if the key has this value. ``None`` means no condition; to require that the key does
            not exist, use ``if_version=0``.
        :raises kritaclient.ConditionFailed: the condition did not hold, and nothing was written.
        :raises kritaclient.OutcomeUnknown: the write may have been applied, or may still be. See :meth:`settle`.
        """
        return self._written(self._handle.put(key, value, if_version, if_value, timeout))

    def get(
        self, key: Bytes, *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> Value | None:
        """Returns a key's value, or ``None`` if the key does not exist. The value has a ``version`` attribute.

        :param consistency: ``"linearizable"`` sees every write that completed before the call. ``"any"`` reads from any
            replica and may be stale. ``"available"`` is linearizable if possible, and falls back to ``"any"`` if no
            leader is reachable for most of the timeout. A value that may be stale has :attr:`Value.stale_at` set.
        """
        return wait(self._handle.get(key, consistency, timeout))

    def read(self, key: Bytes, *, consistency: Consistency = "linearizable", timeout: float | None = None) -> Read:
        """Like :meth:`get`, but also reports whether a "not found" result may be stale."""
        return Read(*wait(self._handle.read(key, consistency, timeout)))

    def delete(
        self,
        key: Bytes,
        *,
        if_version: int | None = None,
        if_value: Bytes | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Deletes a key and returns whether it existed. Conditions and errors are the same as for :meth:`put`."""
        return self._written(self._handle.delete(key, if_version, if_value, timeout))

    def _written(self, call: _native.Call[T]) -> T:
        """Waits for a write. Attaches this client to an unknown outcome, so that ``error.settle()`` works."""
        try:
            return wait(call)
        except OutcomeUnknown as error:
            error.client = self
            raise

    def settle(self, error: OutcomeUnknown, *, timeout: float | None = None) -> bool:
        """Resolves an unknown outcome: ``True`` if the write was applied, ``False`` if it was not and never will be.

        Equivalent to :meth:`kritaclient.OutcomeUnknown.settle`.

        :raises kritaclient.OutcomeUnknown: the outcome still cannot be determined. Settle the new error to try again.
        """
        return self._written(self._handle.settle(error.message, timeout))

    def get_many(
        self,
        keys: Iterable[Bytes],
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> list[Value | None]:
        """Reads many keys in few round trips. Returns one value or ``None`` per key, in order.

        Different keys may be read at different times. For an atomic read, use :meth:`get_together`.

        :param consistency: see :meth:`get`.
        :param timeout: the timeout for each chunk. A large call is split into many chunks.
        :raises kritaclient.ManyFailed: some reads failed. Its ``results`` has a value or an error for each key.
        :raises TypeError: ``keys`` is a single string instead of a collection.
        """
        distinct = _calls.Distinct(keys)
        found = wait(self._handle.get_many(distinct.keys, consistency, timeout))
        return _calls.all_or_raise(distinct.spread(found))

    def get_together(self, keys: Iterable[Bytes], *, timeout: float | None = None) -> list[Value | None]:
        """Reads keys atomically across shards. Returns one value or ``None`` per key, in order.

        It costs more than :meth:`get_many`, which may read different keys at different times.
        """
        distinct = _calls.Distinct(keys)
        return distinct.spread(wait(self._handle.get_together(distinct.keys, timeout)))

    def put_many(self, pairs: _calls.Pairs, *, timeout: float | None = None) -> list[int]:
        """Writes a mapping or ``(key, value)`` pairs in few round trips. Returns one version per pair, in order.

        The pairs are sent in chunks that succeed or fail independently. For an atomic write, use :meth:`batch` with
        ``atomic=True``. Keys must be unique.

        :param timeout: the timeout for each chunk. A large call is split into many chunks.
        :raises kritaclient.ManyFailed: some writes failed. Its ``results`` has a version or an error for each pair.
        """
        return _calls.all_or_raise(wait(self._handle.put_many(_calls.pairs_of(pairs), timeout)), self)

    def batch(
        self, operations: Iterable[Operation], *, atomic: bool = False, timeout: float | None = None
    ) -> list[Result]:
        """Runs several operations in one round trip. Returns one result per operation, in order.

        By default the operations on each shard are atomic, but the batch as a whole is not. If one operation fails, all
        operations on its shard get the error. Nothing is raised: check :attr:`Result.error`, or call
        :meth:`Result.check`. Keys must be unique.

        :param atomic: apply all operations atomically across shards, and raise an error on failure. The batch must
            contain only writes, whose results then have no versions, or only gets. For writes that depend on reads, use
            :meth:`transact`.
        :param timeout: the timeout for each shard. Shards are contacted in parallel, so it roughly bounds the whole
            call.
        """
        operations = _calls.operations_of(operations)
        if keys := _calls.keys_read(operations, atomic):
            return _calls.results_read(operations, wait(self._handle.get_together(keys, timeout)))
        if atomic:
            self._written(self._handle.commit([], [], [operation._native() for operation in operations], timeout))
            return [Result(operation) for operation in operations]
        answers = wait(self._handle.batch([operation._native() for operation in operations], timeout))
        return _calls.results_of(operations, answers, self)

    def transact(self, body: Callable[[Transaction], T], *, timeout: float | None = None) -> T:
        """Runs ``body`` as a serializable transaction, commits its writes atomically, and returns its result::

            def pay(t):
                ann, bob = t.get_many(['acct/ann', 'acct/bob'])
                t.put('acct/ann', str(int(ann) - 5))
                t.put('acct/bob', str(int(bob) + 5))
            client.transact(pay)

        Transactions are optimistic: if another client changes something that ``body`` has read, ``body`` runs again. It
        should therefore have no other side effects. If ``body`` raises, nothing is written and the exception
        propagates. If the reads that led to the exception were inconsistent, ``body`` runs again instead.

        ``body`` must be a regular function, and must not use the transaction after it returns.

        :param timeout: the timeout in seconds for all attempts together, including their reads. Default: the client's
            timeout.
        :raises kritaclient.ConditionFailed: every attempt conflicted with another writer, and nothing was written.
        :raises kritaclient.OutcomeUnknown: the transaction may have committed, or may still commit.
        :raises TypeError: ``body`` is an ``async def`` or a generator function.
        """
        attempts = Attempts(self._handle.timeout if timeout is None else timeout)
        try:
            return self._transact(body, attempts)
        except DeadlineExceeded as late:
            if attempts.overtaken is None:
                raise
            raise attempts.overtaken from late

    def _transact(self, body: Callable[[Transaction], T], attempts: Attempts) -> T:
        keys: list[bytes] = []
        while True:
            transaction = Transaction(self, attempts)
            if keys and attempts.reads_before():
                # If that is too much for one answer, it goes on piece by piece.
                with suppress(RequestError):
                    transaction.begin_with(keys, self.get_together(keys, timeout=attempts.left()))
            try:
                outcome = transaction._run(body)
            except Exception as error:
                # What was asked wrongly may follow from a mixed state, as any other error of the body's own.
                if isinstance(error, KritaError) and not isinstance(error, RequestError):
                    raise
                failed = self._overtaken(transaction, attempts)
                if failed is None:
                    raise
                keys = transaction.read_keys()
                sleep(attempts.pause(failed))
                continue
            keys = transaction.read_keys()
            parts = transaction._parts()
            if parts is None:
                return outcome
            try:
                self._written(self._handle.commit(*parts, attempts.left()))
            except ConditionFailed as failed:
                sleep(attempts.pause(failed))
            else:
                return outcome

    def _overtaken(self, transaction: Transaction, attempts: Attempts) -> ConditionFailed | None:
        """Validates the reads of a body that raised. Returns the conflict, if there was one."""
        transaction.forget_changes()
        parts = transaction._parts()
        if parts is None:
            return None
        try:
            wait(self._handle.commit(*parts, attempts.left()))
        except ConditionFailed as failed:
            return failed
        except KritaError:
            return None
        return None

    def scan(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        keys_only: bool = False,
        limit: int | None = None,
        page_items: int = 0,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> Scan:
        """Iterates over keys and values in key order, across all shards. Pages are fetched on demand, in bounded
        memory.

        Each shard is read from its own snapshot; see :attr:`Scan.versions`. For one consistent view of all shards, use
        :meth:`snapshot`.

        :param prefix: return only keys that start with this prefix.
        :param start: the start of the range, inclusive.
        :param end: the end of the range, exclusive.
        :param keys_only: do not fetch values.
        :param limit: the maximum number of items.
        :param page_items: the number of keys per page and shard. 0 selects a default with low memory use.
        :param consistency: see :meth:`get`.
        :param timeout: the timeout for each page.
        """
        scan = self._handle.scan(
            prefix=prefix,
            start=start,
            end=end,
            keys_only=keys_only,
            limit=limit,
            page_items=page_items,
            consistency=consistency,
            timeout=timeout,
        )
        return Scan(scan)

    def snapshot(self, prefix: Bytes | None = None, *, timeout: float | None = None) -> Snapshot:
        """Takes a consistent, read-only snapshot of all shards, for reports and exports. Use it in a ``with`` block::

            with client.snapshot() as snapshot:
                total = sum(int(account.value) for account in snapshot.scan('acct/'))

        The snapshot includes every write acknowledged before the call, and never part of a transaction. Taking it
        blocks writes for a few milliseconds. It lasts up to five minutes, and expires earlier if memory or disk space
        runs low, a node stops, or a shard moves. Reads then raise :class:`kritaclient.SnapshotEnded`.

        :param prefix: include only keys with this prefix. Use it with a token that may not read all keys.
        :param timeout: the timeout in seconds for taking the snapshot.
        """
        return Snapshot(self._handle.snapshot(prefix, timeout))

    def list_keys(self, prefix: Bytes = b"", *, limit: int | None = None) -> Iterator[Data]:
        """Iterates over the keys that start with ``prefix``, in order. Pages are fetched on demand."""
        return _Keys(self.scan(prefix, keys_only=True, limit=limit))

    def create_token(
        self,
        name: str | None = None,
        *,
        roles: Iterable[str] = (),
        read: Iterable[Bytes] = (),
        write: Iterable[Bytes] = (),
        admin: Iterable[Bytes] = (),
        monitor: bool = False,
        lifetime: float | None = None,
    ) -> Secret:
        """Creates a token with exactly these permissions and returns its secret, which cannot be retrieved later.

        :param name: the token's name, which is not secret. Default: a generated name; see :attr:`Secret.name`.
        :param roles: roles whose permissions the token inherits.
        :param read: key prefixes that the token may read. An empty prefix matches all keys.
        :param write: key prefixes that the token may write and delete.
        :param admin: key prefixes that the token may read and write, and within which it may manage tokens.
        :param monitor: whether the token may read the cluster's status.
        :param lifetime: how many seconds the token is valid. ``None`` means until it is revoked.
        :raises kritaclient.AccessError: this client may not grant these permissions.
        """
        name, rights = _calls.token_of(name, roles, read, write, admin)
        return Secret(wait(self._handle.create_token(name, *rights, monitor, lifetime)), name)

    def rotate_token(self, name: str, *, keep: float = 0.0) -> Secret:
        """Replaces a token's secret and returns the new one. The old secret stays valid for ``keep`` seconds."""
        return Secret(wait(self._handle.rotate_token(name, keep)), name)

    def revoke_token(self, name: str) -> None:
        """Revokes a token. All nodes reject it within seconds."""
        wait(self._handle.revoke_token(name))

    def health(self) -> Sequence[MemberHealth]:
        """Returns the health of every cluster member, including those that do not respond."""
        return _calls.members_of(wait(self._handle.health()))


class Snapshot:
    """A consistent, read-only view of all shards; see :meth:`KritaClient.snapshot`."""

    def __init__(self, snapshot: _native.Snapshot) -> None:
        self._snapshot = snapshot
        wait(snapshot.begin())

    def __enter__(self) -> Snapshot:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Releases the snapshot. Later reads raise :class:`kritaclient.SnapshotEnded`. Closing twice has no effect."""
        self._snapshot.end()

    def get(self, key: Bytes, *, timeout: float | None = None) -> Value | None:
        """Returns a key's value in the snapshot, or ``None`` if the key did not exist."""
        return wait(self._snapshot.get(key, timeout))

    def get_many(self, keys: Iterable[Bytes], *, timeout: float | None = None) -> list[Value | None]:
        """Reads many keys from the snapshot. Returns one value or ``None`` per key, in order."""
        distinct = _calls.Distinct(keys)
        found = wait(self._snapshot.get_many(distinct.keys, timeout))
        return _calls.all_or_raise(distinct.spread(found))

    def scan(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        keys_only: bool = False,
        limit: int | None = None,
        page_items: int = 0,
        timeout: float | None = None,
    ) -> Scan:
        """Iterates over the snapshot in key order. The parameters are those of :meth:`KritaClient.scan`."""
        scan = self._snapshot.scan(
            prefix=prefix,
            start=start,
            end=end,
            keys_only=keys_only,
            limit=limit,
            page_items=page_items,
            timeout=timeout,
        )
        return Scan(scan)


class _Keys(Iterator[Data]):
    """The keys of a scan. Unlike a generator, it can continue after a signal handler has raised an exception."""

    def __init__(self, scan: Scan) -> None:
        self._scan: Scan | None = scan

    def __next__(self) -> Data:
        if self._scan is None:
            raise StopIteration
        return next(self._scan).key

    def close(self) -> None:
        """Ends the iteration, like a generator's ``close``."""
        self._scan = None


class Scan(Iterator[Item]):
    """An iterator over the items of a scan. It is thread-safe: each item is delivered to exactly one thread."""

    def __init__(self, scan: _native.Scan) -> None:
        self._scan = scan
        self._lock = threading.RLock()
        self._fetched: deque[tuple[bytes, bytes, int]] = deque()
        #: Under gevent: the fetch in progress. It outlives a ``gevent.Timeout``, so that no items are lost.
        self._step: BackgroundCall[list[tuple[bytes, bytes, int]]] | None = None

    def __iter__(self) -> Scan:
        return self

    def __next__(self) -> Item:
        with self._lock:
            if not self._fetched:
                self._fetch()
            if not self._fetched:
                raise StopIteration
            item = _calls.item_of(self._fetched[0])
            self._fetched.popleft()
            return item

    def _fetch(self) -> None:
        """Fetches the next items. ``_fetched`` stays empty only at the end of the scan."""
        if self._step is None and not is_cooperative():
            self._scan.step().wait_into(self._fetched)
            return
        while not self._fetched:
            step = self._step = self._step or BackgroundCall(self._scan.step())
            step.wait()
            # Without monkey patching the lock admits other greenlets, and one of them may have taken the items.
            if self._step is step:
                self._step = None
                self._fetched.extend(step.result())
                return

    @property
    def versions(self) -> dict[int, ShardVersion]:
        """The log position at which each shard is being read, by shard number.

        Each shard keeps a snapshot for the scan, within time and memory limits. If it drops the snapshot, the scan
        continues from a newer one: the shard's entry then has ``is_newer`` set, and applies from the key ``start``.
        Pages are prefetched, so an entry may describe items that have not been returned yet.
        """
        return _calls.versions_of(self._scan)
