"""JSON text with exact numbers. The standard library cannot write a ``Decimal``, and reads fractions as floats."""

from __future__ import annotations

import dataclasses
import json
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from typing import Any, NoReturn
from uuid import UUID

from .errors import DecodeError, RequestError

_quote: Callable[[str], str] = json.JSONEncoder(ensure_ascii=False).encode


#: Replaces an object of an unsupported type, or raises.
_Convert = Callable[[object], object]

#: The values in an array or an object, each with the text that precedes it.
_Members = Iterator[tuple[str, object]]

#: Up to this depth, :func:`loads` does not reach the recursion limit.
_SAFE_DEPTH = 100

#: Conversion to ``int`` takes quadratic time, so a longer integer is read as a ``Decimal``.
_INTEGER_DIGITS_MAX = 100_000

_TOO_DEEP = "cannot encode the value as JSON: it contains itself, or is nested too deeply"


def dumps(value: object) -> bytes:
    """Returns compact JSON text. :meth:`kritaclient.KritaClient.put_json` lists the supported types."""
    try:
        text, depth = _text_of(value)
    except RecursionError:
        raise RequestError(_TOO_DEEP) from None
    data = escape_surrogates(text)
    if depth > _SAFE_DEPTH:
        try:
            loads(data)
        except DecodeError:
            raise RequestError(_TOO_DEEP) from None
    return data


def escape_surrogates(text: str) -> bytes:
    """Returns UTF-8, with a JSON escape for each unpaired surrogate. JavaScript leaves one if it cuts an emoji."""
    return text.encode("utf-8", "backslashreplace")


def isoformat(value: date) -> str:
    """Returns the ISO 8601 form. For an aware datetime it is also RFC 3339, whose offsets have no seconds."""
    if isinstance(value, datetime) and (value.utcoffset() or timedelta()) % timedelta(minutes=1):
        return value.astimezone(timezone.utc).isoformat()
    return value.isoformat()


def dumps_patch(patch: Mapping[str, object]) -> bytes:
    """Returns a merge patch as JSON text. RFC 7396 lets any other value replace the document, which is rarely meant."""
    if not isinstance(patch, Mapping):
        raise TypeError(f"a patch must be a mapping such as {{'status': 'paid'}}, not {type(patch).__name__}")
    return dumps(patch)


def loads(data: bytes, parse_float: Callable[[str], object] = Decimal) -> Any:  # noqa: ANN401
    """Parses JSON text in UTF-8."""
    try:
        text = data.decode("utf-8")
        try:
            return json.loads(text, parse_float=parse_float, parse_constant=_reject_constant)
        except ValueError:
            # int() limits the number of digits. The slower conversion is left to this second try.
            return json.loads(text, parse_float=parse_float, parse_int=_integer, parse_constant=_reject_constant)
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise DecodeError(f"the value is not JSON: {error}") from error


def is_pydantic_model(kind: object) -> bool:
    """Whether this is a model class of pydantic 2. A program that has not imported pydantic has none."""
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(kind, type) and issubclass(kind, pydantic.BaseModel)


@lru_cache(maxsize=1024)
def stored_fields(kind: Any) -> dict[str, str]:  # noqa: ANN401
    """Returns the name of each field of a pydantic model, by the name under which it is stored."""
    return {field.serialization_alias or field.alias or name: name for name, field in kind.model_fields.items()}


def _check_dump(value: Any, dumped: object) -> None:  # noqa: ANN401
    """Raises if pydantic has left out a field that is excluded, or that only a subclass of the declared type has."""
    pairs: Iterable[tuple[object, object]] = ()
    if isinstance(value, (list, tuple)) and isinstance(dumped, (list, tuple)):
        pairs = zip(value, dumped, strict=False)
    elif isinstance(value, dict) and isinstance(dumped, dict):
        pairs = zip(value.values(), dumped.values(), strict=False)
    elif isinstance(dumped, dict) and is_pydantic_model(kind := type(value)):
        if value.__pydantic_root_model__ or value.__pydantic_decorators__.model_serializers:
            return
        fields = stored_fields(value.__class__)
        for name in (fields[stored] for stored in fields.keys() - dumped.keys()):
            if getattr(value, name) != kind.model_fields[name].get_default(call_default_factory=True):
                raise RequestError(f"cannot encode {kind.__name__}.{name} as JSON: its model leaves it out")
        pairs = ((getattr(value, name, None), dumped.get(stored)) for stored, name in fields.items())
    for member, text in pairs:
        _check_dump(member, text)


