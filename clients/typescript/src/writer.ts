// Exactly-once writes. All attempts of a write have one request ID, so the cluster applies at most one of them.
//
// An attempt that was sent but has no definite response makes the write *uncertain*. From then on, only the shard's
// record of the ID can decide it: a success, a recorded failure, or the answer to a settle request. Any other error
// covers only its own attempt, and the caller gets OutcomeUnknown.

import { type Call, isShed, isTransient } from './call.js';
import type { Cluster, Reply, Request } from './cluster.js';
import { type Data, inUrl, textOf } from './data.js';
import {
  Inconclusive,
  KritaError,
  NotApplied,
  OutcomeUnknown,
  RequestError,
  SessionRejected,
  errorOf,
  ruleOf,
} from './errors.js';
import { type Encoded, batchBody, encodeGet } from './operations.js';
import { type RequestId, Sessions } from './sessions.js';
import type { Wire } from './transport.js';

/** @internal An operation on its way to the cluster. */
export class Write<R> {
  /** An attempt under the ID of `sent` may have been applied, or may still be. */
  isUncertain = false;
  sent: Sent | undefined;
  /** The key's slice, once a response has named it. */
  slice: number | undefined;

  constructor(
    readonly operation: Encoded,
    readonly finish: (outcome: R | KritaError) => void,
  ) {}
}

/** The writes that share a request ID. */
interface Sent {
  id: RequestId;
  atomic: boolean;
  anchorKey: Data | undefined;
  writes: Pick<Write<unknown>, 'operation' | 'slice'>[];
}

/** How to send some writes. */
interface Route<R> {
  atomic: boolean;
  anchorKey?: Data | undefined;
  /** Finish a write at its first definite error, instead of retrying it. */
  returnsErrors?: boolean;
  request(writes: Write<R>[]): Request;
  outcomes(reply: Reply, writes: Write<R>[]): (R | KritaError)[];
}

