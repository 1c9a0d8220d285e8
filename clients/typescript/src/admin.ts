// Tokens, shards and the cluster's status. Reports have the fields of the REST API.

import type { CallOptions } from './call.js';
import { sendChange } from './changes.js';
import type { Cluster, Request } from './cluster.js';
import { ALL_KEYS, type Data, checked, inBody, milliseconds, natural, segment } from './data.js';
import { RequestError } from './errors.js';
import { checkOptions } from './options.js';
import type { Wire } from './transport.js';

export interface TokenOptions extends CallOptions {
  /** Roles whose permissions the token inherits. */
  roles?: readonly string[];
  /** Key prefixes that the token may read. For all keys, pass `[ALL_KEYS]`. */
  read?: readonly Data[];
  /** Key prefixes that the token may write and delete. */
  write?: readonly Data[];
  /** Key prefixes in which the token may add keys, but not change, expire or delete them. */
  create?: readonly Data[];
  /** Key prefixes that the token may read and write, and within which it may manage tokens and indexes. */
  admin?: readonly Data[];
  /** Whether the token may read the cluster's status. */
  monitor?: boolean;
  /** Whether the token may create backups and run the archiver. It can then read all keys. */
  backup?: boolean;
  /** The seconds for which the token is valid. Default: until it is revoked. */
  lifetime?: number | undefined;
  /**
   * The token accepts the JWTs of `issuer` that have all `claims`, and its secret is empty. Their holders may create
   * and rotate tokens only with `manageTokens`.
   */
  jwt?: { issuer: string; claims: Readonly<Record<string, string>>; manageTokens?: boolean } | undefined;
}

export type Member = Wire['Member'];
export type Shard = Wire['Shards']['shards'][number];
export type LockList = Wire['Locks'];

/** Administers the cluster. */
export class Admin {
  readonly #cluster: Cluster;

  /** @internal */
  constructor(cluster: Cluster) {
    this.#cluster = cluster;
  }

  /** Creates a token with exactly these permissions, and returns its secret, which cannot be retrieved later. */
  async createToken(name: string, options: TokenOptions = {}): Promise<string> {
    checkOptions('createToken', options);
    const grants: Wire['Grant'][] = (['read', 'write', 'create', 'admin'] as const).flatMap((right) =>
      (options[right] ?? []).map((prefix) => ({ ...grantedKeys(prefix), rights: [right] })),
    );
    if (options.monitor) grants.push({ prefix: '', rights: ['monitor'] });
    if (options.backup) grants.push({ prefix: '', rights: ['backup'] });
    const lifetime = options.lifetime === undefined ? undefined : milliseconds(options.lifetime, 'lifetime');
    const body: Wire['TokenBody'] = { grants, roles: options.roles?.slice(), lifetime_ms: lifetime };
    if (options.jwt) {
      const claims = Object.entries(options.jwt.claims).map(([claim, value]) => ({ name: claim, value }));
      body.jwt = { issuer: options.jwt.issuer, claims, manage_tokens: options.jwt.manageTokens ?? false };
    }
    return (await this.#change<Wire['Secret']>(options, `/v1/tokens/${segment(name)}`, body)).secret;
  }

  /**
   * Replaces a token's secret and returns the new one. The old secret stays valid for `keep` seconds. `lifetime` renews
   * the token for that many seconds from now.
   */
  async rotateToken(
    name: string,
    options: CallOptions & { keep?: number | undefined; lifetime?: number | undefined } = {},
  ): Promise<string> {
    checkOptions('rotateToken', options);
    const body: Wire['RotationBody'] = { keep_ms: milliseconds(options.keep ?? 0, 'keep') };
    if (options.lifetime !== undefined) body.lifetime_ms = Math.max(1, milliseconds(options.lifetime, 'lifetime'));
    return (await this.#change<Wire['Secret']>(options, `/v1/tokens/${segment(name)}/rotate`, body)).secret;
  }

  /** Limits a token to `rate` request units per second in the whole cluster. */
  async setTokenRate(name: string, rate: number, options: CallOptions = {}): Promise<void> {
    checkOptions('this call', options);
    const json = JSON.stringify({ rate: natural(rate, 'rate') });
    await sendChange(this.#cluster, options, { method: 'PUT', path: `/v1/tokens/${segment(name)}/rate`, json });
  }

  /** Removes a token's rate limit. */
  async removeTokenRate(name: string, options: CallOptions = {}): Promise<void> {
    checkOptions('this call', options);
    await sendChange(this.#cluster, options, { method: 'DELETE', path: `/v1/tokens/${segment(name)}/rate` });
  }

  /** Revokes a token. All nodes reject it within seconds. */
  async revokeToken(name: string, options: CallOptions = {}): Promise<void> {
    checkOptions('this call', options);
    await sendChange(this.#cluster, options, { method: 'DELETE', path: `/v1/tokens/${segment(name)}` });
  }

  /** Returns the health of every member, including those that do not respond. */
  async health(options: CallOptions = {}): Promise<Member[]> {
    checkOptions('this call', options);
    return (await this.#cluster.fetch<Wire['Nodes']>(options, { method: 'GET', path: '/v1/nodes', untimed: true }))
      .nodes;
  }

  /** Returns the oldest locks of transactions. */
  async listLocks(options: CallOptions & { limit?: number | undefined } = {}): Promise<LockList> {
    checkOptions('listLocks', options);
    return this.#cluster.fetch(options, { method: 'GET', path: '/v1/locks', query: { limit: options.limit } });
  }

  /** Returns the shards that own keys. */
  async shards(options: CallOptions = {}): Promise<Shard[]> {
    checkOptions('this call', options);
    return (await this.#cluster.fetch<Wire['Shards']>(options, { method: 'GET', path: '/v1/shards', untimed: true }))
      .shards;
  }

  /** Starts a job that splits a shard, and returns its number. `position` is the new shard's first ring position. */
  async splitShard(shard: number, options: CallOptions & { position?: bigint } = {}): Promise<number | undefined> {
    checkOptions('splitShard', options);
    const body: Wire['SplitBody'] = { at: options.position?.toString(16).padStart(16, '0') };
    return this.#startJob(options, `/v1/shards/${natural(shard, 'shard')}/split`, body);
  }

  /** Starts a job that merges a shard into an adjacent one, and returns its number. */
  async mergeShard(shard: number, options: CallOptions & { into?: number } = {}): Promise<number | undefined> {
    checkOptions('mergeShard', options);
    const body: Wire['MergeBody'] = { into: options.into };
    return this.#startJob(options, `/v1/shards/${natural(shard, 'shard')}/merge`, body);
  }

  async #startJob(options: CallOptions, path: string, body: object): Promise<number | undefined> {
    const request: Request = { method: 'POST', path, json: JSON.stringify(body) };
    return (await sendChange<{ job: number | null }>(this.#cluster, options, request)).job ?? undefined;
  }

  /** Sends a change whose retry could not return its secret. */
  #change<T>(options: CallOptions, path: string, body: object): Promise<T> {
    const request: Request = { method: 'POST', path, json: JSON.stringify(body), attemptMs: Infinity };
    return sendChange(this.#cluster, options, request, true);
  }
}

function grantedKeys(prefix: Data): Omit<Wire['Grant'], 'rights'> {
  if (prefix === ALL_KEYS) return { all_keys: true };
  const valid = checked(prefix, 'a prefix');
  if (valid.length > 0) return inBody('prefix', valid);
  throw new RequestError('a prefix must not be empty: for all keys, pass ALL_KEYS');
}
