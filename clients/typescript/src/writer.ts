// Exactly-once writes. All attempts of a request are identical, and have one random idempotency key, so the cluster
// applies each of its writes at most once.
//
// An attempt that was sent but has no definite response makes the request *uncertain*. From then on, only the shard's
// record of the key can decide a write: a success, or an error whose outcome is `never_applied`. Any other error covers
// only its own attempt, and the caller gets OutcomeUnknown. An attempt that *cancels* creates a record where none is.

import { type Call, isShed, isTransient } from './call.js';
import { clock } from './clock.js';
import type { Cluster, Reply, Request } from './cluster.js';
import { type Data, bytesOf, textOf } from './data.js';
import {
  FailedError,
  Inconclusive,
  KritaError,
  NotApplied,
  OutcomeUnknown,
  RequestError,
  SessionRejected,
  UnavailableError,
  errorOf,
  ruleOf,
} from './errors.js';
import { type Encoded, batchBody } from './operations.js';
import type { Wire } from './transport.js';

/** For how many seconds the cluster remembers a key. After that, a retry would be applied again. */
const RECORD_TTL = '600';
const RETRY_MS_MAX = 300_000;
const BRACE = 0x7b;

/** @internal An operation on its way to the cluster. */
export class Write<R> {
  /** Set once the write can no longer be withdrawn. */
  sent: Sent<R> | undefined;
  /** The final outcome. It may arrive after the caller has got OutcomeUnknown. */
  outcome: R | KritaError | undefined;

  constructor(
    readonly operation: Encoded,
    readonly finish: (outcome: R | KritaError) => void,
  ) {}

  decide(outcome: R | KritaError): void {
    if (this.outcome === undefined) this.finish((this.outcome = outcome));
  }
}

/** How to send some writes. */
interface Route<R> {
  keys: Data[];
  /** Finish a write at its first definite error, instead of retrying it. */
  returnsErrors?: boolean;
  request(): Request;
  outcomes(reply: Reply): (R | KritaError)[];
}

interface Time {
  monotonicMs: number;
  wallMs: number;
}

/** The writes that share an idempotency key. */
class Sent<R> {
  isUncertain = false;
  /** When the first attempt was sent of which some write is, or may be, recorded. A retry must find that record. */
  #recordedAt: Time | undefined;
  #sentAt: Time | undefined;
  #headers: Record<string, string> | undefined;
  #owner: string | undefined;
  #clusterId: string | undefined;

  constructor(
    readonly writes: Write<R>[],
    readonly route: Route<R>,
  ) {}

  markRecorded(): void {
    this.#recordedAt ??= this.#sentAt;
  }

  markUncertain(): void {
    this.markRecorded();
    this.isUncertain = true;
  }

