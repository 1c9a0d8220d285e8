// Tracks the asynchronous calls of a transaction's function, so that a missing `await` cannot commit part of its work.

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
  #unfinished = 0;
  readonly #failures = new Map<Observed<unknown>, unknown>();

  track<T>(start: () => Promise<T>): Promise<T> {
    const call = new Observed<T>((resolve, reject) => void start().then(resolve, reject));
    this.#unfinished++;
    call.listen(
      () => this.#unfinished--,
      (error) => {
        this.#unfinished--;
        this.#failures.set(call, error);
      },
    );
    return call;
  }

  /** Throws if a call is unfinished, or has failed unnoticed. */
  check(): void {
    for (const [call, error] of this.#failures) if (!call.isAwaited) throw error;
    if (this.#unfinished > 0) throw missingAwait();
  }
}

/** @internal */
export function missingAwait(): TypeError {
  return new TypeError(
    'the function passed to transact() returned before its calls had finished, so nothing was written: ' +
      'await every read, patch, touch and persist, and every helper that uses the transaction',
  );
}
