// Receives jobs with long polls, and releases those that never reach the application.
//
// A canceled poll runs to its end, because jobs in a response that is cut off would stay hidden until their visibility
// timeout. Only closing the client cuts a poll off.

import './dispose.js';

import { Call, type CallOptions, onAbort } from './call.js';
import { clock } from './clock.js';
import type { Cluster, Request, Resource } from './cluster.js';
import { milliseconds, natural, segment } from './data.js';
import { RequestError } from './errors.js';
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

/** @internal Claims and releases the jobs of one queue. */
export class Claims<T> {
  readonly visibilityMs: number;
  readonly #path: string;
  readonly #waitMs: number;
  readonly #timeoutMs: number;
  readonly #jobOf: (wire: Wire['QueueJob']) => Job<T>;
  readonly #query: Request['query'];

  constructor(
    readonly cluster: Cluster,
    queue: string,
    commit: Commit,
    limit: number,
    { visibility = VISIBILITY_DEFAULT, wait = Infinity, timeout }: ReceiveOptions,
  ) {
    if (natural(limit, 'the number of jobs') === 0) throw new RequestError('the number of jobs must be at least 1');
    this.visibilityMs = milliseconds(visibility, 'visibility');
    this.#path = `/v1/queues/${segment(queue)}`;
    this.#waitMs = milliseconds(wait, 'wait');
    this.#timeoutMs = timeout === undefined ? cluster.timeoutMs : milliseconds(timeout, 'timeout');
    this.#jobOf = (wire) => new Job(wire, queue, visibility, commit, cluster.options);
    this.#query = { limit, visibility: durationOf(visibility, 'visibility') };
  }

  /** Waits for jobs. Returns none after the wait. */
  claim(signal: AbortSignal | undefined, ...endings: AbortSignal[]): Promise<Job<T>[]> {
    const until = clock.now() + this.#waitMs;
    const poll = async (call: Call) => {
      call.isPatient = this.#waitMs > 0;
      for (let failures = 0; ;) {
        try {
          const jobs = await this.#poll(call, until, Math.min(ATTEMPT_MS_MAX, ATTEMPT_MS_FIRST * 2 ** failures));
          if (jobs.length > 0 || clock.now() >= until) return jobs;
          failures = 0;
        } catch (error) {
          call.throwIfCanceled();
          failures++;
          await call.backOff(error);
        }
      }
    };
    const timeout = (this.#waitMs + this.#timeoutMs) / 1000;
    return this.cluster.run({ timeout, signal }, poll, this.cluster.closing, ...endings);
  }

  /** It never fails: a job that cannot be released returns after its visibility timeout. */
  async release(jobs: Job<T>[]): Promise<void> {
    if (jobs.length === 0) return;
    const body: Wire['QueueNackBody'] = { receipts: jobs.map(({ receipt }) => receipt), action: 'release' };
    const request: Request = { method: 'POST', path: `${this.#path}/nack`, json: JSON.stringify(body), unqueued: true };
    await this.cluster.cleanUp((call) => this.cluster.send(call, request), { timeout: 2 }).catch(() => undefined);
  }

  async #poll(call: Call, waitUntil: number, attemptMs: number): Promise<Job<T>[]> {
    const { cluster } = this;
    const request: Request = { method: 'POST', path: `${this.#path}/receive`, query: this.#query, unqueued: true };
    await cluster.ready(call);
    call.throwIfCanceled();
    const polled = cluster
      .attempt(new Call(call.remainingMs, [cluster.closing], call.trace), { ...request, waitUntil, attemptMs })
      .then((reply) => reply.json<Wire['QueueJobsReceived']>().jobs.map(this.#jobOf));
    try {
      return await call.race(polled);
    } catch (error) {
      polled.then((jobs) => this.release(jobs)).catch(() => undefined);
      throw error;
    }
  }
}

/** The jobs of a queue as they become ready. It claims jobs only while it is read. Leaving its loop closes it. */
export class Receiver<T = unknown> implements AsyncIterable<Job<T>>, AsyncDisposable {
  readonly #claims: Claims<T>;
  readonly #signal: AbortSignal | undefined;
  readonly #closed = new AbortController();
  readonly #resource: Resource = { clientClosed: () => this.close() };
  /** The jobs that wait for their turn, and the time from which too little of their visibility timeout is left. */
  #prefetched: { job: Job<T>; staleAt: number }[] = [];
  #released: Promise<unknown> = Promise.resolve();

  /** @internal */
  constructor(claims: Claims<T>, signal: AbortSignal | undefined) {
    claims.cluster.closing.throwIfAborted();
    this.#claims = claims;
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
    this.#releaseWhere(() => true);
    await this.#released;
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
        const jobs = await this.#claims.claim(this.#signal, this.#closed.signal);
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
