"""Queues in the blocking and the asyncio client: delivery, transactions, and workers that stop or are cancelled."""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone

import pytest
from kritaclient import (
    AsyncJob,
    AsyncKritaClient,
    AsyncTransaction,
    Job,
    JobLost,
    Json,
    KritaClient,
    NewJob,
    Queue,
    RequestError,
    Transaction,
)

#: Longer than any test, so a job that arrives twice was released and did not time out.
LONG = 3600


@pytest.fixture
def queue(client: KritaClient, prefix: str) -> Iterator[Queue]:
    queue = client.queue(prefix + "jobs")
    yield queue
    queue.delete()


def one(queue: Queue, visibility: float = LONG) -> Job:
    (job,) = queue.receive_batch(1, visibility=visibility, wait=30)
    return job


def test_codec_converts_the_bodies(client: KritaClient, queue: Queue) -> None:
    typed = client.queue(queue.name, codec=Json(str))
    client.transact(lambda t: typed.within(t).send("text"))
    job = one(typed)
    assert (job.text, job.value) == ('"text"', "text")


def test_bodies_are_json_text_or_bytes(queue: Queue) -> None:
    ids = queue.send_many([{"order": 7}, "text", NewJob(b"\xff", group="g")])
    jobs = {job.id: job for job in queue.receive(wait=0)}
    assert (jobs[ids[0]].json(), jobs[ids[1]].text, jobs[ids[2]].body) == ({"order": 7}, "text", b"\xff")
    jobs[ids[1]].ack()
    assert queue.ack_many(jobs.values()) == [jobs[ids[1]]]
    assert queue.info().depth == 0


def test_retried_transaction_sends_once_and_failed_one_never(client: KritaClient, queue: Queue, prefix: str) -> None:
    attempts: list[str] = []

    def conflicting(t: Transaction) -> None:
        t.get(prefix + "k")
        attempts.append(queue.within(t).send("committed"))
        if len(attempts) == 1:
            client.put(prefix + "k", "changed")

    client.transact(conflicting)
    with pytest.raises(ZeroDivisionError):
        client.transact(lambda t: (queue.within(t).send("failed"), 1 / 0))
    assert [job.id for job in queue.receive(wait=0)] == attempts[1:]
    assert len(attempts) == 2


def test_late_worker_cannot_commit(client: KritaClient, queue: Queue, prefix: str) -> None:
    queue.send({})
    late, current = one(queue, visibility=0.05), one(queue)
    runs: list[int] = []

    def finish(job: Job) -> None:
        def body(t: Transaction) -> None:
            runs.append(job.attempts)
            t.add(prefix + "sent", 1)
            job.within(t).ack()

        client.transact(body)

    with pytest.raises(JobLost):
        finish(late)
    finish(current)
    assert runs == [1, 2]
    assert client.get(prefix + "sent") == "1"


def test_failed_job_becomes_a_dead_letter_and_is_redriven(queue: Queue) -> None:
    assert queue.configure(max_attempts=2, backoff=0.01).max_attempts == 2
    sent = queue.send("work")
    one(queue).nack("first")
    second = one(queue)
    second.extend()
    second.nack(ValueError("x" * 5000))
    (dead,) = queue.peek("dead")
    assert (second.last_error, dead.id, dead.last_error) == ("first", sent, "ValueError: " + "x" * 1012)
    assert (queue.redrive([]), queue.redrive(), one(queue).attempts) == (0, 1, 1)


def test_only_requested_jobs_are_claimed_and_prefetched_ones_are_released(queue: Queue) -> None:
    queue.send_many(range(5))
    next(queue.receive(visibility=LONG)).ack()
    assert queue.info().in_flight == 0
    with queue.receive(visibility=LONG, prefetch=4) as receiver:
        next(receiver).ack()
    assert [one(queue).attempts for _ in range(3)] == [1, 1, 1]


@pytest.mark.parametrize("closed", ["receiver", "client"])
def test_closing_ends_a_waiting_worker(queue: Queue, closed: str) -> None:
    with KritaClient() as own, ThreadPoolExecutor(1) as threads:
        receiver = own.queue(queue.name).receive(visibility=LONG)
        waiting = threads.submit(next, receiver, None)
        queue.info()
        (receiver.close if closed == "receiver" else own.close)()
        assert waiting.result(timeout=30) is None
    queue.send("later")
    assert one(queue).attempts == 1


def test_interrupt_ends_the_wait_and_the_receiver_continues(queue: Queue) -> None:
    receiver = queue.receive(visibility=LONG)
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        threading.Timer(0.3, signal.raise_signal, [signal.SIGUSR1]).start()
        with pytest.raises(KeyboardInterrupt):
            next(receiver)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    queue.send("later")
    assert next(receiver).attempts == 1


def test_job_of_a_cancelled_task_goes_to_another_worker(queue: Queue, prefix: str) -> None:
    async def main() -> None:
        async with AsyncKritaClient() as client:
            jobs = client.queue(queue.name)
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(anext(jobs.receive(visibility=LONG)), 0.2)
            await jobs.send({"n": 1})
            job = await anext(jobs.receive(visibility=LONG, wait=30))

            async def finish(t: AsyncTransaction) -> None:
                t.put_json(prefix + "result", job.json())
                job.within(t).ack()

            await client.transact(finish)
            assert (job.attempts, (await jobs.info()).depth) == (1, 0)
            assert queue.name in [info.name for info in await client.list_queues()]

    asyncio.run(main())


