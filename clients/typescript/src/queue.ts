// A queue: sending and receiving its jobs, and inspecting and managing it. The servers do the claiming.

import type { CallOptions } from './call.js';
import type { Cluster, Request } from './cluster.js';
import { milliseconds, natural, segment } from './data.js';
import { JobLost, KritaError, RequestError, allOrThrow, throwPartial } from './errors.js';
import { type Idempotent, Marker } from './idempotency.js';
import { type Commit, type Job, JobInfo, type NewJob, type SendOptions, checkTransaction, encodeSend } from './job.js';
import { type Encoded, JOBS_MAX, checkJobCount } from './operations.js';
import { checkOptions } from './options.js';
import { fetchChange } from './paging.js';
import { Claims, type ReceiveOptions, Receiver, checkLimit } from './receiver.js';
import { type JobStatus, JobsById, type Schedule } from './scheduling.js';
import type { Transaction } from './transaction.js';
import type { Transactor } from './transactor.js';
import type { Wire } from './transport.js';
import { canceled } from './writer.js';

/** `blocked` jobs wait for an earlier job of their group. */
export type JobState = 'ready' | 'delayed' | 'blocked' | 'inFlight' | 'dead';

export interface QueueSettings {
  /** A job becomes a dead letter when this many attempts have failed. 0 means never. */
  maxAttempts: number;
  /** The seconds after the first nack until the next delivery. They double with each attempt. */
  backoff: number;
  maxBackoff: number;
  /** Sends throw `QueueFull` shortly after the queue has reached this many jobs. 0 means no limit. */
  maxDepth: number;
  /** The seconds for which a deduplication ID is remembered. */
  deduplicationWindow: number;
}

/** A queue's settings, and the number of its jobs in each state. */
export interface QueueInfo extends Record<JobState, number> {
  name: string;
  settings: QueueSettings;
  /** The number of jobs, not counting dead letters. */
  depth: number;
  /** The seconds for which the oldest ready job has been ready, or 0. */
  oldestReadyAge: number;
  /** Sends throw `QueueFull`. */
  full: boolean;
  /** The number of partitions that did not respond. The counts omit them. */
  unavailablePartitions: number;
}

/** A job that a transaction sends. */
export interface SentJob {
  /** The cluster assigns it, so it is `undefined` until the transaction has committed. */
  readonly id: string | undefined;
}

/** A queue inside a transaction. Its jobs are sent if and only if the transaction commits, and only once. */
export interface QueueTransaction<T> {
  send(body: T, options?: SendOptions): SentJob;
  sendMany(jobs: Iterable<NewJob<T>>): SentJob[];
}

/**
 * The methods of `Queue` for a job's ID, inside a transaction. Await them. If a job that is not in flight changes
 * before the commit, the transaction runs again.
 */
export interface JobsTransaction<T> {
  get(id: string): Promise<JobStatus<T> | undefined>;
  cancel(id: string): Promise<boolean>;
  reschedule(id: string, schedule: Schedule): Promise<boolean>;
}

/** A queue of jobs whose bodies have the type `T`. It needs no creation. */
export class Queue<T = unknown> {
  readonly name: string;
  readonly #path: string;
  readonly #cluster: Cluster;
  readonly #commit: Commit;
  readonly #transactor: Transactor;
  readonly #byId: JobsById<T>;

  /** @internal */
  constructor(cluster: Cluster, commit: Commit, transactor: Transactor, name: string) {
    this.name = name;
    this.#path = `/v1/queues/${segment(name)}`;
    this.#cluster = cluster;
    this.#commit = commit;
    this.#transactor = transactor;
    this.#byId = new JobsById(cluster, name);
  }

