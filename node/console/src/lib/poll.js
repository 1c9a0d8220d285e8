// Repeats a request, and tracks how old its result is. A hidden tab sends nothing.

import { expected, isTransient } from './errors.js';

/** How late a response may be before the previous one counts as stale. */
const GRACE_MS = 1250;

const RETRY_MS = 2000;

/** The interval of data that is loaded once. Transient errors are still retried. */
export const ONCE = Infinity;

/** @template T */
export class Poll {
  /** The latest result. It is kept when a later request fails. @type {T | undefined} */
  data;
  /** Why the latest request failed. @type {Error | null} */
  error = null;

  #load;
  #intervalMs;
  #signal;
  // The wall clock, because the monotonic one stops while the computer sleeps.
  #receivedAt = Date.now();
  #startedAt = 0;
  #loading = false;
  #repeat = false;
  #changes = new EventTarget();

  /**
   * Starts at once, and stops when `signal` aborts.
   * @param {AbortSignal} signal
   * @param {number} intervalMs
   * @param {(signal: AbortSignal) => Promise<T>} load
   */
  constructor(signal, intervalMs, load) {
    this.#signal = signal;
    this.#intervalMs = intervalMs;
    this.#load = load;
    const timer = setInterval(() => this.#tick(), 250);
    signal.addEventListener('abort', () => clearInterval(timer));
    document.addEventListener('visibilitychange', () => this.#tick(), { signal });
    void this.refresh();
  }

  /** The time since `data` arrived. */
  get ageMs() {
    return Date.now() - this.#receivedAt;
  }

  /** Whether `data` must not be presented as current. */
  get isStale() {
    return this.error !== null || this.ageMs > this.#intervalMs + GRACE_MS;
  }

  /** Whether the latest request failed or is overdue. Data is also stale just because its tab was hidden. */
  get isFailing() {
    return this.error !== null || (this.#loading && Date.now() - this.#startedAt > GRACE_MS);
  }

  /**
   * Calls `listener` now, after each request, and regularly while the data is stale and its age is on display.
   * @param {AbortSignal} signal @param {() => void} listener
   */
  subscribe(signal, listener) {
    this.#changes.addEventListener('change', listener, { signal });
    listener();
  }

  /** Loads the data now, for example after an action changed it. */
  async refresh() {
    // A request that is already under way may have missed the change.
    this.#repeat = this.#loading;
    if (this.#loading) return;
    this.#loading = true;
    this.#startedAt = Date.now();
    try {
      this.data = await this.#load(this.#signal);
      this.error = null;
      this.#receivedAt = Date.now();
    } catch (error) {
      this.error = expected(error);
    } finally {
      this.#loading = false;
    }
    if (this.#signal.aborted) return;
    this.#changes.dispatchEvent(new Event('change'));
    if (this.#repeat) await this.refresh();
  }

  #tick() {
    if (document.hidden) return;
    const intervalMs = isTransient(this.error) ? Math.min(this.#intervalMs, RETRY_MS) : this.#intervalMs;
    // The absolute value keeps the poll running when the clock is set back.
    if (!this.#loading && Math.abs(Date.now() - this.#startedAt) >= intervalMs - 50) void this.refresh();
    if (this.isStale) this.#changes.dispatchEvent(new Event('change'));
  }
}
