"""Checks the arguments that restrict a call; see docs/develop/mistakes.md.

Python rejects an unknown keyword, but does not name the right one. And only a wrapper can tell a ``None`` that the
caller has passed from the default.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

from ._running import Runner

MethodT = TypeVar("MethodT", bound=Callable[..., Any])

RestrictedT = TypeVar("RestrictedT", bound="Restricted")

#: A patch cannot have more levels of objects.
PATCH_DEPTH_MAX = 16

_CONDITIONS = frozenset({"if_version", "if_value", "at_least", "at_most", "where", "fence"})


class Restricted:
    """An argument that has conditions of its own. It records a ``None``, because only its client knows the mode."""

    __slots__ = ("_unset",)

    def __new__(cls: type[RestrictedT], *args: object, **options: object) -> RestrictedT:
        self = super().__new__(cls)
        if not args and options.keys() == getattr(cls, "__dataclass_fields__", {}).keys():
            # dataclasses.replace passes every field, including the defaults.
            return self
        if args and args[-1] is None:
            # An earlier positional None is only a placeholder.
            options.update(dict.fromkeys(getattr(cls, "__match_args__", ())[len(args) - 1 : len(args)]))
        for name, value in options.items():
            if value is None and name in _CONDITIONS:
                object.__setattr__(self, "_unset", name)
        return self


def check_argument(runner: Runner, argument: object, depth: int = 0) -> None:
    """Reports ``None`` in the conditions of a batch operation, or in the increments of a patch."""
    if isinstance(argument, Restricted):
        if name := getattr(argument, "_unset", None):
            _report_none(runner, name, f"{type(argument).__name__}()")
        argument = getattr(argument, "patch", None)
    if argument is not None and isinstance(argument, Mapping) and depth <= PATCH_DEPTH_MAX:
        for member in argument.values():
            check_argument(runner, member, depth + 1)


def check_patch(runner: Runner, patch: object, options: Mapping[str, object]) -> None:
    """Checks a patch that the client may apply itself, without calling a guarded method."""
    check_argument(runner, patch)
    for name, value in options.items():
        if value is None and name in _CONDITIONS:
            _report_none(runner, name, "patch()")


def guarded(*bounds: str) -> Callable[[MethodT], MethodT]:
    """Makes a method list its keywords if it gets an unknown one, and report ``None`` in a condition or ``bounds``."""
    need_values = _CONDITIONS.union(bounds)

    def decorate(method: MethodT) -> MethodT:
        _, *known = inspect.signature(method).parameters
        call = f"{method.__name__}()"

        def check(runner: Runner, args: tuple[object, ...], options: dict[str, object]) -> None:
            for name, value in (*zip(known, args, strict=False), *options.items()):
                if name not in known:
                    raise TypeError(f"{call} got an unexpected keyword argument {name!r}: it takes {', '.join(known)}")
                if value is None and name in need_values:
                    _report_none(runner, name, call)
                elif name == "patch":
                    check_argument(runner, value)

        def plain(self: Runner, /, *args: object, **options: object) -> object:
            check(self, args, options)
            return method(self, *args, **options)

        async def coroutine(self: Runner, /, *args: object, **options: object) -> object:
            check(self, args, options)
            return await method(self, *args, **options)

        return cast(MethodT, functools.wraps(method)(coroutine if inspect.iscoroutinefunction(method) else plain))

    return decorate


def _report_none(runner: Runner, name: str, call: str) -> None:
    message = f"{name} of {call} is None, so it has no effect: pass a value or omit it"
    if runner._is_strict:
        raise TypeError(message)
    warn_once(message)


@functools.lru_cache(maxsize=1024)
def warn_once(message: str) -> None:
    """Logs a warning, unless it has been logged before."""
    logging.getLogger("kritaclient").warning(message)