  /**
   * Sends a job exactly once, and returns its ID. A string or a Uint8Array is stored unchanged, and any other body as
   * JSON.
   * @throws QueueFull if the queue has reached its maximum depth.
   */
  async send(body: T, options: SendOptions & Idempotent & CallOptions = {}): Promise<string> {
    checkOptions('send', options);
    return (await this.#send([encodeSend(this.name, { ...options, body })], options)).map(idOf)[0] as string;
  }

  /** Sends up to 1,000 jobs atomically, and returns their IDs. */
  async sendMany(jobs: Iterable<NewJob<T>>, options: Idempotent & CallOptions = {}): Promise<string[]> {
    checkOptions('sendMany', options);
    return (await this.#send(this.#sends(jobs), options)).map(idOf);
  }

  /** Returns the queue inside a transaction. */
  within(transaction: Transaction): QueueTransaction<T> & JobsTransaction<T> {
    checkTransaction(transaction);
    const sendMany = (jobs: Iterable<NewJob<T>>) =>
      this.#sends(jobs).map((operation) => {
        const sent: { id: string | undefined } = { id: undefined };
        transaction.onJob({ ...operation, onCommit: (result) => (sent.id = idOf(result)) });
        return sent;
      });
    return {
      send: (body, options) => sendMany([{ ...options, body }])[0] as SentJob,
      sendMany,
      get: (id) => this.#byId.getWithin(transaction, id),
      cancel: (id) => this.#byId.cancel(transaction, id),
      reschedule: (id, schedule) => this.#byId.reschedule(transaction, id, schedule),
    };
  }

  /** Returns a job and its state, or `undefined` if it was acknowledged, canceled or never sent. */
  async get(id: string, options: CallOptions = {}): Promise<JobStatus<T> | undefined> {
    checkOptions('queue.get', options);
    return this.#cluster.run(options, (call) => this.#byId.get(call, id));
  }

  /** Deletes a job or a dead letter. Returns false if it is in flight or does not exist. */
  async cancel(id: string, options: CallOptions = {}): Promise<boolean> {
    checkOptions('cancel', options);
    return this.#cluster.run(options, (call) => this.#transactor.run(call, (t) => this.#byId.cancel(t, id)));
  }

  /**
   * Gives a job a new time. It leaves its group, and joins its end when it is due. A dead letter starts again with no
   * attempts counted. Returns false if the job is in flight or does not exist.
   */
  async reschedule(id: string, options: Schedule & CallOptions): Promise<boolean> {
    const body = (t: Transaction) => this.#byId.reschedule(t, id, options);
    return this.#cluster.run({ ...options }, (call) => this.#transactor.run(call, body));
  }

  /**
   * Iterates over jobs as they become ready, without polling. `prefetch` claims up to that many jobs per request; their
   * visibility timeouts run while they wait for their turn. If one passes, that attempt does not count.
   */
  receive(options: ReceiveOptions & { prefetch?: number | undefined } = {}): Receiver<T> {
    checkOptions('receive', options);
    return new Receiver(this.claims(options), checkLimit(options.prefetch ?? 1), options.signal);
  }

  /** Returns up to `limit` jobs, at most 1,000, as soon as there is one. Returns none after `wait`. */
  async receiveBatch(limit: number, options: ReceiveOptions = {}): Promise<Job<T>[]> {
    checkOptions('receiveBatch', options);
    return this.claims(options).claim({ limit: checkLimit(limit) }, options.signal);
  }

