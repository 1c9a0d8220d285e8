// Measures a worker's `wait` across all its queues, because a job of one queue can send a job to another.
//
// Each start or end of a job begins a new epoch. The worker is idle once every queue has had an empty poll that began
// and ended within one epoch without jobs. Such a queue polls no more in that epoch, so no poll stays open.

import { onAbort } from './call.js';
import { clock } from './clock.js';

/** While jobs are running, an empty poll is repeated after at most this long. */
const POLL_PAUSE_MS = 250;

/** @internal */
export interface Epoch {
  readonly jobs: number;
  readonly startMs: number;
  idleQueues: number;
}

/** @internal */
export class Activity {
  #epoch: Epoch = { jobs: 0, startMs: clock.now(), idleQueues: 0 };
  readonly #waiters = new Set<() => void>();

  constructor(readonly queues: number) {}

  get epoch(): Epoch {
    return this.#epoch;
  }

  get isIdle(): boolean {
    return this.#epoch.idleQueues === this.queues;
  }

  /** For how long the worker has had no job. */
  get idleMs(): number {
    return this.#epoch.jobs > 0 ? 0 : clock.now() - this.#epoch.startMs;
  }

  countJobs(change: number): void {
    this.#epoch = { jobs: this.#epoch.jobs + change, startMs: clock.now(), idleQueues: 0 };
    for (const wake of this.#waiters) wake();
  }

  /** Whether the worker has had no job since a poll began in this epoch. */
  isConclusive(epoch: Epoch): boolean {
    return epoch === this.#epoch && epoch.jobs === 0;
  }

  /** Records an empty poll that began in `epoch`. Waits until another is useful, the worker is idle, or an abort. */
  async afterEmptyPoll(epoch: Epoch, signal: AbortSignal): Promise<void> {
    if (epoch !== this.#epoch || signal.aborted) return;
    if (epoch.jobs === 0) epoch.idleQueues++;
    if (this.isIdle) return this.#waiters.forEach((wake) => wake());
    await new Promise<void>((resolve) => {
      const wake = () => {
        this.#waiters.delete(wake);
        clock.clearTimeout(timer);
        remove();
        resolve();
      };
      const timer = epoch.jobs > 0 ? clock.setTimeout(wake, POLL_PAUSE_MS) : undefined;
      const remove = onAbort(signal, wake);
      this.#waiters.add(wake);
    });
  }
}
