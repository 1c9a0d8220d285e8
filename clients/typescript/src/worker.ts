// Runs handlers for the jobs of several queues. A job is claimed only when a slot is free, so it starts at once.

import { onAbort } from './call.js';
import { type Timer, clock } from './clock.js';
import type { Cluster } from './cluster.js';
import { JobLost, RequestError } from './errors.js';
import type { Job } from './job.js';
import { JOBS_MAX } from './operations.js';
import type { Queue } from './queue.js';
import type { Claims } from './receiver.js';

export interface WorkOptions {
  /** How many jobs of each queue run at a time. Default: 1. */
  concurrency?: number | undefined;
  /** The seconds after which the jobs of a crashed worker are delivered again. Default: 30. */
  visibility?: number | undefined;
  /** Stop serving a queue once it has had no job for this many seconds. Default: no limit. */
  wait?: number | undefined;
  /** Stops the worker. It finishes the running jobs, and then resolves. */
  signal?: AbortSignal | undefined;
  /** Receives the error of a handler, or of reporting its result. Default: a warning on the console. */
  onError?: ((error: unknown, job: Job) => void) | undefined;
}

/** A method's parameter is bivariant, so a handler may declare the type of its bodies. It is not checked. */
export type Handler = { handle(job: Job): unknown }['handle'];

/** The `lastError` of a job whose visibility timeout has passed. The protocol defines it. */
const TIMED_OUT = 'the visibility timeout passed';

/** @internal */
export async function work(
  cluster: Cluster,
  queueOf: (name: string) => Queue,
  handlers: Record<string, Handler>,
  options: WorkOptions,
): Promise<void> {
  cluster.options.check('work', options);
  cluster.closing.throwIfAborted();
  const { concurrency = 1, visibility, wait, signal, onError = warn } = options;
  const served = Object.entries(handlers);
  if (served.length === 0 || served.some(([, it]) => typeof it !== 'function' || isGenerator(it))) {
    throw new TypeError('work takes an object with a function, not a generator, for the name of each queue');
  }
  if (!Number.isInteger(concurrency) || concurrency < 1 || concurrency > JOBS_MAX) {
    throw new RequestError(`concurrency must be an integer from 1 to ${JOBS_MAX}`);
  }
  if (signal?.aborted) return;
  const [stop, failures] = [new AbortController(), [] as unknown[]];
  const fail = (error: unknown) => (failures.push(error), stop.abort());
  const lanes = served.map(([name, handler]) => {
    const claims = queueOf(name).claims({ visibility, wait });
    return { claims, start: (job: Job) => run(job, handler, claims.visibilityMs, onError).catch(fail) };
  });
  const removals = [signal, cluster.closing].map((it) => it && onAbort(it, () => stop.abort()));
  await Promise.all(
    lanes.map(async ({ claims, start }) => {
      const running = new Running();
      await serve(claims, running, concurrency, start, stop.signal).catch(
        (error) => stop.signal.aborted || fail(error),
      );
      await Promise.all([running.until(() => running.jobs.size === 0), claims.withdrawn]);
    }),
  );
  for (const remove of removals) remove?.();
  if (failures.length > 0) throw failures[0];
}

/** The running jobs of one queue. One caller at a time waits for them. */
class Running {
  readonly jobs = new Set<Job>();
  #onChange: (() => void) | undefined;

  add(job: Job, finished: Promise<void>): void {
    this.jobs.add(job);
    void finished.then(() => (this.jobs.delete(job), this.#onChange?.()));
  }

  async until(condition: () => boolean, limitMs?: number): Promise<void> {
    let timer: Timer | undefined;
    await new Promise<void>((resolve) => {
      if (limitMs !== undefined) timer = clock.setTimeout(resolve, limitMs);
      (this.#onChange = () => void (condition() && resolve()))();
    });
    clock.clearTimeout(timer);
  }
}

/** Claims a job for each free slot, until the queue has been idle for the wait. */
async function serve(
  claims: Claims<unknown>,
  running: Running,
  concurrency: number,
  start: (job: Job) => Promise<void>,
  stop: AbortSignal,
): Promise<void> {
  for (;;) {
    await running.until(() => running.jobs.size < concurrency);
    const busy = running.jobs.size;
    const jobs = await claims.claim({ limit: concurrency - busy }, stop);
    for (const job of jobs) running.add(job, start(job));
    const [first] = jobs;
    if (!first) {
      if (busy === 0) return;
      // The end of a running job can make another one ready.
      await running.until(() => running.jobs.size < busy);
    } else if (first.attempts > 2 && first.lastError === TIMED_OUT) {
      // Jobs that time out again and again take turns, so that one that crashes the process fails alone.
      await running.until(() => !running.jobs.has(first), claims.visibilityMs);
    }
  }
}

async function run(job: Job, handler: Handler, visibilityMs: number, onError: typeof warn): Promise<void> {
  let timer: Timer | undefined;
  const extendLater = () => (timer = clock.setTimeout(() => void extend(), visibilityMs / 3));
  const extend = async () => {
    const failure: unknown = await job.extend().catch((error: unknown) => error);
    if (timer !== undefined && !(failure instanceof JobLost)) extendLater();
  };
  extendLater();
  try {
    await handler(job);
  } catch (error) {
    // After a failed nack, the job returns after its visibility timeout.
    await job.nack(error).catch(() => undefined);
    return onError(error, job);
  } finally {
    clock.clearTimeout(timer);
    timer = undefined;
  }
  if (!job.isSettled) await job.ack().catch((error: unknown) => onError(error, job));
}

function isGenerator(handler: Handler): boolean {
  return /GeneratorFunction]$/.test(Object.prototype.toString.call(handler));
}

function warn(error: unknown, job: Job): void {
  // eslint-disable-next-line no-console -- It is the only channel that Node.js and browsers share.
  console.warn(`kritaclient: warning: job ${job.id} has failed in attempt ${job.attempts}:`, error);
}
