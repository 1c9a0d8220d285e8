"""The arguments and the result of ``aggregate``, which clients, snapshots and transactions share."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Union

from . import _json, _native
from ._filters import F, Field, path_of
from ._query import Explanation

#: One field, or a list of fields.
Fields = Union[str, F, Iterable[Field]]


@dataclass(frozen=True)
class Group:
    """One group of :meth:`kritaclient.KritaClient.aggregate`. Each dictionary has one entry per requested field.

    A number is an ``int`` or an exact ``Decimal``.
    """

    #: The values of the fields in ``group_by``. A missing field is ``None``.
    key: dict[str, Any]
    #: The number of values in the group, or of elements if ``group_by`` names elements.
    count: int
    #: How often each field is present and not null.
    count_of: dict[str, int]
    #: The sum of each field's numbers, or 0 if it has none.
    sum: dict[str, int | Decimal]
    #: The least value of each field, or ``None`` if it has none.
    min: dict[str, Any]
    #: The greatest value of each field, or ``None`` if it has none.
    max: dict[str, Any]
    #: The average of each field's numbers, or ``None`` if it has none.
    avg: dict[str, int | Decimal | None]
    #: The fields whose average has no finite decimal form, and was rounded to 34 significant digits.
    rounded: list[str]


class Groups(list[Group]):
    """The result of :meth:`kritaclient.KritaClient.aggregate`: a list of groups, sorted by key."""

    def __init__(self, groups: Iterable[Group], explanation: Explanation) -> None:
        super().__init__(groups)
        #: How the cluster has found the matches.
        self.explanation = explanation


def aggregation_of(group_by: Fields, **measures: Fields) -> _native._Aggregation:
    """Returns an aggregation in the native module's format. Each keyword names a function."""
    return _paths_of(group_by), [(name, path) for name, fields in measures.items() for path in _paths_of(fields)]


def groups_of(result: _native._Groups) -> Groups:
    """Converts a result from the native module's format."""
    return Groups(map(_group_of, result[0]), Explanation(*result[1]))


def _group_of(fields: _native._Group) -> Group:
    key, count, values = fields

    def results(function: str) -> dict[str, Any]:
        return {field: _json.loads(text.encode()) for name, field, text, _ in values if name == function}

    return Group(
        key={field: _json.loads(text.encode()) for field, text in key},
        count=count,
        count_of=results("count_of"),
        sum=results("sum"),
        min=results("min"),
        max=results("max"),
        avg=results("avg"),
        rounded=[field for _, field, _, is_rounded in values if is_rounded],
    )


def _paths_of(fields: Fields) -> list[_native._Path]:
    return [path_of(fields)] if isinstance(fields, str | F) else [path_of(field) for field in fields]
