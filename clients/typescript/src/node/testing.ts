// A throw-away cluster for tests. It requires the `kritad` program, which runs on Linux.

import { spawn } from 'node:child_process';
import { createInterface } from 'node:readline';

import { type ClientOptions, Krita } from './index.js';

export interface TemporaryNodeOptions {
  /** The server program. Default: the `KRITAD` variable, or `kritad` on the `PATH`. */
  kritad?: string | undefined;
  /** The number of nodes. Default: 1. */
  nodes?: number | undefined;
}

/** An empty cluster on free ports. */
export interface TemporaryNode extends AsyncDisposable {
  /** The first node's `host:port`. */
  readonly address: string;
  /** The `KRITA_*` variables that connect clients and commands to the node. */
  readonly environment: Readonly<Record<(typeof VARIABLES)[number], string>>;
  /** Returns a new client, by default with the admin token. */
  client(options?: ClientOptions): Krita;
  /** Closes those clients, stops the node and deletes its data. */
  stop(): Promise<void>;
}

const VARIABLES = [
  'KRITA_HOST',
  'KRITA_PORT',
  'KRITA_CLUSTER_NAME',
  'KRITA_TOKEN',
  'KRITA_TLS_CERT_PATH',
  'KRITA_PROFILE',
] as const;

/** The command that kritad runs. It ends when its input closes, which also happens if this process is killed. */
const SCRIPT = `printenv ${VARIABLES.join(' ')}; exec cat >/dev/null`;

/** Starts a temporary node. It stops, and its data is deleted, even if this process is killed. */
export async function temporaryNode({ kritad, nodes = 1 }: TemporaryNodeOptions = {}): Promise<TemporaryNode> {
  const program = kritad ?? (process.env.KRITAD || 'kritad');
  const command = ['demo', '--temporary', '--port', '0', '--nodes', String(nodes), '--', 'sh', '-c', SCRIPT];
  // In its own session, kritad survives a signal to this process group and can clean up.
  const child = spawn(program, command, { detached: true });
  let errors = '';
  child.stderr.on('data', (data: Buffer) => (errors = (errors + data.toString()).slice(-4096)));
  child.on('error', (error) => (errors = `${error.message}. Install Krita, then add kritad to the PATH or set KRITAD`));
  const exited = new Promise((resolve) => child.once('close', resolve));

  const values: string[] = [];
  for await (const line of createInterface(child.stdout)) {
    if (values.push(line) === VARIABLES.length) break;
  }
  child.stdout.resume();
  if (values.length < VARIABLES.length) {
    await exited;
    throw new Error(`cannot start a temporary node with ${program}: ${errors.trim()}`);
  }

  const environment = Object.fromEntries(
    VARIABLES.map((name, at) => [name, values[at]]),
  ) as TemporaryNode['environment'];
  const address = `${environment.KRITA_HOST}:${environment.KRITA_PORT}`;
  const clients: Krita[] = [];
  const stop = async () => {
    await Promise.all(clients.map((client) => client.close()));
    child.stdin.destroy();
    await exited;
  };
  return {
    address,
    environment,
    client(options) {
      const { KRITA_CLUSTER_NAME: clusterName, KRITA_TOKEN: token, KRITA_TLS_CERT_PATH: ca } = environment;
      const client = new Krita({
        nodes: address,
        clusterName,
        ...((options?.tokenFile ?? options?.tokenCallback) === undefined && token !== undefined && { token }),
        ca,
        profile: environment.KRITA_PROFILE,
        ...options,
      });
      clients.push(client);
      return client;
    },
    stop,
    [Symbol.asyncDispose]: stop,
  };
}
