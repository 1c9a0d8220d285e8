"""Increments of numeric fields, which stand in a patch in place of values."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from typing import Union

from . import _json
from ._options import PATCH_DEPTH_MAX, Restricted

Number = Union[int, float, Decimal]

#: The names of a field, the delta and the bounds, as the native module takes them. The numbers are JSON text.
NativeIncrement = tuple[list[str], str, Union[str, None], Union[str, None]]

#: A merge patch as JSON text, and its increments.
Changes = tuple[bytes, list[NativeIncrement]]


# Not a dataclass, which would be stored as an object where an increment is not allowed.
class Increment(Restricted):
    """In a patch: adds to a numeric field instead of replacing it, as in ``{'stock': Increment(-1, at_least=0)}``.

    The sum is exact, and a missing field counts as 0. If the sum violates a bound, the patch raises
    :class:`kritaclient.OutOfBounds`. If the field is not a number, it raises :class:`kritaclient.NotANumber`.
    """

    __slots__ = ("at_least", "at_most", "delta")

    def __init__(self, delta: Number = 1, *, at_least: Number | None = None, at_most: Number | None = None) -> None:
        for number in (delta, *(bound for bound in (at_least, at_most) if bound is not None)):
            if isinstance(number, bool) or not isinstance(number, (int, float, Decimal)):
                raise TypeError(f"an increment takes an int, a float or a Decimal, not {type(number).__name__}")
        #: The amount to add, which may be negative.
        self.delta = delta
        #: The patch fails if the sum is less than this.
        self.at_least = at_least
        #: The patch fails if the sum is greater than this.
        self.at_most = at_most

    def __repr__(self) -> str:
        return f"Increment({self.delta!r}, at_least={self.at_least!r}, at_most={self.at_most!r})"

    def _native(self, names: list[str]) -> NativeIncrement:
        lowest, highest = (None if bound is None else _text(bound) for bound in (self.at_least, self.at_most))
        return names, _text(self.delta), lowest, highest


def split_patch(patch: Mapping[str, object]) -> Changes:
    """Separates the increments of a patch from its merge patch."""
    increments: list[NativeIncrement] = []
    merged = _without_increments(patch, [], increments) if isinstance(patch, Mapping) else patch
    return _json.dumps_patch(merged), increments


def _without_increments(
    patch: Mapping[str, object], names: list[str], increments: list[NativeIncrement]
) -> Mapping[str, object]:
    """Moves the increments of an object to ``increments``. An object that had only increments is left out."""
    rest: dict[str, object] = {}
    for name, member in patch.items():
        if isinstance(member, Increment):
            increments.append(member._native([*names, name]))
        elif isinstance(member, Mapping) and member and len(names) < PATCH_DEPTH_MAX:
            if inner := _without_increments(member, [*names, name], increments):
                rest[name] = inner
        else:
            rest[name] = member
    return rest


def _text(number: Number) -> str:
    return _json.dumps(number).decode()
