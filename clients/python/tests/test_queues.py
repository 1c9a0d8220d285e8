"""Queues in the blocking and the asyncio client: delivery, transactions, and workers that stop or are cancelled."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from kritaclient import (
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
