"""Builds a typed object from parsed JSON, guided by type hints. It is how :class:`kritaclient.Json` decodes."""

from __future__ import annotations

import dataclasses
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from typing import Annotated, Any, Literal, Union
from uuid import UUID

from ._fidelity import members_of, unknown_members
from ._json import is_pydantic_model
from .errors import DecodeError

#: For each scalar type: the types that parsed JSON may have for it, and the conversion.
_SCALARS: dict[object, tuple[tuple[type, ...], Callable[[Any], object]]] = {
    type(None): ((type(None),), lambda _: None),
    bool: ((bool,), bool),
    int: ((int,), int),
    float: ((int, Decimal), float),
    Decimal: ((int, Decimal), Decimal),
    str: ((str,), str),
    date: ((str,), date.fromisoformat),
    # Python 3.10 does not know the suffix Z.
    datetime: ((str,), lambda text: datetime.fromisoformat(text.replace("Z", "+00:00"))),
    UUID: ((str,), UUID),
}

#: For each type that is stored as an array: the class to build.
_ARRAYS: dict[object, type] = {list: list, Sequence: list, tuple: tuple, set: set, frozenset: frozenset}

_JSON_TYPES = {type(None): "null", bool: "a boolean", int: "an integer", Decimal: "a decimal number", str: "a string"}
_JSON_TYPES |= {list: "an array", dict: "an object"}


def build(hint: Any, value: Any, path: str = "value") -> Any:  # noqa: ANN401
    """Converts ``value``, whose fractions are ``Decimal``, to the type ``hint``. ``path`` names it in errors.

    A patch clears a field by removing it, so a missing optional member is ``None``.

    :raises kritaclient.DecodeError: the value does not fit the type.
    :raises TypeError: the type is not supported.
    """
    origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
    if hint is Any or hint is object:
        return value
    if isinstance(hint, typing.NewType):
        return build(hint.__supertype__, value, path)
    if _qualifier_of(hint):
        return build(arguments[0], value, path)
    if origin in (Union, types.UnionType):
        return _best_fit(arguments, value, path)
    if origin is Literal:
        return _one_of(arguments, value, path)
    if origin in _SCALARS:
        accepted, convert = _SCALARS[origin]
        _require(type(value) in accepted, origin.__name__, value, path)
        return _checked(lambda: convert(value), path)
    if origin in _ARRAYS:
        return _array(_ARRAYS[origin], arguments, value, path)
    if origin in (dict, Mapping) and arguments[:1] in [(), (str,)]:
        _require(isinstance(value, dict), "an object", value, path)
        member_hint = arguments[1] if arguments else Any
        return {name: build(member_hint, member, f"{path}.{name}") for name, member in value.items()}
    if isinstance(origin, type) and issubclass(origin, Enum):
        return _one_of(list(origin), value, path)
    if is_pydantic_model(origin):
        return _checked(lambda: hint.model_validate(value, strict=False), path)
    if dataclasses.is_dataclass(origin) or hasattr(origin, "__required_keys__"):
        return _record(origin, value, path)
    raise TypeError(f"cannot decode {path} from JSON: the type {hint} is not supported; write a codec for it")


def mark_nulls(hint: object, patch: object, marker: str) -> bool:
    """Puts ``marker`` in a parsed merge patch wherever ``None`` would remove a field that must hold null to be read as
    ``None``. Returns whether there is such a field.
    """
    if not isinstance(patch, dict):
        return False
    found = False
    for kind in _alternatives(hint):
        for name, (member_hint, has_other_default) in _patched_members(kind, patch).items():
            if name in patch and patch[name] is None and has_other_default and _allows_none(member_hint):
                patch[name], found = marker, True
            found |= mark_nulls(member_hint, patch.get(name), marker)
    return found


def has_independent_members(hint: object, patch: object) -> bool:
    """Whether each member that a parsed merge patch changes is valid or not regardless of the other members."""
    if not isinstance(patch, dict):
        return True
    kind, *others = [kind for kind in _alternatives(hint) if kind is not type(None)] or [Any]
    if others or _may_compare_members(typing.get_origin(kind) or kind, patch):
        return False
    members = _patched_members(kind, patch)
    return all(has_independent_members(members[name][0], patch[name]) for name in patch.keys() & members.keys())


