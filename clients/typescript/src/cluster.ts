// Sends requests to the cluster: discovery, failover, time limits, the retries of reads, and closing. Every feature
// of the client is built on this class and on the Writer.

import { type Answer, Binding, MISDIRECTED, answerOf, idHeader, memberUrls } from './binding.js';
import { Call, type CallOptions, isShed } from './call.js';
import { type Timer, clock } from './clock.js';
import { type Data, milliseconds } from './data.js';
import {
  AccessError,
  ClientClosed,
  ConfigurationError,
  DeadlineExceeded,
  Inconclusive,
  KritaError,
  RateLimited,
  UnavailableError,
  errorOf,
  ruleOf,
} from './errors.js';
import { VersionFloor } from './floor.js';
import { Nearest } from './nearest.js';
import { Nodes } from './nodes.js';
import { type Hash, Routes } from './routes.js';
import { type LaneName, type Load, Throttle, loadOf } from './throttle.js';
import { type TokenSettings, Tokens } from './tokens.js';
import { type TraceSource, traceHeaders } from './tracing.js';
import type { Exchange, HttpResponse, Transport, Wire } from './transport.js';

/** @internal */
export interface Settings extends TraceSource, TokenSettings {
  /** Base URLs. */
  nodes: string[];
  transport: Transport;
  clusterName?: string;
  timeout?: number;
  discover: boolean;
  /** With `discover`, this enables routing by hints. */
  loadHash?: () => Promise<Hash>;
  coalesce?: boolean;
}

/** @internal */
export interface Request {
  method: 'GET' | 'POST' | 'PUT' | 'PATCH' | 'DELETE';
  path: string;
  query?: Record<string, string | number | boolean | undefined>;
  headers?: Record<string, string>;
  /** The request goes to the leader of this key, if that is known. */
  routingKey?: Data;
  /** A raw value. */
  body?: string | Uint8Array;
  /** The text of a JSON body. */
  json?: string;
  /** Statuses from 300 on that are results, not errors. */
  accept?: number[];
  /** The route has no `timeout_ms`. */
  untimed?: boolean;
  /** The time limit of one attempt, if the default does not fit. */
  attemptMs?: number;
  /** Makes the request a long poll, which waits at most until this time of `clock.now()`. */
  waitUntil?: number;
  /** A node must reject an attempt that arrives after the client has abandoned it. */
  expires?: boolean;
  /** Do not queue behind other requests: this one waits for long, or others wait for it. */
  unqueued?: boolean;
  /** The lane in which the request queues, even if its call is urgent. */
  lane?: LaneName;
}

/** @internal A complete response. */
export class Reply {
  #parsed: unknown;

  constructor(
    readonly node: string,
    readonly head: HttpResponse,
    readonly body: Uint8Array,
  ) {}

