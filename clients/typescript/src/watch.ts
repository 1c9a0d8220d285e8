// A watch: the server-sent events of /v1/watch, resumed from their cursor after any failure.
//
// Nothing is read ahead. A slow consumer holds the node back, and if the node closes the stream meanwhile, the watch
// resumes like after any other failure.

import './dispose.js';

import { Call, onAbort } from './call.js';
import type { Cluster, Request } from './cluster.js';
import {
  type Data,
  type KeyRange,
  bytesOf,
  checkedKey,
  checkedRange,
  describe,
  fromBase64,
  fromBody,
  inUrl,
  milliseconds,
  natural,
  rangeInUrl,
} from './data.js';
import { Entry, strictText } from './entry.js';
import { DeadlineExceeded, Inconclusive, RequestError, ValueOmitted, errorOf } from './errors.js';
import { type Where, whereOf } from './filter.js';
import type { Wire } from './transport.js';

/** Pass at most one of `initial`, `after`, `afterVersion` and `since`. With none, the watch starts now. */
export interface WatchOptions<T = unknown> {
  /** Deliver a change only if the value matches before or after it. Pass the same filter when you resume. */
  where?: Where<T>;
  /** Also deliver the value before each change. */
  previous?: boolean | undefined;
  /** Start with the current state of the range. */
  initial?: boolean | undefined;
  /** Resume after this cursor, which a watch of the same range has returned. */
  after?: string | undefined;
  /** Start with the first change whose version is greater than this. */
  afterVersion?: number | undefined;
  /** Start with the changes of this many seconds before now. */
  since?: number | undefined;
  /** The seconds within which the watch must be established. Default: it waits through any outage. */
  timeout?: number | undefined;
  /** Ends the watch. The iteration throws the signal's reason. */
  signal?: AbortSignal | undefined;
}

/** The changes that have arrived together. An idle watch has an empty page every few seconds. */
export interface WatchPage<T = unknown> {
  changes: Change<T>[];
  /** The position after this page. */
  cursor: string | undefined;
  /** Every change up to this version has been delivered. 0 until the initial state is complete. */
  resolvedVersion: number;
  /** The watch is paused until these shards return. */
  unavailableShards: number[];
}

const PROGRESS_MS = 2000;

/** A node that sends nothing for this long is considered dead. */
const SILENCE_MS = 3 * PROGRESS_MS;

/** One write to a key. */
export class Change<T = unknown> {
  /** An add, a touch and the grant of a lock are puts. `leave` is a put whose value does not match `where`. */
  readonly kind: 'put' | 'delete' | 'expire' | 'leave';
  readonly version: number;
  readonly transaction: string;
  /** This is the transaction's last change in the range. */
  readonly endsTransaction: boolean;
  /** The change is part of the initial state. */
  readonly initial: boolean;
  /** The value is large and the key has changed again, so `value` throws. A later change has the key's state. */
  readonly valueOmitted: boolean;
  /** `previous` throws: the watch has not asked for it, or the value was large or was not recorded. */
  readonly previousOmitted: boolean;
  /** The position after this change. */
  readonly cursor: string;
  readonly #key: Data;
  readonly #value: Entry<T> | undefined;
  readonly #previous: Entry<T> | undefined;

  /** @internal */
  constructor(wire: Wire['Change']) {
    this.kind = wire.kind;
    this.version = wire.version;
    this.transaction = wire.transaction;
    this.endsTransaction = wire.ends_transaction;
    this.initial = wire.initial;
    this.valueOmitted = wire.value_omitted ?? false;
    this.cursor = wire.cursor;
    this.#key = wire.key ?? fromBase64(wire.key_base64);
    const value = fromBody(wire.value, wire.value_base64);
    if (wire.kind === 'put' || wire.kind === 'leave') {
      this.#value = new Entry(this.#key, value, wire.version, { at_ms: wire.expires_at_ms });
    }
    const { previous } = wire;
    this.previousOmitted = previous === undefined;
    if (previous?.existed) this.#previous = new Entry(this.#key, fromBody(previous.value, previous.value_base64), 0);
  }

