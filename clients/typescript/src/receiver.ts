// Receives jobs with long polls, and releases those that never reach the application.
//
// A poll whose response will not be used is withdrawn, so that the cluster releases its jobs even if the program exits
// next. The withdrawal can fail, so a canceled poll also runs to its end, unless the client is closed.

import './dispose.js';

import { Call, type CallOptions, onAbort } from './call.js';
import { clock } from './clock.js';
import type { Cluster, Request, Resource } from './cluster.js';
import { milliseconds, natural, segment } from './data.js';
import { Inconclusive, RequestError } from './errors.js';
import { type Commit, Job, durationOf } from './job.js';
import type { Wire } from './transport.js';

export interface ReceiveOptions extends CallOptions {
  /** The seconds for which a job is hidden from other workers. Default: 30. */
  visibility?: number | undefined;
  /** Stop if no job arrives for this many seconds. Default: no limit, even in an outage. 0 tries once. */
  wait?: number | undefined;
  /** The seconds after `wait` within which the cluster must respond. Default: the client's `timeout`. */
  timeout?: number | undefined;
}

const VISIBILITY_DEFAULT = 30;
const ATTEMPT_MS_FIRST = 3000;
const ATTEMPT_MS_MAX = 24_000;
const WITHDRAW_SECONDS = 1.5;

/** How many jobs a poll claims, and how many of those the application does not start at once. */
interface Demand {
  limit: number;
  prefetch?: number;
  /** The part of the wait that has already passed. */
  waitedMs?: number;
}

/** @internal */
export function checkLimit(limit: number): number {
  if (natural(limit, 'the number of jobs') === 0) throw new RequestError('the number of jobs must be at least 1');
  return limit;
}

/** @internal Claims and releases the jobs of one queue. */
export class Claims<T> {
  readonly visibilityMs: number;
  /** Resolves once the canceled polls are withdrawn. */
  withdrawn: Promise<unknown> = Promise.resolve();
  readonly #path: string;
  readonly #waitMs: number;
  readonly #timeoutMs: number;
  readonly #jobOf: (wire: Wire['QueueJob']) => Job<T>;
  readonly #query: Request['query'];

  constructor(
    readonly cluster: Cluster,
    queue: string,
    commit: Commit,
    { visibility = VISIBILITY_DEFAULT, wait = Infinity, timeout }: ReceiveOptions,
  ) {
    this.visibilityMs = milliseconds(visibility, 'visibility');
    this.#path = `/v1/queues/${segment(queue)}`;
    this.#waitMs = milliseconds(wait, 'wait');
    this.#timeoutMs = timeout === undefined ? cluster.timeoutMs : milliseconds(timeout, 'timeout');
    this.#jobOf = (wire) => new Job(wire, queue, visibility, commit);
    this.#query = { visibility: durationOf(visibility, 'visibility') };
  }

