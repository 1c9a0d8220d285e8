"""Refuses unset, empty and unknown arguments, so that no condition, bound or filter is silently dropped.

Python rejects an unknown keyword, but does not name the right one. And only a wrapper can tell a ``None`` that the
caller has passed from the default.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable, Iterable
from typing import Any, TypeVar, cast

MethodT = TypeVar("MethodT", bound=Callable[..., Any])

RestrictedT = TypeVar("RestrictedT", bound="Restricted")

#: A patch cannot have more levels of objects.
PATCH_DEPTH_MAX = 16

#: In these arguments, ``None`` drops no restriction.
_MAY_BE_NONE = frozenset({"timeout", "cursor", "limit", "select", "order_by", "index", "value", "body", "name"})

#: The cluster would take an empty string in these for none.
_NOT_EMPTY = frozenset({"group", "deduplication_id"})


def check_arguments(call: str, arguments: Iterable[tuple[str, object]]) -> None:
    """Raises if one of the arguments that the caller has passed is unset."""
    for name, value in arguments:
        if (value is None and name not in _MAY_BE_NONE) or (name in _NOT_EMPTY and value == ""):
            raise TypeError(f"{name} of {call}() must not be {value!r}: pass a value or omit it")


def given(**options: object) -> dict[str, Any]:
    """Returns the options that are set, for passing them on to a call that refuses ``None``."""
    return {name: value for name, value in options.items() if value is not None}


class Restricted:
    """An argument that has options of its own, such as an operation of a batch."""

    __slots__ = ()

    def __new__(cls: type[RestrictedT], *args: object, **options: object) -> RestrictedT:
        # dataclasses.replace passes every field by name, including the defaults.
        if args or options.keys() != getattr(cls, "__dataclass_fields__", {}).keys():
            positional = zip(getattr(cls, "__match_args__", ()), args, strict=False)
            check_arguments(cls.__name__, (*positional, *options.items()))
        return super().__new__(cls)


def guarded(method: MethodT) -> MethodT:
    """Makes a method refuse unset arguments, and list its keywords if it gets an unknown one."""
    _, *known = inspect.signature(method).parameters
    call = method.__name__

    def check(args: tuple[object, ...], options: dict[str, object]) -> None:
        for name in options:
            if name not in known:
                raise TypeError(f"{call}() got an unexpected keyword argument {name!r}: it takes {', '.join(known)}")
        check_arguments(call, (*zip(known, args, strict=False), *options.items()))

    def plain(self: object, /, *args: object, **options: object) -> object:
        check(args, options)
        return method(self, *args, **options)

    async def coroutine(self: object, /, *args: object, **options: object) -> object:
        check(args, options)
        return await method(self, *args, **options)

    return cast(MethodT, functools.wraps(method)(coroutine if inspect.iscoroutinefunction(method) else plain))


@functools.lru_cache(maxsize=1024)
def warn_once(message: str) -> None:
    """Logs a warning, unless it has been logged before."""
    logging.getLogger("kritaclient").warning(message)
