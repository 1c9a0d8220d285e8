// The errors of the client, typed by what the caller does next. A write is applied if the call returns, not applied
// if it throws NotApplied, and undecided if it throws OutcomeUnknown.

import type { components } from './wire.js';

/** The fields that all errors can have. */
export interface ErrorDetails {
  code?: string;
  action?: string;
  key?: string;
  operation?: number;
  index?: string;
  currentVersion?: number;
  retryAfter?: number;
  contended?: boolean;
  readOnly?: boolean;
  lockHeld?: boolean;
  resultJson?: string;
  cause?: unknown;
}

/** The base class of all errors of the client. */
export class KritaError extends Error {
  protected static readonly code: string = 'INTERNAL';
  override readonly name: string = 'KritaError';
  /** The name of the error code, such as `CONDITION_FAILED`. */
  readonly code: string;
  /** The server's advice. */
  declare readonly action?: string;
  /** The key of the operation that failed, if it is known and is text. */
  declare readonly key?: string;
  /** The position of that operation in its batch. */
  declare readonly operation?: number;
  /** After a failed condition, the key's version: 0 if it does not exist. In `AlreadyApplied`, the first commit's. */
  declare readonly currentVersion?: number;
  /** The seconds that the server asks the caller to wait before a retry. */
  declare readonly retryAfter?: number;
  /** The request failed while it waited for a lock on `key`. */
  declare readonly contended?: boolean;
  /** A range delete or a change to a whole queue may have done a part of its work. Repeat the call. */
  declare readonly partlyApplied?: boolean;

  constructor(message: string, { cause, code, ...details }: ErrorDetails = {}) {
    super(message, cause === undefined ? undefined : { cause });
    this.code = code ?? new.target.code;
    Object.assign(this, Object.fromEntries(Object.entries(details).filter(([, value]) => value !== undefined)));
  }

  /** Whether the same call is safe to repeat, and may succeed later. */
  get retryable(): boolean {
    return this instanceof UnavailableError || this.code === 'CORRUPTION';
  }
}

/** The call failed, and its write can never take effect. The exception is a call that is `partlyApplied`. */
export class NotApplied extends KritaError {
  override readonly name: string = 'NotApplied';
}

/** The write may have been applied, or may still be. Call `resolve` of the client to find out. */
export class OutcomeUnknown extends KritaError {
  protected static override readonly code = 'UNKNOWN_OUTCOME';
  override readonly name = 'OutcomeUnknown';
}

/** Another call with the same `idempotencyKey` has committed, so this one wrote nothing. */
export class AlreadyApplied extends KritaError {
  protected static override readonly code = 'ALREADY_APPLIED';
  override readonly name = 'AlreadyApplied';
  /** The result of the first call as JSON text, such as the sum of an add, if that call has stored one. */
  declare readonly resultJson?: string;
}

/** The `idempotencyKey` was used for a different request. This one wrote nothing. */
export class KeyReused extends NotApplied {
  protected static override readonly code = 'KEY_REUSED';
  override readonly name = 'KeyReused';
}

/** Some operations of `getMany`, `putMany` or `ackMany` failed. Others may have succeeded. */
export class ManyFailed<T = unknown> extends KritaError {
  override readonly name = 'ManyFailed';
  /** A result or an error for each key, in order. */
  readonly results: (T | KritaError)[];

  constructor(results: (T | KritaError)[], first: KritaError) {
    const failed = results.filter((result) => result instanceof KritaError).length;
    super(`${failed} of ${results.length} operations failed: ${first.message}`, { code: first.code, cause: first });
    this.results = results;
  }
}

/** A change has no value, because the value is large and the key has changed again, or no previous value. */
export class ValueOmitted extends KritaError {
  protected static override readonly code = 'VALUE_OMITTED';
  override readonly name = 'ValueOmitted';
}

/** A condition did not hold. */
export class ConditionFailed extends NotApplied {
  protected static override readonly code: string = 'CONDITION_FAILED';
  override readonly name: string = 'ConditionFailed';
}

/** A transaction conflicted with others until its timeout, and wrote nothing. */
export class Contention extends ConditionFailed {
  override readonly name = 'Contention';
}

/** The condition of a write in a transaction did not hold. */
export class WriteConditionFailed extends ConditionFailed {
  override readonly name = 'WriteConditionFailed';
}

/** An add or an increment failed. Do not retry it unchanged. */
export class AddFailed extends NotApplied {
  override readonly name: string = 'AddFailed';
}

/** The sum would violate `atLeast` or `atMost`. */
export class OutOfBounds extends AddFailed {
  protected static override readonly code: string = 'OUT_OF_BOUNDS';
  override readonly name = 'OutOfBounds';
}

/** The sum does not fit in a signed 64-bit integer. */
export class IntegerOverflow extends AddFailed {
  protected static override readonly code: string = 'INTEGER_OVERFLOW';
  override readonly name = 'IntegerOverflow';
}

