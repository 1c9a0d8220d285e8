// Sends concurrent gets, and concurrent puts without conditions, as batches, because an HTTP request costs far more
// than an operation.
//
// A failure in the batch is never a caller's outcome. A violation of a unique index, a missing permission or an
// unavailable shard can fail other operations too, so each caller repeats its own alone, and gets its own result.
// Each caller also keeps its own signal and deadline. Only after overload does it join another batch, which costs the
// node less.

import { Call, isShed } from './call.js';
import { clock } from './clock.js';
import type { Cluster } from './cluster.js';
import { identity } from './data.js';
import { DeadlineExceeded, KritaError, OutcomeUnknown, RequestError, errorOf, ruleOf } from './errors.js';
import { type Encoded, batchBody } from './operations.js';
import { loadOf } from './throttle.js';
import type { Wire } from './transport.js';
import { Write, type Writer } from './writer.js';

const OPERATIONS_MAX = 256;
const BATCH_CHARACTERS_MAX = 128 * 1024;

/** @internal A larger value is sent alone. */
export const SHARED_VALUE_BYTES_MAX = 8 * 1024;

/** The longest that a slow shard delays the operations of other shards. */
const ATTEMPT_MS = 500;

/** A call with less time left does not share, because that delay could make it fail. */
const REMAINING_MS_MIN = 3000;

/** Further operations accumulate while this many batches are in flight, not counting those older than STALLED_MS. */
const BATCHES_AT_ONCE = 4;
const STALLED_MS = 50;

/** `undefined` tells the caller to continue alone. */
type Outcome = Wire['Result'] | KritaError | undefined;

class Member extends Write<Wire['Result']> {
  /** Called when the caller has its outcome or stops waiting, if its batch has started. */
  onLeave: (() => void) | undefined;

  constructor(
    operation: Encoded,
    /** It has waited for its permit. Alone, it would have to wait again. */
    readonly hasWaited: boolean,
    override readonly finish: (outcome: Outcome) => void,
  ) {
    super(operation, finish);
  }
}

/** @internal The queue of either gets or puts. */
export class Coalescer {
  readonly #cluster: Cluster;
  readonly #writer: Writer;
  readonly #queue = new Set<Member>();
  #inFlight = 0;
  #isScheduled = false;

  constructor(cluster: Cluster, writer: Writer) {
    this.#cluster = cluster;
    this.#writer = writer;
  }

  /** Returns the operation's result, or `undefined` if it was not applied and the caller must send it alone. */
  async submit(call: Call, operation: Encoded): Promise<Wire['Result'] | undefined> {
    // A request belongs to one trace.
    if (call.trace) return undefined;
    await this.#cluster.ready(call);
    if (call.remainingMs < REMAINING_MS_MIN) return undefined;
    for (;;) {
      const lane = operation.isWrite ? 'puts' : 'gets';
      const entered = this.#cluster.throttle.enter(call, lane, lane, this.#cluster.leaderOf(operation.key));
      const hasWaited = entered instanceof Promise;
      const permit = hasWaited ? await entered : entered;
      let outcome: Outcome;
      try {
        outcome = await this.#join(call, operation, hasWaited);
      } finally {
        permit(outcome === undefined || outcome instanceof KritaError ? loadOf(outcome) : 'served');
      }
      if (outcome instanceof OutcomeUnknown) throw outcome;
      // Another caller's `resolve` has canceled the whole batch.
      if (outcome instanceof RequestError && ruleOf(outcome).outcome === 'never_applied') continue;
      if (!isShed(outcome)) return outcome instanceof KritaError ? undefined : outcome;
      await call.backOff(outcome);
    }
  }

  async #join(call: Call, operation: Encoded, hasWaited: boolean): Promise<Outcome> {
    let member!: Member;
    const finished = new Promise<Outcome>((resolve) => (member = new Member(operation, hasWaited, resolve)));
    this.#queue.add(member);
    this.#schedule();
    let outcome: Outcome;
    try {
      outcome = await call.race(finished, { ms: call.remainingMs, expired });
    } catch (cause) {
      this.#queue.delete(member);
      const error = member.sent ? this.#writer.unknown(member, cause) : cause;
      member.onLeave?.();
      throw error;
    }
    member.onLeave?.();
    return outcome;
  }

  #schedule(): void {
    if (this.#isScheduled || this.#queue.size === 0 || this.#inFlight >= BATCHES_AT_ONCE) return;
    this.#isScheduled = true;
    this.#cluster.transport.defer(() => {
      this.#isScheduled = false;
      while (this.#queue.size > 0 && this.#inFlight < BATCHES_AT_ONCE) {
        const members = this.#take();
        if (members.length === 1 && !members[0]?.hasWaited) members[0]?.finish(undefined);
        else void this.#send(members);
      }
    });
  }

  #take(): Member[] {
    const members = new Map<string, Member>();
    let characters = 0;
    for (const member of this.#queue) {
      if (members.size === OPERATIONS_MAX || characters > BATCH_CHARACTERS_MAX) break;
      this.#queue.delete(member);
      const key = identity(member.operation.key);
      // A batch cannot contain a key twice, and a write that waits for a watch must not delay the others.
      if (members.has(key) || this.#cluster.floor.watchesOf([member.operation.key]).length > 0)
        member.finish(undefined);
      else members.set(key, member);
      characters += member.operation.json.length;
    }
    return [...members.values()];
  }

  /** Sends a batch until every member has its outcome or has left. */
  async #send(members: Member[]): Promise<void> {
    const abandoned = new AbortController();
    let waiting = members.length;
    const onLeave = () => {
      if (--waiting === 0) abandoned.abort('every caller has left');
    };
    for (const member of members) member.onLeave = onLeave;
    let isCounted = true;
    const uncount = () => {
      if (isCounted) this.#inFlight--;
      isCounted = false;
      this.#schedule();
    };
    this.#inFlight++;
    const timer = clock.setTimeout(uncount, STALLED_MS);
    const call = new Call(Infinity, [abandoned.signal]);
    await (members[0]?.operation.isWrite ? this.#writer.shared(call, members, ATTEMPT_MS) : this.#read(call, members));
    clock.clearTimeout(timer);
    uncount();
  }

  async #read(call: Call, members: Member[]): Promise<void> {
    const json = batchBody(members.map((member) => member.operation));
    // The gets are unrelated, so they need no common point in time.
    const query = { consistency: 'per_key' };
    const results = await this.#cluster
      .attempt(call, { method: 'POST', path: '/v1/batch', query, json, attemptMs: ATTEMPT_MS, unqueued: true })
      .then((reply) => reply.json<Wire['BatchResults']>().results)
      .catch((error: unknown) => (error instanceof KritaError ? error : undefined));
    members.forEach((member, index) => {
      if (results instanceof KritaError) return member.finish(results);
      const result = results?.[index];
      if (result && 'error' in result) member.finish(errorOf(result.error));
      else member.finish(result && 'found' in result ? result : undefined);
    });
  }
}

function expired(): DeadlineExceeded {
  return new DeadlineExceeded('no response within the timeout');
}
