// The buffered writes of a transaction to one key, and the local evaluation of their adds and conditions.

import { type Data, compare, describe, textOf } from './data.js';
import { Entry } from './entry.js';
import { IntegerOverflow, OutOfBounds, WriteConditionFailed } from './errors.js';
import {
  type Addition,
  type Condition,
  type Encoded,
  type ExpiryFields,
  encodeAdd,
  encodeConditional,
  encodePut,
  fits64Bits,
  isConditional,
} from './operations.js';

/** @internal A put, or a delete if `value` is undefined. */
export interface Replacement {
  value: Data | undefined;
  expiry: ExpiryFields;
  condition: Condition;
}

/** @internal */
export class BufferedWrites {
  readonly #steps: (Replacement | Addition)[] = [];

  constructor(readonly key: Data) {}

  push(step: Replacement | Addition): void {
    this.#steps.push(step);
  }

  /** Whether the key's value after these writes depends on its stored value. */
  get needsStored(): boolean {
    return this.#steps.every(isAddition);
  }

  get endsWithDelete(): boolean {
    const last = this.#steps.at(-1);
    return last !== undefined && !isAddition(last) && last.value === undefined;
  }

  /** Returns what a read of the key sees. `stored` matters only if `needsStored`. */
  read(stored: Entry | undefined): Entry | undefined {
    const from = Math.max(
      0,
      this.#steps.findLastIndex((step) => !isAddition(step)),
    );
    const { value } = this.#apply(this.#steps.slice(from), stored);
    return value === undefined ? undefined : new Entry(this.key, value, 0);
  }

  /** Returns one operation with the effect of all writes, or `undefined` if that requires the key's state. */
  withoutReading(): Encoded | undefined {
    const steps = this.#steps;
    if (steps.every(isAddition)) {
      const sum = steps.reduce(combine);
      const { delta, atLeast, atMost } = sum;
      const isSatisfiable = atLeast === undefined || atMost === undefined || atLeast <= atMost;
      const fits = [delta, atLeast ?? 0n, atMost ?? 0n].every(fits64Bits);
      return fits && isSatisfiable ? encodeAdd(this.key, sum, false) : undefined;
    }
    const [condition = {}, ...others] = this.#conditions();
    if (others.length > 0 || steps.slice(0, 1).some(isAddition)) return undefined;
    return this.#encode(this.#apply(steps, undefined), condition);
  }

  /** Returns the operation that has the effect of all writes if the key is still as `stored`. */
  after(stored: Entry | undefined): Encoded {
    const version = stored?.version ?? 0;
    for (const { ifVersion, ifValue } of this.#conditions()) {
      const holds = ifValue === undefined ? ifVersion === version : stored && compare(stored.bytes(), ifValue) === 0;
      if (!holds) throw conditionFailed(this.key, version);
    }
    return this.#encode(this.#apply(this.#steps, stored), { ifVersion: version });
  }

  #conditions(): Condition[] {
    return this.#steps.flatMap((step) => (isAddition(step) || !isConditional(step.condition) ? [] : step.condition));
  }

  #apply(steps: (Replacement | Addition)[], stored: Entry | undefined): Omit<Replacement, 'condition'> {
    let value: Data | undefined = stored?.bytes();
    let expiry: ExpiryFields = { keep_ttl: true };
    for (const step of steps) {
      if (isAddition(step)) {
        if (value === undefined) expiry = { ttl: step.ttl };
        value = this.#sum(value, step);
      } else {
        value = step.value;
        if (!step.expiry.keep_ttl) expiry = step.expiry;
      }
    }
    return { value, expiry };
  }

  #sum(value: Data | undefined, { delta, atLeast, atMost }: Addition): string {
    const sum = new Entry(this.key, value ?? '0', 0).bigint() + delta;
    const [name, details] = [describe(this.key), { key: textOf(this.key) }];
    if (!fits64Bits(sum)) throw new IntegerOverflow(`the sum of ${name} does not fit in 64 bits`, details);
    if (sum < (atLeast ?? sum) || sum > (atMost ?? sum)) {
      throw new OutOfBounds(`the sum of ${name} would violate a bound`, details);
    }
    return sum.toString();
  }

  #encode({ value, expiry }: Omit<Replacement, 'condition'>, condition: Condition): Encoded {
    if (value === undefined) return encodeConditional('delete', this.key, condition);
    return encodePut(this.key, value, condition, expiry);
  }
}

/** @internal */
export function conditionFailed(key: Data, currentVersion: number | undefined): WriteConditionFailed {
  const message = `the condition on ${describe(key)} does not hold: its version is ${currentVersion}`;
  return new WriteConditionFailed(message, { key: textOf(key), currentVersion });
}

function isAddition(step: Replacement | Addition): step is Addition {
  return 'delta' in step;
}

/** The combined sum is within its bounds if and only if each intermediate sum is within those of its add. */
function combine(first: Addition, next: Addition): Addition {
  const tighter = (earlier: bigint | undefined, own: bigint | undefined, sign: bigint) => {
    if (earlier === undefined) return own;
    return own !== undefined && own * sign > (earlier + next.delta) * sign ? own : earlier + next.delta;
  };
  return {
    delta: first.delta + next.delta,
    atLeast: tighter(first.atLeast, next.atLeast, 1n),
    atMost: tighter(first.atMost, next.atMost, -1n),
    ttl: first.ttl,
  };
}