/** @internal */
export class Writer {
  readonly #cluster: Cluster;
  readonly #sessions = new Sessions();
  readonly #unresolved = new WeakMap<OutcomeUnknown, Pick<Write<unknown>, 'operation' | 'slice' | 'sent'>>();

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
  }

  /** Sends a request that succeeds or fails as a whole. `key` is one of the keys that it writes. */
  async send<R extends object>(call: Call, request: Request, key: Data, atomic = false): Promise<R> {
    const route = {
      atomic,
      anchorKey: request.anchorKey,
      request: () => request,
      outcomes: (reply: Reply) => [reply.json<R>()],
    };
    return only(await this.#collect(call, [{ key, isWrite: true, json: '' }], route));
  }

  /** Sends one operation as a batch. */
  async one(call: Call, operation: Encoded): Promise<Wire['Result']> {
    return only(await this.batch(call, [operation]));
  }

  /** Sends a plain batch, and returns a result or an error for each operation. */
  batch(call: Call, operations: Encoded[]): Promise<(Wire['Result'] | KritaError)[]> {
    return this.#collect(call, operations, this.#batchRoute());
  }

  /** Sends the writes of independent callers as one batch. A caller that gets a NotApplied continues alone. */
  shared(call: Call, writes: Write<Wire['Result']>[], attemptMs: number): Promise<void> {
    // An uncertain write cannot continue alone, so its later attempts must outlast a slow link or a slow commit.
    const limits = () => ({ attemptMs: attemptMs * 2 ** Math.min(call.failures, 3), unqueued: true });
    return this.#deliver(call, writes, { ...this.#batchRoute(limits), returnsErrors: true });
  }

  /** Returns the error for a write that has been sent and whose caller can wait no longer. */
  unknown<R>(write: Write<R>, cause: unknown): OutcomeUnknown {
    const reason = cause instanceof Error ? cause.message : String(cause);
    const error = new OutcomeUnknown(`the write may have been applied: ${reason}`, {
      action: 'call resolve() of the client to find out',
      key: textOf(write.operation.key),
      cause,
    });
    write.sent?.id.keep();
    this.#unresolved.set(error, write);
    return error;
  }

  /** Finds out whether a write was applied. If it was not, it never will be. */
  async resolve(call: Call, error: OutcomeUnknown): Promise<Wire['Settled']> {
    const write = this.#unresolved.get(error);
    if (!write) throw new RequestError('resolve takes an OutcomeUnknown that this client has thrown');
    try {
      return await this.#settle(call, write);
    } catch (cause) {
      const again = new OutcomeUnknown(`cannot resolve the write: ${String(cause)}`, { key: error.key, cause });
      this.#unresolved.set(again, write);
      throw again;
    }
  }

  #batchRoute(limits?: () => Partial<Request>): Route<Wire['Result']> {
    return {
      atomic: false,
      request: (writes) => {
        const json = batchBody(writes.map((write) => write.operation));
        return { method: 'POST', path: '/v1/batch', json, routingKey: writes[0]?.operation.key, ...limits?.() };
      },
      outcomes: (reply, writes) => {
        const { results } = reply.json<Wire['BatchResults']>();
        return writes.map((write, index) => {
          const result = results[index];
          if (!result) return new Inconclusive('the response has too few results');
          write.slice = result.shard;
          if (!('error' in result)) return result;
          const error = errorOf(result.error, textOf(writes[result.error.operation ?? index]?.operation.key ?? ''));
          this.#cluster.blame(reply.node, error);
          return error;
        });
      },
    };
  }

  async #collect<R>(call: Call, operations: Encoded[], route: Route<R>): Promise<(R | KritaError)[]> {
    const outcomes = new Array<R | KritaError>(operations.length);
    const writes = operations.map((operation, at) => new Write<R>(operation, (outcome) => (outcomes[at] = outcome)));
    await this.#deliver(call, writes, route);
    if (outcomes.every((outcome) => outcome instanceof NotApplied)) call.throwIfCanceled();
    return outcomes;
  }

  /** Finishes every write. A slice's writes succeed or fail together, so each retry has all of them or none. */
  async #deliver<R>(call: Call, writes: Write<R>[], route: Route<R>): Promise<void> {
    let sent: Sent | undefined;
    let pending = writes;
    const stamp = () => {
      const { atomic, anchorKey } = route;
      sent ??= { id: this.#sessions.begin(this.#cluster.logTimeMs, this.#cluster.id), atomic, anchorKey, writes };
      for (const write of pending) write.sent = sent;
      return sent.id.headers(atomic, anchorKey !== undefined);
    };
    while (pending.length > 0) {
      const failed = await this.#attempt(call, pending, route, stamp);
      // The first list keeps its ID. The second is certainly not applied, and its session is of no further use.
      const [again, renewed]: [Write<R>[], Write<R>[]] = [[], []];
      for (const [write, error] of failed) {
        const isRejected = error instanceof SessionRejected;
        if (isRejected) {
          this.#cluster.logTimeMs = error.logTimeMs;
          write.sent?.id.retireSession();
        }
        if (write.isUncertain && (isRejected || !isTransient(error))) await this.#tryToSettle(call, write);
        const isFinal = !call.mayRetry(error);
        if (write.isUncertain && (isRejected || isFinal)) write.finish(this.unknown(write, error));
        else if (!write.isUncertain && (route.returnsErrors || isFinal)) write.finish(error);
        else (isRejected ? renewed : again).push(write);
      }
      pending = again;
      const [first] = [...again, ...renewed];
      if (!first) break;
      try {
        await call.backOff([...failed.values()].find(isShed) ?? failed.get(first));
      } catch (cause) {
        for (const write of [...again, ...renewed]) {
          const error = call.isCanceled ? canceled(cause) : (failed.get(write) as KritaError);
          write.finish(write.isUncertain ? this.unknown(write, call.isCanceled ? cause : error) : error);
        }
        break;
      }
      if (renewed.length > 0) {
        await this.#cluster.refreshId(call);
        await this.#deliver(call, renewed, route);
      }
    }
    sent?.id.end();
  }

  /** Makes one attempt, and finishes the writes that it decides. Returns the others with their errors. */
  async #attempt<R>(call: Call, writes: Write<R>[], route: Route<R>, stamp: () => Record<string, string>) {
    let isSent = false;
    let outcomes: (R | KritaError)[];
    try {
      const reply = await this.#cluster.attempt(call, route.request(writes), () => ((isSent = true), stamp()));
      outcomes = route.outcomes(reply, writes);
    } catch (cause) {
      const isOurs = cause instanceof KritaError && !call.isCanceled;
      const error = isOurs ? cause : new Inconclusive(String(cause), { cause });
      outcomes = writes.map(() => error);
    }
    const failed = new Map<Write<R>, KritaError>();
    writes.forEach((write, index) => {
      const outcome = outcomes[index] as R | KritaError;
      // The refusal of a lease is not recorded, so it does not keep an earlier attempt from being granted.
      const isRefusal = write.isUncertain && (outcome as { acquired?: boolean }).acquired === false;
      if (isRefusal) return write.finish(this.unknown(write, 'an earlier attempt has no response'));
      if (!(outcome instanceof KritaError) || ruleOf(outcome).outcome === 'never_applied') return write.finish(outcome);
      const isAmbiguous = ruleOf(outcome).outcome !== 'attempt_not_applied';
      write.isUncertain ||= isSent && isAmbiguous && write.operation.isWrite;
      call.isUrgent ||= write.isUncertain;
      failed.set(write, outcome);
    });
    return failed;
  }

  async #tryToSettle<R>(call: Call, write: Write<R>): Promise<void> {
    const settled = await this.#settle(call, write).catch(() => undefined);
    if (settled?.applied === false) write.isUncertain = false;
  }

  async #settle(call: Call, write: Pick<Write<unknown>, 'operation' | 'slice' | 'sent'>): Promise<Wire['Settled']> {
    if (!write.sent) return { applied: false, version: null };
    call.isUrgent = true;
    const { id, atomic, anchorKey } = write.sent;
    const key = inUrl(await this.#anchor(call, write, write.sent));
    const query = { key, key_encoding: 'base64url', atomic, anchor_key: anchorKey && inUrl(anchorKey) };
    const headers = id.headers(atomic, anchorKey !== undefined);
    const request: Request = { method: 'POST', path: '/v1/settle', query, headers };
    for (;;) {
      try {
        return (await this.#cluster.attempt(call, request)).json();
      } catch (error) {
        if (error instanceof SessionRejected) throw error;
        await call.backOff(error);
      }
    }
  }

  /**
   * Returns the first key that the batch writes in the slice of `write`. That key's shard records the outcome, and a
   * shard boundary can divide a slice.
   */
  async #anchor(call: Call, write: Pick<Write<unknown>, 'operation' | 'slice'>, sent: Sent): Promise<Data> {
    const writes = sent.writes.filter(({ operation }) => operation.isWrite);
    if (writes[0] !== write && write.slice === undefined) {
      // Every result of a batch names its slice, even an error.
      const json = batchBody(writes.map(({ operation }) => encodeGet(operation.key)));
      const reply = await this.#cluster.send(call, {
        method: 'POST',
        path: '/v1/batch',
        query: { consistency: 'any' },
        json,
      });
      const { results } = reply.json<Wire['BatchResults']>();
      writes.forEach((other, index) => (other.slice = results[index]?.shard));
    }
    return (writes.find((other) => other.slice === write.slice) ?? write).operation.key;
  }
}

/** @internal The error of an operation that a canceled call has not applied. */
export function canceled(cause: unknown): NotApplied {
  return new NotApplied('the call was canceled before this operation was applied', { code: 'CANCELED', cause });
}

function only<R>([outcome]: (R | KritaError)[]): R {
  if (outcome instanceof KritaError) throw outcome;
  return outcome as R;
}
