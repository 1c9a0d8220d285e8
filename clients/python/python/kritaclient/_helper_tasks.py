"""Finds the tasks and threads that were given a transaction, and are waiting for something else.

A correct program can keep a transaction that it has finished with, so a mere reference proves nothing. The searches run
no code of the application's objects.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import itertools
import sys
import threading
import traceback
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures.thread import _WorkItem
from contextvars import Context, ContextVar
from functools import cache, partial
from queue import SimpleQueue
from types import CoroutineType, FrameType, FunctionType, MethodType
from typing import Any

from ._options import warn_once
from ._waiting import is_cooperative


class Origin:
    """Identifies an attempt whose function is running. It must not keep the transaction alive."""

    def __init__(self, transaction: object) -> None:
        self.transaction = weakref.ref(transaction)
        #: The name of a coroutine that had the transaction, and was dropped before it had started.
        self.unawaited: str | None = None


#: The tasks that a transaction's function creates inherit it.
ORIGIN: ContextVar[Origin | None] = ContextVar("kritaclient.origin")

#: The most members of one object, and the most queued calls of one pool, that are inspected.
_MEMBERS_MAX = 64

#: How many partial functions, methods and closures may wrap a transaction.
_WRAPPERS_MAX = 3

_SHARED = (
    "a transaction commits while a task or thread can reach it through an attribute or element; "
    "if that helper uses the transaction, wait for it in the transaction's function"
)


@contextlib.contextmanager
def running_function(transaction: object) -> Iterator[Origin]:
    """Surrounds a transaction's function. Raises if that drops a coroutine that has the transaction."""
    _watch_unawaited_coroutines()
    outer = ORIGIN.get(None)
    ORIGIN.set(origin := Origin(transaction))
    try:
        yield origin
    finally:
        ORIGIN.set(outer)
    if origin.unawaited is not None:
        raise TypeError(
            f"{origin.unawaited}() was never awaited, so nothing was written: "
            "add the missing await, or with KritaClient use a plain def"
        )


@cache
def _watch_unawaited_coroutines() -> None:
    """Makes every later coroutine that is never awaited report itself to the :class:`Origin` of its transaction.

    Such a coroutine is freed at once, so no search can find it. CPython passes it to this private function, whatever
    the warning filters are. The public hooks see only the warnings that are shown, by default once per line.
    """
    name = "_warn_unawaited_coroutine"
    if (warn := getattr(warnings, name, None)) is None:
        return

    def report(coroutine: CoroutineType[Any, Any, Any]) -> None:
        if (origin := ORIGIN.get(None)) and (transaction := origin.transaction()):
            values = list(_arguments(coroutine))
            if _includes(values, transaction) or any(_includes(_members(it), transaction) for it in values):
                origin.unawaited = coroutine.__qualname__
        # The original function attributes the warning to this frame, so it is better only if it adds a traceback.
        if sys.get_coroutine_origin_tracking_depth():
            warn(coroutine)
        else:
            message = f"coroutine '{coroutine.__qualname__}' was never awaited"
            warnings.warn(message, RuntimeWarning, stacklevel=2, source=coroutine)

    setattr(warnings, name, report)


def has_waiting_task(transaction: object, origin: object, *, has_late_reads: bool) -> bool:
    """Whether another task is inside a coroutine that has the transaction as an argument or in its closure.

    If the transaction's function has created the task, a match in their attributes and elements logs a warning. It
    takes time in proportion to the number of tasks.

    After a late read, every task that the function has created counts. Any of them may have received the result, for
    example through ``asyncio.gather``, and may reach the transaction in a way that no search finds.
    """
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        # Python 3.10 cannot tell that a task is being cancelled.
        if getattr(task, "cancelling", int)():
            continue
        # A task that waits for the transaction itself can make no call before the commit.
        if getattr(task, "_fut_waiter", None) is asyncio.current_task():
            continue
        # Task.get_context needs Python 3.12.
        is_child = any(type(it) is Context and it.get(ORIGIN) is origin for it in gc.get_referents(task))
        if is_child and has_late_reads:
            return True
        for value in _arguments(task.get_coro()):
            if _is_view(value, transaction) or (is_child and _includes([value], transaction)):
                return True
            if is_child and _includes(_members(value), transaction):
                warn_once(_SHARED)
    return False


def has_waiting_thread(transaction: object) -> bool:
    """Whether another thread, or an unfinished call in a ``ThreadPoolExecutor``, was created with the transaction.

    Attributes of arguments do not count: a thread's parent is unknown, and unrelated threads may share an object.
    """
    return bool(_threads_with(transaction)) or _has_pool_call(transaction)


