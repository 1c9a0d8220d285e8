// Runs handlers for the jobs of several queues. A job is claimed only when a slot is free, so it starts at once.
//
// A suspect is a job that may have crashed its earlier workers. It ends the current round of all queues, and runs
// before the next one, while the worker holds no other job. So its crash costs no other job an attempt.
// A job may wait for another one, so neither a suspect nor a round waits for a job beyond its grace period.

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

const SETTINGS_TIMEOUT_MS = 1000;

/** A job's grace period is its visibility timeout, but at least this long. */
const GRACE_MS_MIN = 30_000;

/** One queue of a worker. `start` runs a job, and never rejects. */
interface Lane {
  queue: Queue;
  claims: Claims<unknown>;
  running: Running;
  start: (job: Job) => Promise<void>;
}

/** A period in which all queues are served, until the worker stops or receives a suspect. */
interface Round {
  end: AbortController;
  suspect?: { lane: Lane; job: Job; stopExtending: () => void };
}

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
    const queue = queueOf(name);
    const claims = queue.claims({ visibility, wait });
    const start = (job: Job) => run(job, handler, claims.visibilityMs, onError).catch(fail);
    return { queue, claims, start, running: new Running(Math.max(claims.visibilityMs, GRACE_MS_MIN)) };
  });
  const removals = [signal, cluster.closing].map((it) => it && onAbort(it, () => stop.abort()));
  const drain = () =>
    Promise.all(lanes.map(({ running }) => running.until(() => running.inGrace.size === 0, stop.signal)));
  while (!stop.signal.aborted) {
    const round: Round = { end: new AbortController() };
    const remove = onAbort(stop.signal, () => round.end.abort());
    await Promise.all(
      lanes.map(async (lane) => {
        await serve(lane, concurrency, round).catch((error) => round.end.signal.aborted || fail(error));
        await lane.claims.withdrawn;
      }),
    );
    remove();
    if (!round.suspect) break;
    const { lane, job, stopExtending } = round.suspect;
    await drain();
    stopExtending();
    if (stop.signal.aborted) await lane.claims.release([job]);
    else if (await extend(job)) lane.running.add(job, lane.start(job));
    await drain();
  }
  await Promise.all(lanes.map(({ running }) => running.until(() => running.jobs.size === 0)));
  for (const remove of removals) remove?.();
  if (failures.length > 0) throw failures[0];
}

/** The running jobs of one queue. One caller at a time waits for them. */
class Running {
  readonly jobs = new Set<Job>();
  readonly inGrace = new Set<Job>();
  #onChange: (() => void) | undefined;

  constructor(readonly graceMs: number) {}

  add(job: Job, finished: Promise<void>): void {
    this.jobs.add(job);
    this.inGrace.add(job);
    const endGrace = () => (this.inGrace.delete(job), this.#onChange?.());
    const timer = clock.setTimeout(endGrace, this.graceMs);
    void finished.then(() => (clock.clearTimeout(timer), this.jobs.delete(job), endGrace()));
  }

  /** Waits until the condition holds or the signal aborts. */
  async until(condition: () => boolean, signal?: AbortSignal): Promise<void> {
    const remove = signal && onAbort(signal, () => this.#onChange?.());
    while (!condition() && !signal?.aborted) await new Promise<void>((resolve) => (this.#onChange = resolve));
    remove?.();
  }
}

/** Claims a job for each free slot, until the round ends or the queue has been idle for the wait. */
async function serve(lane: Lane, concurrency: number, round: Round): Promise<void> {
  const { claims, running } = lane;
  for (;;) {
    await running.until(() => running.jobs.size < concurrency, round.end.signal);
    if (round.end.signal.aborted) return;
    const busy = running.jobs.size;
    const jobs = await claims.claim({ limit: concurrency - busy }, round.end.signal);
    for (const job of jobs) {
      if (!(await isSuspect(lane, job, jobs.length))) running.add(job, lane.start(job));
      else if (round.suspect) running.add(job, claims.release([job]));
      else {
        round.suspect = { lane, job, stopExtending: keepClaimed(job, claims.visibilityMs) };
        round.end.abort();
      }
    }
    if (jobs.length > 0) continue;
    if (busy === 0) return;
    // The end of a running job can make another one ready.
    await running.until(() => running.jobs.size < busy, round.end.signal);
  }
}

/** Whether a job has timed out in its second or a later attempt, or with one attempt left. */
async function isSuspect({ queue, claims }: Lane, job: Job, delivered: number): Promise<boolean> {
  const hasTimedOut = job.lastError === TIMED_OUT;
  // The cluster delivers a suspect alone, so other jobs need no request.
  if (hasTimedOut && job.attempts === 2 && delivered === 1) {
    const timeout = Math.min(SETTINGS_TIMEOUT_MS, claims.visibilityMs / 3) / 1000;
    const info = await queue.info({ timeout }).catch(() => undefined);
    return !info || info.settings.maxAttempts === 2;
  }
  return hasTimedOut && job.attempts > 2;
}

/** Returns `false` if the job is known to be lost. */
async function extend(job: Job): Promise<boolean> {
  return !((await job.extend().catch((error: unknown) => error)) instanceof JobLost);
}

/** Extends a job until it is lost, or the returned function is called. */
function keepClaimed(job: Job, visibilityMs: number): () => void {
  let timer: Timer | undefined;
  const extendLater = () => (timer = clock.setTimeout(() => void extendNow(), visibilityMs / 3));
  const extendNow = async () => {
    if ((await extend(job)) && timer !== undefined) extendLater();
  };
  extendLater();
  return () => {
    clock.clearTimeout(timer);
    timer = undefined;
  };
}

async function run(job: Job, handler: Handler, visibilityMs: number, onError: typeof warn): Promise<void> {
  const stopExtending = keepClaimed(job, visibilityMs);
  try {
    await handler(job);
  } catch (error) {
    // After a failed nack, the job returns after its visibility timeout.
    await job.nack(error).catch(() => undefined);
    return onError(error, job);
  } finally {
    stopExtending();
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
