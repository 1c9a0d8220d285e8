"""JSON text with exact numbers. The standard library cannot write a ``Decimal``, and reads fractions as floats."""

from __future__ import annotations

import dataclasses
import json
import sys
from collections.abc import Callable, Mapping
from datetime import date
from decimal import Decimal
from enum import Enum
from typing import Any, NoReturn
from uuid import UUID

from .errors import DecodeError, RequestError

_quote: Callable[[str], str] = json.JSONEncoder(ensure_ascii=False).encode


def dumps(value: object) -> bytes:
    """Returns compact JSON text. :meth:`kritaclient.KritaClient.put_json` lists the supported types."""
    try:
        return _text_of(value, _unsupported).encode("utf-8")
    except RecursionError:
        raise RequestError("cannot encode the value as JSON: it contains itself, or is nested too deeply") from None


def dumps_patch(patch: Mapping[str, object]) -> bytes:
    """Returns a merge patch as JSON text. RFC 7396 lets any other value replace the document, which is rarely meant."""
    if not isinstance(patch, Mapping):
        raise TypeError(f"a patch must be a mapping such as {{'status': 'paid'}}, not {type(patch).__name__}")
    return dumps(patch)


def loads(data: bytes, parse_float: Callable[[str], object] = Decimal) -> Any:  # noqa: ANN401
    """Parses JSON text in UTF-8."""
    try:
        return json.loads(data.decode("utf-8"), parse_float=parse_float, parse_constant=_reject_constant)
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise DecodeError(f"the value is not JSON: {error}") from error


def is_pydantic_model(kind: object) -> bool:
    """Whether this is a model class of pydantic 2. A program that has not imported pydantic has none."""
    pydantic = sys.modules.get("pydantic")
    return pydantic is not None and isinstance(kind, type) and issubclass(kind, pydantic.BaseModel)


def _text_of(value: Any, convert: Callable[[object], object]) -> str:  # noqa: ANN401
    """Encodes a value. ``convert`` replaces an object of an unsupported type, or raises."""
    if isinstance(value, Enum):
        return _text_of(value.value, convert)
    if isinstance(value, str):
        return _quote(value)
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, (int, float, Decimal)):
        return _number(value)
    if isinstance(value, Mapping):
        return "{" + ",".join([f"{_name(name)}:{_text_of(member, convert)}" for name, member in value.items()]) + "}"
    if isinstance(value, (list, tuple, set, frozenset)):
        return "[" + ",".join([_text_of(element, convert) for element in value]) + "]"
    if isinstance(value, date):
        return _quote(value.isoformat())
    if isinstance(value, UUID):
        return _quote(str(value))
    if is_pydantic_model(type(value)):
        # Its own JSON mode writes a Decimal as a string, which a filter cannot compare with a number.
        members = value.model_dump(by_alias=True, round_trip=True)
        return _text_of(members, sys.modules["pydantic_core"].to_jsonable_python)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _text_of({field.name: getattr(value, field.name) for field in dataclasses.fields(value)}, convert)
    return _text_of(convert(value), _unsupported)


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
