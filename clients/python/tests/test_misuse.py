"""Calls that could not do what the caller meant raise an error instead of silently doing something else."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import threading
import tracemalloc
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from kritaclient import AsyncKritaClient, AsyncTransaction, KritaClient, Put, Transaction, WriteConditionFailed
from kritaclient._helper_tasks import _members
from kritaclient._options import warn_once

pytestmark = pytest.mark.filterwarnings("error")

Body = Callable[[Any], Any]

#: Each use of a transaction, by name.
USES: dict[str, Body] = {
    "put": lambda t: t.put("py/late", "v"),
    "delete": lambda t: t.delete("py/late"),
    "add": lambda t: t.add("py/late"),
    "get": lambda t: t.get("py/late"),
    "get_many": lambda t: t.get_many([]),
    "scan": lambda t: t.scan("py/late"),
}


def _bodies(key: str) -> dict[str, Body]:
    """Transaction bodies that write ``key``, by kind."""

    def plain(t: Transaction) -> None:
        t.put(key, "v")

    async def coroutine(t: Transaction) -> None:
        t.put(key, "v")

    def generator(t: Transaction) -> Iterator[None]:
        t.put(key, "v")
        yield

    async def async_generator(t: Transaction) -> AsyncIterator[None]:
        t.put(key, "v")
        yield

    def partly_deferred(t: Transaction) -> object:
        t.put(key, "first half")
        return generator(t)

    async def missing_await(t: Transaction) -> object:
        t.put(key, "first half")
        return coroutine(t)

    bodies: list[Body] = [plain, coroutine, generator, async_generator, partly_deferred, missing_await]
    return {body.__name__: body for body in bodies} | {"wrapped": lambda t: coroutine(t)}


@pytest.mark.parametrize("kind", ["coroutine", "generator", "async_generator", "partly_deferred", "wrapped"])
def test_blocking_transact_rejects_a_body_that_does_not_run(client: KritaClient, prefix: str, kind: str) -> None:
    with pytest.raises(TypeError, match="nothing was written"):
        client.transact(_bodies(prefix)[kind])
    assert client.get(prefix) is None


@pytest.mark.parametrize("kind", ["plain", "generator", "async_generator", "missing_await"])
def test_async_transact_rejects_a_body_that_does_not_run(client: KritaClient, prefix: str, kind: str) -> None:
    with pytest.raises(TypeError, match="nothing was written"):
        asyncio.run(AsyncKritaClient().transact(_bodies(prefix)[kind]))
    assert client.get(prefix) is None


def test_body_may_return_a_generator_over_what_it_read(client: KritaClient, prefix: str) -> None:
    client.put(prefix, "7")
    assert list(client.transact(lambda t: (int(item.value) for item in t.scan(prefix)))) == [7]


@pytest.mark.parametrize("use", USES)
def test_committed_transaction_cannot_be_used(client: KritaClient, use: str) -> None:
    leaked = client.transact(lambda t: t)
    with pytest.raises(RuntimeError, match="cannot use a transaction"):
        USES[use](leaked)


def test_aborted_transaction_cannot_be_used(client: KritaClient) -> None:
    def abort(t: Transaction) -> None:
        raise KeyError(t)

    with pytest.raises(KeyError) as aborted:
        client.transact(abort)
    with pytest.raises(RuntimeError, match="cannot use a transaction"):
        aborted.value.args[0].put("py/late", "v")


@pytest.mark.parametrize("use", USES)
def test_committed_async_transaction_cannot_be_used(use: str) -> None:
    async def leak(t: AsyncTransaction) -> AsyncTransaction:
        return t

    async def main() -> None:
        leaked = await AsyncKritaClient().transact(leak)
        with pytest.raises(RuntimeError, match="cannot use a transaction"):
            await USES[use](leaked)

    asyncio.run(main())


@pytest.mark.parametrize("key", ["acct/ed", b"acct/ed", bytearray(b"acct/ed"), ""])
def test_single_key_is_rejected_where_a_collection_is_expected(client: KritaClient, key: Any) -> None:  # noqa: ANN401
    with client.snapshot() as snapshot:
        calls: list[Body] = [client.get_many, client.get_together, client.put_many, client.batch, snapshot.get_many]
        calls.append(lambda keys: client.transact(lambda t: t.get_many(keys)))
        for call in calls:
            with pytest.raises(TypeError, match="must be a"):
                call(key)


def test_async_client_rejects_a_single_key_where_a_collection_is_expected() -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client, client.snapshot() as snapshot:
            calls: list[Body] = [client.get_many, client.get_together, client.put_many, client.batch, snapshot.get_many]
            calls.append(lambda keys: client.transact(lambda t: t.get_many(keys)))
            for call in calls:
                with pytest.raises(TypeError, match="must be a"):
                    await call("acct/ed")

    asyncio.run(main())


def test_single_pair_or_operation_is_rejected_where_a_collection_is_expected(client: KritaClient) -> None:
    untyped: Any = client
    with pytest.raises(TypeError, match="wrap a single pair"):
        untyped.put_many(("ab", "cd"))
    with pytest.raises(TypeError, match="not a single Put"):
        untyped.batch(Put("k", "v"))
    with pytest.raises(TypeError, match="contains a str"):
        untyped.batch(["k"])


def test_redis_method_name_suggests_the_equivalent(client: KritaClient) -> None:
    with pytest.raises(AttributeError, match="use 'put'") as raised:
        client.set("a", "1")  # type: ignore[attr-defined]
    assert raised.value.name is None


def test_task_that_fails_unnoticed_aborts_the_transaction(client: KritaClient, prefix: str) -> None:
    async def body(t: AsyncTransaction) -> None:
        t.put(prefix, "v")
        await asyncio.wait([asyncio.create_task(t.patch(prefix + "missing", {}, if_exists=True))])

    with pytest.raises(WriteConditionFailed):
        asyncio.run(AsyncKritaClient().transact(body))
    assert client.get(prefix) is None


def test_handled_failure_and_cancelled_read_still_commit(client: KritaClient, prefix: str) -> None:
    async def body(t: AsyncTransaction) -> None:
        t.put(prefix, "v")
        await asyncio.gather(t.patch(prefix + "missing", {}, if_exists=True), return_exceptions=True)
        asyncio.create_task(t.get(prefix + "other")).cancel()

    asyncio.run(AsyncKritaClient().transact(body))
    assert client.get(prefix) == "v"


def test_mock_of_an_async_transaction_can_be_awaited() -> None:
    asyncio.run(mock.create_autospec(AsyncTransaction, instance=True).get("key"))


def test_copies_of_an_operation_are_not_taken_for_unset_conditions(prefix: str) -> None:
    put = Put("other", "v", if_version=0)
    assert copy.deepcopy(put) == Put(**vars(put)) == put
    with KritaClient(strict=True) as client:
        assert client.batch([dataclasses.replace(put, key=prefix)])[0].ok


def test_use_after_the_commit_is_logged(client: KritaClient, prefix: str, caplog: pytest.LogCaptureFixture) -> None:
    ended = client.transact(lambda t: t)
    with pytest.raises(RuntimeError):
        ended.put(prefix, "late")
    assert "may have committed without this call" in caplog.text


def test_finished_helper_and_unrelated_task_do_not_prevent_a_commit(client: KritaClient, prefix: str) -> None:
    service = SimpleNamespace()
    with ThreadPoolExecutor(2) as pool:
        for _ in range(20):
            client.transact(lambda t: (t, pool.submit(t.add, prefix).result()))

    async def body(t: AsyncTransaction) -> None:
        service.t = t
        await asyncio.to_thread(t.add, prefix)

    async def main() -> None:
        unrelated = asyncio.create_task(asyncio.sleep(60, service))
        await AsyncKritaClient().transact(body)
        unrelated.cancel()

    asyncio.run(main())
    assert client.get(prefix) == "21"


@pytest.mark.parametrize("kind", ["task", "thread"])
def test_attribute_match_only_warns(
    client: KritaClient, prefix: str, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    class Service(threading.Timer):
        async def heartbeat(self) -> None:
            await asyncio.sleep(60)

        async def save(self, t: AsyncTransaction) -> None:
            self.t = t
            if kind == "task":
                self.beating = asyncio.create_task(self.heartbeat())
            else:
                self.start()
            t.put(prefix, "saved")

    warn_once.cache_clear()
    service = Service(60, int)
    try:
        asyncio.run(AsyncKritaClient().transact(service.save))
    finally:
        service.cancel()
    assert client.get(prefix) == "saved"
    assert "through an attribute" in caplog.text


def test_event_loop_runs_while_a_helper_thread_ends(client: KritaClient, prefix: str) -> None:
    async def body(t: AsyncTransaction) -> None:
        ended = threading.Event()
        threading.Thread(target=lambda _: ended.wait(60), args=[t], daemon=True).start()
        asyncio.get_running_loop().call_later(0.05, ended.set)
        t.put(prefix, "saved")

    asyncio.run(AsyncKritaClient().transact(body))
    assert client.get(prefix) == "saved"


@pytest.mark.parametrize("container", [list, tuple, set, lambda items: dict(enumerate(items))])
def test_helper_search_reads_only_the_first_elements(container: Body) -> None:
    large = container(range(200_000))
    tracemalloc.start()
    members, (_, peak_bytes) = _members(large), tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert members == list(range(64))
    assert peak_bytes < 200_000
