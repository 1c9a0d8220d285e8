"""Finds the asyncio tasks that were given a transaction, and are waiting for something else."""

from __future__ import annotations

import asyncio
import inspect
from types import FrameType


def has_waiting_helper(transaction: object) -> bool:
    """Whether another task is inside a coroutine that has the transaction as an argument or in its closure.

    It takes time in proportion to the number of tasks. Other variables do not count, because a caller or a long-lived
    worker can keep a transaction that it has finished with.
    """
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        # Python 3.10 cannot tell that a task is being cancelled.
        if getattr(task, "cancelling", int)():
            continue
        # A task that waits for the transaction itself can make no call before the commit.
        if getattr(task, "_fut_waiter", None) is asyncio.current_task():
            continue
        coroutine: object = task.get_coro()
        while inspect.iscoroutine(coroutine):
            if coroutine.cr_frame and _was_given(coroutine.cr_frame, transaction):
                return True
            coroutine = coroutine.cr_await
    return False


def _was_given(frame: FrameType, transaction: object) -> bool:
    code, variables = frame.f_code, frame.f_locals
    names = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount] + code.co_freevars
    return any(value is transaction or _transaction_of(value) is transaction for value in map(variables.get, names))


def _transaction_of(value: object) -> object:
    """The transaction of a result of ``within``. It runs no code of the application's objects."""
    is_ours = str(type(value).__module__).startswith("kritaclient")
    return getattr(value, "_transaction", None) if is_ours else None
