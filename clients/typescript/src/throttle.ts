// Decides when each attempt of a client is sent, so that the client does not amplify overload.
//
// An attempt needs a slot in its lane, of which rejections leave fewer. A call that a node has rejected for overload,
// or that has waited too long for a slot, is *deferred*. It no longer delays new calls, and its next attempt costs one
// retry from the client's budget. The rules are those of throttle.rs in the Rust client.

import { type Call, isShed } from './call.js';
import { clock } from './clock.js';
import { DeadlineExceeded, KritaError, UnavailableError } from './errors.js';

/** The most slots of a lane. Those of `gets` and `puts` count operations in shared batches, the others connections. */
const SLOTS = { urgent: 128, ordinary: 128, locking: 512, gets: 4096, puts: 4096 };

/** A call that has waited this long for a slot is deferred. */
const QUEUEING_MS_MAX = 250;

/** How often waiting calls are examined if no attempt ends. */
const TICK_MS = 50;

/** An attempt is slow if it takes this much more than twice the lowest latency of its kind. */
const SLOW_MARGIN_MS = 20;

const LIMIT_MIN = 4;
const SERVED_PER_REJECTION = 8;
const OVERLOAD_LASTS_MS = 2000;

const RETRIES_MAX = 64;
const EARNED = { perNewCall: 0.2, perFastRetry: 1.25, perSlowRetry: 1.1, perSecond: 2 };
const PENALTY_MAX = 32;
const PENALTY_MS = 250;

/** @internal */
export type LaneName = keyof typeof SLOTS;

/** @internal What an attempt has shown about its node's load. It is unknown after a fault or a cancellation. */
export type Load = 'served' | 'overloaded' | 'unknown';

/** @internal Ends an attempt and frees its slot. Call it exactly once. */
export type Permit = (load: Load) => void;

interface Waiter {
  queuedAt: number;
  grant(isDeferred: boolean): void;
}

interface Lane {
  name: LaneName;
  inFlight: number;
  limit: Limit;
  fresh: Set<Waiter>;
  deferred: Set<Waiter>;
}

/** @internal The adaptive limit on a lane's attempts in flight; see docs/internals/client_rules.md. */
export class Limit {
  #attempts = Infinity;
  #rejectedAt = -Infinity;

  at(now: number): number {
    return now - this.#rejectedAt < OVERLOAD_LASTS_MS ? this.#attempts : Infinity;
  }

  /** Records the end of an attempt, which `inFlight` still counts. */
  adapt(load: Load, inFlight: number, now: number): void {
    if (load === 'served') this.#attempts += 1 / SERVED_PER_REJECTION;
    if (load !== 'overloaded') return;
    this.#attempts = Math.max(LIMIT_MIN, Math.min(this.at(now), inFlight) - 1);
    this.#rejectedAt = now;
  }
}

function hasSlot({ name, inFlight, limit }: Lane): boolean {
  return inFlight < SLOTS[name] && (name === 'urgent' || inFlight + 1 <= limit.at(clock.now()));
}

/**
 * Five served new calls earn one retry, which bounds the extra load during overload. A served retry earns itself back
 * and a little more, so a burst drains at the cluster's capacity. But it earns nothing while new calls are queued, slow
 * or rejected, so a backlog takes only the capacity that they leave.
 */
class Budget {
  #retries = RETRIES_MAX;
  #inFlight = 0;
  /** The number of served retries that will earn nothing. */
  #penalty = 0;
  #penalizedAt = 0;
  #refilledAt = clock.now();

  tryTake(): boolean {
    const now = clock.now();
    this.#earn(((now - this.#refilledAt) / 1000) * EARNED.perSecond);
    this.#refilledAt = now;
    if (this.#retries < 1) return false;
    this.#retries--;
    this.#inFlight++;
    return true;
  }

  penalize(): void {
    this.#penalty = Math.min(PENALTY_MAX, this.#isPenalized() ? this.#penalty + 1 : 1);
    this.#penalizedAt = clock.now();
  }

  newCallEnded(load: Load, isSlow: boolean): void {
    if (load === 'served') this.#earn(EARNED.perNewCall);
    if (isSlow || load === 'overloaded') this.penalize();
  }

  retryEnded(load: Load, isSlow: boolean): void {
    this.#inFlight--;
    if (load !== 'served') return this.#earn(load === 'unknown' ? 1 : 0);
    if (!this.#isPenalized()) return this.#earn(isSlow ? EARNED.perSlowRetry : EARNED.perFastRetry);
    this.#penalty--;
    // One retry at a time continues for as long as it succeeds.
    if (this.#inFlight === 0) this.#earn(1);
  }

  #isPenalized(): boolean {
    return this.#penalty > 0 && clock.now() - this.#penalizedAt < PENALTY_MS;
  }

  #earn(retries: number): void {
    this.#retries = Math.min(RETRIES_MAX, this.#retries + retries);
  }
}

/** @internal */
export class Throttle {
  readonly #budget = new Budget();
  readonly #lanes = new Map<string, Lane>();
  /** The lanes that have a waiter, in round-robin order. */
  readonly #waiting = new Set<Lane>();
  readonly #lowestLatencies = new Map<string, { ms: number; at: number }>();
  #isTicking = false;

