"""Adapts the application's token function to the native client, which calls it on a thread of its own."""

from __future__ import annotations

import asyncio
import inspect
import weakref
from collections.abc import Awaitable, Callable
from typing import Union

#: An access token, or a function that returns the current one.
Token = Union[str, Callable[[], Union[str, Awaitable[str]]]]

#: Frees the thread if a coroutine hangs, or if its loop has stopped.
_AWAIT_SECONDS_MAX = 60.0


def for_native(token: Token | None, client: object) -> str | Callable[[], str] | None:
    """Returns the native client's argument. An asyncio client awaits a token on the loop of its latest call."""
    if token is None or isinstance(token, str):
        return token
    if not callable(token):
        raise TypeError(f"token must be str or a function, not {type(token).__name__}")
    # The garbage collector cannot see a cycle through the native client.
    owner = weakref.ref(client)

    def load() -> str:
        result = token()
        if not inspect.isawaitable(result):
            return result
        delivery = getattr(owner(), "_delivery", None)
        if delivery is None:
            return asyncio.run(asyncio.wait_for(result, _AWAIT_SECONDS_MAX))
        future = asyncio.run_coroutine_threadsafe(asyncio.wait_for(result, _AWAIT_SECONDS_MAX), delivery[0])
        return future.result(_AWAIT_SECONDS_MAX)

    return load