  /** Parses the body. The client asks for values as text, so no number in it is rounded except a `sum`. */
  json<T>(): T {
    try {
      return (this.#parsed ??= JSON.parse(decoder.decode(this.body))) as T;
    } catch (cause) {
      throw new Inconclusive(`the response of ${this.node} is not JSON`, { cause });
    }
  }
}

/** @internal Something that ends with its client. */
export interface Resource {
  clientClosed(): Promise<unknown>;
}

const decoder = new TextDecoder();
const DEFAULT_TIMEOUT = 10;
const ATTEMPT_MS_MIN = 2000;
const FIRST_ATTEMPT_MS_MAX = 3000;
const ATTEMPT_MS_MAX = 600_000;

/** How long after its own time limit a node may respond. A late error is better than an unknown outcome. */
const GRACE_MS = 400;
const DISCOVERY_INTERVAL_MS = 60_000;
const PROBE_MS_MAX = 1500;

/** The longest wait of one long poll. It bounds the time to notice a node that hangs. */
const POLL_MS_MAX = 5000;
const CLOSE_MS = 2000;

/** That of release 0.4.0. An older node would ignore fields of some requests. */
const FEATURE_VERSION_MIN = 23;

const WHOAMI: Request = { method: 'GET', path: '/v1/whoami', untimed: true };

/** An attempt that fails sooner than this has met a fault, not a queue. */
const QUEUED_MS_MIN = 100;

/** @internal */
export class Cluster {
  readonly timeoutMs: number;
  readonly transport: Transport;
  readonly resources = new Set<Resource>();
  readonly floor = new VersionFloor();
  readonly throttle = new Throttle();
  /** Hash tags are on, so a batch can have an anchor key. */
  acceptsAnchors = false;
  readonly #nodes: Nodes;
  readonly #seeds: string[];
  readonly #binding: Binding;
  readonly #nearest = new Nearest(
    (node) => this.#isReady(node),
    (node) => this.#isMember(node),
  );
  readonly #routes: Routes | undefined;
  readonly #discovers: boolean;
  readonly #tokens: Tokens;
  readonly #traceSource: TraceSource;
  readonly #headers: Record<string, string> = {};
  readonly #closing = new AbortController();
  readonly #closed = new AbortController();
  #close: Promise<void> | undefined;
  /** The calls in flight and the background tasks, for which `close` waits. */
  #active = 0;
  #onIdle: (() => void) | undefined;
  #greeting: Promise<void> | undefined;
  #greetedAt: number | undefined;
  /** The cluster's log time minus `clock.now()`. */
  #clockOffsetMs = 0;
  /** When each node last served a request. */
  readonly #servedAt = new Map<string, number>();

  constructor(settings: Settings) {
    const { nodes, transport, clusterName, timeout = DEFAULT_TIMEOUT, discover } = settings;
    this.timeoutMs = milliseconds(timeout, 'timeout');
    this.transport = transport;
    this.#nodes = new Nodes(nodes, (node) => this.#isReady(node));
    this.#seeds = nodes;
    this.#binding = new Binding(nodes, this.#nodes, this.#ask.bind(this), this.#use.bind(this));
    this.#discovers = discover;
    this.#tokens = new Tokens(
      settings,
      Math.min(ATTEMPT_MS_MAX, Math.max(ATTEMPT_MS_MIN, this.timeoutMs)),
      this.#closed.signal,
    );
    const isUsable = async (node: string) => (await this.#isMember(node)) && this.#isReady(node);
    if (discover && settings.loadHash) this.#routes = new Routes(settings.loadHash, isUsable);
    this.#traceSource = { traceparent: settings.traceparent, tracestate: settings.tracestate };
    if (clusterName) this.#headers['krita-cluster'] = clusterName;
  }

  /** Aborts when `close` is called. It ends waits; other calls get time to finish. */
  get closing(): AbortSignal {
    return this.#closing.signal;
  }

  /** The ID of the cluster that the client uses now. */
  get id(): string | undefined {
    return this.#binding.id;
  }

  /** Whose idempotency keys a request would use now. */
  get owner(): string | undefined {
    return this.#tokens.owner;
  }

  get needsIdentity(): boolean {
    return this.#tokens.needsIdentity;
  }

