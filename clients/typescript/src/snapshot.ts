// A consistent, read-only view of the keys.

import './dispose.js';

import type { Call, CallOptions } from './call.js';
import type { Cluster, Resource } from './cluster.js';
import { SnapshotEnded } from './errors.js';
import { Reader } from './reader.js';
import { closeSnapshot } from './source.js';
import type { Wire } from './transport.js';

export interface SnapshotOptions extends CallOptions {
  /** Wait for an unavailable shard and fail at the timeout, instead of omitting the shard. */
  complete?: boolean | undefined;
}

/** The keys at one point in time. Close it soon, because the nodes retain overwritten data for it. */
export class Snapshot extends Reader implements AsyncDisposable {
  /** A write is in the snapshot if and only if its version is at most this. */
  readonly version: number;
  /** The shards that were unavailable. A read that needs one of them throws `SnapshotEnded`. */
  readonly missingShards: readonly number[];
  readonly #cluster: Cluster;
  readonly #token: string;
  readonly #ended: AbortController;
  readonly #resource: Resource = { clientClosed: () => this.close() };

  /** @internal */
  constructor(cluster: Cluster, opened: Wire['OpenedSnapshot']) {
    const ended = new AbortController();
    super(cluster, { token: opened.snapshot, ended: ended.signal });
    this.version = opened.version;
    this.missingShards = opened.missing_shards;
    this.#cluster = cluster;
    this.#token = opened.snapshot;
    this.#ended = ended;
    cluster.resources.add(this.#resource);
    if (cluster.closing.aborted) void this.close();
  }

  /** Releases the snapshot. It never fails: a snapshot that cannot be released expires. */
  async close(): Promise<void> {
    if (!this.#cluster.resources.delete(this.#resource)) return;
    this.#ended.abort(new SnapshotEnded('the snapshot is closed'));
    const release = (call: Call) => closeSnapshot(this.#cluster, call, this.#token);
    await this.#cluster.cleanUp(release, { timeout: 2 }).catch(() => undefined);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
