"""Helpers that let the blocking and the asyncio API share one definition of a method; see ``_api``."""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from types import FunctionType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

from . import _native
from ._values import Bytes, Duration

P = ParamSpec("P")
T = TypeVar("T")

#: The prefix, the start and the end of a range.
Bounds = tuple[Bytes | None, Bytes | None, Bytes | None]

#: Maps the method names of Redis clients to their equivalents here.
_EQUIVALENTS = {
    **dict.fromkeys(["set", "setex", "setnx"], "put"),
    **dict.fromkeys(["incr", "incrby", "decr", "decrby"], "add"),
    "set_json": "put_json",
    "set_many": "put_many",
    "mset": "put_many",
    "mget": "get_many",
    "hset": "patch",
    "expire": "touch",
    "keys": "list_keys",
}


def blocking(definition: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """Returns the blocking version of a shared method, with the same signature and documentation."""

    def run(self: object, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            definition(self, *args, **kwargs).send(None)
        except StopIteration as returned:
            result: T = returned.value
            return result
        raise AssertionError(f"{definition.__name__} must await only self._run")

    # typing.get_type_hints resolves annotations in a function's globals, which must be those of the definition.
    method = FunctionType(run.__code__, inspect.unwrap(definition).__globals__, closure=run.__closure__)
    # functools.wraps would also set __wrapped__, and unittest.mock would then treat the method as a coroutine function.
    for name in ("__name__", "__qualname__", "__doc__", "__annotations__"):
        setattr(method, name, getattr(definition, name))
    vars(method)["__signature__"] = inspect.signature(definition)
    return method


class Runner(ABC):
    """An object that runs native calls, either by blocking or on an event loop."""

    @abstractmethod
    async def _run(self, call: _native.Call[T]) -> T:
        """Runs a call and returns its result."""

    async def _await_watches(self, written: Iterable[Bytes | Bounds], timeout: Duration | None) -> None:  # noqa: B027
        """Delays a write to these keys or ranges until no earlier watch would miss it. Only asyncio needs that."""

    def _before_waiting(self) -> None:  # noqa: B027
        """Runs before a call that may wait through an outage."""

    # Hidden from type checkers, which would otherwise accept any attribute.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:  # noqa: ANN401
            if hasattr(type(self), ours := _EQUIVALENTS.get(name, "")):
                # With a name, the traceback would suggest the most similar method, such as get for set.
                raise AttributeError(
                    f"{type(self).__name__!r} object has no attribute {name!r}; use {ours!r}", name=None
                )
            return object.__getattribute__(self, name)


class UntilNone(AsyncIterator[T]):
    """Like ``iter(function, None)``. Unlike an async generator, it can continue after a cancelled wait."""

    def __init__(self, function: Callable[[], Awaitable[T | None]]) -> None:
        self._function = function

    async def __anext__(self) -> T:
        item = await self._function()
        if item is None:
            raise StopAsyncIteration
        return item
