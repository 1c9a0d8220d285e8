"""Finds what a conversion between an object and its stored form has lost."""

from __future__ import annotations

import contextlib
import dataclasses
import typing
from collections.abc import Iterator, Mapping, Set
from decimal import Decimal
from types import GenericAlias
from typing import Any, Union

from ._json import is_pydantic_model, stored_fields
from .errors import DecodeError


def members_of(value: Any) -> dict[str, Any] | None:  # noqa: ANN401
    """Returns the fields of a dataclass or a model by their stored names, or ``None`` for any other value."""
    if is_pydantic_model(type(value)):
        fields = {stored: getattr(value, name, None) for stored, name in stored_fields(value.__class__).items()}
        return fields | (value.model_extra or {})
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return None


def unknown_members(stored: object, decoded: Any, path: str = "value") -> Iterator[str]:  # noqa: ANN401
    """Returns the paths of the members of parsed JSON that the object which was built from it lacks."""
    if getattr(decoded, "__pydantic_root_model__", False):
        decoded = decoded.root
    if isinstance(decoded, Set) and isinstance(stored, list) and any(isinstance(it, (dict, list)) for it in stored):
        from ._hints import build

        # A set has lost the order that pairs its elements with the stored ones, so they are built again as a list.
        with contextlib.suppress(DecodeError, TypeError):
            decoded = build(_hint_of(decoded), stored)
    if isinstance(stored, list) and isinstance(decoded, (list, tuple)) and stored is not decoded:
        for index, (element, built) in enumerate(zip(stored, decoded, strict=False)):
            yield from unknown_members(element, built, f"{path}[{index}]")
    elif isinstance(stored, dict) and stored is not decoded:
        known = decoded if isinstance(decoded, dict) else members_of(decoded)
        # A model can convert the keys of a dictionary.
        if known is None or (known is decoded and not all(type(name) is str for name in known)):
            return
        for name, member in stored.items():
            if name not in known and name not in getattr(type(decoded), "model_computed_fields", ()):
                yield f"{path}.{name}"
            elif isinstance(member, (dict, list)):
                yield from unknown_members(member, known.get(name), f"{path}.{name}")


def _hint_of(value: object) -> Any:  # noqa: ANN401
    """Returns the type of a hashable value, with lists in the place of its sets."""
    if not isinstance(value, (tuple, Set)):
        return type(value)
    hints = tuple(map(_hint_of, value))
    return GenericAlias(tuple, hints) if isinstance(value, tuple) else GenericAlias(list, Union[hints or Any])


def differences(written: Any, read: Any, hint: object, path: str = "value") -> Iterator[str]:  # noqa: ANN401
    """Describes each part of a value that was not read back. Where ``hint`` allows any type, JSON's own types do."""
    if type(written) is type(read) and (written == read) is True:
        return
    members, read_members = members_of(written), members_of(read)
    if members is not None and type(written) is type(read):
        kind = written.__class__
        if is_pydantic_model(kind):
            hints = {stored: kind.model_fields[name].annotation for stored, name in stored_fields(kind).items()}
        else:
            hints = {} if hint is Any else typing.get_type_hints(kind, localns={kind.__name__: kind})
        for name, member in members.items():
            yield from differences(member, (read_members or {}).get(name), hints.get(name, Any), f"{path}.{name}")
    elif isinstance(written, Mapping) and isinstance(read, Mapping):
        for name, member in written.items():
            if name in read:
                yield from differences(member, read[name], hint, f"{path}.{name}")
            else:
                yield f"{path}.{name} would be lost"
    elif isinstance(written, dict) and read_members is not None and type(read) is hint:
        yield from (f"{it} would be lost" for it in unknown_members(written, read, path))
    elif isinstance(written, (list, tuple)) and isinstance(read, (list, tuple)) and len(written) == len(read):
        for index, (element, other) in enumerate(zip(written, read, strict=True)):
            yield from differences(element, other, hint, f"{path}[{index}]")
    elif isinstance(written, (int, float, Decimal)) and isinstance(read, (int, float, Decimal)):
        if written != read and str(written) != str(read) and Decimal(str(written)) != Decimal(str(read)):
            yield f"{path} would be rounded"
    elif type(written) is type(read):
        # Without its own ``__eq__``, a class compares identities.
        if written.__class__.__eq__ is not object.__eq__ and (written == read) is False:
            yield f"{path} would change"
    elif (written == read) is not True and (read is None or read_members is not None or not _is_untyped(hint)):
        yield f"{path} is a {type(written).__name__}, but would be read as a {type(read).__name__}"


def _is_untyped(hint: object) -> bool:
    is_open = hint in (Any, object, dict, list, tuple, set) or hasattr(hint, "__required_keys__")
    return is_open or any(map(_is_untyped, typing.get_args(hint)))