def takes_any_sum(kind: Any, name: str, delta: object) -> bool:  # noqa: ANN401
    """Whether a top-level member that is valid stays so after an increment, whatever its value is."""
    if kind is Any:
        return True
    if is_pydantic_model(kind) and any(field.metadata for field in kind.model_fields.values()):
        return False
    hint, _ = _patched_members(kind, [name]).get(name, (None, False))
    return hint is Any or (hint is int and isinstance(delta, int)) or hint is Decimal


def _may_compare_members(kind: Any, patch: Mapping[str, object]) -> bool:  # noqa: ANN401
    """Whether decoding runs a validator of the class, or checks a constraint on an object that the patch merges."""
    if not is_pydantic_model(kind):
        return hasattr(kind, "__post_init__") or hasattr(kind, "__pydantic_decorators__")
    found = kind.__pydantic_decorators__
    if found.model_validators or found.field_validators or found.root_validators or found.validators:
        return True
    merges = any(isinstance(member, dict) for member in patch.values())
    constraints = [constraint for field in kind.model_fields.values() for constraint in field.metadata]
    has_hook = kind.__pydantic_post_init__ or kind.__pydantic_custom_init__
    return bool(has_hook) or any(merges or hasattr(constraint, "func") for constraint in constraints)


def _patched_members(kind: Any, names: Iterable[str]) -> dict[str, tuple[object, bool]]:  # noqa: ANN401
    """For each stored name: its type, and whether a missing member is read as something other than ``None``."""
    origin, arguments = typing.get_origin(kind) or kind, typing.get_args(kind)
    if origin in (dict, Mapping) and arguments:
        return dict.fromkeys(names, (arguments[1], False))
    if is_pydantic_model(origin):
        return {
            field.serialization_alias or field.alias or name: (field.annotation, field.default is not None)
            for name, field in origin.model_fields.items()
        }
    if dataclasses.is_dataclass(origin):
        hints, required = _members_of(typing.get_origin(kind) or kind)
        fields = dataclasses.fields(origin)
        return {it.name: (hints[it.name], it.name not in required and it.default is not None) for it in fields}
    if hasattr(origin, "__required_keys__"):
        return {name: (hint, False) for name, hint in _members_of(origin)[0].items()}
    return {}


