// A worker for tests/tests/processes/queue_suspects.rs. Each job runs until the test deletes its key.

import { type Job, Krita } from 'kritaclient';

await using db = new Krita();

async function handle(job: Job): Promise<void> {
  const key = `running/${job.text()}`;
  await db.wait(key, { afterVersion: await db.put(key, '') });
}

const stop = new AbortController();
process.once('SIGTERM', () => stop.abort());
await db.work({ a: handle, b: handle, c: handle }, { concurrency: 2, visibility: 3, signal: stop.signal });