def _text_of(root: object) -> tuple[str, int]:
    """Returns the text and its depth. It does not recurse, so that it can write whatever :func:`loads` has read."""
    parts: list[str] = []
    # For each open array or object: the object, its remaining members, their conversion and the closing bracket.
    stack: list[tuple[object, _Members, _Convert, str]] = [(None, iter([("", root)]), _unsupported, "")]
    open_ids: set[int] = set()
    depth = 0
    while stack:
        container, members, convert, bracket = stack[-1]
        for lead, original in members:
            value, inner_convert = _plain(original, convert)
            if isinstance(value, str):
                parts += (lead, value)
                continue
            if id(original) in open_ids:
                raise RequestError(_TOO_DEEP)
            open_ids.add(id(original))
            brackets = "{}" if isinstance(value, Mapping) else "[]"
            parts += (lead, brackets[0])
            stack.append((original, _members_of(value), inner_convert, brackets[1]))
            depth = max(depth, len(stack) - 1)
            break
        else:
            parts.append(bracket)
            open_ids.discard(id(container))
            stack.pop()
    return "".join(parts), depth


def _members_of(container: Iterable[Any]) -> _Members:
    if isinstance(container, Mapping):
        for position, (name, member) in enumerate(container.items()):
            yield f"{',' if position else ''}{_name(name)}:", member
    else:
        for position, element in enumerate(container):
            yield "," if position else "", element


def _plain(value: Any, convert: _Convert) -> tuple[str | Iterable[Any], _Convert]:  # noqa: ANN401
    """Returns the text of a scalar, or else a mapping or a collection, and the conversion for its members."""
    if isinstance(value, Enum):
        return _plain(value.value, convert)
    if isinstance(value, str):
        return _quote(value), convert
    if value is None:
        return "null", convert
    if isinstance(value, bool):
        return "true" if value else "false", convert
    if isinstance(value, (int, float, Decimal)):
        return _number(value), convert
    if isinstance(value, (Mapping, list, tuple, set, frozenset)):
        return value, convert
    if isinstance(value, date):
        return _quote(isoformat(value)), convert
    if isinstance(value, UUID):
        return _quote(str(value)), convert
    if is_pydantic_model(type(value)):
        # Its own JSON mode writes a Decimal as a string, which a filter cannot compare with a number.
        members = value.model_dump(by_alias=True, round_trip=True)
        _check_dump(value, members)
        return _plain(members, sys.modules["pydantic_core"].to_jsonable_python)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}, convert
    if hasattr(value, "get_secret_value"):
        # pydantic would write asterisks.
        return _plain(value.get_secret_value(), convert)
    return _plain(convert(value), _unsupported)


def _integer(text: str) -> int | Decimal:
    return int(Decimal(text)) if len(text) <= _INTEGER_DIGITS_MAX else Decimal(text)


def _number(number: int | float | Decimal) -> str:
    if isinstance(number, int):
        # Unlike str(), this has no limit on the number of digits.
        return str(Decimal(number))
    # A subclass, such as NumPy's float64, may have another repr.
    text = float.__repr__(number) if isinstance(number, float) else str(number)
    if not Decimal(text).is_finite():
        raise RequestError(f"cannot encode {text} as JSON: a number must be finite; use None or a string")
    return text


def _name(name: object) -> str:
    if not isinstance(name, str):
        raise TypeError(f"a key of a JSON object must be str, not {type(name).__name__}")
    return _quote(name)


def _unsupported(value: object) -> NoReturn:
    raise TypeError(f"cannot encode a {type(value).__name__} as JSON: convert it to a dict, list, str or number")


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON number")
