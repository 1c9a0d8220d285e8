// Runs a transaction's function until an attempt commits. The first attempt is optimistic; later ones avoid the
// conflict:
//
// | The attempt that conflicted                       | The next attempt                       |
// |---------------------------------------------------|----------------------------------------|
// | wrote                                             | queues for locks on what it reads      |
// | only read keys                                    | reads them in one atomic request       |
// | only read, and scanned or keeps reading new keys  | reads from a snapshot                  |
//
// An attempt's reads may be mutually inconsistent, so the function may fail on a state that never existed. Its error is
// therefore thrown only after its reads have been validated. The same holds for a failed bound or condition.

import { Attempt, type Strategy } from './attempt.js';
import { conditionFailed } from './buffer.js';
import type { Call, CallOptions } from './call.js';
import { clock } from './clock.js';
import type { Cluster, Request } from './cluster.js';
import { coordinatorKey } from './coordinator.js';
import { type Data, bytesOf, describe, identity, inBody, textOf } from './data.js';
import {
  AddFailed,
  ConditionFailed,
  Contention,
  DeadlineExceeded,
  JobLost,
  SnapshotEnded,
  UnavailableError,
  UniqueViolation,
} from './errors.js';
import type { Idempotent, Marker } from './idempotency.js';
import type { Lock } from './lock.js';
import { type Encoded, batchBody, encodeConditional, largestPut } from './operations.js';
import { ReadLocks } from './readlocks.js';
import { Transaction } from './transaction.js';
import type { Wire } from './transport.js';
import type { Writer } from './writer.js';

/** `timeout` covers all attempts. */
export interface TransactOptions extends CallOptions, Idempotent {
  /** Commit only if this lock is still held, and otherwise throw `LockLost`. */
  fence?: Lock;
  /**
   * What the function carries out, as a JSON value. It requires an `idempotencyKey`. The commit then also stores the
   * result as JSON, and both this call and its repeats return that, decoded.
   */
  request?: unknown;
}

/** For this long after a conflict on a key, transactions lock it from their first attempt. */
const HOT_MS = 2000;
const HOT_KEYS_MAX = 1024;
const KEY_BYTES_MAX = 4096;

/**
 * A transaction that only reads escapes conflicts through a snapshot. If it times out after fewer than this many, it
 * has spent its time waiting, and the conflicts are a result of that.
 */
const READER_CONFLICTS_MIN = 8;

/** The attempt must run again. `key` is the key, or the start of the range, that has changed. */
class Conflict {
  constructor(readonly key: Data | undefined) {}
}

/** @internal */
export class Transactor {
  readonly #cluster: Cluster;
  readonly #writer: Writer;
  /** When each contended key stops being hot, oldest first. */
  readonly #hotUntil = new Map<string, number>();

  constructor(cluster: Cluster, writer: Writer) {
    this.#cluster = cluster;
    this.#writer = writer;
  }

