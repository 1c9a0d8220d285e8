// The locks of one attempt of a transaction: its reads for update. They are advisory, because the commit validates
// versions regardless, so a lost lock costs only another attempt.

import type { Call } from './call.js';
import type { Cluster } from './cluster.js';
import { type Data, identity, inBody } from './data.js';
import type { Entry } from './entry.js';
import { AccessError, RequestError, errorOf } from './errors.js';
import { stringifyJson } from './json.js';
import { entriesOf } from './source.js';
import type { Wire } from './transport.js';

/** @internal A range without a prefix. An empty `end` is open. */
export interface Span {
  start: Data;
  end: Data;
  /** Narrows a lock to the writes that could change the matches of this filter. */
  where?: Wire['RangeToLock']['where'];
}

/** @internal */
export interface KeyLock {
  key: Data;
  shared: boolean;
}

/** @internal The entry of a locked key, or the denial of its lock. */
export type Locked = Entry | undefined | AccessError;

/** A call of `acquire` whose request has not been sent. */
interface Waiter {
  keys: KeyLock[];
  spans: Span[];
  /** Returns its part of a shared request's outcome. */
  entries?: () => Promise<Locked[]>;
}

const LEASE_MS_FIRST = 1000;
const LEASE_MS_MAX = 6000;
/** Earlier retries queue anew, so that they take no lock from its holder. Later ones must not starve. */
const CONFLICTS_BEFORE_PRIORITY = 3;

/** @internal */
export class ReadLocks {
  readonly #cluster: Cluster;
  readonly #leaseMs: number;
  /** The token of an earlier attempt, whose priority this one inherits. */
  readonly #previous: string | undefined;
  readonly #keys = new Map<string, KeyLock>();
  readonly #spans: Span[] = [];
  #token: string | undefined;
  /** Requests run one at a time, so that all of them use the token of the first. */
  #last: Promise<unknown> = Promise.resolve();
  readonly #waiters: Waiter[] = [];

  constructor(cluster: Cluster, attempt: number, previous: string | undefined) {
    this.#cluster = cluster;
    this.#leaseMs = Math.min(LEASE_MS_MAX, LEASE_MS_FIRST * 2 ** attempt);
    this.#previous = attempt >= CONFLICTS_BEFORE_PRIORITY ? previous : undefined;
  }

  get token(): string | undefined {
    return this.#token;
  }

  holdsExclusively(key: Data): boolean {
    return this.#keys.get(identity(key))?.shared === false;
  }

  /** Waits for the locks, and returns the entries of `keys`. Concurrent calls share a request. */
  acquire(call: Call, keys: KeyLock[], spans: Span[]): Promise<Locked[]> {
    const waiter: Waiter = { keys, spans };
    this.#waiters.push(waiter);
    const acquired = this.#last.then(async () => {
      const waiters = this.#waiters.splice(0);
      if (waiters.length > 1) await this.#acquireTogether(call, waiters);
      return waiter.entries?.() ?? this.#acquire(call, keys, spans);
    });
    this.#last = acquired.catch(() => undefined);
    return acquired;
  }

  /** Releases the locks in the background, unless a commit with operations on `committed` has released them. */
  release(committed: Data[] = []): void {
    const released = new Set(committed.map(identity));
    void this.#last.then(() => {
      const keys = [...this.#keys].flatMap(([id, lock]) => (released.has(id) ? [] : lock));
      if (!this.#token || keys.length + this.#spans.length === 0) return;
      const json = JSON.stringify({ ...subjects(keys, this.#spans), lock_token: this.#token });
      this.#cluster.inBackground((call) =>
        this.#cluster.attempt(call, {
          method: 'POST',
          path: '/v1/locks/release',
          json,
          routingKey: keys[0]?.key,
          unqueued: true,
        }),
      );
    });
  }

  async #acquireTogether(call: Call, waiters: Waiter[]): Promise<void> {
    const locks = new Map<string, KeyLock>();
    for (const lock of waiters.flatMap(({ keys }) => keys)) {
      if (locks.get(identity(lock.key))?.shared !== false) locks.set(identity(lock.key), lock);
    }
    const spans = waiters.flatMap((waiter) => waiter.spans);
    const found = this.#acquire(call, [...locks.values()], spans).then(
      (entries) => new Map([...locks.keys()].map((id, index) => [id, entries[index]])),
    );
    try {
      await found;
    } catch (error) {
      // One key may be forbidden, or the request too large. Each call then sends its own.
      if (error instanceof AccessError || error instanceof RequestError) return;
    }
    for (const waiter of waiters) {
      waiter.entries = () => found.then((entries) => waiter.keys.map(({ key }) => entries.get(identity(key))));
    }
  }

  async #acquire(call: Call, keys: KeyLock[], spans: Span[]): Promise<Locked[]> {
    for (;;) {
      const owner = this.#token ? { lock_token: this.#token } : { previous_lock_token: this.#previous };
      const body: Wire['LockBody'] = { ...subjects(keys, spans), ...owner, lease_ms: this.#leaseMs };
      // An attempt outlasts the longest lease, because a new request would lose its place in the queue.
      const limits = { attemptMs: LEASE_MS_MAX + 500, lane: 'locking', unqueued: this.#token !== undefined } as const;
      try {
        const reply = await this.#cluster.attempt(call, {
          method: 'POST',
          path: '/v1/locks',
          routingKey: keys[0]?.key,
          json: stringifyJson(body),
          ...limits,
        });
        const { lock_token: token, results } = reply.json<Wire['Locked']>();
        this.#token = token ?? this.#token;
        // Others wait for a transaction that holds a lock, so its further reads must not queue behind them.
        call.isUrgent ||= this.#token !== undefined;
        const errors = results.map((result) => ('error' in result ? errorOf(result.error) : undefined));
        const isGranted = (_: unknown, index: number) => !(errors[index] instanceof AccessError);
        const granted = keys.filter(isGranted);
        for (const lock of granted) this.#keys.set(identity(lock.key), lock);
        this.#spans.push(...spans.filter((span) => !this.#spans.includes(span)).map(withoutFilter));
        const entries = entriesOf(
          granted.map(({ key }) => key),
          results.filter(isGranted),
        ).reverse();
        return errors.map((error) => (error instanceof AccessError ? error : entries.pop()));
      } catch (error) {
        await call.backOff(error);
      }
    }
  }
}

function withoutFilter(span: Span): Span {
  return span.where === undefined ? span : { start: span.start, end: span.end };
}

function subjects(keys: KeyLock[], spans: Span[]) {
  return {
    keys: keys.map(({ key, shared }) => ({ ...inBody('key', key), shared })),
    ranges: spans.map(({ start, end, where }) => ({ ...inBody('start', start), ...inBody('end', end), where })),
  };
}
