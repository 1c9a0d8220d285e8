"""The client whose calls wait for their end."""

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
    """A connection to a cluster. Threads may share it: calls of different threads travel together.

    Any node may be named: the client finds the leaders by itself, follows them when they change, and retries within
    the timeout. A retry never applies a write twice. While a call waits, other threads run. After a fork the child
    uses connections of its own.

    Where ``init`` or the demo was run, ``KritaClient()`` is enough: what is not given comes from the environment, then
    from the profile, then from the defaults.

    :param host: a node's name or address; ``KRITA_HOST``, else the profile's nodes, else ``localhost``.
    :param port: its port; ``KRITA_PORT``, else the profile's, else 8080.
    :param cluster_name: guards against the wrong cluster; ``KRITA_CLUSTER_NAME``, else the profile's, else
        ``mycluster``.
    :param profile: a folder that ``init`` or the demo laid out, ``"demo"``, or a name for
        ``~/.config/krita/profiles/NAME``; ``KRITA_PROFILE``, else the current folder.
    :param nodes: one node or several as ``host:port``, instead of host and port: one that answers suffices.
    :param token: opaque; ``KRITA_TOKEN``, else the profile's ``admin.token``.
    :param ca: the certificate authority: a folder that holds ``ca.crt``, such a file, or its text;
        ``KRITA_TLS_CERT_PATH``, else the profile's ``certs``.
    :param insecure: plain text: anybody on the path reads and changes everything, the token included.
    :param timeout: seconds that a call may take, retries included; 10 unless given.
    :raises kritaclient.ConfigurationError: nothing says how to reach a cluster, or the name or authority do not fit.
    :raises kritaclient.AccessError: the token is missing or unknown.
    :raises kritaclient.UnavailableError: no node was reached.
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
        """Closes the connections. Later calls raise; closing again does nothing."""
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
        """Sets a key's value; returns the key's version. It is durable on a majority then.

        :param if_version: only if the key's version is this; 0 = only if the key is absent.
        :param if_value: only if the key has this value. ``None`` is no condition: after a read that found nothing, say
            ``if_version=0``.
        :raises kritaclient.ConditionFailed: the condition did not hold; nothing was changed.
        :raises kritaclient.OutcomeUnknown: the write may have been applied, or may still be.
        """
        return self._written(self._handle.put(key, value, if_version, if_value, timeout))

    def get(
        self, key: Bytes, *, consistency: Consistency = "linearizable", timeout: float | None = None
    ) -> Value | None:
        """The key's value, which carries its version; ``None`` if the key is absent.

        :param consistency: ``"linearizable"``: it sees every write that ended before the call. ``"available"``: the
            same, or, if no leader is reached in most of the call's time, what any replica has. ``"any"``: what the
            replica that is asked has, which may be behind. What no quorum confirmed has :attr:`Value.stale_at`.
        """
        return wait(self._handle.get(key, consistency, timeout))

    def read(self, key: Bytes, *, consistency: Consistency = "linearizable", timeout: float | None = None) -> Read:
        """As :meth:`get`, and also says of an absent key whether a quorum confirmed that."""
        return Read(*wait(self._handle.read(key, consistency, timeout)))

    def delete(
        self,
        key: Bytes,
        *,
        if_version: int | None = None,
        if_value: Bytes | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Removes a key; returns whether it was there. Conditions and errors as with :meth:`put`."""
        return self._written(self._handle.delete(key, if_version, if_value, timeout))

    def _written(self, call: _native.Call[T]) -> T:
        """Waits for a write. If nobody can say how it ended, the error can settle it by this client."""
        try:
            return wait(call)
        except OutcomeUnknown as error:
            error.client = self
            raise

    def settle(self, error: OutcomeUnknown, *, timeout: float | None = None) -> bool:
        """Makes final how a write ended: ``True`` if it was applied, ``False`` if it was not and never will be.

        The same as :meth:`kritaclient.OutcomeUnknown.settle`.

        :raises kritaclient.OutcomeUnknown: nobody could say it; settle that error to ask again.
        """
        return self._written(self._handle.settle(error.message, timeout))

    def get_many(
        self,
        keys: Iterable[Bytes],
        *,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> list[Value | None]:
        """Reads many keys, in few round trips; one value or ``None`` per key, in order.

        :param consistency: as with :meth:`get`.
        :param timeout: for each piece of it; large calls have many.
        :raises kritaclient.ManyFailed: some could not be read; its ``results`` has the others.
        """
        distinct = _calls.Distinct(keys)
        found = wait(self._handle.get_many(distinct.keys, consistency, timeout))
        return _calls.all_or_raise(distinct.spread(found))

    def get_together(self, keys: Iterable[Bytes], *, timeout: float | None = None) -> list[Value | None]:
        """Reads keys of any shards, all at one moment; one value or ``None`` per key, in order.

        It costs more than :meth:`get_many`, whose values are as of different moments.
        """
        distinct = _calls.Distinct(keys)
        return distinct.spread(wait(self._handle.get_together(distinct.keys, timeout)))

    def put_many(self, pairs: _calls.Pairs, *, timeout: float | None = None) -> list[int]:
        """Sets many keys (a mapping, or pairs), in few round trips; one version per pair, in order.

        Pieces stand or fall alone: for all or nothing on a shard use :meth:`batch`. A key may come once.

        :param timeout: for each piece of it; large calls have many.
        :raises kritaclient.ManyFailed: some failed; its ``results`` says for each whether it was applied.
        """
        return _calls.all_or_raise(wait(self._handle.put_many(_calls.pairs_of(pairs), timeout)), self)

    def batch(
        self, operations: Iterable[Operation], *, atomic: bool = False, timeout: float | None = None
    ) -> list[Result]:
        """Many operations in a round trip, atomic per shard; one result per operation, in order.

        Of the operations on one shard all are applied, or none, and then each has the error. Nothing is raised
        for a failed operation: see :attr:`Result.error`, or :meth:`Result.check`. A key may come once.

        :param atomic: all are applied, over all shards and at one moment, or none is: then the reason is raised. Takes
            writes alone, whose results have no versions, or gets alone, which are all read at one moment. See
            :meth:`transact` for changes that depend on what was read.
        :param timeout: for each shard's part; the parts travel together, so this is about what the call takes at most.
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
        """Runs ``body``, and applies what it has changed over all shards, at one moment, or nothing.

        It is as if nobody else had done anything between its first read and its end. If somebody has, ``body`` runs
        again, so it should do nothing but read and change keys. What it raises ends the transaction, and nothing is
        applied; unless what it had read was never so at one moment: then it runs again. Its result is returned::

            def pay(t):
                ann, bob = t.get_many(['acct/ann', 'acct/bob'])
                t.put('acct/ann', str(int(ann) - 5))
                t.put('acct/bob', str(int(bob) + 5))
            client.transact(pay)

        :param timeout: seconds for all runs together, with all that is read in them; the client's own unless given.
        :raises kritaclient.ConditionFailed: others were always faster; nothing was changed.
        :raises kritaclient.OutcomeUnknown: it may have been applied, or may still be.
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
        """Says if others have changed what a transaction has read before it had read all of it."""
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
        """Keys and values over all shards in order of keys, fetched as they are read, in bounded memory.

        Each shard's part is that shard as of one moment: see :attr:`Scan.versions`.

        :param prefix: only keys that begin with it.
        :param start: only keys from this one on.
        :param end: only keys before this one.
        :param keys_only: do not fetch values.
        :param limit: at most this many.
        :param page_items: keys per page and shard; 0 = a default that keeps memory small.
        :param consistency: as with :meth:`get`.
        :param timeout: for each page.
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
        """All shards as of one moment, for reports and exports: use it with ``with``::

            with client.snapshot() as moment:
                total = sum(int(account.value) for account in moment.scan('acct/'))

        What was acknowledged before the call is in it, and each transaction whole or not at all. Writers wait for some
        milliseconds when it begins. The nodes keep what is overwritten meanwhile, within bounds: after five minutes, or
        earlier where memory or disk space runs short, or a node stops or gives a shard away, reads raise
        :class:`kritaclient.SnapshotEnded`.

        :param prefix: only keys that begin with it; for a token that may not read all keys.
        :param timeout: seconds that it may take to begin.
        """
        return Snapshot(self._handle.snapshot(prefix, timeout))

    def list_keys(self, prefix: Bytes = b"", *, limit: int | None = None) -> Iterator[Data]:
        """Keys that begin with ``prefix``, in order, fetched as they are read."""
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
        """Makes a token that may do this, and nothing else; returns its secret, which is told this once.

        :param name: what it is called, which is no secret; left out, one is made up: see :attr:`Secret.name`.
        :param roles: names of roles whose rights it has.
        :param read: it may read keys that begin with one of these; an empty one stands for all keys.
        :param write: the same for writing and deleting.
        :param admin: both, and managing tokens that go no further.
        :param monitor: it may see how the cluster is.
        :param lifetime: for so many seconds; ``None`` = until it is revoked.
        :raises kritaclient.AccessError: this client may not grant so much.
        """
        name, rights = _calls.token_of(name, roles, read, write, admin)
        return Secret(wait(self._handle.create_token(name, *rights, monitor, lifetime)), name)

    def rotate_token(self, name: str, *, keep: float = 0.0) -> Secret:
        """Gives a token a new secret and returns it. The one before stays good for ``keep`` seconds."""
        return Secret(wait(self._handle.rotate_token(name, keep)), name)

    def revoke_token(self, name: str) -> None:
        """Removes a token: within seconds nobody gets in with it any more, on any node."""
        wait(self._handle.revoke_token(name))

    def health(self) -> Sequence[MemberHealth]:
        """How every member of the cluster is; members that do not answer are in the list."""
        return _calls.members_of(wait(self._handle.health()))


class Snapshot:
    """All shards as of one moment: see :meth:`KritaClient.snapshot`."""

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
        """Ends it. Later reads raise; closing again does nothing."""
        self._snapshot.end()

    def get(self, key: Bytes, *, timeout: float | None = None) -> Value | None:
        """The key's value at that moment; ``None`` if it was absent."""
        return wait(self._snapshot.get(key, timeout))

    def get_many(self, keys: Iterable[Bytes], *, timeout: float | None = None) -> list[Value | None]:
        """Many keys at that moment; one value or ``None`` per key, in order."""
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
        """Keys and values in order of keys, as :meth:`KritaClient.scan` gives them, all as of that moment."""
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
    """The keys of a scan. Unlike a generator it goes on after an exception out of a signal handler."""

    def __init__(self, scan: Scan) -> None:
        self._scan: Scan | None = scan

    def __next__(self) -> Data:
        if self._scan is None:
            raise StopIteration
        return next(self._scan).key

    def close(self) -> None:
        """Ends it, as a generator."""
        self._scan = None


class Scan(Iterator[Item]):
    """The items of a scan, fetched as they are read. Threads may share it: each item comes to one of them."""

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
        """What each shard's items are as of, by shard number.

        A shard is held still for the scan, within bounds of time and memory; beyond them the scan goes on as of a later
        entry, and the version is newer from its ``start`` on. Fetching runs ahead of the items that were read.
        """
        return _calls.versions_of(self._scan)