  /** The key as text. Throws a TypeError if it is not UTF-8: use `keyBytes` for binary keys. */
  get key(): string {
    return strictText(this.#key, 'keyBytes');
  }

  get keyBytes(): Uint8Array {
    return bytesOf(this.#key).slice();
  }

  /** The key's new state, or `undefined` after a delete or an expiry. */
  get value(): Entry<T> | undefined {
    if (this.valueOmitted) throw new ValueOmitted(`the change of ${describe(this.#key)} has no value`);
    return this.#value;
  }

  /** The value before the change, with version 0. `undefined` if the key is new, or is listed by the initial state. */
  get previous(): Entry<T> | undefined {
    if (!this.previousOmitted) return this.#previous;
    const reason = 'the watch lacks previous: true, or the value was larger than 64 KiB or was not recorded';
    throw new ValueOmitted(`the change of ${describe(this.#key)} has no previous value: ${reason}`);
  }

  [Symbol.for('nodejs.util.inspect.custom')](): object {
    return { kind: this.kind, key: this.#key, version: this.version, value: this.#value };
  }
}

/**
 * The changes to a range, each once and in order. It connects when it is first read or started, and continues after any
 * outage without a gap. Leaving a `for await` loop closes it.
 */
export class Watch<T = unknown> implements AsyncIterable<Change<T>>, AsyncDisposable {
  readonly #closed = new AbortController();
  /** The signals that end the iteration without an error. */
  readonly #endings: AbortSignal[];
  readonly #signal: AbortSignal | undefined;
  readonly #feed: Feed<T>;
  /** The page that is being consumed, and how many of its changes have been delivered. */
  #page: WatchPage<T> | undefined;
  #delivered = 0;
  #fetching: Promise<void> | undefined;
  #cursor: string | undefined;
  #isStarted = false;

  /** @internal */
  constructor(cluster: Cluster, range: KeyRange | { key: Data }, options: WatchOptions<T>) {
    cluster.closing.throwIfAborted();
    this.#endings = [this.#closed.signal, cluster.closing];
    this.#signal = options.signal;
    this.#cursor = options.after;
    this.#feed = new Feed(cluster, range, options, [...this.#endings, ...(options.signal ? [options.signal] : [])]);
  }

  /** The position after the last change that was delivered. It also advances while the watch is idle. */
  get cursor(): string | undefined {
    return this.#cursor;
  }

  /** Establishes the watch. Every write that starts after this returns is delivered. */
  async start(): Promise<this> {
    while (!this.#isStarted && (await this.#current())) {
      // Only a paused watch has a page before it is established.
      if (!this.#isStarted) this.#page = undefined;
    }
    return this;
  }

  /** Returns the next change, or `undefined` if the watch is closed or `timeout` has passed. Nothing is lost. */
  async poll({
    timeout = Infinity,
    signal,
  }: { timeout?: number | undefined; signal?: AbortSignal | undefined } = {}): Promise<Change<T> | undefined> {
    const call = new Call(milliseconds(timeout, 'timeout'), signal ? [signal] : []);
    const expired = Symbol();
    for (;;) {
      const page = await call
        .race(this.#current(), { ms: call.remainingMs, expired: () => expired })
        .catch((error: unknown) => {
          if (error !== expired) throw error;
        });
      if (!page) return undefined;
      const change = this.#take(page);
      if (change) return change;
    }
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<Change<T>, void> {
    try {
      for (let page; (page = await this.#current());) {
        const change = this.#take(page);
        if (change) yield change;
      }
    } finally {
      this.close();
    }
  }

  /** Iterates over pages, which also report progress and pauses. */
  async *pages(): AsyncGenerator<WatchPage<T>, void> {
    try {
      for (let page; (page = await this.#current());) {
        const changes = page.changes.slice(this.#delivered);
        this.#finish(page);
        yield { ...page, changes };
      }
    } finally {
      this.close();
    }
  }

  /** Iterates over the changes of each transaction. The initial state counts as one, unless it is empty. */
  async *transactions(): AsyncGenerator<Change<T>[], void> {
    let changes: Change<T>[] = [];
    try {
      for (let page; (page = await this.#current());) {
        const before = this.#cursor;
        const change = page.changes[this.#delivered];
        const isInitialOver = changes[0]?.initial && (change ? !change.initial : page.resolvedVersion > 0);
        if (!isInitialOver) {
          this.#take(page);
          if (change) changes.push(change);
        }
        if (isInitialOver || (change?.endsTransaction && !change.initial)) {
          this.#cursor = changes.at(-1)?.cursor;
          yield changes;
          changes = [];
        } else if (changes.length > 0) {
          // The cursor must not point into a transaction that has not been delivered.
          this.#cursor = before;
        }
      }
    } finally {
      this.close();
    }
  }

  /** Ends the iteration. */
  close(): void {
    this.#closed.abort();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return Promise.resolve(this.close());
  }

  /** Returns the page that has not been consumed, or `undefined` if the watch is closed. */
  async #current(): Promise<WatchPage<T> | undefined> {
    while (!this.#endings.some((ending) => ending.aborted)) {
      this.#signal?.throwIfAborted();
      if (this.#page) return this.#page;
      try {
        await (this.#fetching ??= this.#fetch());
      } catch (error) {
        if (!this.#endings.some((ending) => ending.aborted)) throw error;
      }
    }
    return undefined;
  }

  /** A failure stays in `#fetching`, so every later read repeats it. */
  async #fetch(): Promise<void> {
    const page = await this.#feed.next();
    [this.#page, this.#delivered, this.#fetching] = [page, 0, undefined];
    if (!this.#isStarted && page.changes.length === 0) this.#cursor = page.cursor;
    this.#isStarted ||= this.#feed.isEstablished;
  }

  #take(page: WatchPage<T>): Change<T> | undefined {
    // Another reader may have consumed the page.
    if (page !== this.#page) return undefined;
    const change = page.changes[this.#delivered++];
    if (change) this.#cursor = change.cursor;
    else this.#finish(page);
    return change;
  }

  #finish(page: WatchPage<T>): void {
    this.#cursor = page.cursor ?? this.#cursor;
    this.#page = undefined;
  }
}

/** The connection of a watch. */
class Feed<T> {
  readonly #cluster: Cluster;
  readonly #signals: AbortSignal[];
  readonly #selection: Request['query'];
  readonly #timeoutMs: number;
  /** Where the next connection starts: after the last event that was received. */
  #position: Request['query'];
  #cursor: string | undefined;
  #resolvedVersion = 0;
  #connection: Connection | undefined;
  #establishing: Call | undefined;
  isEstablished = false;

  constructor(cluster: Cluster, range: KeyRange | { key: Data }, options: WatchOptions<T>, signals: AbortSignal[]) {
    const { initial, after, afterVersion, since, timeout = Infinity } = options;
    if ([initial || undefined, after, afterVersion, since].filter((start) => start !== undefined).length > 1) {
      throw new RequestError('pass at most one of initial, after, afterVersion and since');
    }
    this.#cluster = cluster;
    this.#signals = signals;
    this.#timeoutMs = Math.max(1000, milliseconds(timeout, 'timeout'));
    const isOneKey = typeof range === 'object' && range !== null && 'key' in range && Object.keys(range).length === 1;
    const keys = isOneKey
      ? { key: inUrl(checkedKey(range.key)), key_encoding: 'base64url' }
      : rangeInUrl(checkedRange(range as KeyRange));
    this.#selection = { ...keys, where: whereOf(options.where)?.toString(), previous: options.previous || undefined };
    this.#cursor = after;
    this.#position = {
      initial: initial || undefined,
      cursor: after,
      after_version: afterVersion === undefined ? undefined : natural(afterVersion, 'afterVersion'),
      since_ms: since === undefined ? undefined : milliseconds(since, 'since'),
    };
  }

  async next(): Promise<WatchPage<T>> {
    const call = this.isEstablished
      ? new Call(Infinity, this.#signals)
      : (this.#establishing ??= new Call(this.#timeoutMs, this.#signals));
    for (;;) {
      try {
        if (call.remainingMs === 0) throw new DeadlineExceeded('the watch was not established within its timeout');
        const connection = (this.#connection ??= await this.#connect(call));
        return this.#pageOf(await connection.events(call), connection);
      } catch (error) {
        if (this.#connection) this.#cluster.blame(this.#connection.node, error);
        this.disconnect();
        call.throwIfCanceled();
        await call.backOff(error);
      }
    }
  }

  disconnect(): void {
    this.#connection?.close();
    this.#connection = undefined;
  }

  async #connect(call: Call): Promise<Connection> {
    const query = { ...this.#selection, ...this.#position, progress_ms: PROGRESS_MS };
    return new Connection(
      await this.#cluster.stream(call, { method: 'GET', path: '/v1/watch', query }, SILENCE_MS),
      this.#signals,
    );
  }

  /** Consumes events up to the first that is not a change, so that a page has at most one position of its own. */
  #pageOf(events: ServerEvent[], connection: Connection): WatchPage<T> {
    const changes: Change<T>[] = [];
    let unavailableShards: number[] = [];
    const count = events[0]?.name === 'change' ? events.findIndex(({ name }) => name !== 'change') : 1;
    for (const { name, data } of connection.consume(count < 0 ? events.length : count)) {
      if (name === 'error') throw connection.errorOf(data);
      if (name === 'paused') unavailableShards = (JSON.parse(data) as Wire['WatchProgress']).unavailable_shards;
      else if (name === 'change' || name === 'ready' || name === 'progress') {
        const event = JSON.parse(data) as Wire['Change'] | Wire['WatchProgress'];
        if ('kind' in event) changes.push(new Change(event));
        else this.#resolvedVersion = Math.max(this.#resolvedVersion, event.resolved_version);
        this.#cursor = event.cursor;
        this.#position = { cursor: event.cursor };
        this.isEstablished = true;
      }
    }
    for (const { version } of changes) this.#cluster.floor.observe(version);
    return { changes, cursor: this.#cursor, resolvedVersion: this.#resolvedVersion, unavailableShards };
  }
}

interface ServerEvent {
  name: string;
  data: string;
}

/** Parses one stream of server-sent events, in which a node ends each line with a line feed. */
class Connection {
  readonly node: string;
  readonly #stream: Awaited<ReturnType<Cluster['stream']>>;
  readonly #removals: (() => void)[];
  readonly #decoder = new TextDecoder();
  readonly #events: ServerEvent[] = [];
  #text = '';

  constructor(stream: Awaited<ReturnType<Cluster['stream']>>, signals: AbortSignal[]) {
    this.node = stream.node;
    this.#stream = stream;
    // The stream must also end while no read is waiting for it.
    this.#removals = signals.map((signal) => onAbort(signal, () => this.close()));
  }

  /** Converts the data of an `error` event. */
  errorOf(data: string): Error {
    return this.#stream.retryIfRotated(errorOf((JSON.parse(data) as Wire['Error']).error));
  }

  /** Waits for at least one event, and returns those that have not been consumed. */
  async events(call: Call): Promise<ServerEvent[]> {
    while (this.#events.length === 0) {
      const chunk = await this.#stream.chunk(call);
      if (!chunk) throw new Inconclusive(`${this.node} has closed the stream`);
      const blocks = (this.#text + this.#decoder.decode(chunk, { stream: true })).split('\n\n');
      this.#text = blocks.pop() ?? '';
      for (const block of blocks) {
        const lines = block.split('\n');
        const field = (name: string) =>
          lines
            .find((line) => line.startsWith(name))
            ?.slice(name.length)
            .trim();
        const [name, data] = [field('event:'), field('data:')];
        if (name && data) this.#events.push({ name, data });
      }
    }
    return this.#events;
  }

  consume(count: number): ServerEvent[] {
    return this.#events.splice(0, count);
  }

  close(): void {
    for (const remove of this.#removals) remove();
    this.#stream.cancel();
  }
}
