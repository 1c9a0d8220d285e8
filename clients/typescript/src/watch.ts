// A watch: the server-sent events of /v1/watch, resumed from their cursor after any failure.
//
// Nothing is read ahead. A slow consumer holds the node back, and if the node closes the stream meanwhile, the watch
// resumes like after any other failure.

import './dispose.js';

import { Call, onAbort } from './call.js';
import { clock } from './clock.js';
import type { Cluster, Request } from './cluster.js';
import {
  type Bounds,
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
  /** The seconds within which the watch must be established. Default: a reader waits through any outage. */
  timeout?: number | undefined;
  /** Ends the watch. The iteration throws the signal's reason. */
  signal?: AbortSignal | undefined;
}

/** Whole transactions, or a part of the initial state. An idle watch has an empty page every few seconds. */
export interface WatchPage<T = unknown> {
  changes: Change<T>[];
  /** The position after this page. */
  cursor: string | undefined;
  /** The changes up to here add up to a state that the range had. Only the initial state has other pages. */
  consistent: boolean;
  /** Every change up to this version has been delivered. 0 until the initial state is complete. */
  resolvedVersion: number;
  /** The watch is paused until these shards return. */
  unavailableShards: number[];
}

const PROGRESS_MS = 2000;

/** The interval of progress events while the watch catches up. */
const CATCH_UP_MS = 100;

/** A node that sends nothing for this long is considered dead. */
const SILENCE_MS = 3 * PROGRESS_MS;

