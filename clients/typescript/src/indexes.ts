// Secondary indexes: their definition and their state.

import type { CallOptions } from './call.js';
import { sendChange } from './changes.js';
import { clock } from './clock.js';
import type { Cluster, Request } from './cluster.js';
import { type Data, checked, fromBase64, inBody, segment } from './data.js';
import { DeadlineExceeded, IndexBuildFailed } from './errors.js';
import { checkOptions } from './options.js';
import { type FieldName, type Path, fieldOf, singleField } from './paths.js';
import type { Wire } from './transport.js';

/** One of the fields may refer to the elements of an array, as `lines[].sku` does. */
export type IndexDefinition<T = unknown> = {
  /** The index covers the JSON values of the keys with this prefix. */
  prefix: Data;
  /** Reject with `UniqueViolation` every write that would give two keys the same values in the fields. */
  unique?: boolean;
  /** Speed up only queries inside one hash tag, which costs less. `unique` then holds within each tag. */
  perTag?: boolean;
} & (
  | { field: Path<T>; fields?: never }
  | {
      /** Up to 8 fields, in the order in which the index sorts by them. */
      fields: readonly FieldName<T>[];
      field?: never;
    }
);

export interface Index {
  name: string;
  /** Bytes if the prefix is not UTF-8. */
  prefix: Data;
  /** The first of `fields`. */
  field: string;
  fields: string[];
  unique: boolean;
  /** Set if the index is per hash tag. */
  perTag?: true;
  /** The build of this unique index has found duplicates, so it never becomes ready. */
  failed: boolean;
  /** If it has failed: examples of keys with the same value, of those that the token may read. */
  duplicates: [Data, Data][];
  /** Every shard has built the index. */
  ready: boolean;
  /** The share of the build that is done, from 0 to 1. */
  progress: number;
  keysBuilt: number;
  shardsReady: number;
  shardsTotal: number;
  unreachableShards: number[];
}

const POLL_MS = 100;
const LIST: Request = { method: 'GET', path: '/v1/indexes' };

/** Manages secondary indexes. Creating and dropping one requires `admin` on its prefix. */
export class Indexes {
  readonly #cluster: Cluster;

  /** @internal */
  constructor(cluster: Cluster) {
    this.#cluster = cluster;
  }

  /**
   * Declares an index, which the cluster builds in the background. For a unique index, it then calls {@link wait}, so
   * the constraint holds when it returns. Repeating the call changes nothing.
   */
  async create<T = unknown>(name: string, definition: IndexDefinition<T>, options: CallOptions = {}): Promise<void> {
    checkOptions('indexes.create', options);
    checkOptions('an index', definition);
    const prefix = inBody('prefix', checked(definition.prefix, 'a prefix'));
    const { field, fields, unique, perTag } = definition;
    const body: Wire['IndexBody'] = {
      name,
      ...prefix,
      field: field === undefined ? undefined : singleField(field, 'field'),
      fields: fields?.map((name) => fieldOf(name)),
      unique: unique || undefined,
      per_tag: perTag || undefined,
    };
    await sendChange(this.#cluster, options, { method: 'POST', path: '/v1/indexes', json: JSON.stringify(body) });
    if (unique) await this.wait(name, options);
  }

  /**
   * Waits until every shard has built an index. Without a `timeout`, it waits through any outage.
   * @throws IndexBuildFailed if the index is unique, and existing keys have the same value.
   */
  async wait(name: string, options: CallOptions = {}): Promise<Index> {
    checkOptions('this call', options);
    return this.#cluster.runWait(options, async (call, until) => {
      for (;;) {
        const reply = await this.#cluster.send(call, { method: 'GET', path: pathOf(name) });
        const index = indexOf(reply.json());
        if (index.failed) throw new IndexBuildFailed(name, index.duplicates);
        if (index.ready) return index;
        if (clock.now() >= until) throw new DeadlineExceeded(`the index ${name} is not ready yet`);
        await call.sleep(POLL_MS);
      }
    });
  }

  /** Returns an index, or `undefined` if there is none with this name whose prefix the token may read. */
  async get(name: string, options: CallOptions = {}): Promise<Index | undefined> {
    return (await this.list(options)).find((index) => index.name === name);
  }

  /** Returns the indexes whose prefixes the token may read. */
  async list(options: CallOptions = {}): Promise<Index[]> {
    checkOptions('this call', options);
    return (await this.#cluster.fetch<Wire['Indexes']>(options, LIST)).indexes.map(indexOf);
  }

  /** Drops an index. The data is not affected. */
  async drop(name: string, options: CallOptions = {}): Promise<void> {
    checkOptions('this call', options);
    await sendChange(this.#cluster, options, { method: 'DELETE', path: pathOf(name) });
  }
}

function pathOf(name: string): string {
  return `/v1/indexes/${segment(name)}`;
}

function indexOf(wire: Wire['Index']): Index {
  return {
    name: wire.name,
    prefix: wire.prefix ?? fromBase64(wire.prefix_base64),
    field: wire.field,
    fields: wire.fields,
    unique: wire.unique,
    ...(wire.per_tag ? { perTag: true } : {}),
    failed: wire.failed,
    duplicates: wire.duplicates.map((pair) => [
      pair.key ?? fromBase64(pair.key_base64),
      pair.other_key ?? fromBase64(pair.other_key_base64),
    ]),
    ready: wire.ready,
    progress: wire.progress_per_mille / 1000,
    keysBuilt: wire.keys_built,
    shardsReady: wire.shards_ready,
    shardsTotal: wire.shards_total,
    unreachableShards: wire.unreachable_shards,
  };
}