def _alternatives(hint: Any) -> Iterator[Any]:  # noqa: ANN401
    """Returns the members of a union, or else the type itself, without aliases and annotations."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if isinstance(hint, typing.NewType):
        yield from _alternatives(hint.__supertype__)
    elif origin is Annotated or _qualifier_of(hint):
        yield from _alternatives(arguments[0])
    elif origin in (Union, types.UnionType):
        for argument in arguments:
            yield from _alternatives(argument)
    else:
        yield hint


def _allows_none(hint: object) -> bool:
    return any(
        kind in (type(None), Any, object) or (typing.get_origin(kind) is Literal and None in typing.get_args(kind))
        for kind in _alternatives(hint)
    )


def _best_fit(hints: Sequence[object], value: object, path: str) -> object:
    """Builds the member of a union that ignores the fewest stored members, and then has the fewest fields."""
    if value is None and type(None) in hints:
        return None
    # The value's own type comes first, so that ``float | int`` does not round an integer.
    kinds = sorted((hint for hint in hints if hint is not type(None)), key=lambda hint: hint is not type(value))
    problems, fits = [], []
    for kind in kinds:
        try:
            built = build(kind, value, path)
        except DecodeError as error:
            problems.append(error.message)
            continue
        if len(kinds) == 1 or not isinstance(value, (dict, list)):
            return built
        fits.append(((len(list(unknown_members(value, built))), len(members_of(built) or value)), built))
    if not fits:
        raise DecodeError("; or ".join(problems))
    best_rank, best = min(fits, key=lambda fit: fit[0])
    tied = [type(built).__name__ for rank, built in fits if rank == best_rank and members_of(built) is not None]
    if len(tied) > 1:
        raise DecodeError(f"{path} fits {' and '.join(tied)} equally: give each a field with its own Literal")
    return best


def _one_of(choices: Sequence[object], value: object, path: str) -> object:
    """Returns the literal or the member of an enum that is stored as ``value``."""
    stored = [choice.value if isinstance(choice, Enum) else choice for choice in choices]
    for choice, constant in zip(choices, stored, strict=True):
        exact = Decimal(repr(constant)) if isinstance(constant, float) else constant
        if exact == value and isinstance(exact, bool) == isinstance(value, bool):
            return choice
    raise DecodeError(f"{path} must be one of {stored}")


def _array(kind: type, hints: Sequence[object], value: Any, path: str) -> object:  # noqa: ANN401
    _require(isinstance(value, list), "an array", value, path)
    if kind is not tuple or not hints or hints[-1] is ...:
        hints = [hints[0] if hints else Any] * len(value)
    if len(hints) != len(value):
        raise DecodeError(f"{path} must have {len(hints)} elements, not {len(value)}")
    return kind(build(hints[index], element, f"{path}[{index}]") for index, element in enumerate(value))


def _record(kind: Any, value: Any, path: str) -> object:  # noqa: ANN401
    """Builds a dataclass or a TypedDict. Members that it does not declare are ignored."""
    _require(isinstance(value, dict), "an object", value, path)
    hints, required = _members_of(kind)
    cleared = [name for name in required - value.keys() if _allows_none(hints[name])]
    members: dict[str, object] = dict.fromkeys(cleared)
    if missing := sorted(required - value.keys() - members.keys()):
        raise DecodeError(f"{path}.{missing[0]} is missing")
    for name, hint in hints.items():
        if name in value:
            members[name] = build(hint, value[name], f"{path}.{name}")
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
    later = {field: members.pop(field.name) for field in fields if not field.init and field.name in members}
    built = _checked(lambda: kind(**members), path)
    for field, member in later.items():
        if not _is_computed(built, field):
            object.__setattr__(built, field.name, member)
    return built


def _is_computed(built: object, field: dataclasses.Field[Any]) -> bool:
    """Whether ``__post_init__`` has set a field with ``init=False``. Its stored value may then be out of date."""
    if not hasattr(built, "__post_init__"):
        return False
    if field.default_factory is dataclasses.MISSING and not hasattr(built, "__slots__"):
        return field.name in vars(built)
    default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
    return bool(getattr(built, field.name, dataclasses.MISSING) != default)


@lru_cache(maxsize=1024)
def _members_of(kind: Any) -> tuple[dict[str, Any], frozenset[str]]:  # noqa: ANN401
    """Returns the type of each field of the class, and the names of the arguments without a default."""
    hints = typing.get_type_hints(kind, localns={kind.__name__: kind})
    if not dataclasses.is_dataclass(kind):
        # With postponed annotations, __required_keys__ overlooks Required and NotRequired.
        marked = typing.get_type_hints(kind, localns={kind.__name__: kind}, include_extras=True)
        marks = {name: _qualifier_of(hint) for name, hint in marked.items()}
        required = {name for name in kind.__required_keys__ if marks[name] != "NotRequired"}
        return hints, frozenset(required | {name for name, mark in marks.items() if mark == "Required"})
    fields = [field for field in dataclasses.fields(kind) if field.init]
    required = {field.name for field in fields if field.default is field.default_factory is dataclasses.MISSING}
    return {field.name: hints[field.name] for field in dataclasses.fields(kind)}, frozenset(required)


def _qualifier_of(hint: object) -> str | None:
    """Names the mark around the type of a TypedDict's member. In Python 3.10, the marks are in typing_extensions."""
    name = getattr(typing.get_origin(hint), "_name", None)
    return name if name in ("Required", "NotRequired", "ReadOnly") else None


def _require(holds: bool, expected: str, value: object, path: str) -> None:
    if not holds:
        raise DecodeError(f"{path} must be {expected}, not {_JSON_TYPES[type(value)]}")


def _checked(convert: Callable[[], object], path: str) -> object:
    try:
        return convert()
    except (ValueError, OverflowError) as error:
        raise DecodeError(f"{path} is invalid: {error}") from error