const RESTART = Symbol();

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
  /** The position after this change. To resume, save each page's cursor, which also advances on a quiet range. */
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
 * The changes to a range, each once and in order. It starts when it is created, and its client's later writes to the
 * range wait for that. It continues after any outage without a gap. Leaving a `for await` loop closes it.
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
    const starting: Promise<void> = this.#establish()
      // The first read reports the failure.
      .catch(() => undefined)
      .then(() => {
        cluster.floor.startingWatches.delete(starting);
        // The cursor holds the position, so a watch that nobody reads needs no connection.
        if (!this.#feed.hasReader) this.#feed.disconnect();
      });
    cluster.floor.startingWatches.set(starting, this.#feed.range);
  }

  /** The position after the last change that was delivered. It also advances while the watch is idle. */
  get cursor(): string | undefined {
    return this.#cursor;
  }

  /** Waits until the watch has started. It then also delivers every later write of other clients. */
  async start(): Promise<this> {
    this.#feed.hasReader = true;
    await this.#establish();
    return this;
  }

  /**
   * Returns a version that covers every write to the range that was acknowledged before the call. To catch up, read
   * pages until their `resolvedVersion` reaches it. They arrive at once, even if no key changes.
   */
  async currentVersion(): Promise<number> {
    await this.start();
    return this.#feed.currentVersion();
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

  async #establish(): Promise<void> {
    while (!this.#isStarted && (await this.#peek())) {
      // Only a paused watch has a page before it is established.
      if (!this.#isStarted) this.#page = undefined;
    }
  }

  #current(): Promise<WatchPage<T> | undefined> {
    this.#feed.hasReader = true;
    return this.#peek();
  }

  /** Returns the page that has not been consumed, or `undefined` if the watch is closed. */
  async #peek(): Promise<WatchPage<T> | undefined> {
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
    const page = await this.#feed.next().catch((error: unknown) => {
      if (error !== RESTART) throw error;
    });
    [this.#page, this.#delivered, this.#fetching] = [page ?? undefined, 0, undefined];
    if (!this.#isStarted && page?.changes.length === 0) this.#cursor = page.cursor;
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
  /** The start of a transaction whose end has not arrived. `#cursor` is before it. */
  readonly #incomplete: Change<T>[] = [];
  /** The version up to which the watch is catching up, or 0. */
  #wanted = 0;
  /** Aborts the read in progress without blaming its node. */
  #restart = new AbortController();
  readonly #createdAt = clock.now();
  /** Contains the watched keys. */
  readonly range: Bounds;
  isEstablished = false;
  hasReader = false;

  constructor(cluster: Cluster, range: KeyRange | { key: Data }, options: WatchOptions<T>, signals: AbortSignal[]) {
    const { initial, after, afterVersion, since, timeout = Infinity } = options;
    if ([initial || undefined, after, afterVersion, since].filter((start) => start !== undefined).length > 1) {
      throw new RequestError('pass at most one of initial, after, afterVersion and since');
    }
    this.#cluster = cluster;
    this.#signals = signals;
    this.#timeoutMs = Math.max(1000, milliseconds(timeout, 'timeout'));
    const isOneKey = typeof range === 'object' && range !== null && 'key' in range && Object.keys(range).length === 1;
    this.range = isOneKey ? { prefix: checkedKey(range.key) } : checkedRange(range as KeyRange);
    const keys = isOneKey ? { key: inUrl(checkedKey(range.key)), key_encoding: 'base64url' } : rangeInUrl(this.range);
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
      ? new Call(Infinity, [...this.#signals, this.#restart.signal])
      : (this.#establishing ??= new Call(this.#timeoutMs, this.#signals));
    for (;;) {
      // Retries would keep the process alive, and a later start would miss writes.
      if (!this.hasReader && clock.now() - this.#createdAt > this.#cluster.timeoutMs) {
        throw new DeadlineExceeded("the watch was not read, and did not start within the client's timeout");
      }
      try {
        if (call.remainingMs === 0) throw new DeadlineExceeded('the watch was not established within its timeout');
        const connection = (this.#connection ??= await this.#connect(call, this.#position));
        const wasEstablished = this.isEstablished;
        const page = this.#pageOf(await connection.events(call), connection);
        const hasNews = page.changes.length + page.unavailableShards.length > 0 || this.#incomplete.length === 0;
        if (hasNews || !wasEstablished) return page;
      } catch (error) {
        if (this.#connection) this.#cluster.blame(this.#connection.node, error);
        this.disconnect();
        call.throwIfCanceled();
        await call.backOff(error);
      }
    }
  }

  async currentVersion(): Promise<number> {
    const call = new Call(this.#cluster.timeoutMs, this.#signals);
    for (;;) {
      try {
        const connection = await this.#connect(call, {});
        const [ready] = await connection.events(call).finally(() => connection.close());
        if (ready?.name !== 'ready') throw new Inconclusive(`${connection.node} has not started the watch`);
        this.#wanted = (JSON.parse(ready.data) as Wire['WatchProgress']).resolved_version;
        break;
      } catch (error) {
        await call.backOff(error);
      }
    }
    this.#restart.abort(RESTART);
    this.#restart = new AbortController();
    this.disconnect();
    return this.#wanted;
  }

  disconnect(): void {
    this.#connection?.close();
    this.#connection = undefined;
  }

  async #connect(call: Call, position: Request['query']): Promise<Connection> {
    const query = { ...this.#selection, ...position, progress_ms: this.#wanted ? CATCH_UP_MS : PROGRESS_MS };
    return new Connection(
      await this.#cluster.stream(call, { method: 'GET', path: '/v1/watch', query }, SILENCE_MS),
      this.#signals,
    );
  }

  /** Consumes events up to the first that is not a change, so that a page has at most one position of its own. */
  #pageOf(events: ServerEvent[], connection: Connection): WatchPage<T> {
    const [changes, incomplete]: [Change<T>[], Change<T>[]] = [[], this.#incomplete];
    let unavailableShards: number[] = [];
    const isIdle = events[0]?.name === 'progress';
    const count = events[0]?.name === 'change' ? events.findIndex(({ name }) => name !== 'change') : 1;
    for (const { name, data } of connection.consume(count < 0 ? events.length : count)) {
      if (name === 'error') throw connection.errorOf(data);
      if (name === 'paused') unavailableShards = (JSON.parse(data) as Wire['WatchProgress']).unavailable_shards;
      else if (name === 'change' || name === 'ready' || name === 'progress') {
        const event = JSON.parse(data) as Wire['Change'] | Wire['WatchProgress'];
        let isBoundary;
        if ('kind' in event) {
          incomplete.push(new Change(event));
          // The initial state can be of any size, so it is not held back.
          isBoundary = event.ends_transaction || event.initial;
          // Another transaction can have the same version.
          if (!event.initial) this.#resolve(event.version - 1);
        } else {
          isBoundary = incomplete.every(({ version }) => version <= event.resolved_version);
          this.#resolve(event.resolved_version);
        }
        if (isBoundary) {
          for (const change of incomplete.splice(0)) changes.push(change);
          this.#cursor = event.cursor;
        }
        this.#position = { cursor: event.cursor };
        this.isEstablished = true;
      }
    }
    for (const { version } of changes) this.#cluster.floor.observe(version);
    const resolvedVersion = this.#resolvedVersion;
    const consistent = resolvedVersion > 0 || changes.at(-1)?.endsTransaction === true;
    // A node resolves the present only for a new stream that has no changes to deliver.
    if (this.#wanted && (resolvedVersion >= this.#wanted || (isIdle && consistent))) this.disconnect();
    if (resolvedVersion >= this.#wanted) this.#wanted = 0;
    return { changes, cursor: this.#cursor, consistent, resolvedVersion, unavailableShards };
  }

  #resolve(version: number): void {
    this.#resolvedVersion = Math.max(this.#resolvedVersion, version);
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
