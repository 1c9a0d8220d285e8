// Jobs, and the operations that send and update them. Each operation is part of an atomic batch, so it is retried and
// resolved like any transaction.

import type { CallOptions } from './call.js';
import { Claim } from './claim.js';
import { type Data, bytesOf, checked, fromBody, inBody, milliseconds } from './data.js';
import { Entry } from './entry.js';
import { NotJson, RequestError } from './errors.js';
import { type JsonOptions, stringifyJson } from './json.js';
import type { Encoded } from './operations.js';
import { checkOptions } from './options.js';
import { Transaction } from './transaction.js';
import type { Wire } from './transport.js';

export interface SendOptions {
  /** Do not deliver the job until this many seconds after the commit. */
  delay?: number | undefined;
  /** Instead of `delay`: the job's time. It joins its group only when it is due, whereas a delayed job blocks it. */
  at?: Date | undefined;
  /** The jobs of one group are delivered one at a time, in the order of their commits. */
  group?: string | undefined;
  /**
   * Drop the job if one of the same group had this ID within the queue's deduplication window. The ID that the send
   * returns then stands for that earlier job.
   */
  deduplicationId?: string | undefined;
}

/** A job for `sendMany`. */
export interface NewJob<T = unknown> extends SendOptions {
  body: T;
}

export interface RetryOptions {
  /** The seconds until the job is delivered again. Default: the queue's backoff, or 0 for a release. */
  delay?: number | undefined;
}

/** A job inside a transaction. The methods are those of `Job`, but take effect at the commit. */
export interface JobTransaction {
  ack(): void;
  nack(error?: unknown, options?: RetryOptions): void;
  release(options?: RetryOptions): void;
  deadLetter(error?: unknown): void;
  extend(visibility?: number): void;
}

/** @internal Commits operations on jobs atomically, and returns their results. */
export type Commit = (operations: Encoded[], options: CallOptions) => Promise<Wire['Result'][]>;

const ERROR_BYTES_MAX = 1024;

/** A job as `peek` shows it. `T` is the type that `json()` returns; it is not checked. */
export class JobInfo<T = unknown> {
  /** The ID that the send returned. Pass it to other systems as an idempotency key. */
  readonly id: string;
  /** The number of deliveries, including the current one. */
  readonly attempts: number;
  readonly group: string | undefined;
  readonly deduplicationId: string | undefined;
  /** Why the previous attempt failed, if that is known. */
  readonly lastError: string | undefined;
  readonly sentAt: Date;
  /** When the job became or becomes ready. For a dead letter, when it became one. */
  readonly readyAt: Date;
  readonly #body: Entry<T>;

  /** @internal */
  constructor(wire: Wire['QueueJob']) {
    this.id = wire.id;
    this.attempts = wire.attempts;
    this.group = wire.group ?? undefined;
    this.deduplicationId = wire.deduplication_id ?? undefined;
    this.lastError = wire.last_error ?? undefined;
    this.sentAt = new Date(wire.sent_at_ms);
    this.readyAt = new Date(wire.ready_at_ms);
    this.#body = new Entry(wire.id, fromBody(wire.value, wire.value_base64), 0);
  }

  /** Returns the body's bytes. */
  bytes(): Uint8Array {
    return this.#body.bytes();
  }

  /** Returns the body as text. Throws a TypeError if it is not UTF-8. */
  text(): string {
    return this.#body.text();
  }

  /** Parses the body as JSON, without rounding its numbers. */
  json<U = T>(options?: JsonOptions): U {
    try {
      return this.#body.json<U>(options);
    } catch (cause) {
      throw new NotJson(`the body of job ${this.id} is not JSON: a string is sent unchanged, so use text()`, { cause });
    }
  }
}

/**
 * One delivery of a job. Its methods throw `JobLost` if the visibility timeout has passed, or if the job was already
 * acknowledged or nacked.
 */
export class Job<T = unknown> extends JobInfo<T> {
  /** The proof of this delivery. */
  readonly receipt: string;
  readonly #suspect: boolean;
  readonly #queue: string;
  readonly #visibility: number;
  readonly #commit: Commit;
  #isSettled = false;
  readonly #claim = new Claim();

  /** @internal */
  constructor(wire: Wire['QueueJob'], queue: string, visibility: number, commit: Commit) {
    super(wire);
    this.receipt = wire.receipt ?? '';
    this.#suspect = wire.suspect === true;
    this.#queue = queue;
    this.#visibility = visibility;
    this.#commit = commit;
  }

  /** Aborts with `JobLost` when `work` finds that the claim is lost. Another worker may have the job, so stop early. */
  get signal(): AbortSignal {
    return this.#claim.signal;
  }

  /** @internal Whether a worker should run the job alone. */
  get suspect(): boolean {
    return this.#suspect;
  }

  /** @internal */
  get claim(): Claim {
    return this.#claim;
  }

  /** @internal Whether the application has requested an ack or a nack. */
  get isSettled(): boolean {
    return this.#isSettled;
  }

  /** Completes the job, which is then deleted. */
  async ack(options: CallOptions = {}): Promise<void> {
    checkOptions('ack', options);
    return this.#now(options, (job) => job.ack());
  }

  /** Reports a failed attempt. The job is delivered again, or becomes a dead letter after its last attempt. */
  nack(error?: unknown, options: RetryOptions & CallOptions = {}): Promise<void> {
    return this.#now(options, (job) => job.nack(error, options));
  }

