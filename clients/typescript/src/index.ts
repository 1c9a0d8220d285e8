// The entry point for browsers and other platforms that have `fetch`. It loads no module of Node.js.

import { Client, type ClientOptions } from './client.js';
import { ConfigurationError } from './errors.js';
import { baseUrl } from './nodes.js';
import { checkOptions } from './options.js';
import { fetchTransport } from './transport.js';

export * from './api.js';

/** A client of a Krita cluster. In a browser, the nodes must list the page's origin in `cors_origins`. */
export class Krita extends Client {
  constructor(options: ClientOptions = {}) {
    checkOptions('Krita', options);
    if (options.ca !== undefined || options.profile !== undefined) {
      throw new ConfigurationError('ca and profile require Node.js: here, the platform must trust the certificates');
    }
    if (options.tokenFile !== undefined) throw new ConfigurationError('tokenFile requires Node.js: pass token');
    const addresses = [options.nodes ?? options.host ?? 'localhost'].flat();
    super({
      ...options,
      nodes: addresses.map((address) => baseUrl(address, options.insecure, options.port)),
      transport: fetchTransport(options.fetch ?? ((url, init) => fetch(url, init))),
      discover: options.discover ?? false,
    });
  }
}
