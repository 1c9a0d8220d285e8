// HTTP for Node.js. Its `fetch` cannot be given a private CA, does not tell whether a failed request was sent, and
// costs several times as much CPU as these modules.

import { AsyncResource } from 'node:async_hooks';
import http, { type IncomingMessage } from 'node:http';
import https from 'node:https';
import type { Socket } from 'node:net';
import { type PeerCertificate, checkServerIdentity, createSecureContext } from 'node:tls';

import { ConfigurationError } from '../errors.js';
import { type Exchange, type HttpRequest, type HttpResponse, type Transport, WRONG_PEER } from '../transport.js';
import { setImmediate } from './clock.js';
import { Pacer } from './pacer.js';
import { type Resolver, cachingResolver } from './resolver.js';

/** A name in every node's certificate. With the cluster's own CA, it identifies a node at any address. */
const NODE_NAME = 'any.node.krita.internal';

/** A node closes an idle connection after 75 s. Closing it first means that no request races with that. */
const IDLE_MS = 30_000;

/** @internal `ca` is PEM text. Without it, the system's CAs are trusted. */
export function nodeTransport(ca: string | undefined): Transport {
  const { lookup, demote } = cachingResolver();
  const pooling = { keepAlive: true, timeout: IDLE_MS, lookup };
  const trust = ca === undefined ? {} : { secureContext: createSecureContext({ ca }), checkServerIdentity: checkNode };
  const agents = { plain: new http.Agent(pooling), secure: new https.Agent({ ...pooling, ...trust }) };
  const agentOf = (url: URL): http.Agent => (url.protocol === 'https:' ? agents.secure : agents.plain);
  const pacers = new Map<string, Pacer>();
  return {
    send(address, request) {
      const url = new URL(address);
      const agent = agentOf(url);
      let pacer = pacers.get(url.origin);
      if (!pacer) {
        pacer = new Pacer(() => idleSockets(agent, url).some((socket) => !socket.destroyed));
        pacers.set(url.origin, pacer);
      }
      const startNow = () => start(agent, url, request, demote);
      return pacer.tryStart() ? startNow() : startLater(pacer, startNow);
    },
    closeIdle(node) {
      const url = new URL(node);
      for (const socket of [...idleSockets(agentOf(url), url)]) socket.destroy();
    },
    defer: (task) => setImmediate(task),
    close() {
      agents.plain.destroy();
      agents.secure.destroy();
    },
  };
}

function start(
  agent: http.Agent,
  url: URL,
  { method, headers, body }: HttpRequest,
  demote: Resolver['demote'],
): Exchange {
  const isSecure = url.protocol === 'https:';
  const request = (isSecure ? https : http).request(url, { method, headers, agent });
  let isConnected = false;
  request.once('socket', (socket) => {
    if (request.reusedSocket) isConnected = true;
    else socket.once(isSecure ? 'secureConnect' : 'connect', () => (isConnected = true));
  });
  const response = new Promise<HttpResponse>((resolve, reject) => {
    request.once('response', (message) => resolve(responseOf(message)));
    request.on('error', (error: NodeJS.ErrnoException) => reject(classify(url, error)));
  });
  request.end(body);
  const cancel = () => {
    // Node.js moves on from an address that accepts no connection. The kernel still does for a node that hangs.
    const address = request.socket?.remoteAddress;
    if (!isConnected && address) demote(url.hostname, address);
    request.destroy();
  };
  return { response, mayBeSent: () => isConnected, cancel };
}

function startLater(pacer: Pacer, startNow: () => Exchange): Exchange {
  let exchange: Exchange | undefined;
  let waiter: () => void;
  const response = new Promise<HttpResponse>((resolve) => {
    // The inner promise turns an exception into a rejection. The binding keeps the caller's tracing context.
    waiter = AsyncResource.bind(() => resolve(new Promise((started) => started((exchange = startNow()).response))));
    pacer.enqueue(waiter);
  });
  return {
    response,
    mayBeSent: () => exchange?.mayBeSent() ?? false,
    cancel: () => (exchange ? exchange.cancel() : pacer.remove(waiter)),
  };
}

function idleSockets(agent: http.Agent, { protocol, hostname, port }: URL): Socket[] {
  const prefix = `${hostname.replace(/[[\]]/g, '')}:${port || (protocol === 'https:' ? 443 : 80)}:`;
  return Object.entries(agent.freeSockets).find(([name]) => name.startsWith(prefix))?.[1] ?? [];
}

function checkNode(host: string, certificate: PeerCertificate): Error | undefined {
  return checkServerIdentity(NODE_NAME, certificate) && checkServerIdentity(host, certificate);
}

function classify(url: URL, cause: NodeJS.ErrnoException): Error {
  if (!WRONG_PEER.test(cause.code ?? '')) return cause;
  const message = `cannot connect to ${url.origin}: ${cause.message.trim()}; check ca and insecure`;
  return new ConfigurationError(message, { cause });
}

function responseOf(message: IncomingMessage): HttpResponse {
  let chunks: AsyncIterator<Uint8Array, undefined> | undefined;
  return {
    status: message.statusCode ?? 0,
    header: (name) => message.headers[name]?.toString(),
    bytes: () =>
      new Promise((resolve, reject) => {
        const parts: Buffer[] = [];
        message.on('data', (part: Buffer) => parts.push(part)).on('error', reject);
        // The copy is a plain array that shares no memory with other buffers.
        message.on('end', () => resolve(new Uint8Array(Buffer.concat(parts))));
      }),
    async chunk() {
      chunks ??= message[Symbol.asyncIterator]() as AsyncIterator<Uint8Array, undefined>;
      return (await chunks.next()).value;
    },
  };
}
