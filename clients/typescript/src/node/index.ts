// The entry point for Node.js. It adds the environment, profiles and private CAs.

import { Client, type ClientOptions } from '../client.js';
import { checkOptions } from '../options.js';
import type { Hash } from '../routes.js';
import { fetchTransport } from '../transport.js';
import { findSettings } from './profile.js';
import { nodeTransport } from './transport.js';

export * from '../api.js';

/** A client of a Krita cluster. In the directory of `kritad demo` or `kritad init`, it needs no options. */
export class Krita extends Client {
  constructor(options: ClientOptions = {}) {
    checkOptions('Krita', options);
    const { ca, ...settings } = findSettings(options);
    super({
      ...settings,
      transport: options.fetch ? fetchTransport(options.fetch) : nodeTransport(ca),
      tokenCallback: options.tokenCallback,
      timeout: options.timeout,
      discover: options.discover ?? true,
      loadHash,
      coalesce: options.coalesce,
      traceparent: options.traceparent,
      tracestate: options.tracestate,
    });
  }
}

/** A client of a single node gets no routing hints, and never loads the library. */
async function loadHash(): Promise<Hash> {
  const hasher = await (await import('hash-wasm')).createXXHash3();
  return (bytes) => hasher.init().update(bytes).digest('hex');
}