  /** Returns the headers of an attempt that is about to leave. Throws if it might not find the earlier ones' record. */
  stamp(cluster: Cluster): Record<string, string> {
    const { id, owner, needsIdentity } = cluster;
    const [now, recorded] = [{ monotonicMs: clock.now(), wallMs: clock.wallMs() }, this.#recordedAt];
    if (needsIdentity) throw new UnavailableError('the token was rotated');
    if (recorded && id !== this.#clusterId) throw new FailedError('its cluster has since been replaced');
    if (recorded && owner !== this.#owner) throw new FailedError('an earlier attempt had another token');
    // The monotonic clock stops while the machine is suspended.
    if (recorded && Math.max(now.monotonicMs - recorded.monotonicMs, now.wallMs - recorded.wallMs) > RETRY_MS_MAX) {
      throw new FailedError('the cluster may no longer remember the earlier attempts');
    }
    [this.#sentAt, this.#owner, this.#clusterId] = [now, owner, id];
    for (const write of this.writes) write.sent = this;
    // A write keeps its scope, because only a claim reveals to a retry that hash tags have been turned on.
    return (this.#headers ??= {
      'idempotency-key': randomKey(),
      'krita-idempotency-ttl': RECORD_TTL,
      'krita-idempotency-scope': cluster.acceptsAnchors ? 'unique' : this.route.keys.some(mayHaveTag) ? 'token' : 'key',
    });
  }
}

/** @internal */
export class Writer {
  readonly #cluster: Cluster;
  readonly #unresolved = new WeakMap<OutcomeUnknown, Write<object>>();

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
  }

  /** Sends a request that succeeds or fails as a whole. Errors name the first of its keys. */
  async send<R extends object>(call: Call, request: Request, ...keys: [Data, ...Data[]]): Promise<R> {
    const route = { keys, request: () => request, outcomes: (reply: Reply) => [reply.json<R>()] };
    return only(await this.#collect(call, [{ key: keys[0], isWrite: true, json: '' }], route));
  }

  /** Sends one operation as a batch. */
  async one(call: Call, operation: Encoded): Promise<Wire['Result']> {
    return only(await this.batch(call, [operation]));
  }

  /** Sends a plain batch, and returns a result or an error for each operation. */
  batch(call: Call, operations: Encoded[]): Promise<(Wire['Result'] | KritaError)[]> {
    return this.#collect(call, operations, this.#batchRoute(operations));
  }

  /** Sends the writes of independent callers as one batch. A caller that gets a NotApplied continues alone. */
  shared(call: Call, writes: Write<Wire['Result']>[], attemptMs: number): Promise<void> {
    // An uncertain write cannot continue alone, so its later attempts must outlast a slow link or a slow commit.
    const limits = () => ({ attemptMs: attemptMs * 2 ** Math.min(call.failures, 3), unqueued: true });
    const operations = writes.map((write) => write.operation);
    const sent = new Sent(writes, { ...this.#batchRoute(operations, limits), returnsErrors: true });
    // The batch leaves even if a caller aborts while it waits for the token's name.
    for (const write of writes) write.sent = sent;
    return this.#deliver(call, sent);
  }

  /** Returns the error for a write that has been sent and whose caller can wait no longer. */
  unknown<R extends object>(write: Write<R>, cause: unknown): OutcomeUnknown {
    const reason = cause instanceof Error ? cause.message : String(cause);
    const error = new OutcomeUnknown(`the write may have been applied: ${reason}`, {
      action: 'call resolve() of the client to find out',
      key: textOf(write.operation.key),
      cause,
    });
    this.#unresolved.set(error, write as unknown as Write<object>);
    return error;
  }

  /** Returns the result of a write that was applied. If it returns nothing, the write never will be. */
  async resolve(call: Call, error: OutcomeUnknown): Promise<object | undefined> {
    const write = this.#unresolved.get(error);
    if (!write) throw new RequestError('resolve takes an OutcomeUnknown that this client has thrown');
    if (write.sent && write.outcome === undefined) {
      call.isUrgent = true;
      // The request of a shared write may still run. A node of an earlier release applies this attempt, so the other
      // writes of that request must not continue alone from now on.
      write.sent.markUncertain();
      const cause = (await this.#repeat(call, write.sent, [write], true)).get(write);
      if (write.outcome === undefined) throw this.unknown(write, cause);
    }
    return write.outcome instanceof KritaError ? undefined : write.outcome;
  }

  #batchRoute(operations: Encoded[], limits?: () => Partial<Request>): Route<Wire['Result']> {
    const [keys, json] = [operations.map(({ key }) => key), batchBody(operations)];
    return {
      keys,
      request: () => ({ method: 'POST', path: '/v1/batch', json, routingKey: keys[0], ...limits?.() }),
      outcomes: (reply) => {
        const { results } = reply.json<Wire['BatchResults']>();
        return keys.map((_, index) => {
          const result = results[index];
          if (!result) return new Inconclusive('the response has too few results');
          if (!('error' in result)) return result;
          const error = errorOf(result.error, textOf(keys[result.error.operation ?? index] ?? ''));
          this.#cluster.blame(reply.node, error);
          return error;
        });
      },
    };
  }

  async #collect<R extends object>(call: Call, operations: Encoded[], route: Route<R>): Promise<(R | KritaError)[]> {
    const outcomes = new Array<R | KritaError>(operations.length);
    const writes = operations.map((operation, at) => new Write<R>(operation, (outcome) => (outcomes[at] ??= outcome)));
    await this.#deliver(call, new Sent(writes, route));
    if (outcomes.every((outcome) => outcome instanceof NotApplied)) call.throwIfCanceled();
    return outcomes;
  }

  /** Finishes every write. */
  async #deliver<R extends object>(call: Call, sent: Sent<R>): Promise<void> {
    const errors = await this.#repeat(call, sent, sent.writes);
    // After a permanent error, such as a full disk, the caller should get that error instead of an unknown outcome.
    const isPermanent = (error: KritaError) => !(error instanceof FailedError) && !isTransient(error);
    if (sent.isUncertain && errors.size > 0 && [...errors.values()].every(isPermanent) && !call.isCanceled) {
      await this.#repeat(call, sent, sent.writes, errors);
    }
    for (const [write, error] of errors) {
      if (write.outcome !== undefined) continue;
      const reason: unknown = call.signals.find((signal) => signal.aborted)?.reason;
      // Every write of an uncertain request is in doubt, because `resolve` sends them all again.
      if (sent.isUncertain && write.operation.isWrite) write.finish(this.unknown(write, reason ?? error));
      else write.decide(call.isCanceled && isTransient(error) ? canceled(reason) : error);
    }
  }

  /**
   * Repeats a request until the `wanted` writes are decided, or no attempt may follow. Returns the last errors of the
   * undecided ones. `cancels` may have the error that a write gets if it is canceled.
   */
  async #repeat<R extends object>(call: Call, sent: Sent<R>, wanted: Write<R>[], cancels?: Errors<R> | true) {
    for (;;) {
      const outcomes = await this.#attempt(call, sent, cancels !== undefined);
      const errors: Errors<R> = new Map();
      const isFinal = (it: R | KritaError) => !(it instanceof KritaError) || ruleOf(it).outcome === 'never_applied';
      if (outcomes.some(isFinal)) sent.markRecorded();
      sent.writes.forEach((write, index) => {
        const outcome = outcomes[index] as R | KritaError;
        if (!(outcome instanceof KritaError)) return write.decide(outcome);
        if (ruleOf(outcome).outcome === 'never_applied') {
          return write.decide((cancels !== true && outcome instanceof RequestError && cancels?.get(write)) || outcome);
        }
        if (write.outcome === undefined && (wanted === sent.writes || wanted.includes(write)))
          errors.set(write, outcome);
      });
      const retried = [...errors.values()].filter((error) => call.mayRetry(error));
      if (retried.length === 0 || (sent.route.returnsErrors && !sent.isUncertain)) return errors;
      try {
        await call.backOff(retried.find(isShed) ?? retried[0]);
      } catch {
        return errors;
      }
    }
  }

  /** Makes one attempt, and returns its outcome for each write. */
  async #attempt<R extends object>(call: Call, sent: Sent<R>, cancels: boolean): Promise<(R | KritaError)[]> {
    let isSent = false;
    const stamp = () => {
      const headers = sent.stamp(this.#cluster);
      isSent = true;
      return cancels ? { ...headers, 'krita-idempotency-cancel': 'true' } : headers;
    };
    let outcomes: (R | KritaError)[];
    try {
      const { floor } = this.#cluster;
      if (floor.startingWatches.size > 0) await floor.awaitWatches(call, sent.route.keys);
      if (this.#cluster.needsIdentity) await this.#cluster.identify(call);
      outcomes = sent.route.outcomes(
        await this.#cluster.attempt(call, { ...sent.route.request(), expires: true }, stamp),
      );
    } catch (cause) {
      const isOurs = cause instanceof KritaError && !call.isCanceled;
      const error = isOurs ? cause : new Inconclusive(String(cause), { cause });
      outcomes = sent.writes.map(() => error);
    }
    const isAmbiguous = (outcome: R | KritaError, at: number) =>
      outcome instanceof KritaError &&
      (ruleOf(outcome).outcome === 'unknown' || outcome instanceof SessionRejected) &&
      sent.writes[at]?.operation.isWrite;
    if (isSent && outcomes.some(isAmbiguous)) sent.markUncertain();
    call.isUrgent ||= sent.isUncertain;
    // The refusal of a lease is not recorded, so it does not keep an earlier attempt from being granted.
    const isRefusal = sent.isUncertain && (outcomes[0] as { acquired?: boolean }).acquired === false;
    if (isRefusal) return [new FailedError('an earlier attempt has no response')];
    // The shard cannot read its record, which no retry changes.
    return outcomes.map((it) => (it instanceof SessionRejected ? new FailedError(it.message) : it));
  }
}

type Errors<R> = Map<Write<R>, KritaError>;

/** @internal The error of an operation that a canceled call has not applied. */
export function canceled(cause: unknown): NotApplied {
  return new NotApplied('the call was canceled before this operation was applied', { code: 'CANCELED', cause });
}

function only<R>([outcome]: (R | KritaError)[]): R {
  if (outcome instanceof KritaError) throw outcome;
  return outcome as R;
}

/** A cluster whose hash tags are off rejects the scope `key` for such a key. */
function mayHaveTag(key: Data): boolean {
  return bytesOf(key).includes(BRACE);
}

function randomKey(): string {
  return crypto.getRandomValues(new BigUint64Array(2)).join('-');
}