  /** Returns a job that was not started. This attempt does not count. */
  release(options: RetryOptions & CallOptions = {}): Promise<void> {
    return this.#now(options, (job) => job.release(options));
  }

  /** Makes the job a dead letter now, because another attempt cannot succeed. */
  async deadLetter(error?: unknown, options: CallOptions = {}): Promise<void> {
    checkOptions('deadLetter', options);
    return this.#now(options, (job) => job.deadLetter(error));
  }

  /** Restarts the visibility timeout, by default with the seconds that the job was received with. */
  async extend(visibility?: number, options: CallOptions = {}): Promise<void> {
    checkOptions('extend', options);
    return this.#now(options, (job) => job.extend(visibility));
  }

  /** Returns the job inside a transaction. An `ack` there makes the transaction's writes happen exactly once. */
  within(transaction: Transaction): JobTransaction {
    checkTransaction(transaction);
    return this.#updates((operation, onCommit) => transaction.onJob({ ...operation, onCommit }));
  }

  /** @internal Returns methods that pass their operation to `add`. */
  updates(add: (operation: Encoded) => void): JobTransaction {
    return this.#updates((operation, settle) => {
      add(operation);
      settle();
    });
  }

  #updates(add: (operation: Encoded, settle: () => void) => void): JobTransaction {
    const update = (name: string, fields?: object) => {
      const operation = encode(name, this.#queue, { receipt: this.receipt, ...fields });
      operation.isOnClaim = true;
      if (name !== 'extend') operation.onSend = (response) => this.#claim.follow(response);
      add(operation, () => {
        this.#isSettled ||= name !== 'extend';
      });
    };
    const nack = (action: string, error: unknown, delay?: number) =>
      update('nack', { action, error: errorText(error), delay: durationOf(delay, 'delay') });
    return {
      ack: () => update('ack'),
      nack: (error, options) => {
        checkOptions('nack', options);
        nack('retry', error, options?.delay);
      },
      release: (options) => {
        checkOptions('release', options);
        nack('release', undefined, options?.delay);
      },
      deadLetter: (error) => nack('dead_letter', error),
      extend: (visibility = this.#visibility) => update('extend', { visibility: durationOf(visibility, 'visibility') }),
    };
  }

  async #now(options: CallOptions, update: (job: JobTransaction) => void): Promise<void> {
    const operations: Encoded[] = [];
    update(this.updates((operation) => operations.push(operation)));
    await this.#commit(operations, options);
  }
}

/** @internal A string or bytes are stored unchanged, and any other body as JSON. */
export function encodeSend(queue: string, job: NewJob): Encoded {
  if (typeof job !== 'object' || job === null || !('body' in job)) {
    throw new TypeError('sendMany takes a list of objects such as { body }');
  }
  const { body, group, deduplicationId } = job;
  const isData = typeof body === 'string' || ArrayBuffer.isView(body);
  const label = (text: string | undefined, what: string) => {
    // The server would treat an empty label as none.
    if (text === '') throw new RequestError(`${what} must not be empty`);
    return text === undefined ? undefined : checked(text, what);
  };
  return encode('send', queue, {
    ...inBody('value', isData ? checked(body as Data, 'a body') : stringifyJson(body)),
    ...scheduleFields(job),
    group: label(group, 'group'),
    deduplication_id: label(deduplicationId, 'deduplicationId'),
  });
}

/** @internal */
export function scheduleFields({ at, delay }: Pick<SendOptions, 'at' | 'delay'>) {
  if (at === undefined) return { delay: durationOf(delay, 'delay') };
  // `instanceof` fails for the dates of another realm, such as those of a test runner.
  if (Object.prototype.toString.call(at) !== '[object Date]' || Number.isNaN(at.getTime())) {
    throw new TypeError('at must be a valid Date; for seconds from now, use delay');
  }
  if (delay !== undefined) throw new RequestError('a job must not have both delay and at');
  return { at_ms: at.getTime() };
}

/** @internal */
export function durationOf(seconds: number | undefined, what: string): string | undefined {
  return seconds === undefined ? undefined : `${milliseconds(seconds, what)}ms`;
}

/** @internal */
export function checkTransaction(transaction: Transaction): void {
  if (!(transaction instanceof Transaction)) throw new TypeError('within takes the transaction that transact() passes');
}

/** @internal The queue's prefix stands in for the keys of the job. */
export function encode(name: string, queue: string, fields: object): Encoded {
  const job = { queue, ...fields };
  return { key: `${queue}/`, isWrite: true, job, json: JSON.stringify({ [name]: job }) };
}

/** Describes any thrown value within the limit, so that no text makes a nack fail. */
function errorText(error: unknown): string | undefined {
  if (error === undefined || error === null) return undefined;
  let text: string;
  try {
    const isPlain = typeof error === 'object' && error.toString === Object.prototype.toString;
    text = isPlain ? stringifyJson(error) : (error as { toString(): string }).toString();
  } catch {
    text = Object.prototype.toString.call(error);
  }
  // Decoding as a stream drops a character that the limit has cut.
  return new TextDecoder().decode(bytesOf(text.slice(0, ERROR_BYTES_MAX)).slice(0, ERROR_BYTES_MAX), { stream: true });
}
