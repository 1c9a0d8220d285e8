// One call of the API: its deadline, its cancellation, and the backoff between its attempts.

import { type Timer, clock } from './clock.js';
import { KritaError, ruleOf } from './errors.js';
import type { TraceHeaders } from './tracing.js';

/** The options of every call. */
export interface CallOptions {
  /** The time limit in seconds, including retries. Default: the client's `timeout`. */
  timeout?: number | undefined;
  /** Cancels the call, which rejects with the signal's reason. A write in flight rejects with `OutcomeUnknown`. */
  signal?: AbortSignal | undefined;
}

const BACKOFF_MS_MIN = 20;
const BACKOFF_MS_MAX = 500;

/** The most jitter that is added to the delay that an overloaded node suggests. */
const JITTER_MS_MAX = 2000;

/** The time that a delayed call reserves for its last attempt. A shorter one would often have an unknown outcome. */
const LAST_ATTEMPT_MS = 1000;

/** `setTimeout` fires at once if its delay is greater. */
const TIMER_MS_MAX = 2 ** 31 - 1;

/** A timer that is this late shows that the process was paused. The response may then be waiting to be read. */
const PAUSE_MS = 100;

type Listener = (reason: unknown) => void;

/** Many calls share one signal, and Node.js warns about more than ten listeners, so each signal gets only one. */
const listeners = new WeakMap<AbortSignal, Set<Listener>>();

/** @internal Calls `listener` when `signal` aborts later. Returns the function that removes it. */
export function onAbort(signal: AbortSignal, listener: Listener): () => void {
  const set = listeners.get(signal) ?? new Set();
  if (!listeners.has(signal)) {
    listeners.set(signal, set);
    signal.addEventListener('abort', () => set.forEach((notify) => notify(signal.reason)), { once: true });
  }
  set.add(listener);
  return () => set.delete(listener);
}

/** @internal Whether another attempt may succeed soon. A full disk is reported at once. */
export function isTransient(error: unknown): error is KritaError {
  return error instanceof KritaError && ruleOf(error).retry;
}

/** @internal Whether a node has rejected an attempt for lack of capacity. */
export function isShed(error: unknown): boolean {
  return error instanceof KritaError && error.code === 'OVERLOADED' && ruleOf(error).cause !== 'conflict';
}

/** @internal */
export class Call {
  readonly #deadline: number;
  #failures = 0;
  /** Set for a call that waits for an event, which also waits for a lost shard. */
  isPatient = false;
  /** Set for a call that resolves a write, or continues work that holds a lease or a job. It is never deferred. */
  isUrgent = false;
  /** The error of the last attempt, if overload has caused it. The next attempt is then deferred. */
  overload: KritaError | undefined;
  /** The call has waited in the client until too little time was left. */
  isExhausted = false;

  /** `timeoutMs` may be infinite. Any of `signals` cancels the call. `trace` is set if it is traced. */
  constructor(
    readonly timeoutMs: number,
    readonly signals: readonly AbortSignal[],
    readonly trace?: TraceHeaders,
  ) {
    this.#deadline = clock.now() + timeoutMs;
  }

  get remainingMs(): number {
    return Math.max(0, this.#deadline - clock.now());
  }

  /** How much longer overload may delay the next attempt. */
  get spareMs(): number {
    return Math.max(0, this.remainingMs - (this.isUrgent ? 0 : Math.min(LAST_ATTEMPT_MS, this.timeoutMs / 2)));
  }

  /** Returns a call with the same limits and a deadline of its own, for one of many requests. */
  renewed(): Call {
    return new Call(this.timeoutMs, this.signals, this.trace);
  }

  /** The attempts that have failed so far. */
  get failures(): number {
    return this.#failures;
  }

  get isCanceled(): boolean {
    return this.signals.some((signal) => signal.aborted);
  }

  throwIfCanceled(): void {
    for (const signal of this.signals) signal.throwIfAborted();
  }

  /** Waits for `promise`. Rejects if the call is canceled, or with `expired()` after `limit.ms`. */
  race<T>(promise: Promise<T>, limit?: { ms: number; expired: () => unknown }): Promise<T> {
    return new Promise<T>((resolve, reject) => {
      const end =
        <V>(settle: (value: V) => void) =>
        (value: V) => {
          clock.clearTimeout(timer);
          for (const remove of removals) remove();
          settle(value);
        };
      const fail = end(reject);
      let timer: Timer | undefined;
      if (limit && limit.ms <= TIMER_MS_MAX) {
        const [dueAt, expire] = [clock.now() + limit.ms, () => fail(limit.expired())];
        const due = () => (clock.now() - dueAt > PAUSE_MS ? (timer = clock.setTimeout(expire, PAUSE_MS)) : expire());
        timer = clock.setTimeout(due, limit.ms);
      }
      const removals = this.signals.map((signal) => onAbort(signal, fail));
      promise.then(end(resolve), fail);
      const aborted = this.signals.find((signal) => signal.aborted);
      if (aborted) fail(aborted.reason);
    });
  }

  async sleep(ms: number): Promise<void> {
    let timer: Timer | undefined;
    try {
      await this.race(new Promise<void>((resolve) => (timer = clock.setTimeout(resolve, Math.min(ms, TIMER_MS_MAX)))));
    } finally {
      clock.clearTimeout(timer);
    }
  }

  /** Whether this call should try again after an error. */
  mayRetry(error: unknown): boolean {
    if (!isTransient(error) || (this.isExhausted && !this.isUrgent)) return false;
    return ruleOf(error).cause !== 'lost_shard' || this.isPatient || this.timeoutMs === Infinity;
  }

  /** Waits before the next attempt. Throws `error` if it is permanent, or likely to outlast the call. */
  async backOff(error: unknown): Promise<void> {
    if (!(error instanceof KritaError) || !this.mayRetry(error)) throw error;
    if (isShed(error)) {
      const advisedMs = (error.retryAfter ?? 0) * 1000;
      if (advisedMs >= this.spareMs) throw error;
      const grownMs = advisedMs * 2 ** (this.isUrgent ? 0 : this.#failures);
      this.#failures++;
      this.overload = error;
      return this.sleep(
        advisedMs + Math.random() * Math.min(JITTER_MS_MAX, grownMs / 2, (this.spareMs - advisedMs) / 2),
      );
    }
    const ceilingMs = Math.min(BACKOFF_MS_MAX, BACKOFF_MS_MIN * 2 ** this.#failures++);
    const delayMs = Math.max((error.retryAfter ?? 0) * 1000, ceilingMs * (0.5 + Math.random() / 2));
    if (delayMs + BACKOFF_MS_MIN > this.remainingMs) throw error;
    await this.sleep(delayMs);
  }
}