def test_invalid_arguments_are_rejected(client: KritaClient, queue: Queue) -> None:
    for call in (
        lambda: client.queue(""),
        lambda: queue.send(b"x" * (256 * 1024 + 1)),
        lambda: queue.send("x", delay=-1),
        lambda: queue.send("x", at=60),
        lambda: queue.send("x", at=datetime(2100, 1, 1)),
        lambda: queue.send("x", at=time.time(), delay=1),
        lambda: queue.cancel("7"),
        lambda: queue.send_many(range(1001)),
        lambda: queue.receive(visibility=0),
        lambda: queue.receive(prefetch=0),
        lambda: queue.configure(max_attempts=-1),
        lambda: queue.configure(max_attempts=2**32),
        lambda: queue.configure(max_depth=-1),
        lambda: client.transact(lambda t: queue.within(t).send("x", delay=1e9)),
    ):
        with pytest.raises(RequestError):
            call()
    assert queue.info().depth == 0


def state(queue: Queue, job_id: str) -> tuple[str, int] | None:
    job = queue.get(job_id)
    return None if job is None else (job.state, job.attempts)


def test_prefetched_job_is_not_charged_for_its_timeout(queue: Queue) -> None:
    queue.send_many(["started", "prefetched"])
    with queue.receive(visibility=0.05, prefetch=2) as stalled:
        next(stalled)
        assert {job.text: job.attempts for job in (one(queue), one(queue))} == {"started": 2, "prefetched": 1}


def test_scheduled_job_is_read_rescheduled_and_canceled(queue: Queue) -> None:
    later = queue.send("later", at=datetime(2100, 1, 1, tzinfo=timezone.utc), group="g")
    first = queue.send("first", group="g")
    assert (one(queue).id, state(queue, first), state(queue, later)) == (first, ("in_flight", 1), ("delayed", 0))
    assert queue.reschedule(later, delay=0)
    assert state(queue, later) == ("blocked", 0)
    assert [queue.cancel(job) for job in (first, later, later)] == [False, True, False]
    with pytest.raises(TypeError):
        queue.reschedule(later)


def test_transaction_runs_again_if_its_job_is_claimed(client: KritaClient, queue: Queue, prefix: str) -> None:
    sent = queue.send("job")
    with pytest.raises(ZeroDivisionError):
        client.transact(lambda t: (queue.within(t).cancel(sent), 1 / 0))

    def cancel(t: Transaction) -> None:
        t.put_json(prefix + "canceled", canceled := queue.within(t).cancel(sent))
        if canceled:
            assert queue.within(t).get(sent) is None
            one(queue)

    client.transact(cancel)
    assert client.get(prefix + "canceled") == "false"


def test_asyncio_transaction_must_await_its_cancellation(queue: Queue) -> None:
    sent = queue.send("job")

    async def main() -> None:
        async with AsyncKritaClient() as client:
            jobs, forgotten = client.queue(queue.name), []

            async def forgetful(t: AsyncTransaction) -> None:
                forgotten.append(jobs.within(t).cancel(sent))

            with pytest.raises(TypeError):
                await client.transact(forgetful)
            forgotten[0].close()
            assert await client.transact(lambda t: jobs.within(t).cancel(sent))
            assert await jobs.get(sent) is None

    asyncio.run(main())


def test_worker_extends_and_finishes_its_jobs_after_a_signal(client: KritaClient, queue: Queue) -> None:
    queue.configure(max_attempts=1)
    ids = queue.send_many(["slow", "fails", "left"])
    together = threading.Barrier(2, action=lambda: signal.raise_signal(signal.SIGTERM), timeout=30)

    def handle(job: Job) -> None:
        together.wait()
        time.sleep(1.2)
        assert job.text == "slow"

    client.work({queue: handle, queue.name + "-idle": handle}, concurrency=2, visibility=0.9)
    assert [state(queue, job) for job in ids] == [None, ("dead", 1), ("ready", 0)]
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


def test_worker_acknowledges_no_job_whose_handler_has_not_run(client: KritaClient, queue: Queue) -> None:
    queue.send("job")
    with pytest.raises(TypeError, match="AsyncKritaClient"):
        client.work({queue: lambda job: asyncio.sleep(0)})
    assert queue.info().depth == 1


def test_cancelled_asyncio_worker_finishes_its_job(queue: Queue) -> None:
    ids = queue.send_many([NewJob(number, group="g") for number in range(3)])

    async def main() -> None:
        async with AsyncKritaClient() as client:

            async def handle(job: AsyncJob) -> None:
                worker.cancel()
                await asyncio.sleep(0.05)

            worker = asyncio.create_task(client.work({queue.name: handle}))
            with pytest.raises(asyncio.CancelledError):
                await worker
            assert [state(queue, job) for job in ids] == [None, ("ready", 0), ("blocked", 0)]
            await client.work({queue.name: handle}, concurrency=4, wait=0)

    asyncio.run(main())
    assert queue.info().depth == 0


def test_ids_of_duplicates_stand_for_one_job(client: KritaClient, queue: Queue) -> None:
    ids = [queue.send(body, deduplication_id="x") for body in "abc"]
    found = queue.get(ids[2])
    assert found is not None
    assert (found.id, found.text) == (ids[0], "a")
    assert client.transact(lambda t: [queue.within(t).cancel(it) for it in reversed(ids)]) == [True, False, False]
    assert queue.info().depth == 0
