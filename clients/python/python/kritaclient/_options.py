"""Checks the arguments that restrict a call; see docs/develop/mistakes.md.

Python rejects an unknown keyword, but does not name the right one. And only a wrapper can tell a ``None`` that the
caller has passed from the default.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable
from typing import Any, TypeVar, cast

from ._running import Runner

MethodT = TypeVar("MethodT", bound=Callable[..., Any])

_CONDITIONS = frozenset({"if_version", "if_value", "at_least", "at_most", "where", "fence"})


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
                    message = f"{name} of {call} is None, so it has no effect: pass a value or omit it"
                    if runner._is_strict:
                        raise TypeError(message)
                    _warn_once(message)

        def plain(self: Runner, /, *args: object, **options: object) -> object:
            check(self, args, options)
            return method(self, *args, **options)

        async def coroutine(self: Runner, /, *args: object, **options: object) -> object:
            check(self, args, options)
            return await method(self, *args, **options)

        return cast(MethodT, functools.wraps(method)(coroutine if inspect.iscoroutinefunction(method) else plain))

    return decorate


@functools.cache
def _warn_once(message: str) -> None:
    logging.getLogger("kritaclient").warning(message)