  /** Waits for jobs. Returns none after the wait. */
  claim(demand: Demand, signal: AbortSignal | undefined, ...endings: AbortSignal[]): Promise<Job<T>[]> {
    const waitMs = Math.max(0, this.#waitMs - (demand.waitedMs ?? 0));
    const until = clock.now() + waitMs;
    const poll = async (call: Call) => {
      call.isPatient = this.#waitMs > 0;
      for (let failures = 0; ;) {
        try {
          const jobs = await this.#poll(
            call,
            demand,
            until,
            Math.min(ATTEMPT_MS_MAX, ATTEMPT_MS_FIRST * 2 ** failures),
          );
          if (jobs.length > 0 || clock.now() >= until) return jobs;
          failures = 0;
        } catch (error) {
          call.throwIfCanceled();
          failures++;
          await call.backOff(error);
        }
      }
    };
    const timeout = (waitMs + this.#timeoutMs) / 1000;
    return this.cluster.run({ timeout, signal }, poll, this.cluster.closing, ...endings);
  }

  /** It never fails: a job that cannot be released returns after its visibility timeout. */
  async release(jobs: Job<T>[]): Promise<void> {
    if (jobs.length === 0) return;
    const body: Wire['QueueNackBody'] = { receipts: jobs.map(({ receipt }) => receipt), action: 'release' };
    const request: Request = { method: 'POST', path: `${this.#path}/nack`, json: JSON.stringify(body), unqueued: true };
    await this.cluster.cleanUp((call) => this.cluster.send(call, request), { timeout: 2 }).catch(() => undefined);
  }

  async #poll(call: Call, { limit, prefetch }: Demand, waitUntil: number, attemptMs: number): Promise<Job<T>[]> {
    const { cluster } = this;
    const request: Request = { method: 'POST', path: `${this.#path}/receive`, unqueued: true, waitUntil, attemptMs };
    await cluster.ready(call);
    call.throwIfCanceled();
    const [random = 0n] = crypto.getRandomValues(new BigUint64Array(1));
    const id = String((random >> 1n) | 1n);
    const sent = cluster.attempt(new Call(call.remainingMs, [cluster.closing], call.trace), {
      ...request,
      expires: true,
      query: { ...this.#query, limit, prefetch, receive_id: id },
    });
    const polled = sent.then((reply) => reply.json<Wire['QueueJobsReceived']>().jobs.map(this.#jobOf));
    try {
      return await call.race(polled);
    } catch (error) {
      polled.then((jobs) => this.release(jobs)).catch(() => undefined);
      if (error instanceof Inconclusive || call.signals.some(({ aborted }) => aborted)) this.#withdraw(id);
      throw error;
    }
  }

  #withdraw(id: string): void {
    const [{ cluster }, path] = [this, `${this.#path}/withdraw`];
    const request: Request = { method: 'POST', path, query: { receive_id: id }, unqueued: true };
    const sent = cluster.cleanUp((call) => cluster.send(call, request), { timeout: WITHDRAW_SECONDS });
    this.withdrawn = Promise.allSettled([this.withdrawn, sent]);
  }
}

/** The jobs of a queue as they become ready. It claims jobs only while it is read. Leaving its loop closes it. */
export class Receiver<T = unknown> implements AsyncIterable<Job<T>>, AsyncDisposable {
  readonly #claims: Claims<T>;
  readonly #demand: Demand;
  readonly #signal: AbortSignal | undefined;
  readonly #closed = new AbortController();
  readonly #resource: Resource = { clientClosed: () => this.close() };
  /** The jobs that wait for their turn, and the time from which too little of their visibility timeout is left. */
  #prefetched: { job: Job<T>; staleAt: number }[] = [];
  #released: Promise<unknown> = Promise.resolve();
  #claiming: Promise<unknown> | undefined;

  /** @internal */
  constructor(claims: Claims<T>, limit: number, signal: AbortSignal | undefined) {
    claims.cluster.closing.throwIfAborted();
    this.#claims = claims;
    this.#demand = { limit, prefetch: limit - 1 };
    this.#signal = signal;
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<Job<T>, void> {
    const { resources } = this.#claims.cluster;
    resources.add(this.#resource);
    const removeListener = this.#signal && onAbort(this.#signal, () => this.#releaseWhere(() => true));
    try {
      for (let job; (job = await this.#next());) yield job;
    } finally {
      removeListener?.();
      await this.close();
    }
  }

  /** Ends the iteration, and releases the prefetched jobs. Jobs that were delivered can still be acknowledged. */
  async close(): Promise<void> {
    this.#closed.abort();
    this.#claims.cluster.resources.delete(this.#resource);
    await this.#claiming?.catch(() => undefined);
    this.#releaseWhere(() => true);
    await Promise.all([this.#released, this.#claims.withdrawn]);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  get #isClosed(): boolean {
    return this.#closed.signal.aborted || this.#claims.cluster.closing.aborted;
  }

  async #next(): Promise<Job<T> | undefined> {
    if (this.#isClosed) return undefined;
    this.#signal?.throwIfAborted();
    const now = clock.now();
    this.#releaseWhere((staleAt) => staleAt <= now);
    if (this.#prefetched.length === 0) {
      try {
        // The poll must find the jobs that were just released.
        await this.#released;
        const jobs = await (this.#claiming = this.#claims.claim(this.#demand, this.#signal, this.#closed.signal));
        const staleAt = clock.now() + this.#claims.visibilityMs / 2;
        this.#prefetched.push(...jobs.map((job) => ({ job, staleAt })));
      } catch (error) {
        if (!this.#isClosed) throw error;
      }
    }
    return this.#isClosed ? undefined : this.#prefetched.shift()?.job;
  }

  #releaseWhere(isDue: (staleAt: number) => boolean): void {
    const due = this.#prefetched.filter(({ staleAt }) => isDue(staleAt));
    if (due.length === 0) return;
    this.#prefetched = this.#prefetched.filter(({ staleAt }) => !isDue(staleAt));
    const releasing = this.#claims.release(due.map(({ job }) => job));
    this.#released = this.#released.then(() => releasing);
  }
}
