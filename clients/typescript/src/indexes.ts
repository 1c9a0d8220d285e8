// Secondary indexes: their definition and their state.

import type { CallOptions } from './call.js';
import type { Cluster, Request } from './cluster.js';
import { type Data, checked, fromBase64, inBody, segment } from './data.js';
import { DeadlineExceeded } from './errors.js';
import { type FieldName, fieldOf } from './filter.js';
import type { Wire } from './transport.js';

export interface IndexDefinition<T = unknown> {
  /** The index covers the JSON values of the keys with this prefix. */
  prefix: Data;
  field: FieldName<T>;
}

export interface Index {
  name: string;
  /** Bytes if the prefix is not UTF-8. */
  prefix: Data;
  field: string;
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

  /** Declares an index, which the cluster builds in the background. Repeating the call has no effect. */
  async create<T = unknown>(name: string, definition: IndexDefinition<T>, options: CallOptions = {}): Promise<void> {
    const prefix = inBody('prefix', checked(definition.prefix, 'a prefix'));
    const body: Wire['IndexBody'] = { name, ...prefix, field: fieldOf(definition.field) };
    await this.#cluster.fetch(options, {
      method: 'POST',
      path: '/v1/indexes',
      json: JSON.stringify(body),
      untimed: true,
    });
  }

  /** Waits until every shard has built an index. Without a `timeout`, it waits through any outage. */
  wait(name: string, options: CallOptions = {}): Promise<Index> {
    return this.#cluster.runWait(options, async (call, until) => {
      for (;;) {
        const reply = await this.#cluster.send(call, { method: 'GET', path: pathOf(name) });
        const index = indexOf(reply.json());
        if (index.ready) return index;
        if (performance.now() >= until) throw new DeadlineExceeded(`the index ${name} is not ready yet`);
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
    return (await this.#cluster.fetch<Wire['Indexes']>(options, LIST)).indexes.map(indexOf);
  }

  /** Drops an index. The data is not affected. */
  async drop(name: string, options: CallOptions = {}): Promise<void> {
    await this.#cluster.fetch(options, { method: 'DELETE', path: pathOf(name), untimed: true });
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
    ready: wire.ready,
    progress: wire.progress_per_mille / 1000,
    keysBuilt: wire.keys_built,
    shardsReady: wire.shards_ready,
    shardsTotal: wire.shards_total,
    unreachableShards: wire.unreachable_shards,
  };
}
