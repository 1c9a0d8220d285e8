// Sends puts outside transactions: one in its own request, or many in chunks.

import type { Call, CallOptions } from './call.js';
import type { Cluster } from './cluster.js';
import { type Data, checked, checkedKey, identity, inUrl } from './data.js';
import {
  KritaError,
  NotApplied,
  OutcomeUnknown,
  RequestError,
  UnavailableError,
  UniqueViolation,
  allOrThrow,
} from './errors.js';
import { type Condition, type ExpiryFields, encodePut } from './operations.js';
import type { Wire } from './transport.js';
import { type Writer, canceled } from './writer.js';

const CHUNK_OPERATIONS_MAX = 1000;
const CHUNK_CHARACTERS_MAX = 256 * 1024;
const CHUNKS_AT_ONCE = 4;

/** @internal */
export class Putter {
  readonly #cluster: Cluster;
  readonly #writer: Writer;

  constructor(cluster: Cluster, writer: Writer) {
    this.#cluster = cluster;
    this.#writer = writer;
  }

  async many(
    pairs: Iterable<readonly [Data, Data]> | Readonly<Record<string, Data>>,
    expiry: ExpiryFields,
    options: CallOptions,
  ): Promise<number[]> {
    const listed = Symbol.iterator in pairs ? [...pairs] : Object.entries(pairs);
    const puts = listed.map(([key, value]) => ({ key: checkedKey(key), value: checked(value, 'a value') }));
    if (new Set(puts.map(({ key }) => identity(key))).size < puts.length) {
      throw new RequestError('putMany must not contain the same key twice');
    }
    const results = new Array<number | KritaError>(puts.length);
    const chunks = chunksOf(puts);
    let outage: KritaError | undefined;
    const work = async (parent: Call) => {
      for (const { at, chunk } of chunks) {
        const outcomes = outage ? chunk.map(() => outage as KritaError) : await this.#putChunk(parent, chunk, expiry);
        const isOutage = (outcome: number | KritaError) =>
          (outcome instanceof UnavailableError && outcome.retryable) || outcome instanceof OutcomeUnknown;
        if (outcomes.every(isOutage)) {
          outage ??= new UnavailableError('the write was not sent, because earlier ones failed', {
            cause: outcomes[0],
          });
        }
        outcomes.forEach((outcome, index) => (results[at + index] = outcome));
      }
    };
    await this.#cluster.run(options, async (call) => {
      await Promise.all(Array.from({ length: CHUNKS_AT_ONCE }, () => work(call)));
      if (results.every((result) => result instanceof NotApplied)) call.throwIfCanceled();
    });
    return allOrThrow(results);
  }

  async alone(call: Call, key: Data, value: Data, condition: Condition, expiry: ExpiryFields): Promise<number> {
    const { ifVersion, ifValue } = condition;
    if (ifValue !== undefined) return versionOf(await this.#writer.one(call, encodePut(key, value, condition, expiry)));
    const headers: Record<string, string> = {};
    if (ifVersion === 0) headers['if-none-match'] = '*';
    else if (ifVersion !== undefined) headers['if-match'] = `"${ifVersion}"`;
    const [path, query] = [`/v1/kv/${inUrl(key)}`, { key_encoding: 'base64url', ...expiry }];
    const request = { method: 'PUT', path, query, headers, body: value, routingKey: key } as const;
    return (await this.#writer.send<Wire['Written']>(call, request, key)).version;
  }

  /** A duplicate or a held lock fails other puts of its batch too, so this bisects until only the culprits fail. */
  async #putChunk(parent: Call, chunk: Pair[], expiry: ExpiryFields): Promise<(number | KritaError)[]> {
    const outcomes = await this.#putBatch(parent.renewed(), chunk, expiry);
    const failed = chunk.filter((_, index) => failsBatch(outcomes[index]));
    if (failed.length === 0 || chunk.length === 1) return outcomes;
    const halves = [failed.slice(0, failed.length >> 1), failed.slice(failed.length >> 1)];
    const retried: (number | KritaError)[] = [];
    for (const half of halves) if (half.length > 0) retried.push(...(await this.#putChunk(parent, half, expiry)));
    return outcomes.map((outcome) => (failsBatch(outcome) ? (retried.shift() ?? outcome) : outcome));
  }

  async #putBatch(call: Call, chunk: Pair[], expiry: ExpiryFields): Promise<(number | KritaError)[]> {
    try {
      const [first] = chunk;
      if (first && chunk.length === 1) return [await this.alone(call, first.key, first.value, {}, expiry)];
      const outcomes = await this.#writer.batch(
        call,
        chunk.map(({ key, value }) => encodePut(key, value, {}, expiry)),
      );
      return outcomes.map((outcome) => (outcome instanceof KritaError ? outcome : versionOf(outcome)));
    } catch (cause) {
      const error = cause instanceof KritaError ? cause : canceled(cause);
      return chunk.map(() => error);
    }
  }
}

interface Pair {
  key: Data;
  value: Data;
}

/** Divides puts into the requests of `putMany`. A large value is alone in its chunk. */
function* chunksOf(puts: Pair[]): Generator<{ at: number; chunk: Pair[] }> {
  let [at, size] = [0, 0];
  for (const [index, { key, value }] of puts.entries()) {
    size += key.length + value.length;
    if (index > at && (size > CHUNK_CHARACTERS_MAX || index - at === CHUNK_OPERATIONS_MAX)) {
      const chunk = { at, chunk: puts.slice(at, index) };
      [at, size] = [index, key.length + value.length];
      yield chunk;
    }
  }
  if (at < puts.length) yield { at, chunk: puts.slice(at) };
}

/** @internal */
export function versionOf(result: Wire['Result']): number {
  return (result as Wire['Written']).version;
}

function failsBatch(outcome: number | KritaError | undefined): boolean {
  return outcome instanceof UniqueViolation || (outcome instanceof RequestError && outcome.lockHeld === true);
}