  /**
   * Acknowledges jobs in few requests, and returns those that were lost. `timeout` applies to each request.
   * @throws ManyFailed if some acknowledgements failed for another reason.
   */
  async ackMany(jobs: Iterable<Job<T>>, options: CallOptions = {}): Promise<Job<T>[]> {
    checkOptions('ackMany', options);
    const listed = [...jobs];
    const errors: (KritaError | undefined)[] = [];
    for (let at = 0; at < listed.length; at += JOBS_MAX) {
      errors.push(...(await this.#ack(listed.slice(at, at + JOBS_MAX), options)));
    }
    if (errors.every((error) => error?.code === 'CANCELED')) options.signal?.throwIfAborted();
    if (errors.some((error) => error && !(error instanceof JobLost))) allOrThrow(errors);
    return listed.filter((_, index) => errors[index]);
  }

  /** Returns the queue's settings and counts. A queue that was never used is empty. */
  async info(options: CallOptions = {}): Promise<QueueInfo> {
    checkOptions('info', options);
    return infoOf(await this.#cluster.fetch(options, { method: 'GET', path: this.#path }));
  }

  /** Returns up to `limit` jobs in a state, by default 100, without claiming them. Roughly the oldest come first. */
  async peek(
    state: JobState = 'ready',
    options: CallOptions & { limit?: number | undefined } = {},
  ): Promise<JobInfo<T>[]> {
    checkOptions('peek', options);
    const [limit, jobs] = [natural(options.limit ?? 100, 'limit'), [] as JobInfo<T>[]];
    const name = state === 'inFlight' ? 'in_flight' : state;
    for (let cursor: string | null | undefined; cursor !== null && jobs.length < limit;) {
      const query = { state: name, limit: Math.min(JOBS_MAX, limit - jobs.length), cursor };
      const request: Request = { method: 'GET', path: `${this.#path}/jobs`, query };
      const page = await this.#cluster.fetch<Wire['QueueJobPage']>(options, request);
      jobs.push(...page.jobs.map((job) => new JobInfo<T>(job)));
      cursor = page.cursor;
    }
    return jobs;
  }

  /** Changes the settings that are given, and returns all of them. */
  async configure(settings: Partial<QueueSettings>, options: CallOptions = {}): Promise<QueueSettings> {
    checkOptions('configure', options);
    const { maxAttempts, backoff, maxBackoff, maxDepth, deduplicationWindow, ...unknown } = settings;
    for (const name of Object.keys(unknown)) throw new TypeError(`a queue has no setting ${name}`);
    // JSON would turn an infinite number into null, which keeps the setting.
    const count = (value: number | undefined, what: string) => (value === undefined ? value : natural(value, what));
    const ms = (value: number | undefined, what: string) => count(value && milliseconds(value, what), what);
    const body: Wire['QueueSettingsBody'] = {
      max_attempts: count(maxAttempts, 'maxAttempts'),
      backoff_ms: ms(backoff, 'backoff'),
      max_backoff_ms: ms(maxBackoff, 'maxBackoff'),
      max_depth: count(maxDepth, 'maxDepth'),
      deduplication_window_ms: ms(deduplicationWindow, 'deduplicationWindow'),
    };
    const request: Request = { method: 'PATCH', path: this.#path, json: JSON.stringify(body) };
    try {
      for (let cursor: string | undefined; ;) {
        const reply: Wire['QueueSettings'] = await fetchChange(this.#cluster, options, request, cursor);
        if (!reply.cursor) return settingsOf(reply);
        cursor = reply.cursor;
      }
    } catch (error) {
      throwPartial(error, undefined, 'jobs were changed');
    }
  }

  /** Makes the dead letters with these `ids`, or all of them, ready again. Returns their number. */
  async redrive(options: CallOptions & { ids?: Iterable<string> } = {}): Promise<number> {
    const request: Request = { method: 'POST', path: `${this.#path}/redrive` };
    if (Array.isArray(options) || typeof options.ids === 'string') throw new TypeError('pass a list of IDs as { ids }');
    checkOptions('redrive', options);
    if (options.ids === undefined) return this.#change({ ...request, json: '{}' }, options);
    let total: number | undefined;
    for (const ids = [...options.ids]; ids.length > 0;) {
      const json = JSON.stringify({ ids: ids.splice(0, JOBS_MAX) });
      total = await this.#change({ ...request, json }, options, total);
    }
    return total ?? 0;
  }

  /** Deletes all jobs except dead letters or, with `dead`, only those. Returns their number. It is not atomic. */
  async purge(options: CallOptions & { dead?: boolean } = {}): Promise<number> {
    checkOptions('purge', options);
    return this.#change({ method: 'DELETE', path: `${this.#path}/jobs`, query: { dead: options.dead } }, options);
  }

  /** Deletes the jobs, the dead letters and the settings. Returns the number of jobs. It is not atomic. */
  async delete(options: CallOptions = {}): Promise<number> {
    checkOptions('queue.delete', options);
    return this.#change({ method: 'DELETE', path: this.#path }, options);
  }

  async #send(sends: Encoded[], options: Idempotent & CallOptions): Promise<Wire['Result'][]> {
    const marker = Marker.of(this.#cluster, options);
    if (!marker) return this.#commit(sends, options);
    return this.#cluster.run(options, (call) => this.#transactor.commitOnce(call, sends, marker));
  }

  #sends(jobs: Iterable<NewJob<T>>): Encoded[] {
    const listed = [...jobs];
    checkJobCount(listed.length);
    const sends = listed.map((job) => encodeSend(this.name, job));
    for (const job of listed) checkOptions('a job', job);
    return sends;
  }

  /** @internal */
  claims(options: ReceiveOptions): Claims<T> {
    return new Claims(this.#cluster, this.name, this.#commit, options);
  }

  /** Acknowledges the jobs together. One lost or repeated job fails them all, so it then tries each half. */
  async #ack(jobs: Job<T>[], options: CallOptions): Promise<(KritaError | undefined)[]> {
    const operations: Encoded[] = [];
    for (const job of jobs) job.updates((operation) => operations.push(operation)).ack();
    try {
      return (await this.#commit(operations, options)).map(() => undefined);
    } catch (error) {
      if (jobs.length === 1 || !(error instanceof JobLost || error instanceof RequestError)) {
        return jobs.map(() => (error instanceof KritaError ? error : canceled(error)));
      }
      const halves = [jobs.slice(0, jobs.length >> 1), jobs.slice(jobs.length >> 1)];
      return (await Promise.all(halves.map((half) => this.#ack(half, options)))).flat();
    }
  }

  async #change(request: Request, options: CallOptions, total?: number): Promise<number> {
    const send = (cursor?: string) => fetchChange<Wire['QueueChanged']>(this.#cluster, options, request, cursor);
    try {
      let reply = await send();
      for (total = (total ?? 0) + reply.jobs; ; total += reply.jobs) {
        if (!reply.more) return total;
        reply = await send(reply.cursor ?? undefined);
      }
    } catch (error) {
      throwPartial(error, total, 'jobs were changed');
    }
  }
}

/** @internal */
export async function listQueues(cluster: Cluster, options: CallOptions): Promise<QueueInfo[]> {
  checkOptions('listQueues', options);
  const queues: QueueInfo[] = [];
  for (let cursor: string | null | undefined; cursor !== null;) {
    const request: Request = { method: 'GET', path: '/v1/queues', query: { cursor } };
    const page = await cluster.fetch<Wire['QueuePage']>(options, request);
    queues.push(...page.queues.map(infoOf));
    cursor = page.cursor;
  }
  return queues;
}

function idOf(result: Wire['Result']): string {
  return (result as { job_id: string }).job_id;
}

function settingsOf(wire: Wire['QueueSettings']): QueueSettings {
  return {
    maxAttempts: wire.max_attempts,
    backoff: wire.backoff_ms / 1000,
    maxBackoff: wire.max_backoff_ms / 1000,
    maxDepth: wire.max_depth,
    deduplicationWindow: wire.deduplication_window_ms / 1000,
  };
}

function infoOf(wire: Wire['Queue']): QueueInfo {
  const { in_flight: inFlight, ...counts } = wire.counts;
  return {
    name: wire.name,
    settings: settingsOf(wire.settings),
    ...counts,
    inFlight,
    depth: wire.depth,
    oldestReadyAge: wire.oldest_ready_age_ms / 1000,
    full: wire.full,
    unavailablePartitions: wire.unavailable_partitions,
  };
}
