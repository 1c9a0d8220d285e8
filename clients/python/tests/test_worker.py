"""A worker follows each claim to its end: through outages, losses and cancellations."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable

import pytest
from kritaclient import (
    AddFailed,
    AsyncJob,
    AsyncKritaClient,
    Job,
    KritaClient,
    KritaError,
    Queue,
    Transaction,
    UnavailableError,
)
from kritaclient._jobs import Update


@pytest.fixture
def queue(client: KritaClient, prefix: str) -> Queue:
    queue = client.queue(prefix + "jobs")
    queue.configure(max_attempts=1)
    return queue


def until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.02)


def test_ack_and_nack_are_repeated(client: KritaClient, queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    update, failing = queue._update, ["ack", "retry"] * 2

    async def unreliable(receipts: list[str], result: Update, timeout: float | None) -> list[KritaError | None]:
        if result[0] not in failing:
            return await update(receipts, result, timeout)
        failing.remove(result[0])
        return [UnavailableError("down")]

    monkeypatch.setattr(queue, "_update", unreliable)
    queue.send_many([0, 1])
    client.work({queue: lambda job: 1 / job.json()}, concurrency=2, wait=0)
    assert (failing, queue.info().depth, queue.info().dead) == ([], 0, 1)


def test_group_waits_for_the_handler_of_a_lost_job(client: KritaClient, queue: Queue) -> None:
    events = []

    def handle(job: Job) -> None:
        if job.text == "first":
            queue.purge()
            queue.send("second", group="g")
            until(lambda: job.lost and queue.info().in_flight)
        events.append((job.text, job.lost))

    queue.send("first", group="g")
    client.work({queue: handle}, concurrency=2, visibility=3, wait=0)
    assert events == [("first", True), ("second", False)]


def test_lost_job_cancels_its_handler_unless_that_has_acknowledged_it(queue: Queue) -> None:
    db = AsyncKritaClient()
    acknowledged, cancelled = asyncio.Event(), asyncio.Event()
    finished = []

    async def handle(job: AsyncJob) -> None:
        if job.text == "acknowledged":
            await job.ack()
            acknowledged.set()
            await cancelled.wait()
        else:
            try:
                await acknowledged.wait()
                await db.queue(queue.name).purge()
                await asyncio.sleep(30)
            finally:
                cancelled.set()
        finished.append(job.text)

    queue.send_many(["acknowledged", "lost"])
    asyncio.run(db.work({queue.name: handle}, concurrency=2, visibility=3, wait=0))
    assert finished == ["acknowledged"]


def test_cancelled_error_and_exit_are_failed_attempts(client: KritaClient, queue: Queue) -> None:
    def cancelled(job: object) -> None:
        raise asyncio.CancelledError("inner")

    queue.send("task")
    asyncio.run(AsyncKritaClient().work({queue.name: cancelled}, wait=0))
    queue.send("thread")
    with pytest.raises(SystemExit):
        client.work({queue: lambda job: sys.exit(3)})
    assert {job.last_error for job in queue.peek("dead")} == {"CancelledError: inner", "SystemExit: 3"}


@pytest.mark.parametrize("wait", [0, 0.2])
@pytest.mark.parametrize("api", ["threads", "asyncio"])
def test_worker_serves_all_queues_until_it_returns(client: KritaClient, queue: Queue, api: str, wait: float) -> None:
    mails = client.queue(queue.name + "-mails")
    done: list[Job | AsyncJob] = []

    def render(job: object) -> None:
        mails.send("during", delay=2 * wait)
        until(lambda: done)
        mails.send("after")

    queue.send("invoice")
    if api == "threads":
        client.work({queue: render, mails: done.append}, wait=wait)
    else:
        db = AsyncKritaClient()
        asyncio.run(db.work({queue.name: lambda it: asyncio.to_thread(render, it), mails.name: done.append}, wait=wait))
    assert [job.text for job in done] == ["during", "after"]


@pytest.mark.parametrize("how", ["ack", "nack", "ack_many", "transaction"])
def test_handler_that_has_ended_its_claim_can_wait_for_its_group(client: KritaClient, queue: Queue, how: str) -> None:
    ended: list[str] = []

    def handle(job: Job) -> None:
        if job.text == "first":
            if how == "transaction":
                client.transact(lambda t: job.within(t).ack())
            elif how == "ack_many":
                queue.ack_many([job])
            else:
                getattr(job, how)()
            until(lambda: ended)
        ended.append(job.text)

    for body in ["first", "second"]:
        queue.send(body, group="g")
    client.work({queue: handle}, concurrency=2, wait=0)
    assert ended == ["second", "first"]


@pytest.mark.parametrize("how", ["raises", "rejected", "conflicts", "extends"])
def test_transaction_that_keeps_the_claim_does_not_hide_its_loss(
    client: KritaClient, queue: Queue, prefix: str, how: str
) -> None:
    lost = []

    def body(t: Transaction, job: Job) -> None:
        if how == "extends":
            job.within(t).extend()
        elif t.get(prefix) is None:
            job.within(t).ack()
            if how == "raises":
                raise PermissionError
            if how == "rejected":
                t.add(prefix + "balance", -1, at_least=0)
            else:
                client.put(prefix, "changed")

    def handle(job: Job) -> None:
        with contextlib.suppress(PermissionError, AddFailed):
            client.transact(lambda t: body(t, job))
        queue.purge()
        until(lambda: job.lost)
        lost.append(job.text)

    queue.send("job")
    client.work({queue: handle}, visibility=3, wait=0)
    assert lost == ["job"]
