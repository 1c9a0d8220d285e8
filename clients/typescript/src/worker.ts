// Runs handlers for the jobs of several queues. A job is claimed only when a slot is free, so it starts at once.
//
// A suspect is a job that may have crashed its earlier workers. It ends the current round of all queues, and runs
// before the next one, while the worker holds no other job. So its crash costs no other job an attempt.
// A job may wait for another one, so neither a suspect nor a round waits for a job beyond its grace period.
//
// A lost job can be delivered again while its handler still runs. So a job waits for the worker's earlier deliveries of
// the same job or group, except those that their handlers have acknowledged or nacked.

import { Activity } from './activity.js';
import { onAbort } from './call.js';
import { type Timer, clock } from './clock.js';
import type { Cluster } from './cluster.js';
import {
  ClientClosed,
  JobLost,
  KritaError,
  ManyFailed,
  OutcomeUnknown,
  RequestError,
  UnavailableError,
} from './errors.js';
import type { Job } from './job.js';
import { JOBS_MAX } from './operations.js';
import { checkOptions } from './options.js';
import type { Queue } from './queue.js';
import type { Claims } from './receiver.js';

export interface WorkOptions {
  /** How many jobs of each queue run at a time. Default: 1. */
  concurrency?: number | undefined;
  /** The seconds after which the jobs of a crashed worker are delivered again. Default: 30. */
  visibility?: number | undefined;
  /** Resolve once no job has run or arrived in any queue for this many seconds. Default: no limit. */
  wait?: number | undefined;
  /** Stops the worker. It finishes the running jobs, and then resolves. */
  signal?: AbortSignal | undefined;
  /** Receives the error of a handler, or of reporting its result. Default: a warning on the console. */
  onError?: ((error: unknown, job: Job) => void) | undefined;
}

/** A method's parameter is bivariant, so a handler may declare the type of its bodies. It is not checked. */
export type Handler = { handle(job: Job): unknown }['handle'];

/** The codes of the cluster's limits on load and space. */
const LIMITS = ['OVERLOADED', 'RATE_LIMITED', 'RESOURCE_EXHAUSTED', 'QUOTA_EXCEEDED', 'QUEUE_FULL'];

/** The pause before a failed ack or nack is repeated. */
const RETRY_MS = 250;

/** The seconds until a job returns whose handler was rejected by a limit. */
const LIMIT_DELAY = 1;

/** A chain of causes can be a cycle. */
const CAUSES_MAX = 16;

/** A job's grace period is its visibility timeout, but at least this long. */
const GRACE_MS_MIN = 30_000;

