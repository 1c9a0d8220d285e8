// A distributed lock: a lease (Gray and Cheriton, 1989) that its holder renews.
//
// The shard counts the TTL from when it applies a request, and the holder from when it *sent* that request. So the
// holder's view ends first, however long the response took.

import './dispose.js';

import { Call, type CallOptions } from './call.js';
import { type Timer, clock } from './clock.js';
import type { Cluster, Request, Resource } from './cluster.js';
import { type Data, checked, checkedKey, describe, inUrl, milliseconds, textOf } from './data.js';
import { ConditionFailed, LockLost, LockTimeout, OutcomeUnknown, UnavailableError, errorOf } from './errors.js';
import { checkOptions } from './options.js';
import type { Wire } from './transport.js';
import type { Writer } from './writer.js';

export interface LockOptions {
  /** The seconds for which the lock outlives a holder that has died: 0.1 to 86,400. Use 5 or more. */
  ttl: number;
  /** The seconds to wait for the lock. Default: no limit, even in an outage. 0 tries once. */
  timeout?: number | undefined;
  /** Cancels the wait. It has no effect on a lock that has been acquired. */
  signal?: AbortSignal | undefined;
  /** Up to 512 bytes that describe the holder. They are the value of the lock's key. */
  value?: Data | undefined;
}

/** The share of the TTL for which the holder relies on a renewal. The rest allows for clock drift. */
const VALID_SHARE = 0.9;
const RENEWALS_PER_TTL = 4;

/** The requests for one lease. */
class Lease {
  constructor(
    readonly cluster: Cluster,
    readonly writer: Writer,
    readonly key: Data,
    readonly ttlMs: number,
  ) {}

  async acquire(call: Call, value: Data, ticket: number | undefined, waitUntil: number) {
    const request = this.#request('POST', undefined, { ttl: `${this.ttlMs}ms`, ticket });
    const response = await this.writer.send<Wire['LeaseGranted'] | Wire['LeaseBusy'] | Wire['Error']>(
      call,
      { ...request, body: value, waitUntil, accept: [409] },
      this.key,
    );
    if ('error' in response) throw errorOf(response.error);
    return response;
  }

  /** Returns when the renewal was sent. Throws ConditionFailed if the lease has ended. */
  async renew(call: Call, version: number): Promise<number> {
    const attemptMs = Math.min(2000, this.ttlMs / RENEWALS_PER_TTL);
    const request = { ...this.#request('PUT', version, { ttl: `${this.ttlMs}ms` }), attemptMs };
    for (;;) {
      const sentAt = clock.now();
      try {
        await this.cluster.attempt(call, request);
        return sentAt;
      } catch (error) {
        await call.backOff(error);
      }
    }
  }

  /** Returns whether the lease still existed. */
  async release(call: Call, version: number): Promise<boolean> {
    try {
      await this.writer.send(call, this.#request('DELETE', version), this.key);
      return true;
    } catch (error) {
      if (error instanceof ConditionFailed) return false;
      throw error;
    }
  }

  /** Releases the lease if the request of this error has acquired it, and otherwise prevents that. */
  disown(error: OutcomeUnknown): void {
    this.cluster.inBackground(async (call) => {
      const granted = (await this.writer.resolve(call, error)) as Partial<Wire['LeaseGranted']> | undefined;
      if (granted?.version) await this.release(call, granted.version);
    });
  }

  #request(method: Request['method'], version: number | undefined, query?: Request['query']): Request {
    return {
      method,
      path: `/v1/leases/${inUrl(this.key)}`,
      query: { key_encoding: 'base64url', ...query },
      headers: version === undefined ? undefined : { 'if-match': `"${version}"` },
      routingKey: this.key,
      unqueued: true,
    };
  }
}

/** A lock that has been acquired. It is renewed in the background until it is released or lost. */
export class Lock implements AsyncDisposable {
  /** Greater than that of every earlier grant. Other systems must reject a number below the highest they have seen. */
  readonly fencingNumber: number;
  readonly #lease: Lease;
  readonly #ended = new AbortController();
  readonly #resource: Resource = { clientClosed: () => this.#clientClosed() };
  readonly #isScoped: boolean;
  #validUntil = 0;
  #expiry: Timer | undefined;
  #release: Promise<boolean> | undefined;

