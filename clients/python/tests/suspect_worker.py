"""A worker for tests/tests/processes/queue_suspects.rs. Each job runs until the test deletes its key."""

from __future__ import annotations

import asyncio
import sys

from kritaclient import AsyncJob, AsyncKritaClient, Job, KritaClient

db = KritaClient()


def handle(job: Job | AsyncJob) -> None:
    key = f"running/{job.text}"
    db.wait(key, after_version=db.put(key, ""))


if sys.argv[1] == "threads":
    db.work(dict.fromkeys("abc", handle), concurrency=2, visibility=3)
else:
    handlers = dict.fromkeys("abc", lambda job: asyncio.to_thread(handle, job))
    asyncio.run(AsyncKritaClient().work(handlers, concurrency=2, visibility=3))
