"""The methods for queries, range deletes and indexes. ``_api`` explains how both APIs share them."""

from __future__ import annotations

import dataclasses
import logging
from abc import abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from . import _calls, _native
from ._aggregates import Fields, Groups, aggregation_of, groups_of
from ._filters import Field, Where, filter_of, path_of, single_path_of
from ._options import guarded
from ._query import Pager, check_limit, selected
from ._running import Bounds, Runner
from ._values import Bytes, Consistency, Data, Duration
from .errors import RequestError

QueryT = TypeVar("QueryT")

_logger = logging.getLogger("kritaclient")


@dataclass(frozen=True)
class Index:
    """A secondary index, and the progress of its build."""

    name: str
    #: The keys that it covers.
    prefix: Data
    #: The first of :attr:`fields`.
    field: str
    #: Whether every shard has built it.
    is_ready: bool
    #: An estimate of the build's progress, from 0 to 1.
    progress: float
    shards_ready: int
    shards_total: int
    #: The shards that did not respond. The other counts exclude them.
    unreachable_shards: list[int]
    #: The indexed fields, as paths such as ``address.city`` or ``lines[].sku``.
    fields: list[str] = dataclasses.field(default_factory=list)
    #: Whether no two keys may have the same values in the fields.
    unique: bool = False
    #: Whether the build of this unique index has found duplicates. It then never becomes ready.
    failed: bool = False
    #: If it has failed: up to 10 pairs of keys with the same value, of those that the token may read.
    duplicates: list[tuple[Data, Data]] = dataclasses.field(default_factory=list)
    #: Whether it is per hash tag.
    per_tag: bool = False