/** The value is not a signed 64-bit integer in decimal text. */
export class NotAnInteger extends AddFailed {
  protected static override readonly code: string = 'NOT_AN_INTEGER';
  override readonly name = 'NotAnInteger';
}

/** The value is not JSON. */
export class NotJson extends NotApplied {
  protected static override readonly code: string = 'NOT_JSON';
  override readonly name = 'NotJson';
}

/** The field of an increment is not a number, or something on its path is not an object. */
export class NotANumber extends NotApplied {
  protected static override readonly code: string = 'NOT_A_NUMBER';
  override readonly name = 'NotANumber';
}

/** Another key has this value in a unique index. `key` is that of the rejected write, never the other one. */
export class UniqueViolation extends NotApplied {
  protected static override readonly code: string = 'UNIQUE_VIOLATION';
  override readonly name: string = 'UniqueViolation';
  /** The name of the index. */
  declare readonly index: string;
}

/** The build of a unique index has found duplicates. Drop the index, correct the data, and create it again. */
export class IndexBuildFailed extends UniqueViolation {
  override readonly name = 'IndexBuildFailed';
  /** Examples of keys with the same value, of those that the token may read. */
  readonly duplicates: [string | Uint8Array, string | Uint8Array][];

  constructor(index: string, duplicates: [string | Uint8Array, string | Uint8Array][]) {
    const action = 'drop the index, correct the data, and create it again';
    super(`cannot build the unique index ${index}: existing keys have the same value`, { index, action });
    this.duplicates = duplicates;
  }
}

/** The job's visibility timeout has passed, or it was already acknowledged or nacked. Drop it. */
export class JobLost extends NotApplied {
  protected static override readonly code: string = 'JOB_LOST';
  override readonly name = 'JobLost';
}

/** The queue has reached its maximum depth. */
export class QueueFull extends NotApplied {
  protected static override readonly code: string = 'QUEUE_FULL';
  override readonly name = 'QueueFull';
}

/** A prefix of a key has reached its storage quota. Delete keys or raise the quota, and retry after `retryAfter`. */
export class QuotaExceeded extends NotApplied {
  protected static override readonly code: string = 'QUOTA_EXCEEDED';
  override readonly name = 'QuotaExceeded';
}

/** A lock has expired, was released, or its key was deleted. */
export class LockLost extends NotApplied {
  protected static override readonly code: string = 'LOCK_LOST';
  override readonly name = 'LockLost';
}

/** Another client held the lock for the whole wait. */
export class LockTimeout extends NotApplied {
  protected static override readonly code: string = 'LOCK_TIMEOUT';
  override readonly name = 'LockTimeout';
}

/** No leader, no reachable node, overload, a full disk or a timeout. Retry with backoff. */
export class UnavailableError extends NotApplied {
  protected static override readonly code: string = 'UNAVAILABLE';
  override readonly name: string = 'UnavailableError';
}

/** The timeout has passed. */
export class DeadlineExceeded extends UnavailableError {
  protected static override readonly code: string = 'DEADLINE_EXCEEDED';
  override readonly name = 'DeadlineExceeded';
}

/** The token has exceeded its request rate. `retryAfter` says when to retry. */
export class RateLimited extends UnavailableError {
  protected static override readonly code: string = 'RATE_LIMITED';
  override readonly name = 'RateLimited';
}

/** The client was closed. */
export class ClientClosed extends UnavailableError {
  protected static override readonly code: string = 'CLIENT_CLOSED';
  override readonly name = 'ClientClosed';

  override get retryable(): boolean {
    return false;
  }
}

/** The request is invalid or exceeds a limit. */
export class RequestError extends NotApplied {
  protected static override readonly code: string = 'INVALID_ARGUMENT';
  override readonly name = 'RequestError';
  /** The write's key is a held lock. Only a delete with a condition on its version changes it. */
  declare readonly lockHeld?: boolean;
}

/** The address, the cluster name or the CA is wrong. */
export class ConfigurationError extends NotApplied {
  protected static override readonly code: string = 'WRONG_CLUSTER';
  override readonly name = 'ConfigurationError';
}

/** The token is invalid or lacks a permission, or the cluster is read-only. */
export class AccessError extends NotApplied {
  protected static override readonly code: string = 'PERMISSION_DENIED';
  override readonly name = 'AccessError';
  /** The cluster is a standby or was demoted, so no token may write. Send the write to the primary cluster. */
  declare readonly readOnly?: boolean;
}

/** The snapshot was closed, has expired or has lost a node. A loop with `consistency: 'per_key'` needs none. */
export class SnapshotEnded extends NotApplied {
  protected static override readonly code: string = 'SNAPSHOT_ENDED';
  override readonly name = 'SnapshotEnded';
}

