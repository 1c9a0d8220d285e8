"""How the blocking client waits for a call: by blocking its thread or, under gevent, only its greenlet.

gevent's monkey patching cannot reach the native module's sockets. So under gevent a call runs in the background, as it
does for asyncio, and its result is delivered to the hub. gevent is used only if the program has already imported it.
"""

from __future__ import annotations

import atexit
import sys
import time
from typing import Any, Generic, TypeVar

from . import _native

T = TypeVar("T")

#: Set just before the native module's own exit handler runs, which was registered earlier.
_is_exiting = False


@atexit.register
def _mark_exiting() -> None:
    global _is_exiting
    _is_exiting = True


def is_exiting() -> bool:
    """Whether the interpreter is exiting, so that the native module no longer wakes event loops."""
    return _is_exiting


def wait(call: _native.Call[T]) -> T:
    """Runs a call and returns its result. An exception in the waiting thread or greenlet cancels the call."""
    if not is_cooperative():
        return call.wait()
    background = BackgroundCall(call)
    try:
        background.wait()
    except BaseException:
        background.abort()
        raise
    return background.result()


def sleep(seconds: float) -> None:
    """Blocks the thread or, under gevent, only the greenlet."""
    (sys.modules["gevent"].sleep if is_cooperative() else time.sleep)(seconds)


def discard(result: object) -> None:
    """Releases what a cancelled call has returned. The traceback of the cancellation would keep it alive."""
    if isinstance(result, (_native.Lock, _native.Delivery)):
        result.discard()
    elif isinstance(result, _native.Attempt):
        result.abort()


def is_cooperative() -> bool:
    """Whether the caller runs under gevent and may switch to other greenlets."""
    gevent = sys.modules.get("gevent")
    # Another thread may be in the middle of importing it.
    if gevent is None or _is_exiting or not hasattr(gevent, "Greenlet"):
        return False
    current = gevent.getcurrent()
    if isinstance(current, gevent.Greenlet):
        return True
    # A thread's main greenlet yields once the thread has a hub. Callbacks that run in the hub itself cannot yield.
    # Unlike get_hub(), _get_hub() does not create a hub for a thread that never uses gevent.
    hub = getattr(gevent.hub, "_get_hub", gevent.get_hub)()
    return hub is not None and not hub.dead and current is not hub


class BackgroundCall(Generic[T]):
    """A call whose result is delivered to this thread's gevent hub. It survives an interrupted wait."""

    def __init__(self, call: _native.Call[T]) -> None:
        from gevent.event import AsyncResult  # type: ignore[import-untyped, unused-ignore]

        # It has the methods of a future that the native module calls.
        result: Any = AsyncResult()
        self._result = result
        loop = sys.modules["gevent"].get_hub().loop
        self._task = call.start(_native.Completions(loop.run_callback_threadsafe), result)

    def wait(self) -> None:
        """Runs other greenlets until the call has ended."""
        # Without an active watcher the hub would conclude that nothing can wake this greenlet, and raise LoopExit.
        with sys.modules["gevent"].get_hub().loop.async_() as keep_alive:
            keep_alive.start(lambda: None)
            try:
                self._result.wait()
            finally:
                keep_alive.stop()

    def result(self) -> T:
        """Returns the result of a call that has ended, or raises its error."""
        value: T = self._result.get(block=False)
        return value

    def abort(self) -> None:
        """Cancels the call. A write may or may not have been applied."""
        self._task.abort()
        discard(self._result.value)
