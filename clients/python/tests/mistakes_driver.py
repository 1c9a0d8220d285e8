"""Runs calls from tests/tests/processes/mistakes.yaml, and prints their error messages as a JSON array."""

from __future__ import annotations

import asyncio
import inspect
import json
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import kritaclient
from kritaclient import AsyncKritaClient, AsyncTransaction, Json, KritaClient, Transaction

pool = ThreadPoolExecutor(1)
ended = threading.Event()


def blocked_helper(t: Transaction) -> None:
    ended.wait()
    t.delete("count")


async def helper(t: AsyncTransaction) -> None:
    t.put("copy", await t.get("doc/1") or "")


async def slow_helper(t: AsyncTransaction) -> None:
    await asyncio.sleep(60)
    t.delete("count")


async def failing_helper(t: AsyncTransaction) -> None:
    """Starts a task that writes and then fails, and does not await it."""

    async def fail() -> None:
        t.delete("count")
        raise ValueError("the helper failed")

    await asyncio.wait([asyncio.create_task(fail())])


def forgetting(call: Callable[[AsyncTransaction], object]) -> Callable[[AsyncTransaction], Any]:
    """Returns a transaction function that writes, and does not await ``call``."""

    async def body(t: AsyncTransaction) -> None:
        t.put("count", "0")
        call(t)

    return body


async def main(api: str, *calls: str) -> None:
    kind = KritaClient if api == "python" else AsyncKritaClient
    db = kind()
    scope = {"db": db, "view": db.typed("doc/", Json(dict[str, int]))}
    errors = []
    for call in calls:
        try:
            result = eval(call, {**vars(kritaclient), **globals(), **scope})
            if inspect.isawaitable(result):
                await result
            errors.append("")
        except Exception as error:
            errors.append(str(error))
    ended.set()
    print(json.dumps(errors))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
