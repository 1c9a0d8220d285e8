// Patches whose result the client must validate, because the servers do not know a typed view's schema. The client
// reads the key, validates the patched value, and sends the patch on the condition that the key is unchanged.

import type { Call } from './call.js';
import type { Cluster } from './cluster.js';
import { type Data, compare, describe, identity, textOf } from './data.js';
import { ConditionFailed, DeadlineExceeded } from './errors.js';
import { type Condition, type Encoded, conditionOf, encodePatch, successOf } from './operations.js';
import { type Changes, type PatchOptions, type Validate, requiresKey } from './patch.js';
import { Source } from './source.js';
import type { Writer } from './writer.js';

const PAUSE_MS_MAX = 100;

interface ValidatedPatch extends Condition, PatchOptions {
  key: Data;
  changes: Changes;
  validate: Validate;
  /** Replaces the plain write, and returns the new version. */
  write: ((operation: Encoded) => Promise<number>) | undefined;
}

/** @internal */
export class Patcher {
  readonly #cluster: Cluster;
  readonly #writer: Writer;
  /** The latest patch of each key. One client's patches take turns, because all but one would conflict. */
  readonly #latest = new Map<string, Promise<unknown>>();

  constructor(cluster: Cluster, writer: Writer) {
    this.#cluster = cluster;
    this.#writer = writer;
  }

  /** Returns the key's new version. */
  async run(call: Call, request: ValidatedPatch): Promise<number> {
    const id = identity(request.key);
    const previous = this.#latest.get(id)?.catch(() => undefined) ?? Promise.resolve();
    const turn = call.race(previous, { ms: call.remainingMs, expired: () => contended(request.key) });
    const patched = turn.then(() => this.#apply(call, request));
    this.#latest.set(id, patched);
    try {
      return await patched;
    } finally {
      if (this.#latest.get(id) === patched) this.#latest.delete(id);
    }
  }

  async #apply(call: Call, request: ValidatedPatch): Promise<number> {
    const { key, changes, validate, ttl } = request;
    const { ifVersion, ifValue } = conditionOf(request);
    for (let conflicts = 1; call.remainingMs > 0; conflicts++) {
      const { entry } = await new Source(this.#cluster).get(call, key);
      const version = entry?.version ?? 0;
      const hasValue = ifValue === undefined || (entry && compare(entry.bytes(), ifValue) === 0);
      if (!hasValue || (!entry && ifVersion !== 0 && requiresKey(request)) || (ifVersion ?? version) !== version) {
        const message = `the condition on ${describe(key)} does not hold: its version is ${version}`;
        throw new ConditionFailed(message, { key: textOf(key), currentVersion: version });
      }
      await validate(changes.apply(key, entry?.json({ decimals: true })));
      const operation = encodePatch(key, changes, { ttl, ifVersion: version });
      try {
        if (request.write) return await request.write(operation);
        return successOf(key, await this.#writer.one(call, operation)).version as number;
      } catch (error) {
        if (!(error instanceof ConditionFailed)) throw error;
      }
      await call.sleep(Math.random() * Math.min(PAUSE_MS_MAX, 2 ** conflicts));
    }
    throw contended(key);
  }
}

function contended(key: Data): DeadlineExceeded {
  const message = `cannot patch ${describe(key)}: other writes to it used up the timeout`;
  return new DeadlineExceeded(message, { key: textOf(key), contended: true });
}
