// Reads, cancels and reschedules jobs by their IDs. A change is part of a transaction, and carries the handle that the
// read has returned. If the job has changed in between, the transaction runs again.

import type { Call } from './call.js';
import type { Cluster } from './cluster.js';
import { segment } from './data.js';
import { JobInfo, encode, scheduleFields } from './job.js';
import type { Encoded } from './operations.js';
import { checkOptions } from './options.js';
import type { JobState } from './queue.js';
import type { Transaction } from './transaction.js';
import type { Wire } from './transport.js';

/** A job's new time: a date, or the seconds after the commit. */
export type Schedule = { at: Date; delay?: undefined } | { delay: number; at?: undefined };

/** A job as `get` shows it. A scheduled job is `delayed`. */
export type JobStatus<T = unknown> = JobInfo<T> & { readonly state: JobState };

/** A job as one attempt sees it. Unless it is in flight or absent, it has an operation in the commit. */
interface Read {
  found: Wire['QueueJobFound'];
  operation?: Encoded;
}

/** The jobs that one attempt has read, by ID and queue. */
interface Reads {
  /** By the ID that was asked for, which may be that of a duplicate. */
  requested: Map<string, Promise<Read>>;
  /** By the job's own ID. */
  found: Map<string, Read>;
}

const readsOf = new WeakMap<Transaction, Reads>();

/** @internal */
export class JobsById<T> {
  constructor(
    readonly cluster: Cluster,
    readonly queue: string,
  ) {}

  async get(call: Call, id: string): Promise<JobStatus<T> | undefined> {
    return statusOf(await this.#fetch(call, id));
  }

  getWithin(transaction: Transaction, id: string): Promise<JobStatus<T> | undefined> {
    return this.#read(transaction, id, ({ found }) => statusOf(found));
  }

  cancel(transaction: Transaction, id: string): Promise<boolean> {
    return this.#read(transaction, id, (read) => this.#edit(transaction, read, 'cancel', {}, { job: null }));
  }

  reschedule(transaction: Transaction, id: string, schedule: Schedule): Promise<boolean> {
    checkOptions('reschedule', schedule);
    if (schedule?.at === undefined && schedule?.delay === undefined) throw new TypeError('pass { at } or { delay }');
    const fields = scheduleFields(schedule);
    const dueMs = fields.at_ms ?? Date.now() + (schedule.delay ?? 0) * 1000;
    return this.#read(transaction, id, (read) => {
      const job = read.found.job && { ...read.found.job, ready_at_ms: dueMs };
      const state = dueMs > Date.now() ? 'delayed' : 'ready';
      return this.#edit(transaction, read, 'reschedule', fields, { job, state });
    });
  }

  #edit(transaction: Transaction, read: Read, name: string, fields: object, after: Partial<Read['found']>): boolean {
    const { found, operation } = read;
    if (!operation || !found.job) return false;
    transaction.editJob(operation, encode(name, this.queue, { handle: found.handle, ...fields }));
    Object.assign(found, after);
    return true;
  }

  #read<R>(transaction: Transaction, id: string, use: (read: Read) => R): Promise<R> {
    const reads: Reads = readsOf.get(transaction) ?? { requested: new Map(), found: new Map() };
    readsOf.set(transaction, reads);
    const fetch = async (call: Call): Promise<Read> => {
      const found = await this.#fetch(call, id);
      const name = `${found.job?.id ?? id}/${this.queue}`;
      const read = reads.found.get(name) ?? this.#protect(transaction, found);
      reads.found.set(name, read);
      return read;
    };
    return transaction.readJob((call) => {
      const name = `${id}/${this.queue}`;
      const read = reads.requested.get(name) ?? fetch(call);
      reads.requested.set(name, read);
      return read;
    }, use);
  }

  /** Makes the commit depend on a job that was fetched. */
  #protect(transaction: Transaction, found: Read['found']): Read {
    if (!found.handle) return { found };
    const check = encode('check_job', this.queue, { handle: found.handle });
    const operation = { ...check, isWrite: false, isOnReadJob: true };
    transaction.onJob(operation);
    return { found, operation };
  }

  async #fetch(call: Call, id: string): Promise<Wire['QueueJobFound']> {
    if (typeof id !== 'string') throw new TypeError('the ID of a job must be the string that its send has returned');
    const path = `/v1/queues/${segment(this.queue)}/job`;
    return (await this.cluster.send(call, { method: 'GET', path, query: { id } })).json();
  }
}

function statusOf<T>({ job, state }: Wire['QueueJobFound']): JobStatus<T> | undefined {
  if (!job || !state) return undefined;
  return Object.assign(new JobInfo<T>(job), { state: state === 'in_flight' ? ('inFlight' as const) : state });
}