  /**
   * Returns a permit, or a promise if the call must wait for one. Attempts of one `kind` have similar latencies. Each
   * `destination` has a lane of its own, so that one that is overloaded delays no other.
   */
  enter(call: Call, name: LaneName, kind: string = name, destination = ''): Permit | Promise<Permit> {
    const key = `${name} ${destination}`;
    let lane = this.#lanes.get(key);
    if (!lane) {
      lane = { name, inFlight: 0, limit: new Limit(), fresh: new Set(), deferred: new Set() };
      this.#lanes.set(key, lane);
    }
    const isDeferred = call.overload !== undefined && name !== 'urgent';
    if (!isDeferred && hasSlot(lane)) return this.#takeSlot(lane, kind, false);
    return this.#wait(call, lane, kind, isDeferred ? lane.deferred : lane.fresh);
  }

  async #wait(call: Call, lane: Lane, kind: string, queue: Set<Waiter>): Promise<Permit> {
    let waiter!: Waiter;
    const granted = new Promise<Permit>((resolve) => {
      waiter = { queuedAt: clock.now(), grant: (isDeferred) => resolve(this.#takeSlot(lane, kind, isDeferred)) };
    });
    queue.add(waiter);
    this.#waiting.add(lane);
    this.#dispatch();
    const expired = () => {
      call.isExhausted = true;
      return call.overload ?? new DeadlineExceeded('the request waited behind other requests until its timeout');
    };
    try {
      return await call.race(granted, { ms: call.spareMs, expired });
    } catch (error) {
      if (!lane.fresh.delete(waiter) && !lane.deferred.delete(waiter)) (await granted)('unknown');
      throw error;
    }
  }

  #takeSlot(lane: Lane, kind: string, isDeferred: boolean): Permit {
    const grantedAt = clock.now();
    lane.inFlight++;
    return (load) => {
      lane.limit.adapt(load, lane.inFlight--, clock.now());
      const isSlow = load === 'served' && this.#isSlow(kind, grantedAt);
      if (isDeferred) {
        if (lane.fresh.size > 0) this.#budget.penalize();
        this.#budget.retryEnded(load, isSlow);
        // A lane keeps the retries that it earns back. Otherwise an overloaded lane would use them up.
        if (load === 'served') this.#grantNext(lane);
      } else this.#budget.newCallEnded(load, isSlow);
      this.#dispatch();
    };
  }

  #isSlow(kind: string, grantedAt: number): boolean {
    const at = clock.now();
    const lowest = this.#lowestLatencies.get(kind);
    // The minimum rises by 1 ms per second, because the leader may have moved further away.
    const ms = Math.min(at - grantedAt, lowest ? lowest.ms + (at - lowest.at) / 1000 : Infinity);
    this.#lowestLatencies.set(kind, { ms, at });
    return at - grantedAt > 2 * ms + SLOW_MARGIN_MS;
  }

  /** Grants slots to the waiting lanes in turn, until none can take another. */
  #dispatch(): void {
    for (const lane of this.#waiting) {
      if (this.#grantNext(lane)) {
        // This moves the lane to the end, where the loop visits it again.
        this.#waiting.delete(lane);
        this.#waiting.add(lane);
      } else if (lane.fresh.size + lane.deferred.size === 0) this.#waiting.delete(lane);
    }
    if (this.#waiting.size === 0 || this.#isTicking) return;
    this.#isTicking = true;
    clock.setTimeout(() => {
      this.#isTicking = false;
      this.#dispatch();
    }, TICK_MS);
  }

  #grantNext(lane: Lane): boolean {
    if (!hasSlot(lane)) return false;
    const staleAt = lane.name === 'urgent' ? -Infinity : clock.now() - QUEUEING_MS_MAX;
    for (const waiter of lane.fresh) {
      if (waiter.queuedAt > staleAt) break;
      lane.fresh.delete(waiter);
      lane.deferred.add(waiter);
    }
    const isDeferred = lane.deferred.size > 0 && this.#budget.tryTake();
    const queue = isDeferred ? lane.deferred : lane.fresh;
    const [next] = queue;
    if (!next) return false;
    queue.delete(next);
    next.grant(isDeferred);
    return true;
  }
}

/** @internal Returns what a failed attempt shows about its node's load. */
export function loadOf(error: unknown): Load {
  if (isShed(error)) return 'overloaded';
  return error instanceof KritaError && !(error instanceof UnavailableError) ? 'served' : 'unknown';
}