  get logTimeMs(): number {
    return Math.floor(clock.now() + this.#clockOffsetMs);
  }

  set logTimeMs(reported: number) {
    this.#clockOffsetMs = reported - clock.now();
  }

  get hash(): Hash | undefined {
    return this.#routes?.hash;
  }

  /** The node that would receive a request with this `routingKey`. */
  leaderOf(key: Data): string {
    return this.#routes?.leaderOf(key) ?? this.#nodes.current;
  }

  /** Learns the name of a token that can rotate. A node reports it only while the secret is valid. */
  async identify(call: Call): Promise<void> {
    if (!this.#isGreeted()) await this.#greet(call);
    const ask = async () => {
      const { kind, name } = (await this.#exchange(new Call(ATTEMPT_MS_MIN, []), WHOAMI)).json<Wire['Identity']>();
      return `${kind}:${name}`;
    };
    const expired = () => new DeadlineExceeded(`cannot reach ${this.#nodes.current} within the timeout`);
    await call.race(this.#tokens.identify(ask), { ms: call.remainingMs + GRACE_MS, expired });
  }

  /** Runs a call of the API. `signals` cancel it in addition to the caller's. */
  async run<T>(options: CallOptions, body: (call: Call) => Promise<T>, ...signals: AbortSignal[]): Promise<T> {
    this.closing.throwIfAborted();
    const timeoutMs = options.timeout === undefined ? this.timeoutMs : milliseconds(options.timeout, 'timeout');
    const endings = [...(options.signal ? [options.signal] : []), ...signals, this.#closed.signal];
    const call = new Call(timeoutMs, endings, traceHeaders(this.#traceSource));
    call.throwIfCanceled();
    return this.#track(body(call));
  }

  /**
   * Runs a call that waits for an event, through any outage unless it has a timeout. `until` is the end of the wait;
   * the call lasts a little longer, so that even the shortest wait reaches the cluster.
   */
  async runWait<T>({ timeout = Infinity, signal }: CallOptions, body: (call: Call, until: number) => Promise<T>) {
    const until = clock.now() + milliseconds(timeout, 'timeout');
    const wait = (call: Call) => {
      call.isPatient = true;
      return body(call, until);
    };
    return this.run({ timeout: Math.max(1.5, timeout + 0.3), signal }, wait, this.closing);
  }

  /** Waits until a node has responded once. An attempt that is `unqueued` then starts without any delay. */
  async ready(call: Call): Promise<void> {
    while (!this.#isGreeted()) await this.#greet(call).catch((error: unknown) => call.backOff(error));
  }

  /** Runs a release. It also works after `close`, for a lock whose holder was still running. */
  cleanUp<T>(body: (call: Call) => Promise<T>, { timeout, signal }: CallOptions = {}): Promise<T> {
    const timeoutMs = timeout === undefined ? this.timeoutMs : milliseconds(timeout, 'timeout');
    const signals = signal ? [signal] : [];
    if (this.#closed.signal.aborted) return body(new Call(Math.min(timeoutMs, CLOSE_MS), signals));
    const call = new Call(timeoutMs, [...signals, this.#closed.signal], traceHeaders(this.#traceSource));
    call.isUrgent = true;
    return this.#track(body(call));
  }

  /** Runs a release whose failure is harmless, because what it releases also expires. */
  inBackground(body: (call: Call) => Promise<unknown>): void {
    this.cleanUp(body).catch(() => undefined);
  }

  /** Sends a request that is safe to repeat, until it succeeds or the call ends. */
  async send(call: Call, request: Request): Promise<Reply> {
    for (;;) {
      try {
        return await this.attempt(call, request);
      } catch (error) {
        await call.backOff(error);
      }
    }
  }

  /** Runs a call that consists of one request that is safe to repeat, and returns its parsed response. */
  fetch<T>(options: CallOptions, request: Request): Promise<T> {
    return this.run(options, async (call) => (await this.send(call, request)).json<T>());
  }

  /** Makes one attempt. Only a write has a `stamp`, which runs just before it leaves and returns further headers. */
  async attempt(call: Call, request: Request, stamp?: () => Record<string, string>): Promise<Reply> {
    if (!this.#isGreeted()) await this.#greet(call);
    const lane = request.lane ?? (call.isUrgent ? 'urgent' : 'ordinary');
    const leader = request.routingKey === undefined ? undefined : this.leaderOf(request.routingKey);
    const destination = `${stamp ? 'write' : 'read'} ${leader ?? ''}`;
    const entered = request.unqueued ? undefined : this.throttle.enter(call, lane, kindOf(request), destination);
    const permit = entered instanceof Promise ? await entered : entered;
    let load: Load = 'unknown';
    call.overload = undefined;
    try {
      call.throwIfCanceled();
      const reply = await this.#exchange(call, request, stamp?.());
      const isBatch = permit && request.path === '/v1/batch';
      load = isBatch && firstShed(reply.json<Wire['BatchResults']>().results) ? 'overloaded' : 'served';
      return reply;
    } catch (error) {
      load = error === call.overload ? 'overloaded' : loadOf(error);
      throw error;
    } finally {
      permit?.(load);
    }
  }

  /** Makes one attempt to open a stream. The result reads a part of the body, and fails after `silenceMs`. */
  async stream(call: Call, request: Request, silenceMs: number) {
    if (!this.#isGreeted()) await this.#greet(call);
    const { node, exchange, limitMs, authorization, clusterId } = this.#start(call, request);
    // If the token ends a stream, the attempt to reopen that stream replaces it.
    const retryIfRotated = (error: Error) =>
      this.#tokens.mayReplace(error) ? new UnavailableError('the token has ended', { cause: error }) : error;
    const head = await this.#await(call, node, exchange, exchange.response, limitMs);
    this.#tokens.observe(head.status);
    if (head.status !== 200) {
      const body = await this.#await(call, node, exchange, head.bytes(), limitMs);
      const rejection = this.#rejection(call, request, new Reply(node, head, body));
      throw await this.#tokens.retryIfRotated(call, rejection, authorization);
    }
    this.floor.learn(head, 0);
    const chunk = async (reading: Call) => {
      const waitMs = Math.min(silenceMs, reading.remainingMs + GRACE_MS);
      const bytes = await this.#await(reading, node, exchange, head.chunk(), waitMs);
      if (clusterId === this.id) return bytes;
      exchange.cancel();
      throw new UnavailableError(`the cluster of ${node} has been replaced`);
    };
    return { node, chunk, retryIfRotated, cancel: () => exchange.cancel() };
  }

  /** Prefers another node if `error` may be the fault of `node`, for example because it is cut off. */
  blame(node: string, error: unknown): void {
    if (error instanceof AccessError && error.readOnly) this.#binding.suspectReplacement();
    if (error instanceof RateLimited || !(error instanceof UnavailableError) || error.contended) return;
    // Another node would need new connections, and would forward the request to the same leader. It may be below a
    // limit, though, such as that on long polls.
    if (isShed(error) && ruleOf(error).cause !== 'limit') return;
    this.#nodes.leave(node);
    this.#nearest.drop(node);
    this.#routes?.drop(node);
  }

  close(): Promise<void> {
    return (this.#close ??= this.#shutDown());
  }

  async #shutDown(): Promise<void> {
    const reason = new ClientClosed('the client is closed');
    this.#closing.abort(reason);
    for (const resource of this.resources) this.inBackground(() => resource.clientClosed());
    if (this.#active > 0) {
      let timer: Timer | undefined;
      await new Promise<void>((resolve) => (timer = clock.setTimeout((this.#onIdle = resolve), CLOSE_MS)));
      clock.clearTimeout(timer);
    }
    this.#closed.abort(reason);
    this.transport.close();
  }

  async #track<T>(running: Promise<T>): Promise<T> {
    this.#active++;
    try {
      return await running;
    } finally {
      if (--this.#active === 0) this.#onIdle?.();
    }
  }

  /** Whether the cluster's time and members are known. Old knowledge is refreshed in the background. */
  #isGreeted(): boolean {
    if (this.#greetedAt === undefined) return false;
    if (clock.now() - this.#greetedAt > DISCOVERY_INTERVAL_MS) {
      this.#greetedAt = clock.now();
      this.#discover().catch(() => undefined);
    }
    return true;
  }

  #greet(call: Call): Promise<void> {
    this.#greeting ??= this.#discover().finally(() => (this.#greeting = undefined));
    const expired = () => new DeadlineExceeded(`cannot reach ${this.#nodes.current} within the timeout`);
    return call.race(this.#greeting, { ms: call.remainingMs + GRACE_MS, expired });
  }

  async #discover(): Promise<void> {
    if (this.#tokens.isMissing) await this.#tokens.load();
    const call = new Call(Math.max(ATTEMPT_MS_MIN, this.timeoutMs), [this.#closed.signal]);
    const previous = this.id;
    const reply = await this.#exchange(call, { method: 'GET', path: '/v1/cluster', untimed: true });
    const answer = answerOf(reply);
    if (!answer) throw new ConfigurationError(`${reply.node} is not a Krita node`);
    // A node that restarts reports an earlier version until it has replayed its log, so this error is retried.
    if (previous === undefined && (answer.feature_version ?? 0) < FEATURE_VERSION_MIN) {
      this.#nodes.leave(reply.node);
      throw new UnavailableError(`the cluster is below feature version ${FEATURE_VERSION_MIN}: upgrade the cluster`);
    }
    this.#binding.adopt(previous, previous === undefined ? await this.#binding.firstCluster(answer) : answer);
    if (answer.read_only && previous !== undefined) this.#binding.suspectReplacement();
  }

  #use(cluster: Answer, isNew: boolean): void {
    if (isNew) {
      this.#nodes.forgetAllBut(cluster.node);
      this.#routes?.clear();
    }
    this.#headers['krita-cluster'] = cluster.cluster_name;
    this.logTimeMs = cluster.log_time_ms;
    if (this.#discovers) this.#nodes.learn(cluster.members.map((member) => member.address));
    this.#routes?.learnMembers(memberUrls(cluster));
    this.acceptsAnchors = cluster.hash_tags === true;
    this.#greetedAt = clock.now();
  }

  async #ask(node: string, id?: string): Promise<Answer | undefined> {
    const reply = await this.#probe(node, '/v1/cluster', this.#credentials(id));
    return reply && answerOf(reply);
  }

  /** The headers that name a cluster, and the token. */
  #credentials(id: string | undefined): Record<string, string> {
    return { ...this.#headers, ...idHeader(id), ...this.#tokens.headers };
  }

  /** Probes a node. An impaired node still serves requests, and reports its state only at `/readyz`. */
  async #isReady(node: string): Promise<boolean> {
    const reply = await this.#probe(node, '/readyz', idHeader(this.id));
    // A proxy may not pass this path on, which is no fault of its node.
    return reply !== undefined && reply.head.status < 500 && reply.head.status !== MISDIRECTED;
  }

  async #isMember(node: string): Promise<boolean> {
    if (this.#nodes.isDoubtful(node)) return false;
    const reply = await this.#probe(node, '/v1/cluster', this.#credentials(this.id));
    this.#nodes.recordProbe(node, reply !== undefined);
    return reply?.json<Partial<Wire['Cluster']>>().cluster_name === this.#headers['krita-cluster'];
  }

  async #probe(node: string, path: string, headers: Record<string, string>): Promise<Reply | undefined> {
    if (this.closing.aborted) return undefined;
    let exchange: Exchange | undefined;
    try {
      exchange = this.transport.send(node + path, { method: 'GET', headers });
      const reply = exchange.response.then(async (head) => new Reply(node, head, await head.bytes()));
      const limit = { ms: PROBE_MS_MAX, expired: () => new DeadlineExceeded('no response in time') };
      return await new Call(PROBE_MS_MAX, [this.closing]).race(reply, limit);
    } catch {
      exchange?.cancel();
      this.transport.closeIdle?.(node);
      return undefined;
    }
  }

  /** Whether a node has served other requests in the second half of an attempt. It is then slow, and has not failed. */
  #wasOvertaken(node: string, tookMs: number): boolean {
    return tookMs >= QUEUED_MS_MIN && clock.now() - (this.#servedAt.get(node) ?? -Infinity) < tookMs / 2;
  }

  async #exchange(call: Call, request: Request, headers?: Record<string, string>): Promise<Reply> {
    const { node, exchange, limitMs, floor, authorization, clusterId } = this.#start(call, request, headers);
    const sentAt = clock.now();
    const complete = exchange.response.then(async (head) => new Reply(node, head, await head.bytes()));
    const reply = await this.#await(call, node, exchange, complete, limitMs);
    this.#tokens.observe(reply.head.status);
    if (reply.head.status !== MISDIRECTED && clusterId === this.id) {
      this.floor.learn(reply.head, floor);
      const logTimeMs = request.expires ? Number(reply.head.header('krita-log-time')) : 0;
      if (logTimeMs > 0) this.logTimeMs = logTimeMs;
      const hint = request.routingKey && reply.head.header('krita-leader');
      if (hint) this.#routes?.learn(hint, node);
    }
    if (request.waitUntil === undefined) {
      this.#nodes.observe(node, clock.now() - sentAt);
      this.#routes?.observe(node, clock.now() - sentAt);
    }
    if (reply.head.status < 300) {
      this.#nodes.recordProbe(node, true);
      this.#servedAt.set(node, clock.now());
      return reply;
    }
    // A proxy's 404 must not pass for a missing key.
    const isFromNode = reply.head.status === 304 || reply.head.header('content-type') === 'application/json';
    if (isFromNode && request.accept?.includes(reply.head.status)) return reply;
    const error = await this.#tokens.retryIfRotated(call, this.#rejection(call, request, reply), authorization);
    // A short-lived token may also expire during the next long poll, so that no response would show it to be valid.
    const isRotated = reply.head.status === 401 && error instanceof UnavailableError;
    if (isRotated && request.waitUntil !== undefined) {
      const probed = await this.#probe(node, '/v1/whoami', this.#credentials(this.id));
      if (probed) this.#tokens.observe(probed.head.status);
    }
    const isTimeout = error instanceof DeadlineExceeded && !error.contended;
    if (isTimeout && this.#wasOvertaken(node, clock.now() - sentAt)) call.overload = error;
    throw error;
  }

  #start(call: Call, request: Request, extraHeaders?: Record<string, string>) {
    // A node that hangs must leave time to try the others. Later attempts may last longer, as a slow link needs.
    const longestMs = (Number.isFinite(call.timeoutMs) ? call.timeoutMs : DEFAULT_TIMEOUT * 1000) / 3;
    const shareMs = Math.min(longestMs, FIRST_ATTEMPT_MS_MAX * 2 ** call.failures);
    const attemptMs = request.attemptMs ?? Math.max(ATTEMPT_MS_MIN, shareMs);
    const waitMs = Math.ceil(Math.min(POLL_MS_MAX, Math.max(0, (request.waitUntil ?? 0) - clock.now())));
    const timeoutMs = Math.max(1, Math.floor(Math.min(attemptMs, call.remainingMs - waitMs, ATTEMPT_MS_MAX)));
    const parameters = Object.entries({
      ...request.query,
      wait: request.waitUntil === undefined ? undefined : `${waitMs}ms`,
      timeout_ms: request.untimed ? undefined : timeoutMs,
    });
    const query = parameters.flatMap(([name, value]) =>
      value === undefined ? [] : `${name}=${encodeURIComponent(value)}`,
    );
    const headers = { ...this.#credentials(this.id), ...request.headers, ...extraHeaders };
    if (call.trace) Object.assign(headers, call.trace);
    const floor = this.floor.attach(request.method, headers);
    const limitMs = waitMs + timeoutMs + GRACE_MS;
    // Even without a deadline, the header asks a busy node for a rejection instead of a wait.
    headers['krita-attempt-deadline'] = String(request.expires ? this.logTimeMs + limitMs : 0);
    const body = request.json ?? request.body;
    if (body !== undefined) headers['content-type'] = `application/${request.json ? 'json' : 'octet-stream'}`;
    if (this.#routes && request.routingKey) headers['krita-routing'] = 'node';
    const node = this.#choose(call, request);
    const url = node + request.path + (query.length > 0 ? `?${query.join('&')}` : '');
    const exchange = this.transport.send(url, { method: request.method, headers, body });
    return { node, exchange, limitMs, floor, authorization: headers.authorization, clusterId: this.id };
  }

  /** A failure drops its node from the routes, so a retry goes to another node only if that may help. */
  #choose(call: Call, { routingKey, query }: Request): string {
    const { all, current } = this.#nodes;
    if (call.failures === 0 && query?.consistency === 'any') return this.#nearest.choose(all, current);
    return (routingKey && this.#routes?.leaderOf(routingKey)) || (this.#routes?.next() ?? current);
  }

  /** Waits for a step of an exchange. If that fails, ends the exchange and classifies the error. */
  async #await<T>(call: Call, node: string, exchange: Exchange, step: Promise<T>, ms: number): Promise<T> {
    try {
      return await call.race(step, { ms, expired: () => new DeadlineExceeded('no response in time') });
    } catch (cause) {
      const mayBeSent = exchange.mayBeSent();
      exchange.cancel();
      // A caller's signal may be a shorter time limit, and a hung leader sends no hint that would replace its route.
      this.#routes?.drop(node);
      this.#nearest.drop(node);
      call.throwIfCanceled();
      if (cause instanceof DeadlineExceeded && this.#wasOvertaken(node, Math.min(ms, ATTEMPT_MS_MIN))) {
        throw (call.overload = new (mayBeSent ? Inconclusive : UnavailableError)(`${node} did not respond in time`));
      }
      this.transport.closeIdle?.(node);
      this.#nodes.markDown(node);
      if (cause instanceof ConfigurationError && this.#greetedAt === undefined) throw cause;
      const reason = cause instanceof Error ? cause.message || (cause as { code?: string }).code : cause;
      throw new (mayBeSent ? Inconclusive : UnavailableError)(`cannot reach ${node}: ${String(reason)}`, { cause });
    }
  }

  #rejection(call: Call, request: Request, reply: Reply): Error {
    let detail: Wire['ErrorDetail'] | undefined;
    try {
      detail = reply.json<Wire['Error']>().error;
    } catch {
      // The response is not from a node.
    }
    let error: Error = typeof detail?.name === 'string' ? errorOf(detail) : this.#foreignError(call, request, reply);
    // Once the cluster has been found, a foreign server at one address is only an outage of that node.
    if (detail?.name === 'WRONG_CLUSTER' && this.#greetedAt !== undefined) {
      error = new UnavailableError(error.message);
      this.#nodes.markDown(reply.node);
      this.#binding.suspectReplacement();
    }
    this.blame(reply.node, error);
    return error;
  }

  /** Classifies a response that is not from a node. All REST clients have these rules. */
  #foreignError(call: Call, { method }: Request, { node, head: { status } }: Reply): Error {
    const message = `a proxy at ${node} responded with status ${status}`;
    // A proxy may have forwarded the request before it failed.
    if (status >= 500 || status === 408 || status === 429) return new Inconclusive(message);
    // It may also redirect to an error page after its node has failed.
    if (status < 400 && status !== 304 && method !== 'GET') return new Inconclusive(message);
    if (status === 413 || status === 414) return new ConfigurationError(`${message}: the request is too large for it`);
    this.#nodes.markDown(node);
    // A member's address may have passed to another server. A proxy may lack its route for a moment, which must not end
    // a watch or a worker.
    const isWait = call.isPatient || call.timeoutMs === Infinity;
    const isOutage = !this.#seeds.includes(node) || (status === 404 && isWait && this.#greetedAt !== undefined);
    if (isOutage) return new UnavailableError(message);
    return new ConfigurationError(`${node} responded with status ${status}, and is not a Krita node`);
  }
}

/** Returns the method and the resource, such as `GET kv`. */
function kindOf({ method, path }: Request): string {
  return `${method} ${path.split('/', 3)[2]}`;
}

/** @internal Returns the error of the first operation that a node has rejected for lack of capacity. */
export function firstShed(results: (Wire['Result'] | undefined)[] = []): KritaError | undefined {
  for (const result of results) {
    const error = result && 'error' in result && result.error.name === 'OVERLOADED' ? errorOf(result.error) : undefined;
    if (isShed(error)) return error;
  }
  return undefined;
}
