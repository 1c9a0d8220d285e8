// The boundary between the client and HTTP, and its implementation over fetch. node/transport.ts has the other one.

import { clock } from './clock.js';
import { ConfigurationError } from './errors.js';
import type { components } from './wire.js';

/** The bodies of the REST API. */
export type Wire = components['schemas'];

/** @internal */
export interface HttpRequest {
  method: string;
  headers: Record<string, string>;
  body?: string | Uint8Array;
}

/** @internal A response whose body has not been read. */
export interface HttpResponse {
  status: number;
  header(name: string): string | undefined;
  bytes(): Promise<Uint8Array>;
  /** Reads the next part of the body, or `undefined` at its end. The server is held back between calls. */
  chunk(): Promise<Uint8Array | undefined>;
}

/** @internal One request and its response. */
export interface Exchange {
  /** Rejects with a ConfigurationError if the node's certificate or protocol is wrong. */
  response: Promise<HttpResponse>;
  /** False only if the request has certainly not left this machine. */
  mayBeSent(): boolean;
  cancel(): void;
}

/** @internal */
export interface Transport {
  send(url: string, request: HttpRequest): Exchange;
  /** Closes the pooled connections to a node. Whatever has broken one, such as a load balancer, may have broken all. */
  closeIdle?(node: string): void;
  /** Runs `task` after the code that is ready to run, so that its calls can share a request. */
  defer(task: () => void): void;
  close(): void;
}

/** The part of `fetch` that the client uses. */
export type Fetch = (url: string, init: RequestInit) => Promise<Response>;

/** @internal The error codes of Node.js for a wrong certificate or protocol. */
export const WRONG_PEER = /CERT|SIGNATURE|^ERR_SSL_WRONG_VERSION|^EPROTO$|^HPE_INVALID_CONSTANT$/;

/** @internal */
export function fetchTransport(fetch: Fetch): Transport {
  async function request(url: string, init: HttpRequest, signal: AbortSignal): Promise<HttpResponse> {
    let response: Response;
    try {
      response = await fetch(url, { ...(init as RequestInit), signal, redirect: 'error' });
    } catch (error) {
      throw explained(url, error);
    }
    let reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
    return {
      status: response.status,
      header: (name) => response.headers.get(name) ?? undefined,
      bytes: async () => new Uint8Array(await response.arrayBuffer()),
      chunk: async () => (await (reader ??= response.body?.getReader())?.read())?.value,
    };
  }
  return {
    send(url, init) {
      const controller = new AbortController();
      const response = request(url, init, controller.signal);
      return { response, mayBeSent: () => true, cancel: () => controller.abort() };
    },
    // Browsers delay timers in background tabs by a second or more.
    defer: (task) => clock.queueMicrotask(task),
    close() {},
  };
}

/** The `fetch` of Node.js reports every failure as "fetch failed", and has the reason in `cause`. */
function explained(url: string, error: unknown): unknown {
  const cause = (error as { cause?: { code?: string; message?: string } } | undefined)?.cause;
  if (typeof cause?.code !== 'string') return error;
  const reason = cause.message?.trim() || cause.code;
  if (!WRONG_PEER.test(cause.code)) return new Error(reason, { cause: error });
  const advice = "fetch must trust the cluster's CA, for example through NODE_EXTRA_CA_CERTS";
  return new ConfigurationError(`cannot connect to ${new URL(url).origin}: ${reason}; ${advice}`, { cause: error });
}