  /** @internal `isScoped` means that the holder is certain to call `release`. */
  constructor(lease: Lease, version: number, sentAt: number, isScoped: boolean) {
    this.fencingNumber = version;
    this.#lease = lease;
    this.#isScoped = isScoped;
    lease.cluster.resources.add(this.#resource);
    this.#extend(sentAt);
    void this.#keepRenewing(sentAt);
  }

  /** Aborts with `LockLost` when the lock is lost or released. Pass it to the work that the lock protects. */
  get signal(): AbortSignal {
    return this.#ended.signal;
  }

  /** Whether the lock is still held. Once false, it stays false. To protect a write, use `fence`, not this. */
  get held(): boolean {
    if (clock.now() >= this.#validUntil) this.#end('no renewal has succeeded in time');
    return !this.signal.aborted;
  }

  /** The seconds for which the lock is held without another renewal. */
  get remaining(): number {
    return this.held ? (this.#validUntil - clock.now()) / 1000 : 0;
  }

  /** @internal */
  get key(): Data {
    return this.#lease.key;
  }

  /** Releases the lock. Returns `false` if it had been lost. If this fails, the lock expires after its TTL. */
  release(options: CallOptions = {}): Promise<boolean> {
    return (this.#release ??= this.#sendRelease(options));
  }

  /** Releases the lock, and throws `LockLost` if it had been lost. */
  async [Symbol.asyncDispose](): Promise<void> {
    // A failed release says nothing about the work that the lock protected.
    if (await this.release().catch(() => true)) return;
    const key = textOf(this.key);
    throw new LockLost(`the lock ${describe(this.key)} was lost; some work may have run without it`, { key });
  }

  /** @internal Ends the lock, and returns the error for a transaction that it fences. */
  lost(): LockLost {
    this.#end('it has expired, or its key was deleted or overwritten');
    return this.signal.reason as LockLost;
  }

  /** @internal Records that a fenced transaction has deleted the key. */
  deleted(): void {
    this.#release ??= Promise.resolve(true);
    this.#end('it was released');
  }

  async #sendRelease(options: CallOptions): Promise<boolean> {
    const wasHeld = this.held;
    this.#end('it was released');
    const release = (call: Call) => this.#lease.release(call, this.fencingNumber);
    if (wasHeld) return this.#lease.cluster.cleanUp(release, options);
    // The cluster may still have the lease, and waiters need not wait for its TTL.
    await this.#lease.cluster.cleanUp(release, { ...options, timeout: 1 }).catch(() => undefined);
    return false;
  }

  async #clientClosed(): Promise<void> {
    // A holder that is still running keeps others out until it returns, or until the TTL has passed.
    if (this.#isScoped) return this.#end('the client was closed');
    // For its holder the lock is lost, so a later `release` returns false.
    const lost = () => false;
    await (this.#release ??= this.#sendRelease({}).then(lost, lost));
  }

  async #keepRenewing(sentAt: number): Promise<void> {
    const intervalMs = this.#lease.ttlMs / RENEWALS_PER_TTL;
    while (this.held) {
      const call = new Call(Infinity, [this.signal]);
      try {
        await call.sleep(sentAt + intervalMs - clock.now());
        if (!this.held) return;
        sentAt = await this.#lease.renew(call, this.fencingNumber);
        if (this.held) this.#extend(sentAt);
      } catch (error) {
        if (error instanceof ConditionFailed) this.lost();
        sentAt = clock.now();
      }
    }
  }

  #extend(sentAt: number): void {
    this.#validUntil = sentAt + this.#lease.ttlMs * VALID_SHARE;
    clock.clearTimeout(this.#expiry);
    this.#expiry = clock.setTimeout(
      () => this.#end('no renewal has succeeded in time'),
      this.#validUntil - clock.now(),
    );
  }

  #end(reason: string): void {
    if (this.signal.aborted) return;
    clock.clearTimeout(this.#expiry);
    this.#lease.cluster.resources.delete(this.#resource);
    this.#ended.abort(new LockLost(`the lock ${describe(this.key)} is not held: ${reason}`, { key: textOf(this.key) }));
  }
}

/** @internal Waits in the key's queue until the lock is granted. */
export async function acquire(cluster: Cluster, writer: Writer, key: Data, options: LockOptions, isScoped: boolean) {
  checkOptions('lock', options);
  const lease = new Lease(cluster, writer, checkedKey(key), milliseconds(options?.ttl, 'ttl'));
  const value = checked(options.value ?? '', 'a value');
  return cluster.runWait(options, async (call, until) => {
    let ticket: number | undefined;
    do {
      let sentAt = clock.now();
      let response;
      try {
        response = await lease.acquire(call, value, ticket, until);
      } catch (error) {
        if (!(error instanceof OutcomeUnknown)) throw error;
        lease.disown(error);
        call.throwIfCanceled();
        const message = `cannot acquire the lock ${describe(lease.key)}: the cluster did not respond`;
        await call.backOff(new UnavailableError(message, { cause: error.cause }));
        continue;
      }
      if ('ticket' in response) {
        ticket = response.ticket;
        continue;
      }
      const { version } = response;
      try {
        // After a long wait, it is unknown how much of the TTL is left.
        if (clock.now() - sentAt > lease.ttlMs / RENEWALS_PER_TTL) sentAt = await lease.renew(call, version);
        call.throwIfCanceled();
        return new Lock(lease, version, sentAt, isScoped);
      } catch (error) {
        if (error instanceof ConditionFailed) continue;
        cluster.inBackground((releasing) => lease.release(releasing, version));
        throw error;
      }
    } while (clock.now() < until || (ticket === undefined && call.remainingMs > 0));
    throw new LockTimeout(`the lock ${describe(lease.key)} is held by another client`, { key: textOf(lease.key) });
  });
}