class BaseQueries(Runner, Generic[QueryT]):
    """The query methods of a client or a snapshot that are not coroutines in either API."""

    @property
    @abstractmethod
    def _source(self) -> _native.Handle | _native.Snapshot:
        """The client or snapshot to read from."""

    @abstractmethod
    def _wrap_query(self, pager: Pager) -> QueryT: ...

    @guarded
    def query(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        where: Where | None = None,
        select: Iterable[Field] | None = None,
        order_by: Field | None = None,
        reverse: bool = False,
        limit: int | None = None,
        cursor: str | None = None,
        keys_only: bool = False,
        page_items: int = 0,
        use_index: bool = True,
        index: str | None = None,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> QueryT:
        """Iterates over the keys whose JSON values match a filter, which the cluster evaluates::

            for item in client.query('pay/', where=(F('status') == 'open') & (F('amount') >= 100), limit=50):
                print(item.key, item.value.json())

        Pages are fetched on demand, in bounded memory. With asyncio, use ``async for``. The range, the consistency and
        the parameters that are not listed here are those of ``scan``.

        :param where: a filter built from :class:`kritaclient.F`, or its text form, as in ``'amount >= 100'``. Never
            format user input into the text form. A value that is not JSON matches nothing.
        :param select: return only these fields of each value.
        :param order_by: order by this field instead of by key. It needs an index that is ready. Values in which the
            field is missing, an array or an object come last.
        :param cursor: continue after an earlier call's :attr:`Query.cursor`. The range, the filter and the order must
            be the same.
        :param page_items: the most items in a page. 0 selects the default.
        :param use_index: pass ``False`` to examine every key of the range.
        :param index: use the index with this name, instead of letting each shard choose. It never changes the results.
        :raises kritaclient.RequestError: the filter is malformed or exceeds a limit.
        """
        check_limit(limit)
        fields = selected(select)
        query = _native.Query(prefix, start, end, filter_of(where), consistency, timeout).returning(
            select=fields,
            order_by=None if order_by is None else single_path_of(order_by, "order_by"),
            reverse=reverse,
            keys_only=keys_only,
            page_items=page_items,
            use_index=use_index,
        )
        query = query.using(index)
        cursor = cursor or None
        check_types = None if cursor else query.checking_types()
        return self._wrap_query(Pager(self._source, query.pages(cursor, limit), cursor, limit, check_types=check_types))


class QueriesMethods(BaseQueries[QueryT]):
    """The query methods of a client or a snapshot that wait for the cluster."""

    @guarded
    async def count(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        where: Where | None = None,
        index: str | None = None,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> int:
        """Counts the keys of a range, or those that match ``where``, on the servers. See :meth:`query`.

        It takes time in proportion to the keys that it examines. ``timeout`` applies to each of its requests. By
        default it counts one point in time, and starts again if it loses its snapshot.
        """
        query = _native.Query(prefix, start, end, filter_of(where), consistency, timeout)
        return await self._run(self._source.count(query.using(index)))

    @guarded
    async def aggregate(
        self,
        prefix: Bytes | None = None,
        *,
        start: Bytes | None = None,
        end: Bytes | None = None,
        where: Where | None = None,
        group_by: Fields = (),
        sum: Fields = (),
        min: Fields = (),
        max: Fields = (),
        avg: Fields = (),
        count_of: Fields = (),
        index: str | None = None,
        consistency: Consistency = "linearizable",
        timeout: float | None = None,
    ) -> Groups:
        """Computes exact sums, minimums, maximums and averages of the matches of a :meth:`query` on the servers::

            for group in client.aggregate('order/', group_by='status', sum='total', max=['total', 'created']):
                print(group.key['status'], group.count, group.sum['total'])

        ``group_by`` and each function take one field or a list of fields. ``sum`` and ``avg`` ignore everything but
        numbers, and ``min`` and ``max`` compare times as instants. For the consistency and ``timeout``, see
        :meth:`count`.

        :returns: the groups, sorted by key. Without ``group_by``, there is exactly one.
        :raises kritaclient.RequestError: there are more than 10,000 groups, or another limit is exceeded.
        """
        query = _native.Query(prefix, start, end, filter_of(where), consistency, timeout).using(index)
        fields = aggregation_of(group_by, sum=sum, min=min, max=max, avg=avg, count_of=count_of)
        return groups_of(await self._run(self._source.aggregate(query, fields)))


class RangeAndIndexMethods(Runner):
    """The client methods that delete ranges and manage indexes."""

    _handle: _native.Handle

    @guarded
    async def delete_prefix(
        self, prefix: Bytes, *, delete_queues: bool = False, keep_queues: bool = False, timeout: float | None = None
    ) -> int:
        """Deletes the keys that start with ``prefix``, which must not be empty. Returns their number.

        It is not atomic. Every key that existed before the call and was not written during it is deleted, and others
        may be. After an error, call it again. It requires both read and write permission. It spares queues and held
        locks, with a warning.

        :param delete_queues: also delete each queue that lies wholly in the range. Each job counts as a key.
        :param keep_queues: omit the warning.
        :param timeout: the timeout for each of its requests.
        """
        return await _delete(self, (_calls.data_of(prefix), None, None), delete_queues, keep_queues, timeout)

    @guarded
    async def delete_range(
        self,
        start: Bytes,
        end: Bytes,
        *,
        delete_queues: bool = False,
        keep_queues: bool = False,
        timeout: float | None = None,
    ) -> int:
        """Like :meth:`delete_prefix`, for the keys from ``start`` (inclusive) to ``end`` (exclusive).

        Neither may be empty. To leave a side open, pass ``kritaclient.FIRST_KEY`` or ``kritaclient.END_OF_KEYS``.
        """
        if not (_calls.data_of(start) and _calls.data_of(end)):
            raise RequestError("start and end must not be empty: to leave a side open, pass FIRST_KEY or END_OF_KEYS")
        return await _delete(self, (None, start, end), delete_queues, keep_queues, timeout)

    @guarded
    async def create_index(
        self,
        name: str,
        *,
        prefix: Bytes,
        field: Field | None = None,
        fields: Iterable[Field] | None = None,
        unique: bool = False,
        per_tag: bool = False,
    ) -> None:
        """Declares an index on fields of the JSON values under a prefix. It requires ``admin`` on the prefix.

        The cluster builds the index in the background; see :meth:`wait_for_index`. Queries then use it by themselves.
        For a unique index, the call waits for the build, so the constraint holds when it returns. Repeating the call
        changes nothing.

        :param field: the field of an index that has only one. Pass either this or ``fields``.
        :param fields: up to 8 fields. The index serves equality on its leading fields, with a range and an order on
            the next. One field may refer to array elements, as ``lines[].sku`` does.
        :param unique: reject a write that would give two keys the same values in the fields.
        :param per_tag: speed up only queries inside one hash tag, which costs less. ``unique`` then holds per tag.
        :raises kritaclient.ConditionFailed: the name belongs to an index with another definition.
        :raises kritaclient.IndexBuildFailed: existing keys violate the unique index.
        """
        if field is not None and fields is None:
            paths = [single_path_of(field, "field")]
        elif field is None and fields is not None and not isinstance(fields, str):
            paths = [path_of(each) for each in fields]
        else:
            raise TypeError("create_index needs either field='name' or fields=['first', 'second']")
        await self._run(self._handle.create_index(name, prefix, paths, unique, per_tag))

    async def wait_for_index(self, name: str, *, timeout: Duration | None = None) -> Index:
        """Waits until every shard has built an index.

        :param timeout: raise :class:`kritaclient.UnavailableError` after this long. ``None`` waits indefinitely.
        :raises kritaclient.IndexBuildFailed: the index is unique, and existing keys have the same value.
        """
        self._before_waiting()
        return _index_of((await self._run(self._handle.wait_for_index(name, timeout)))[0])

    async def get_index(self, name: str) -> Index | None:
        """Returns an index, or ``None`` if there is none with this name whose prefix the token may read."""
        return next(map(_index_of, await self._run(self._handle.list_indexes(name))), None)

    async def list_indexes(self) -> list[Index]:
        """Returns the indexes whose prefixes the token may read, sorted by name."""
        return list(map(_index_of, await self._run(self._handle.list_indexes(None))))

    async def drop_index(self, name: str) -> None:
        """Drops an index. The data is not affected. It requires ``admin`` on the index's prefix.

        :raises kritaclient.RequestError: there is no such index.
        """
        await self._run(self._handle.drop_index(name))


async def _delete(
    client: RangeAndIndexMethods,
    keys: Bounds,
    delete_queues: bool,
    keep_queues: bool,
    timeout: float | None,
) -> int:
    """Deletes by prefix, start and end, and warns about what was spared even if that fails or is interrupted."""
    if delete_queues and keep_queues:
        raise TypeError("pass either delete_queues or keep_queues")
    await client._await_watches([keys], timeout)
    call, report = client._handle.delete_range(*keys, delete_queues, timeout)
    try:
        return await client._run(call)
    finally:
        for sentence in () if keep_queues else report.sentences():
            _logger.warning(sentence)


def _index_of(fields: dict[str, Any]) -> Index:
    duplicates = [(Data(key), Data(other)) for key, other in fields["duplicates"]]
    return Index(**{**fields, "prefix": Data(fields["prefix"]), "duplicates": duplicates})