  async run<T>(
    call: Call,
    body: (transaction: Transaction) => T | PromiseLike<T>,
    fence?: Lock,
    marker?: Marker,
  ): Promise<T> {
    let strategy: Strategy = { kind: 'optimistic' };
    let [denials, token, conflict]: [number, string?, Conflict?] = [0];
    let hasWaited = false;
    const { isUrgent } = call;
    for (let number = 0; ; number++) {
      // An attempt's urgency ends with its locks.
      call.isUrgent = isUrgent;
      if (fence?.held === false) throw fence.lost();
      const locks: ReadLocks = new ReadLocks(this.#cluster, number, token);
      const attempt = new Attempt(this.#cluster, call, locks, (key) => this.#isHot(key));
      let outcome;
      try {
        outcome = await this.#runAttempt(call, attempt, strategy, locks, body, fence, marker);
      } catch (error) {
        const isLate = error instanceof DeadlineExceeded && !hasWaited;
        const ranOut = error instanceof UnavailableError && (error.contended || isLate);
        throw conflict && ranOut ? contended(conflict, number, error) : error;
      }
      if (!(outcome instanceof Conflict)) return outcome.result;
      conflict = outcome;
      const writeCount = attempt.writes.size + attempt.jobs.length;
      hasWaited = writeCount === 0 && number + 1 < READER_CONFLICTS_MIN;
      token = locks.token ?? token;
      denials += Number(attempt.wasDenied);
      if (conflict.key !== undefined && attempt.writes.has(identity(conflict.key))) this.#markHot(conflict.key);
      strategy = nextStrategy(attempt, number, denials);
      // Locks order the attempts. Without them, only a random delay separates the transactions.
      if (denials > 0) await call.sleep(Math.min(call.remainingMs, Math.random() * Math.min(200, 2 ** number)));
      // The next attempt of a reader that has waited fails with the plain timeout.
      if (call.remainingMs === 0 && !hasWaited) throw contended(conflict, number + 1);
    }
  }

  /** Sends an atomic batch, exactly once if it writes. */
  async commit(call: Call, operations: Encoded[], lockToken?: string): Promise<Wire['BatchResults']> {
    const writes = operations.filter(({ isWrite }) => isWrite);
    // The coordinator's keys are not locked during the commit, so it should have the busiest one, or else the largest
    // value. With a range, they are locked anyway.
    const main =
      writes.find(({ key, isSpread, job }) => !isSpread && !job && this.#isHot(key)) ?? largestPut(operations);
    const routingKey =
      main?.key ?? (operations.length > 0 ? coordinatorKey(operations, this.#cluster.hash) : undefined);
    const isKey = routingKey?.length && bytesOf(routingKey).length <= KEY_BYTES_MAX;
    const anchorKey = this.#cluster.acceptsAnchors && isKey ? routingKey : undefined;
    const named = anchorKey ? inBody('anchor_key', anchorKey) : inBody('coordinator_key', main?.key);
    const json = batchBody(operations, { atomic: true, lock_token: lockToken, ...named });
    const unqueued = lockToken !== undefined;
    const request: Request = { method: 'POST', path: '/v1/batch', json, routingKey, unqueued };
    call.isUrgent ||= writes.some(({ isOnClaim }) => isOnClaim);
    const [first] = writes;
    if (!first) return (await this.#cluster.send(call, request)).json();
    const keys = operations.map(({ key }) => key);
    const response: Promise<Wire['BatchResults']> = this.#writer.send(call, request, (main ?? first).key, ...keys);
    for (const { onSend } of writes) onSend?.(response);
    return response;
  }

  /** Like `commit`, but at most once for the marker. That comes last, so that the operations keep their positions. */
  async commitOnce(call: Call, operations: Encoded[], marker: Marker): Promise<Wire['Result'][]> {
    return (await this.commit(call, [...operations, marker.operation()])).results.slice(0, -1);
  }

  async #runAttempt<T>(
    call: Call,
    attempt: Attempt,
    strategy: Strategy,
    locks: ReadLocks,
    body: (transaction: Transaction) => T | PromiseLike<T>,
    fence: Lock | undefined,
    marker: Marker | undefined,
  ): Promise<{ result: T } | Conflict> {
    let committed: Data[] | undefined;
    try {
      await attempt.begin(strategy);
      let result: T;
      let writes: Encoded[];
      try {
        result = await call.race(new Transaction(attempt).run(body));
        if (marker) result = marker.store(attempt.jobs, result);
        if (fence && attempt.writes.has(identity(fence.key))) await attempt.fetch([fence.key]);
        writes = await attempt.writeOperations();
      } catch (error) {
        call.throwIfCanceled();
        if (!attempt.readErrors.has(error)) return await this.#failed(call, attempt, error, 'function');
        if (error instanceof SnapshotEnded) return new Conflict(undefined);
        throw error;
      }
      if (writes.length === 0 && !fence && attempt.isConsistent) return { result };
      if (!attempt.isCheckable && writes.length > 0) return new Conflict(undefined);
      if (call.remainingMs === 0) throw new DeadlineExceeded('the transaction reached its timeout before its commit');

      const checks =
        writes.length === 0 && strategy.kind === 'snapshot' && attempt.isConsistent
          ? []
          : attempt.checks(attempt.writes);
      const operations = [...writes, ...checks, ...fenceChecks(attempt, fence, checks.length + writes.length > 0)];
      let results;
      try {
        ({ results } = await this.commit(call, operations, locks.token));
      } catch (error) {
        const dependsOnData = error instanceof AddFailed || error instanceof UniqueViolation;
        if (dependsOnData) return await this.#failed(call, attempt, error, 'commit');
        if (error instanceof JobLost && operations[error.operation ?? -1]?.isOnReadJob) return new Conflict(undefined);
        if (!(error instanceof ConditionFailed)) throw error;
        const failed = operations[error.operation ?? -1];
        const id = failed && !failed.isRange && identity(failed.key);
        if (fence && id === identity(fence.key) && error.currentVersion !== fence.fencingNumber) throw fence.lost();
        if (!failed?.isWrite || attempt.reads.has(identity(failed.key))) return new Conflict(failed?.key);
        return await this.#failed(call, attempt, conditionFailed(failed.key, error.currentVersion), 'commit');
      }
      committed = operations.filter(({ isSpread }) => !isSpread).map(({ key }) => key);
      results.forEach((outcome, index) => operations[index]?.onCommit?.(outcome));
      if (fence && attempt.writes.get(identity(fence.key))?.endsWithDelete) fence.deleted();
      return { result };
    } finally {
      attempt.end(committed);
    }
  }

  /** Throws `error` if the reads were consistent. The commit has seen a later state, so they must then still hold. */
  async #failed(call: Call, attempt: Attempt, error: unknown, origin: 'function' | 'commit'): Promise<Conflict> {
    const checks = attempt.checks();
    try {
      if ((origin === 'commit' || !attempt.isConsistent) && checks.length > 0) await this.commit(call, checks);
    } catch (failure) {
      if (failure instanceof ConditionFailed) return new Conflict(checks[failure.operation ?? -1]?.key);
      throw failure;
    }
    throw error;
  }

  #isHot(key: Data): boolean {
    return (this.#hotUntil.get(identity(key)) ?? 0) > clock.now();
  }

  #markHot(key: Data): void {
    const id = identity(key);
    this.#hotUntil.delete(id);
    this.#hotUntil.set(id, clock.now() + HOT_MS);
    const [oldest = id] = this.#hotUntil.keys();
    if (this.#hotUntil.size > HOT_KEYS_MAX) this.#hotUntil.delete(oldest);
  }
}

/** Returns the check of the lock, unless the commit already checks the version of its key as a read. */
function fenceChecks(attempt: Attempt, fence: Lock | undefined, checksReads: boolean): Encoded[] {
  if (!fence) return [];
  const read = attempt.reads.get(identity(fence.key));
  if (!fence.held || (read && read.entry?.version !== fence.fencingNumber)) throw fence.lost();
  return read && checksReads ? [] : [encodeConditional('check', fence.key, { ifVersion: fence.fencingNumber })];
}

/** `denials` counts the attempts whose token lacked a permission for their strategy. */
function nextStrategy(attempt: Attempt, number: number, denials: number): Strategy {
  const { reads, writes, spans, jobs } = attempt;
  if (writes.size + jobs.length > 0) {
    const keys = [...reads].map(([id, { key }]) => ({ key, shared: !writes.has(id) }));
    // A query with a filter takes its own lock. That costs a request to each shard, so the first retry skips it.
    const skipsFilters = number === 0;
    const locked = spans.filter((span) => !attempt.filtered.has(span));
    if (denials === 0) return { kind: 'lock', keys, spans: locked, locksAll: true, skipsFilters };
    return { kind: 'lock', keys: keys.filter(({ shared }) => !shared), spans: [], locksAll: false };
  }
  if (denials === 0 && (spans.length > 0 || number >= 2)) return { kind: 'snapshot' };
  return { kind: 'together', keys: [...reads.values()].map(({ key }) => key) };
}

function contended({ key }: Conflict, attempts: number, cause?: unknown): Contention {
  const where = key === undefined ? '' : ` at ${describe(key)}`;
  const message = `the transaction conflicted${where} until its timeout, in ${attempts} attempts`;
  return new Contention(message, { key: key === undefined ? undefined : textOf(key), contended: true, cause });
}
