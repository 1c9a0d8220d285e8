// What all pages share: the caller's permissions, the connection's state, and the cluster's overview.

/** @import { Identity, Overview, Permission } from './wire.js' */
/** @import { Bytes } from './bytes.js' */

import { call } from './api.js';
import { fromBase64, startsWith } from './bytes.js';
import { byName } from './format.js';
import { Poll } from './poll.js';

/**
 * A page returns its content, and stops its requests when `signal` aborts.
 * @typedef {{session: Session, parameters: URLSearchParams, signal: AbortSignal}} PageContext
 */

const INTERVAL_MS = 1000;

/** Short, so that a request on a dead connection does not delay the recovery. */
const TIMEOUT_MS = 5000;

/** @param {AbortSignal} [signal] @returns {Promise<Identity>} */
export const whoami = (signal) => call('GET', '/v1/whoami', { signal, timeoutMs: TIMEOUT_MS });

/** @param {AbortSignal} signal */
async function readOverview(signal) {
  /** @type {Overview} */
  const overview = await call('GET', '/v1/cluster/overview', { signal, timeoutMs: TIMEOUT_MS });
  overview.members.sort((a, b) => byName(a.node_id, b.node_id));
  return overview;
}

export class Session {
  #overview;

  /** @param {Identity} identity @param {AbortSignal} signal */
  constructor(identity, signal) {
    this.identity = identity;
    /** Detects a lost connection, a revoked token and changed permissions. */
    this.heartbeat = new Poll(signal, INTERVAL_MS, whoami);
    this.#overview = identity.may_monitor ? new Poll(signal, INTERVAL_MS, readOverview) : null;
  }

  /** Requires the monitor permission. */
  get overview() {
    if (!this.#overview) throw new Error('the overview requires the monitor permission');
    return this.#overview;
  }

  /** The cluster's time if it is known, and else the browser's. */
  get nowMs() {
    return this.#overview?.data ? this.#overview.data.time_ms + this.#overview.ageMs : Date.now();
  }

  /** False if the node is known to lack a quorum of shard 0, which every change to the cluster needs. */
  get hasQuorum() {
    return this.#overview?.data?.metadata.current ?? true;
  }

  /** The shell starts a new session when the site's role changes. */
  get siteRole() {
    return this.identity.site_role ?? 'primary';
  }

  get isReadOnly() {
    return this.siteRole !== 'primary';
  }

  /** The prefixes on which the caller has a permission. @param {Permission} permission */
  prefixes(permission) {
    if (permission === 'write' && this.isReadOnly) return [];
    const grants = this.identity.grants.filter((grant) => grant.rights.includes(permission));
    return [...new Set(grants.map((grant) => grant.prefix_base64))].map(fromBase64);
  }

  /**
   * Whether the caller has a permission on a key or a whole prefix; without one, on any key. This only hides controls:
   * the node authorizes every request.
   * @param {Permission} permission @param {Bytes} [key]
   */
  may(permission, key) {
    return this.prefixes(permission).some((prefix) => !key || startsWith(key, prefix));
  }
}
