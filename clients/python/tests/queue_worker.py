"""A worker that ``queue_workers.rs`` stops and kills. Its argument is ``threads`` or ``asyncio``."""

import asyncio
import sys

from kritaclient import AsyncJob, AsyncKritaClient, AsyncTransaction, Job, KritaClient, Transaction


def complete(t: Transaction | AsyncTransaction, job: Job | AsyncJob) -> None:
    t.add(f"effect/{job.text}", 1)
    job.within(t).ack()
    print(".", end="", flush=True)


async def main() -> None:
    async with AsyncKritaClient() as client:

        async def handle(job: AsyncJob) -> None:
            async def body(t: AsyncTransaction) -> None:
                complete(t, job)

            await client.transact(body)

        await client.work({"jobs": handle}, concurrency=32, visibility=2)


if sys.argv[1] == "asyncio":
    asyncio.run(main())
else:
    with KritaClient() as db:
        db.work({"jobs": lambda job: db.transact(lambda t: complete(t, job))}, concurrency=32, visibility=2)