/** One queue of a worker. `start` runs a job, and never rejects. */
interface Lane {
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
  checkOptions('work', options);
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
  const activity = new Activity(served.length);
  const lanes = served.map(([name, handler]) => {
    const queue = queueOf(name);
    const claims = queue.claims({ visibility, wait });
    const running = new Running(Math.max(claims.visibilityMs, GRACE_MS_MIN), activity);
    const start = (job: Job) => run(job, running.conflicts(job), handler, claims.visibilityMs, onError).catch(fail);
    return { claims, start, running };
  });
  const removals = [signal, cluster.closing].map((it) => it && onAbort(it, () => stop.abort()));
  const drain = () =>
    Promise.all(lanes.map(({ running }) => running.until(() => running.inGrace.size === 0, stop.signal)));
  while (!stop.signal.aborted) {
    const round: Round = { end: new AbortController() };
    const remove = onAbort(stop.signal, () => round.end.abort());
    await Promise.all(
      lanes.map(async (lane) => {
        await serve(lane, concurrency, round, activity).catch((error) => round.end.signal.aborted || fail(error));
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
    else activity.countJobs(-1);
    await drain();
  }
  await Promise.all(lanes.map(({ running }) => running.until(() => running.jobs.size === 0)));
  for (const remove of removals) remove?.();
  if (failures.length > 0) throw failures[0];
}

/** The running jobs of one queue. One caller at a time waits for them. */
class Running {
  /** Each job with the promise of its end. */
  readonly jobs = new Map<Job, Promise<void>>();
  readonly inGrace = new Set<Job>();
  #onChange: (() => void) | undefined;

  constructor(
    readonly graceMs: number,
    readonly activity: Activity,
  ) {}

  /** The ends of the running jobs that a new one must not overlap. */
  conflicts({ id, group }: Job): Promise<void>[] {
    const ends = [];
    for (const [other, end] of this.jobs) {
      if (other.id === id || (group && other.group === group)) ends.push(Promise.race([end, other.claim.ended]));
    }
    return ends;
  }

  add(job: Job, finished: Promise<void>): void {
    this.jobs.set(job, finished);
    this.inGrace.add(job);
    const endGrace = () => (this.inGrace.delete(job), this.#onChange?.());
    const timer = clock.setTimeout(endGrace, this.graceMs);
    void finished.then(() => {
      clock.clearTimeout(timer);
      this.jobs.delete(job);
      this.activity.countJobs(-1);
      endGrace();
    });
  }

  /** Waits until the condition holds or the signal aborts. */
  async until(condition: () => boolean, signal?: AbortSignal): Promise<void> {
    const remove = signal && onAbort(signal, () => this.#onChange?.());
    while (!condition() && !signal?.aborted) await new Promise<void>((resolve) => (this.#onChange = resolve));
    remove?.();
  }
}

/** Claims a job for each free slot, until the round ends or the worker has been idle for the wait. */
async function serve(lane: Lane, concurrency: number, round: Round, activity: Activity): Promise<void> {
  const { claims, running } = lane;
  while (!activity.isIdle) {
    await running.until(() => running.jobs.size < concurrency, round.end.signal);
    if (round.end.signal.aborted) return;
    const { epoch } = activity;
    const demand = { limit: concurrency - running.jobs.size, waitedMs: activity.idleMs };
    const jobs = await claims.claim(demand, round.end.signal).catch((error: unknown) => {
      // An outage is an error only at the end of the worker's wait.
      if (!isOutage(error) || activity.isConclusive(epoch)) throw error;
      return [];
    });
    if (jobs.length > 0) activity.countJobs(jobs.length);
    else await activity.afterEmptyPoll(epoch, round.end.signal);
    for (const job of jobs) {
      if (!job.suspect) running.add(job, lane.start(job));
      else if (round.suspect) running.add(job, claims.release([job]));
      else {
        round.suspect = { lane, job, stopExtending: keepClaimed(job, claims.visibilityMs) };
        round.end.abort();
      }
    }
  }
}

/** Returns `false` if the job is known to be lost. */
async function extend(job: Job): Promise<boolean> {
  const error = await job.extend().catch((reason: unknown) => reason);
  if (error instanceof JobLost) job.claim.lose(error);
  return !(error instanceof JobLost);
}

/** Extends a job until it is lost, or the returned function is called. */
function keepClaimed(job: Job, visibilityMs: number): () => void {
  let timer: Timer | undefined;
  const extendIn = (ms: number) => (timer = clock.setTimeout(() => void extendNow(), ms));
  const extendNow = async () => {
    // The interval counts from the start, because an outage can make the attempt use much of the claim's time.
    const dueAt = clock.now() + visibilityMs / 3;
    if ((await extend(job)) && timer !== undefined) extendIn(Math.max(0, dueAt - clock.now()));
  };
  extendIn(visibilityMs / 3);
  return () => {
    clock.clearTimeout(timer);
    timer = undefined;
  };
}

async function run(
  job: Job,
  earlier: Promise<void>[],
  handler: Handler,
  visibilityMs: number,
  onError: typeof warn,
): Promise<void> {
  const stopExtending = keepClaimed(job, visibilityMs);
  try {
    if (earlier.length > 0) {
      await Promise.all(earlier);
      if (job.signal.aborted) return;
    }
    await handler(job);
  } catch (error) {
    const nack = () => (isLimit(error) ? job.release({ delay: LIMIT_DELAY }) : job.nack(error));
    // After a failed nack, the job returns after its visibility timeout.
    await report(nack, visibilityMs).catch(() => undefined);
    return onError(error, job);
  } finally {
    stopExtending();
  }
  if (!job.isSettled) await report(() => job.ack(), visibilityMs).catch((error: unknown) => onError(error, job));
}

/** Sends an ack or a nack, and repeats it during an outage for as long as the claim can last. */
async function report(send: () => Promise<void>, visibilityMs: number): Promise<void> {
  const end = clock.now() + visibilityMs;
  for (;;) {
    try {
      return await send();
    } catch (error) {
      if (!isOutage(error) || clock.now() >= end) throw error;
    }
    await new Promise<void>((resolve) => clock.setTimeout(resolve, RETRY_MS));
  }
}

/** Whether an error, or its cause, is a rejection by one of the cluster's limits. */
function isLimit(error: unknown, depth = 0): boolean {
  if (!(error instanceof Error) || error instanceof OutcomeUnknown || depth === CAUSES_MAX) return false;
  if (error instanceof ManyFailed) {
    return error.results.every((result: unknown) => !(result instanceof KritaError) || isLimit(result, depth + 1));
  }
  return (error instanceof KritaError && LIMITS.includes(error.code)) || isLimit(error.cause, depth + 1);
}

function isOutage(error: unknown): boolean {
  return error instanceof OutcomeUnknown || (error instanceof UnavailableError && !(error instanceof ClientClosed));
}

function isGenerator(handler: Handler): boolean {
  return /GeneratorFunction]$/.test(Object.prototype.toString.call(handler));
}

function warn(error: unknown, job: Job): void {
  // eslint-disable-next-line no-console -- It is the only channel that Node.js and browsers share.
  console.warn(`kritaclient: warning: job ${job.id} has failed in attempt ${job.attempts}:`, error);
}
