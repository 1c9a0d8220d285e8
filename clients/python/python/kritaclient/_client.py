"""The blocking client. Most of its methods are defined in ``_api``."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar, cast

from . import _calls, _native
from ._api import BaseClient, BaseSnapshot, ClientMethods, SnapshotMethods
from ._codecs import Codec
from ._idempotency import IdempotencyKey, Marker
from ._lock import BaseLock, DistributedLock, grant_of
from ._options import guarded
from ._query import Pager, Query
from ._queue import Job, Queue
from ._records import Namespace
from ._running import Bounds, blocking
from ._transaction import Transaction
from ._typed import Typed
from ._values import Bytes, Data, Duration, Item, ShardVersion, Value
from ._waiting import BackgroundCall, is_cooperative, wait
from ._watch import Watch
from ._worker import ThreadLane, run_threads
from .errors import OutcomeUnknown

T = TypeVar("T")


class KritaClient(BaseClient["Scan", Iterator[Data], "Snapshot", Watch, Query[Item]]):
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
    :param token: the access token, or a function or coroutine function that returns it. The function is called on
        another thread, at first and whenever a node rejects the token. Default: ``KRITA_TOKEN``, or the token file.
    :param token_file: a file with the token, which is read again after a rotation. Default: ``KRITA_TOKEN_FILE``, or
        the profile's ``admin.token``.
    :param ca: the CA certificate: a directory that contains ``ca.crt``, a file, or PEM text. Default:
        ``KRITA_TLS_CERT_PATH``, or the profile's ``certs`` directory.
    :param insecure: disable TLS. Anyone on the network path can then read and modify the traffic, including the token.
    :param timeout: the default timeout of a call in seconds, including retries. Default: 10.
    :param strict: has no effect. An unset or unknown argument is always an error.
    :raises kritaclient.ConfigurationError: no connection settings were found, or the cluster name or CA is wrong.
    :raises kritaclient.AccessError: the token is missing or invalid.
    :raises kritaclient.UnavailableError: no node is reachable, or the node's certificate has expired.
    """

    def __enter__(self) -> KritaClient:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _start(self) -> None:
        wait(self._handle.connect())

    _close = blocking(BaseClient._close_and_wait)

    async def _run(self, call: _native.Call[T]) -> T:
        return self._wait(call)

    def _wait(self, call: _native.Call[T]) -> T:
        try:
            return wait(call)
        except OutcomeUnknown as error:
            error.client = self._resolver
            raise

    @property
    def _resolver(self) -> object:
        return self

    def _wrap_scan(self, scan: _native.Scan) -> Scan:
        return Scan(scan)

    def _wrap_keys(self, scan: Scan) -> Iterator[Data]:
        return _Keys(scan)

    def _wrap_snapshot(self, snapshot: _native.Snapshot) -> Snapshot:
        try:
            wait(snapshot.begin())
        except BaseException:
            snapshot.end()
            raise
        return Snapshot(self, snapshot)

    def _wrap_watch(self, watch: _native.Watch, cursor: str | None, keys: Bounds) -> Watch:
        established = Watch(self, watch, cursor)
        try:
            established._blocking_establish()
        except BaseException:
            watch.close()
            raise
        return established

    def _wrap_query(self, pager: Pager) -> Query[Item]:
        return Query(self, pager, lambda item: item)

    put = blocking(ClientMethods.put)
    put_json = blocking(ClientMethods.put_json)
    patch = blocking(ClientMethods.patch)
    get = blocking(ClientMethods.get)
    read = blocking(ClientMethods.read)
    wait = blocking(ClientMethods.wait)
    delete = blocking(ClientMethods.delete)
    add = blocking(ClientMethods.add)
    add_spread = blocking(ClientMethods.add_spread)
    get_total = blocking(ClientMethods.get_total)
    move_total = blocking(ClientMethods.move_total)
    touch = blocking(ClientMethods.touch)
    persist = blocking(ClientMethods.persist)
    resolve = blocking(ClientMethods.resolve)
    was_applied = blocking(ClientMethods.was_applied)
    get_many = blocking(ClientMethods.get_many)
    get_together = blocking(ClientMethods.get_together)
    put_many = blocking(ClientMethods.put_many)
    batch = blocking(ClientMethods.batch)
    count = blocking(ClientMethods.count)
    aggregate = blocking(ClientMethods.aggregate)
    delete_prefix = blocking(ClientMethods.delete_prefix)
    delete_range = blocking(ClientMethods.delete_range)
    create_index = blocking(ClientMethods.create_index)
    wait_for_index = blocking(ClientMethods.wait_for_index)
    get_index = blocking(ClientMethods.get_index)
    list_indexes = blocking(ClientMethods.list_indexes)
    drop_index = blocking(ClientMethods.drop_index)
    create_token = blocking(ClientMethods.create_token)
    rotate_token = blocking(ClientMethods.rotate_token)
    set_token_rate = blocking(ClientMethods.set_token_rate)
    remove_token_rate = blocking(ClientMethods.remove_token_rate)
    revoke_token = blocking(ClientMethods.revoke_token)
    health = blocking(ClientMethods.health)
    list_queues = blocking(ClientMethods.list_queues)
    list_locks = blocking(ClientMethods.list_locks)
    shards = blocking(ClientMethods.shards)
    split_shard = blocking(ClientMethods.split_shard)
    merge_shard = blocking(ClientMethods.merge_shard)

    def typed(self, prefix: Bytes, codec: Codec[T]) -> Typed[T]:
        """Returns the keys of a prefix, with values that ``codec`` converts. Keys are relative to the prefix::

            accounts = client.typed('acct/', codec=Json(Account))
            accounts.put('ann', Account('ann@example.org', Decimal('100.00')))
            client.transact(lambda t: accounts.within(t).get('ann'))

        :param codec: :class:`kritaclient.Json`, :class:`kritaclient.Protobuf`, :class:`kritaclient.MessagePack`, or any
            object with ``encode`` and ``decode``.
        """
        return Typed(self, Namespace(prefix, codec))

    def queue(self, name: str, codec: Codec[Any] | None = None) -> Queue:
        """Returns a queue of jobs, which needs no creation. A job and a change of data can commit together::

            emails = client.queue('emails')
            client.transact(lambda t: (t.put('order/7', 'paid'), emails.within(t).send({'order': 7})))
            for job in emails.receive():
                client.transact(lambda t: (t.add('sent', 1), job.within(t).ack()))

        Delivery is at least once. Permissions on the key prefix ``name + '/'`` apply to the queue.

        :param codec: encodes the bodies, and decodes them for :attr:`kritaclient.JobInfo.value`; see :meth:`typed`.
        """
        return Queue(self, self._handle, name, self._resolver, codec)

    def work(
        self,
        handlers: Mapping[Any, Callable[[Job], object]],
        *,
        concurrency: int = 1,
        visibility: Duration = 30,
        wait: Duration | None = None,
        stop: threading.Event | None = None,
    ) -> None:
        """Calls a handler for each job, on threads, and extends the job's visibility timeout meanwhile::

            client.work({'emails': send_email, 'invoices': render}, concurrency=8)

        The job is nacked if the handler raises. Otherwise it is acknowledged, unless the handler has acknowledged or
        nacked it, for example in a transaction. The worker waits through outages. When it is stopped, it finishes the
        running jobs and returns. A long handler should check :attr:`kritaclient.Job.lost`.

        :param handlers: the function for each :class:`kritaclient.Queue`, or for each name of one.
        :param concurrency: how many jobs of each queue run at a time.
        :param visibility: how soon the jobs of a crashed worker are delivered again.
        :param wait: return once no job has run or arrived in any queue for this long. Default: no limit.
        :param stop: stop when this is set. Without it, a worker in the main thread stops after SIGINT or SIGTERM,
            unless the program handles those itself.
        """
        if not isinstance(handlers, Mapping):
            raise TypeError("handlers must be a dict from queues or their names to functions")
        queues = {key if isinstance(key, Queue) else self.queue(key): handler for key, handler in handlers.items()}
        run_threads([ThreadLane(*served, concurrency, visibility, wait) for served in queues.items()], stop)

    def lock(
        self, key: Bytes, ttl: Duration, *, timeout: Duration | None = None, value: Bytes = b""
    ) -> DistributedLock:
        """Returns a lock that all clients of the cluster share. A ``with`` block waits for its turn, renews the lock
        in the background, and releases it at the end::

            with client.lock('leader', ttl=5) as held:
                while held:
                    client.transact(work, fence=held)

        A lock can be lost at any time, for example during a long pause of the process. It is then false, and the
        ``kritaclient`` logger warns when the block ends. Pass it as ``fence`` to :meth:`transact` for writes that must
        happen only while it is held. Locks are not reentrant, and a forked child does not hold its parent's.

        :param ttl: how long the lock outlives a holder that has died or is cut off: 0.1 seconds to 24 hours.
        :param timeout: how many seconds to wait for the lock. ``None`` means no limit, and 0 means one try. After it,
            ``with`` raises :class:`kritaclient.LockTimeout` and :meth:`DistributedLock.acquire` returns ``False``.
        :param value: the value of the lock's key, which describes the holder to readers. At most 512 bytes.
        """
        return DistributedLock(self, key, ttl, timeout, value)

    @guarded
    def transact(
        self,
        body: Callable[[Transaction], T],
        *,
        fence: BaseLock | None = None,
        idempotency_key: str | IdempotencyKey | None = None,
        request: object = None,
        timeout: float | None = None,
    ) -> T:
        """Runs ``body`` as a serializable transaction, commits its writes atomically, and returns its result::

            def pay(t):
                t.add('balance/ann', -5, at_least=0)
                t.add('balance/shop', 5)
                t.put('receipt/17', 'paid', if_version=0)
            client.transact(pay)

        If another client changes something that ``body`` has read, ``body`` runs again, so it should have no other side
        effects. Those later attempts queue for locks instead of conflicting again.

        If ``body`` raises, nothing is written. The exception propagates only if the reads of ``body`` were consistent.
        Otherwise ``body`` runs again. If the reads cannot be validated, :class:`kritaclient.NotApplied` is raised.

        ``body`` must be a regular function, and must not use the transaction after it returns.

        :param fence: a lock from :meth:`lock`. The transaction commits only while that lock is held.
        :param idempotency_key: commit at most once for this key, in whichever process. Later calls raise
            :class:`kritaclient.AlreadyApplied` without running ``body``, by default for 24 hours. After a crash or an
            unknown outcome, repeat the call with the same key. A call that is not applied leaves the key unused.
        :param request: what ``body`` carries out, as a JSON value. The commit then also stores the result as JSON, and
            both this call and its repeats return that, decoded.
        :param timeout: the timeout in seconds for all attempts together, including their reads. Default: the client's
            timeout.
        :raises kritaclient.LockLost: the ``fence`` was lost or released, and nothing was written.
        :raises kritaclient.WriteConditionFailed: a write's condition did not hold, and nothing was written.
        :raises kritaclient.KeyReused: the idempotency key was used for a different request, and nothing was written.
        :raises kritaclient.Contention: conflicts used up the time, and nothing was written.
        :raises kritaclient.AddFailed: an add failed, and nothing was written.
        :raises kritaclient.JobLost: a job that ``body`` acknowledged was lost, and nothing was written.
        :raises kritaclient.OutcomeUnknown: the transaction wrote something, and may have committed or may still commit.
        :raises TypeError: ``body`` is an ``async def`` or a generator function.
        """
        marker = Marker.of_transaction(self, self._handle, idempotency_key, request, timeout)
        if marker is None:
            return self._transact(body, fence, None, timeout)
        if found := marker.find_blocking():
            return cast(T, found[0])
        try:
            return self._transact(body, fence, marker, timeout)
        except Exception as error:
            return cast(T, marker.recover_blocking(error))

    def _transact(
        self, body: Callable[[Transaction], T], fence: BaseLock | None, marker: Marker | None, timeout: float | None
    ) -> T:
        attempt: _native.Attempt | None = self._handle.begin_transaction(timeout, grant_of(fence))
        while attempt is not None:
            current = attempt
            transaction = Transaction(self, current)
            try:
                result = transaction._call(body)
                if marker is not None:
                    result = marker.store(current, result)
            except Exception:
                attempt = self._wait(current.finish(failed=True))
                if attempt is None:
                    raise
            else:
                attempt = transaction._commit()
            finally:
                # After an interrupt or a cancellation, this releases the attempt's locks.
                current.abort()
        return result


class Snapshot(BaseSnapshot["Scan", Query[Item]]):
    """A consistent, read-only view of the keys; see :meth:`KritaClient.snapshot`."""

    def __enter__(self) -> Snapshot:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Releases the snapshot. Later reads raise :class:`kritaclient.SnapshotEnded`. Closing twice has no effect."""
        self._snapshot.end()

    get = blocking(SnapshotMethods.get)
    get_many = blocking(SnapshotMethods.get_many)
    count = blocking(SnapshotMethods.count)
    aggregate = blocking(SnapshotMethods.aggregate)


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
        self._fetched: deque[tuple[bytes, Value]] = deque()
        #: Under gevent: the fetch in progress. It outlives a ``gevent.Timeout``, so that no items are lost.
        self._step: BackgroundCall[list[tuple[bytes, Value]]] | None = None

    def __iter__(self) -> Scan:
        return self

    def __next__(self) -> Item:
        with self._lock:
            if not self._fetched:
                self._fetch()
            if not self._fetched:
                raise StopIteration
            self._scan.keep_alive()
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
        """The log position at which each shard is being read, by its number.

        Pages are prefetched, so an entry may describe items that have not been returned yet.
        """
        return _calls.versions_of(self._scan)
