// Tracks the asynchronous calls of a transaction's function, so that a missing `await` cannot commit part of its work.
//
// A correct function can return while reads are in flight: an unused read, or the loser of `Promise.race`. The attempt
// then drains, and the commit validates those reads too. If code still waits for such a read, the attempt is refused:
// that code could write at any later time, and JavaScript does not show when it has ended.

/** A result takes up to three microtasks to pass through each async function between the client and a helper. */
const HELPER_MICROTASKS = 32;

/** Whether a callback was made by the engine to settle a promise. A bound function has a name. */
function isResolver(callback: unknown): boolean {
  return typeof callback === 'function' && callback.name === '' && /\[native code]\s*}\s*$/.test(String(callback));
}

/** One call of `then`. */
interface Subscription {
  onValue: unknown;
  onError: unknown;
  result: Promise<unknown>;
}

/**
 * A promise that records who waits for it. `await` and combinators such as `Promise.race` first read `constructor`. If
 * that is `Promise`, the language requires `await` to bypass `then`, and a combinator to pass its resolvers to `then`.
 */
class Observed<T> extends Promise<T> {
  #constructorReads = 0;
  readonly #subscriptions: Subscription[] = [];
  #outcome: 'onValue' | 'onError' | undefined;

  static {
    Reflect.defineProperty(this.prototype, 'constructor', {
      get(this: object) {
        if (#constructorReads in this) this.#constructorReads++;
        return Promise;
      },
    });
  }

  static of<T>(source: Promise<T>): Observed<T> {
    const observed = new Observed<T>((resolve, reject) => {
      source.then(
        (value) => ((observed.#outcome = 'onValue'), resolve(value)),
        (error: Error) => ((observed.#outcome = 'onError'), reject(error)),
      );
    });
    return observed;
  }

  get isAwaited(): boolean {
    return this.#constructorReads > 0 || this.#subscriptions.length > 0;
  }

  override then<A = T, B = never>(
    onValue?: ((value: T) => A | PromiseLike<A>) | null,
    onError?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    const next = this.listen(onValue, onError);
    // `catch` only passes a value on, so what matters is who waits for its result.
    const result = onValue ? next : Observed.of(next);
    this.#subscriptions.push({ onValue, onError, result });
    return result;
  }

  /** Like `then`, without counting as a waiter. */
  listen<A = T, B = never>(
    onValue?: ((value: T) => A | PromiseLike<A>) | null,
    onError?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    const reads = this.#constructorReads;
    const next = super.then(onValue, onError);
    this.#constructorReads = reads;
    return next;
  }

  /** The callbacks that have been given the outcome. */
  notified(): unknown[] {
    const outcome = this.#outcome;
    if (!outcome) return [];
    return this.#subscriptions.flatMap((it) => [
      it[outcome],
      ...(it.result instanceof Observed ? it.result.notified() : []),
    ]);
  }

  /** Whether a value can resume any code. A combinator cannot once another promise has `notified` its resolver. */
  hasWaiter(notified: Set<unknown>): boolean {
    let combinators = 0;
    for (const { onValue, onError, result } of this.#subscriptions) {
      const callbacks = [onValue, onError];
      if (callbacks.every(isResolver) && callbacks.some((it) => notified.has(it))) combinators++;
      else if (!(result instanceof Observed) || result.hasWaiter(notified)) return true;
    }
    return this.#constructorReads > combinators;
  }
}

/** @internal */
export class PendingCalls {
  readonly #finished: Observed<unknown>[] = [];
  readonly #unfinished = new Set<Observed<unknown>>();
  readonly #failures = new Map<Observed<unknown>, unknown>();
  #isStarting = false;

  /** A call that `start` makes before its first `await` is part of this one, and `start` must await it. */
  track<T>(start: () => Promise<T>): Promise<T> {
    if (this.#isStarting) return start();
    this.#isStarting = true;
    const call = Observed.of(new Promise<T>((resolve, reject) => void start().then(resolve, reject)));
    this.#isStarting = false;
    const finish = () => {
      this.#unfinished.delete(call);
      this.#finished.push(call);
    };
    this.#unfinished.add(call);
    void call.listen(finish, (error) => {
      finish();
      this.#failures.set(call, error);
    });
    return call;
  }

  /** Waits for the unfinished calls. Returns whether any other code has waited for one of them. */
  async drain(): Promise<boolean> {
    const late = [...this.#unfinished];
    // This comes first, because a race that is decided only now belongs to a forgotten helper.
    const notified = new Set(late.length > 0 ? this.#finished.flatMap((call) => call.notified()) : []);
    for (const call of late) await call.listen(undefined, () => undefined);
    // A helper may be between two calls. A timer would wait for it too, but delay each commit.
    for (let turn = 0; turn < HELPER_MICROTASKS; turn++) await Promise.resolve();
    return late.some((call) => call.hasWaiter(notified));
  }

  /** Throws if a call is unfinished, or has failed unnoticed. */
  check(): void {
    for (const [call, error] of this.#failures) if (!call.isAwaited) throw error;
    if (this.#unfinished.size > 0) throw missingAwait();
  }
}

/** @internal */
export function missingAwait(): TypeError {
  return new TypeError(
    'the function passed to transact() returned before its calls had finished, so nothing was written: ' +
      'await every read, patch, touch and persist, and every helper that uses the transaction',
  );
}
