// A worker that queue_workers.rs stops and kills.

import { type Job, Krita } from 'kritaclient';

const [db, stop] = [new Krita(), new AbortController()];
process.once('SIGTERM', () => stop.abort());
const jobs = (job: Job) =>
  db.transact((t) => {
    t.add(`effect/${job.text()}`, 1);
    job.within(t).ack();
    process.stdout.write('.');
  });
await db.work({ jobs }, { concurrency: 32, visibility: 2, signal: stop.signal });
await db.close();
