// Resolves a client's host names, so that slow or absent DNS does not separate it from nodes that it has reached.

import dns, { type LookupAddress, type LookupAllOptions } from 'node:dns';
import type { LookupFunction } from 'node:net';

import { clock } from '../clock.js';

/** How long a lookup may take before connections use the last answer. */
const REFRESH_WAIT_MS = 100;

const NAMES_MAX = 1024;
const DEMOTED_MAX = 64;

interface Name {
  /** The last successful answer. */
  known?: LookupAddress[];
  /** Set while a lookup runs: the addresses for the connections that open meanwhile. */
  pending?: Promise<LookupAddress[]> | undefined;
  /** The addresses that have failed to complete a handshake, the latest last. */
  demoted?: string[];
}

/** @internal */
export interface Resolver {
  lookup: LookupFunction;
  /** Makes the next connections to `host` try `address` last. */
  demote: (host: string, address: string) => void;
}

/**
 * @internal Returns a `lookup` that falls back to a name's last answer, however late that came. It runs one lookup per
 * name at a time, so that a dead name occupies only one of the few threads that Node.js has for lookups.
 */
export function cachingResolver(): Resolver {
  // The least recently used name comes first.
  const names = new Map<string, Name>();
  const lookup: LookupFunction = (host, options, callback) => {
    const name = names.get(host) ?? {};
    names.delete(host);
    names.set(host, name);
    const [oldest = host] = names.keys();
    if (names.size > NAMES_MAX) names.delete(oldest);
    name.pending ??= refresh(name, host, { ...options, all: true });
    const rank = ({ address }: LookupAddress) => name.demoted?.indexOf(address) ?? -1;
    name.pending
      .then((all) => [...all].sort((a, b) => rank(a) - rank(b)))
      .then(
        (all) => (options.all || !all[0] ? callback(null, all) : callback(null, all[0].address, all[0].family)),
        (error: unknown) => callback(error as Error, []),
      );
  };
  const demote = (host: string, address: string) => {
    const name = names.get(host);
    if (name) name.demoted = [...(name.demoted ?? []).filter((it) => it !== address), address].slice(-DEMOTED_MAX);
  };
  return { lookup, demote };
}

function refresh(name: Name, host: string, options: LookupAllOptions): Promise<LookupAddress[]> {
  return new Promise((resolve, reject) => {
    const { known } = name;
    const timer = known && clock.setTimeout(() => resolve(known), REFRESH_WAIT_MS);
    dns.lookup(host, options, (error, addresses) => {
      clock.clearTimeout(timer);
      name.pending = undefined;
      if (!error) resolve((name.known = addresses));
      else if (known) resolve(known);
      else reject(error);
    });
  });
}