/** The changes after a watch's position are not stored. Start again with `initial: true`. */
export class HistoryGone extends NotApplied {
  protected static override readonly code: string = 'HISTORY_GONE';
  override readonly name = 'HistoryGone';
}

/** Corruption or an internal error. Check the node's log. */
export class FailedError extends NotApplied {
  override readonly name = 'FailedError';
}

const CLASSES: Record<string, typeof NotApplied | undefined> = {
  INVALID_ARGUMENT: RequestError,
  WRONG_CLUSTER: ConfigurationError,
  UNAUTHENTICATED: AccessError,
  PERMISSION_DENIED: AccessError,
  CONDITION_FAILED: ConditionFailed,
  NOT_LEADER: UnavailableError,
  UNAVAILABLE: UnavailableError,
  OVERLOADED: UnavailableError,
  RATE_LIMITED: RateLimited,
  RESOURCE_EXHAUSTED: UnavailableError,
  NOT_READY: UnavailableError,
  RANGE_MOVED: UnavailableError,
  DEADLINE_EXCEEDED: DeadlineExceeded,
  SNAPSHOT_ENDED: SnapshotEnded,
  OUT_OF_BOUNDS: OutOfBounds,
  INTEGER_OVERFLOW: IntegerOverflow,
  NOT_AN_INTEGER: NotAnInteger,
  HISTORY_GONE: HistoryGone,
  NOT_JSON: NotJson,
  NOT_A_NUMBER: NotANumber,
  UNIQUE_VIOLATION: UniqueViolation,
  JOB_LOST: JobLost,
  QUEUE_FULL: QueueFull,
  QUOTA_EXCEEDED: QuotaExceeded,
  ALREADY_APPLIED: AlreadyApplied,
  KEY_REUSED: KeyReused,
};

/** @internal An attempt that ended without a result. If it was a write, the writer decides what the caller sees. */
export class Inconclusive extends UnavailableError {}

/** @internal The shard cannot tell whether it has applied an earlier attempt. It has not applied this one. */
export class SessionRejected extends UnavailableError {
  constructor(
    message: string,
    readonly logTimeMs: number,
  ) {
    super(message);
  }
}

/** Whether to send a request again, and what happened to its write. */
interface Rule {
  retry: boolean;
  outcome: string;
  /** Why the error is `OVERLOADED` or `UNAVAILABLE`. */
  cause?: string;
}

/** A rule describes one attempt, so it is no field of the error, which describes a whole call once it is thrown. */
const rules = new WeakMap<KritaError, Rule>();

/** @internal Returns the rule that a node has sent with an error, or that of an error of the client itself. */
export function ruleOf(error: KritaError): Rule {
  const outcome = error instanceof Inconclusive ? 'unknown' : 'attempt_not_applied';
  return rules.get(error) ?? { retry: error.retryable, outcome };
}

/** @internal Returns the error of one attempt. `key` is used if the server names none. */
export function errorOf(wire: components['schemas']['ErrorDetail'], key?: string): NotApplied {
  if (wire.name === 'UNKNOWN_OUTCOME') {
    const { message, log_time_ms: logTimeMs } = wire;
    return logTimeMs === undefined ? new Inconclusive(message) : new SessionRejected(message, logTimeMs);
  }
  const error = new (CLASSES[wire.name] ?? FailedError)(wire.message, {
    code: wire.name,
    action: wire.action,
    key: wire.key ?? key,
    operation: wire.operation,
    index: wire.index,
    currentVersion: wire.current_version,
    retryAfter: wire.retry_after_ms === undefined ? undefined : wire.retry_after_ms / 1000,
    contended: wire.contended,
    readOnly: wire.read_only,
    lockHeld: wire.lock_held,
    resultJson: wire.result_json,
  });
  rules.set(error, { retry: wire.retry ?? false, outcome: wire.outcome ?? 'unknown', cause: wire.cause });
  return error;
}

/** @internal Throws the error of a call that is not atomic. `count` is its progress, if a request has succeeded. */
export function throwPartial(error: unknown, count: number | undefined, what: string): never {
  if (!(error instanceof KritaError)) throw error;
  // During an outage, an earlier attempt may have lost its response.
  const isOutage = error instanceof UnavailableError && error.code !== 'NOT_READY';
  if (count === undefined && !isOutage && ruleOf(error).outcome !== 'unknown') throw error;
  const message =
    `the call may be partly applied; its last request failed: ${error.message}; ` +
    `at least ${count ?? 0} ${what}: repeat the call to finish it`;
  // Other calls may share the error, as when the client is closed.
  const copy = new (error.constructor as typeof KritaError)(message, { cause: error });
  throw Object.assign(copy, error, { message, partlyApplied: true });
}

/** @internal Returns the results, or throws ManyFailed if one of them is an error. */
export function allOrThrow<T>(results: (T | KritaError)[]): T[] {
  const first = results.find((result) => result instanceof KritaError);
  if (first) throw new ManyFailed(results, first);
  return results as T[];
}
