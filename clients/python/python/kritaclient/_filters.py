"""Filters as Python expressions. They travel as structured data, so a constant never becomes part of an expression."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any, NoReturn, Union

from . import _calls, _json
from .errors import RequestError

_SURROGATE = re.compile("[\ud800-\udfff]")

_PARENTHESES = "put each comparison in parentheses, as in (F('a') == 1) & (F('b') > 2)"


class Filter:
    """A condition on a JSON value; see :class:`F`. Combine filters with ``&`` (and), ``|`` (or) and ``~`` (not)."""

    def __init__(self, operator: str, *operands: object) -> None:
        #: The form that the native module converts.
        self._tree: tuple[Any, ...] = (operator, *operands)

    def __and__(self, other: Filter) -> Filter:
        return self._join("and", other)

    def __or__(self, other: Filter) -> Filter:
        return self._join("or", other)

    def __invert__(self) -> Filter:
        return Filter("not", self._tree)

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "a filter has no truth value: write &, | and ~ instead of and, or and not, F('a').is_in([...]) instead of "
            "in, and (F('a') > 1) & (F('a') < 5) instead of a chained comparison"
        )

    def __repr__(self) -> str:
        return f"Filter{self._tree!r}"

    def _join(self, operator: str, other: object) -> Filter:
        if not isinstance(other, Filter):
            raise TypeError(f"cannot combine a filter with a {type(other).__name__}: {_PARENTHESES}")
        # A long chain stays flat, so it does not reach the limit on nesting.
        sides = [tree[1] if tree[0] == operator else (tree,) for tree in (self._tree, other._tree)]
        return Filter(operator, (*sides[0], *sides[1]))


class F:
    """A field of a JSON object, from which filters are built::

        (F('status') == 'open') & (F('amount') >= 100) & ~F('payer.blocked').exists()

    A constant is a string, a number, a boolean or ``None``, or another scalar that ``put_json`` accepts. No comparison
    holds for a missing field. If the types differ, only ``!=`` holds.

    An aware ``datetime`` compares by instant with strings in RFC 3339 form. A naive ``datetime`` and a ``date`` name no
    instant, so they compare as the text that ``put_json`` stores for them.

    :param path: names separated by dots. ``[]`` stands for any element of an array: ``F('lines[].sku')``. For a name
        that has other characters than letters, digits and underscores, or that comes from a user, pass a list of names:
        ``F(['labels', name])``.
    """

    def __init__(self, path: str | Sequence[str]) -> None:
        self._path = path_of(path)

    def __eq__(self, constant: object) -> Filter:  # type: ignore[override]
        return self._compare("==", constant)

    def __ne__(self, constant: object) -> Filter:  # type: ignore[override]
        return self._compare("!=", constant)

    def __lt__(self, constant: object) -> Filter:
        return self._compare("<", constant)

    def __le__(self, constant: object) -> Filter:
        return self._compare("<=", constant)

    def __gt__(self, constant: object) -> Filter:
        return self._compare(">", constant)

    def __ge__(self, constant: object) -> Filter:
        return self._compare(">=", constant)

    def is_in(self, constants: Iterable[object]) -> Filter:
        """The field equals one of the constants."""
        return Filter("in", self._path, [_scalar_of(one) for one in _calls.collection_of(constants, "constants")])

    def contains(self, constant: object) -> Filter:
        """The field is an array with an element that equals the constant. It does not search in strings."""
        return self.elements() == constant

    def elements(self) -> F:
        """Any element of this array. Two conditions on it may hold for different elements."""
        return F(self._text() + "[]")

    def member(self, name: str) -> F:
        """The member of this field with exactly this name."""
        return F(f"{self._text()}.{F([name])._text()}")

    def startswith(self, prefix: str) -> Filter:
        """The field is a string that starts with ``prefix``."""
        if not isinstance(prefix, str):
            raise TypeError(f"prefix must be str, not {type(prefix).__name__}")
        if _SURROGATE.search(prefix):
            # Only a comparison can carry an unpaired surrogate. Strings compare by code point.
            stem = prefix.rstrip(chr(sys.maxunicode))
            return (self >= prefix) & (self < stem[:-1] + chr(ord(stem[-1]) + 1))
        return Filter("startswith", self._path, prefix)

    def exists(self) -> Filter:
        """The field exists. It may be null."""
        return Filter("exists", self._path)

    def __repr__(self) -> str:
        return f"F({self._path!r})"

    def __contains__(self, constant: object) -> NoReturn:
        raise TypeError(f"`in` cannot build a filter: write {self!r}.contains({constant!r})")

    def _text(self) -> str:
        if isinstance(self._path, str):
            return self._path.strip()
        return ".".join(_json.dumps(name).decode("utf-8") for name in self._path)

    def _compare(self, operator: str, constant: object) -> Filter:
        return Filter(operator, self._path, _scalar_of(constant))

    def _is_not_a_filter(self, *_: object) -> NoReturn:
        raise TypeError(f"{self!r} is a field, not a filter: compare it with a constant, and {_PARENTHESES}")

    __bool__ = __invert__ = __and__ = __rand__ = __or__ = __ror__ = _is_not_a_filter


#: A field of a JSON object: a path such as ``'address.city'``, a list of member names, or an :class:`F`.
Field = Union[str, Sequence[str], F]

#: A filter: an expression built from :class:`F`, or the text form.
Where = Union[Filter, str]


def path_of(field: Field) -> str | list[str]:
    """Returns a field in the native module's format: the text form, or the member names."""
    if isinstance(field, F):
        return field._path
    if not isinstance(field, Sequence) or not all(isinstance(name, str) for name in field):
        raise TypeError(f"a field must be a path such as 'address.city' or a list of names, not {field!r}")
    if _SURROGATE.search("".join(field)):
        raise RequestError(f"a field's name must not contain an unpaired surrogate, as {field!r} does")
    return field if isinstance(field, str) else list(field)


def single_path_of(field: Field, name: str) -> str | list[str]:
    """Like :func:`path_of`, for the argument ``name``, in which a list would look like several fields."""
    if isinstance(field, (list, tuple)):
        raise TypeError(
            f"{name} must be one field, not a list: write a nested field as 'a.b' or F(['a', 'b']), and pass the "
            "fields of a compound index as fields"
        )
    return path_of(field)


def filter_of(where: Where | None) -> str | tuple[Any, ...] | None:
    """Returns a filter in the native module's format."""
    if isinstance(where, Filter):
        return where._tree
    if isinstance(where, str):
        return _json.escape_surrogates(where).decode("utf-8")
    if where is None:
        return None
    raise TypeError(f"where must be a filter such as F('status') == 'open', or its text form, not {where!r}")


def _scalar_of(constant: object) -> str:
    """Returns a constant as JSON text, or as ``time`` and a time."""
    if isinstance(constant, (F, Filter)):
        raise TypeError(f"a field can be compared only with a constant, not with {constant!r}")
    if isinstance(constant, datetime) and constant.utcoffset() is not None:
        return f"time {_json.isoformat(constant)}"
    text = _json.dumps(constant).decode("utf-8")
    if text[0] in "[{":
        raise TypeError(f"a constant must be a string, a number, a boolean or None, not {type(constant).__name__}")
    return text
