// Tracks the asynchronous calls of a transaction's function, so that a missing `await` cannot commit part of its work.
//
// A correct function can return while reads are in flight, for example after the first failure in `Promise.all`. So the
// attempt then drains: reads may finish and lead to further reads, and the commit validates them all. The attempt is
// refused only if something tries to write, or if such a read fails.

import { clock } from './clock.js';

/** A result takes up to three microtasks to pass through each async function between the client and a helper. */
const HELPER_MICROTASKS = 32;

/** A promise that records whether it has been awaited. For a subclass, `await` also calls `then`. */
class Observed<T> extends Promise<T> {
  static override readonly [Symbol.species] = Promise;
  isAwaited = false;

  override then<A = T, B = never>(
    onValue?: ((value: T) => A | PromiseLike<A>) | null,
    onError?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.isAwaited = true;
    return super.then(onValue, onError);
  }

  /** Reports the outcome without counting as an `await`. */
  listen(onValue: () => void, onError: (reason: unknown) => void): void {
    super.then(onValue, onError);
  }
}

/** @internal */
export class PendingCalls {
  #started = 0;
  #unfinished = 0;
  #onIdle: (() => void) | undefined;
  readonly #failures = new Map<Observed<unknown>, unknown>();

  track<T>(start: () => Promise<T>): Promise<T> {
    const call = new Observed<T>((resolve, reject) => void start().then(resolve, reject));
    this.#started++;
    this.#unfinished++;
    call.listen(
      () => this.#finish(),
      (error) => {
        this.#finish();
        this.#failures.set(call, error);
      },
    );
    return call;
  }

  /** Waits until the calls have finished, and their helpers have had a turn without making another. */
  async drain(): Promise<void> {
    let started;
    do {
      started = this.#started;
      if (this.#unfinished > 0) {
        await new Promise<void>((resolve) => (this.#onIdle = resolve));
        await new Promise<void>((resolve) => clock.setTimeout(resolve, 0));
      }
      // A helper may be between two calls. A timer would wait for it too, but delay each commit.
      for (let turn = 0; turn < HELPER_MICROTASKS; turn++) await Promise.resolve();
    } while (started !== this.#started);
  }

  /** Throws if a call is unfinished, or has failed unnoticed. */
  check(): void {
    for (const [call, error] of this.#failures) if (!call.isAwaited) throw error;
    if (this.#unfinished > 0) throw missingAwait();
  }

  #finish(): void {
    if (--this.#unfinished === 0) this.#onIdle?.();
  }
}

/** @internal */
export function missingAwait(): TypeError {
  return new TypeError(
    'the function passed to transact() returned before its calls had finished, so nothing was written: ' +
      'await every read, patch, touch and persist, and every helper that uses the transaction',
  );
}