def current_helper() -> Callable[[], bool]:
    """Returns a function that tells whether the caller's call in a pool, its greenlet or its thread has ended."""
    if call := next(_calls_in(sys._getframe()), None):
        return lambda: call.future.done()
    if is_cooperative():
        greenlet = sys.modules["gevent"].getcurrent()
        return lambda: greenlet.dead
    thread = threading.current_thread()
    return lambda: not thread.is_alive()


def _other_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread is not threading.current_thread()]


def _threads_with(transaction: object) -> list[threading.Thread]:
    """The live threads that were created with the transaction. A match in another attribute logs a warning."""
    threads = []
    for thread in filter(lambda thread: thread.is_alive(), _other_threads()):
        if _includes(_call_of(thread), transaction):
            threads.append(thread)
        elif _includes(_members(thread), transaction):
            warn_once(_SHARED)
    return threads


def _has_pool_call(transaction: object) -> bool:
    calls = _pool_calls(_other_threads())
    return any(_includes(_call_of(call), transaction) and not call.future.done() for call in calls)


def _pool_calls(threads: list[threading.Thread]) -> Iterator[Any]:
    """The last queued calls of each pool, then the running ones. Pools have no public way to list them."""
    queues = {thread: it for thread in threads for it in _call_of(thread) if type(it) is SimpleQueue}
    for queue in set(queues.values()):
        # Before Python 3.13, a queue keeps its items in a list.
        for part in gc.get_referents(queue)[-_MEMBERS_MAX:]:
            yield from (it for it in (part[-_MEMBERS_MAX:] if type(part) is list else [part]) if type(it) is _WorkItem)
    idents = {thread.ident for thread in queues}
    for top in [frame for ident, frame in sys._current_frames().items() if ident in idents]:
        yield from _calls_in(top)


def _calls_in(top: FrameType) -> Iterator[Any]:
    """The call of a pool that a stack is running, if any."""
    for frame, _ in traceback.walk_stack(top):
        if frame.f_code is _WorkItem.run.__code__ and (call := frame.f_locals.get("self")):
            yield call


def _call_of(runner: object) -> list[object]:
    """The function and the arguments of a thread, a timer or a pool's call."""
    values = []
    for name, value in vars(runner).copy().items():
        if name == "task" and type(value) is tuple:
            # From Python 3.14 on, it has the function, the arguments and the keyword arguments of a pool's call.
            values += [*value[:1], *(it for part in value[1:] for it in _members(part))]
        elif name.lstrip("_") in ("args", "kwargs"):
            values += _members(value)
        elif name in ("_target", "function", "fn"):
            values.append(value)
    return values


def _arguments(coroutine: object) -> Iterator[object]:
    """The arguments and the closures of a coroutine, and of those that it awaits."""
    while inspect.iscoroutine(coroutine):
        if frame := coroutine.cr_frame:
            names, varargs, keywords, variables = inspect.getargvalues(frame)
            yield from (variables.get(name) for name in (*names, *frame.f_code.co_freevars))
            yield from (it for name in (varargs, keywords) if name for it in _members(variables.get(name)))
        coroutine = coroutine.cr_await


def _members(value: object) -> list[object]:
    """The first attributes or elements of an object."""
    # gc.get_referents would copy the whole container.
    if type(value) is dict:
        return list(itertools.islice(value.values(), _MEMBERS_MAX))
    if type(value) is list or type(value) is tuple or type(value) is set or type(value) is frozenset:
        return list(itertools.islice(value, _MEMBERS_MAX))
    # An object may keep its attributes in a dict.
    parts = (_members(part) if type(part) is dict else [part] for part in gc.get_referents(value))
    return list(itertools.islice(itertools.chain.from_iterable(parts), _MEMBERS_MAX))


def _includes(values: Iterable[object], transaction: object, wrappers: int = _WRAPPERS_MAX) -> bool:
    return any(
        _is_view(value, transaction) or (wrappers > 0 and _includes(_bound(value), transaction, wrappers - 1))
        for value in values
    )


def _bound(value: object) -> list[object]:
    """The values that a callable carries with it."""
    if type(value) is partial:
        return [value.func, *value.args, *value.keywords.values()]
    if type(value) is MethodType:
        return [value.__self__]
    return gc.get_referents(*value.__closure__ or ()) if type(value) is FunctionType else []


def _is_view(value: object, transaction: object) -> bool:
    """Whether a value is the transaction, or a result of ``within`` for it."""
    is_ours = str(type(value).__module__).startswith("kritaclient")
    return value is transaction or (is_ours and getattr(value, "_transaction", None) is transaction)
