"""Reads may outlast a transaction's function, but a helper that could still write prevents the commit."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from kritaclient import AsyncKritaClient, AsyncTransaction, Json, KritaClient, RequestError, Transaction, _guard


@pytest.mark.parametrize("other_fails", [False, True])
@pytest.mark.parametrize("has_timeout", [False, True])
def test_function_commits_after_the_first_failed_check(
    client: KritaClient, prefix: str, other_fails: bool, has_timeout: bool
) -> None:
    db = AsyncKritaClient()

    async def quick(t: AsyncTransaction) -> None:
        raise PermissionError(await t.get(prefix + "a"))

    async def slow(t: AsyncTransaction) -> None:
        await asyncio.gather(t.get(prefix + "a"), t.scan(prefix + "b"))
        await db.typed(prefix, Json(int)).within(t).get("c")
        await db.queue(prefix).within(t).get("0" * 32)
        if other_fails:
            raise PermissionError

    async def body(t: AsyncTransaction) -> None:
        try:
            await asyncio.gather(quick(t), asyncio.wait_for(slow(t), 60 if has_timeout else None))
        except PermissionError:
            t.add(prefix)

    asyncio.run(db.transact(body))
    assert client.get(prefix) == "1"


def test_reads_of_a_pool_may_outlast_the_function(client: KritaClient, prefix: str) -> None:
    def check(t: Transaction, number: int) -> bool:
        return t.get(f"{prefix}{number}") is not None

    def body(t: Transaction) -> None:
        checks = [pool.submit(check, t, number) for number in range(8)]
        if not all(it.result() for it in checks):
            t.add(prefix)

    with ThreadPoolExecutor(2) as pool:
        for _ in range(10):
            client.transact(body)
    assert client.get(prefix) == "10"


def test_thread_that_writes_after_a_late_read_prevents_the_commit(client: KritaClient, prefix: str) -> None:
    def helper(t: Transaction) -> None:
        for number in range(1_000):
            is_late = t._guard._phase is not _guard._Phase.RUNNING
            t.get(f"{prefix}{number}")
            if is_late:
                break
        with pytest.raises(RuntimeError):
            t.add(prefix)

    def body(t: Transaction) -> None:
        t.add(prefix)
        threading.Thread(target=helper, args=[t]).start()

    with pytest.raises(TypeError, match="nothing was written"):
        client.transact(body)
    assert client.get(prefix) is None


@pytest.mark.parametrize("then", ["writes", "waits", "polls", "cannot read"])
def test_helper_that_is_known_only_by_its_read_prevents_the_commit(
    client: KritaClient, prefix: str, then: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_guard, "_LATE_READS_MAX", 20)
    db = AsyncKritaClient()

    async def helper(context: SimpleNamespace) -> None:
        for _ in range(40 if then == "polls" else 1):
            await context.t.get(prefix + "a")
        if then == "writes":
            context.t.add(prefix)
        elif then == "waits":
            await asyncio.sleep(60)
        elif then == "cannot read":
            await db.queue(prefix).within(context.t).get("no id")

    async def body(t: AsyncTransaction) -> None:
        t.add(prefix)
        asyncio.gather(helper(SimpleNamespace(t=t)), return_exceptions=True)

    with pytest.raises(RequestError if then == "cannot read" else TypeError):
        asyncio.run(db.transact(body))
    assert client.get(prefix) is None


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("through", ["argument", "closure", "attribute", "view", "list", "task"])
def test_helper_that_is_never_awaited_prevents_the_commit(client: KritaClient, prefix: str, through: str) -> None:
    db = AsyncKritaClient()

    async def helper(given: object) -> None:
        pass

    async def body(t: AsyncTransaction) -> None:
        async def credit() -> None:
            t.add(prefix)

        async def forget(given: object) -> None:
            _ = credit() if through == "closure" else helper(given)

        t.add(prefix)
        given = {"attribute": SimpleNamespace(t=t), "view": db.queue(prefix).within(t), "list": [t]}.get(through, t)
        await (asyncio.create_task(forget(given)) if through == "task" else forget(given))

    with pytest.raises(TypeError, match="was never awaited"):
        asyncio.run(db.transact(body))
    assert client.get(prefix) is None


def test_unrelated_coroutine_that_is_never_awaited_only_warns(client: KritaClient, prefix: str) -> None:
    async def body(t: AsyncTransaction) -> None:
        t.add(prefix)
        asyncio.sleep(0)  # type: ignore[unused-coroutine]

    with pytest.warns(RuntimeWarning, match="'sleep' was never awaited") as caught:
        asyncio.run(AsyncKritaClient().transact(body))
    assert client.get(prefix) == "1"
    assert caught[-1].filename == __file__


@pytest.mark.parametrize("is_nested", [False, True])
def test_task_that_gathers_late_reads_prevents_the_commit(client: KritaClient, prefix: str, is_nested: bool) -> None:
    tasks = []

    async def credit(context: SimpleNamespace) -> None:
        unit = context.unit if is_nested else context
        await asyncio.gather(unit.t.get(prefix + "a"), unit.t.get(prefix + "b"))
        await asyncio.sleep(60)
        unit.t.add(prefix, 5)

    async def body(t: AsyncTransaction) -> None:
        t.add(prefix, -5)
        unit = SimpleNamespace(t=t)
        tasks.append(asyncio.create_task(credit(SimpleNamespace(unit=unit) if is_nested else unit)))

    with pytest.raises(TypeError, match="nothing was written"):
        asyncio.run(AsyncKritaClient().transact(body))
    assert client.get(prefix) is None


@pytest.mark.filterwarnings("ignore")
def test_async_helper_of_a_blocking_function_prevents_the_commit(client: KritaClient, prefix: str) -> None:
    async def credit(t: Transaction) -> None:
        t.add(prefix, 5)

    def body(t: Transaction) -> None:
        t.add(prefix, -5)
        credit(t)  # type: ignore[unused-coroutine]

    with pytest.raises(TypeError, match="was never awaited"):
        client.transact(body)
    assert client.get(prefix) is None
