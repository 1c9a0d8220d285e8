// Finds the connection settings, by the rules of the command-line tools: options, then KRITA_* variables, then the
// directory where `kritad init` or `kritad demo` was run.

import { existsSync, readFileSync, statSync } from 'node:fs';
import { homedir } from 'node:os';
import { dirname, join, resolve } from 'node:path';

import type { ClientOptions } from '../client.js';
import { ConfigurationError } from '../errors.js';
import { baseUrl } from '../nodes.js';
import { parse } from './yaml.js';

type Profile = Pick<ClientOptions, 'host' | 'port' | 'clusterName' | 'token' | 'tokenFile' | 'ca' | 'insecure'> & {
  nodes?: string[];
};

const DEMO_FOLDER = '.krita-demo';
const NODE_FILES = ['krita.yaml', 'node1/krita.yaml', `${DEMO_FOLDER}/node1/krita.yaml`];

/** @internal Returns the nodes as base URLs, and the CA as PEM text. */
export function findSettings(options: ClientOptions) {
  const nodes = options.nodes === undefined ? undefined : [options.nodes].flat();
  if (options.token !== undefined && options.tokenFile !== undefined) {
    throw new ConfigurationError('pass either token or tokenFile, not both');
  }
  // An unset variable must not fall back to the admin token of a profile. The empty token means none.
  const named = (['token', 'tokenFile', 'tokenCallback'] as const).filter((name) => name in options);
  if (named.length > 0 && options.token !== '' && !named.some((name) => options[name])) {
    throw new ConfigurationError(`${named.join(' or ')} must not be undefined or empty: pass a value or omit it`);
  }
  if (options.profile === '') throw new ConfigurationError('profile must not be empty: pass a value or omit it');
  // With a callback, the empty token ends the search for one.
  const given = options.token ?? (options.tokenCallback && options.tokenFile === undefined ? '' : undefined);
  let settings = merge({ ...options, nodes, token: given }, environment());
  const name = options.profile ?? variable('KRITA_PROFILE');
  const hasCredentials = hasToken(settings) && (settings.insecure || settings.ca !== undefined);
  // A caller with its own credentials, or with a URL, may mean another cluster than the one in this directory.
  const hasUrls = nodes?.every((node) => node.includes('://')) ?? false;
  if (name !== undefined || !(hasCredentials || (hasUrls && hasToken(settings)))) {
    const found = ofFolder(name === undefined ? '.' : folderOf(name));
    found.insecure &&= !namesNodes(settings);
    if (!hasToken(settings) && !reachesOnly(settings, found)) found.tokenFile = undefined;
    settings = merge(settings, found);
  }
  const { host = 'localhost', port, insecure, ca, tokenFile, clusterName } = settings;
  // The program may change its directory later.
  const file = settings.token === undefined && tokenFile !== undefined ? resolve(tokenFile) : undefined;
  const readToken = file === undefined ? undefined : () => read(file).trim();
  const token = settings.token ?? readToken?.();
  const urls = (settings.nodes ?? [host]).map((node) => baseUrl(node, insecure, port));
  if (ca === undefined && !insecure && !hasUrls && !options.fetch) {
    throw new ConfigurationError(
      `no certificates found in ${process.cwd()}: run this in the directory where \`init\` or the demo was run, set ` +
        'KRITA_PROFILE to that directory, pass ca, or disable TLS with insecure',
    );
  }
  return { nodes: urls, token, readToken, clusterName, ca: ca === undefined ? undefined : pemOf(ca) };
}

/** Whether a client connects only to the directory's own nodes, or to those that its CA has certified. */
function reachesOnly(given: Profile, found: Profile): boolean {
  const isPlain = (given.nodes ?? [given.host ?? '']).some((node) => /^http:/i.test(node));
  if (given.insecure || isPlain) return found.insecure === true;
  if (found.ca === undefined) return given.ca === undefined && !namesNodes(given);
  return given.ca === undefined || pemOf(given.ca) === pemOf(found.ca);
}

function hasToken({ token, tokenFile }: Profile): boolean {
  return (token ?? tokenFile) !== undefined;
}

function namesNodes({ nodes, host, port }: Profile): boolean {
  return nodes !== undefined || host !== undefined || port !== undefined;
}

/** Fills the gaps in `above`. A profile without TLS inherits no CA, and one with an address inherits no nodes. */
function merge(above: Profile, below: Profile): Profile {
  const { token, tokenFile } = hasToken(above) ? above : below;
  return {
    nodes: namesNodes(above) ? above.nodes : below.nodes,
    host: above.host ?? below.host,
    port: above.port ?? below.port,
    clusterName: above.clusterName ?? below.clusterName,
    token,
    tokenFile,
    ca: above.insecure ? undefined : (above.ca ?? below.ca),
    insecure: above.insecure ?? (below.insecure && above.ca === undefined ? true : undefined),
  };
}

/** An empty variable is an error: the profile would fill the gap, with its admin token or its cluster. */
function variable(name: string): string | undefined {
  const text = process.env[name]?.trim();
  if (text === '') throw new ConfigurationError(`${name} is empty: give it a value, or unset it`);
  return text;
}

function environment(): Profile {
  // Docker and Kubernetes set KRITA_PORT=tcp://... when a service is called krita.
  const port = variable('KRITA_PORT')?.includes('://') ? undefined : variable('KRITA_PORT');
  if (port !== undefined && !(/^\d+$/.test(port) && Number(port) <= 65_535)) {
    throw new ConfigurationError(`KRITA_PORT must be a number up to 65535, not ${JSON.stringify(port)}`);
  }
  return {
    host: variable('KRITA_HOST'),
    port: port === undefined ? undefined : Number(port),
    clusterName: variable('KRITA_CLUSTER_NAME'),
    token: variable('KRITA_TOKEN'),
    tokenFile: variable('KRITA_TOKEN_FILE'),
    ca: variable('KRITA_TLS_CERT_PATH'),
  };
}

function folderOf(name: string): string {
  const profiles = join(process.env.XDG_CONFIG_HOME || join(homedir(), '.config'), 'krita/profiles');
  const places = [...(name === 'demo' ? [DEMO_FOLDER] : []), name, resolve(profiles, name)];
  const marks = ['admin.token', 'certs', DEMO_FOLDER, ...NODE_FILES];
  const found = places.find((place) => marks.some((mark) => existsSync(join(place, mark))));
  if (found !== undefined) return found;
  throw new ConfigurationError(
    `cannot find profile "${name}": specify a directory that contains krita.yaml, admin.token and certs/ ` +
      `(searched ${places.join(' and ')})`,
  );
}

function ofFolder(folder: string): Profile {
  const find = (names: string[]) => names.map((name) => join(folder, name)).find((path) => existsSync(path));
  const tokenFile = find(['admin.token', `${DEMO_FOLDER}/admin.token`]);
  const ca = find(['certs/ca.crt', `${DEMO_FOLDER}/certs/ca.crt`]);
  const nodeFile = find(NODE_FILES);
  if (nodeFile === undefined) return { tokenFile, ca };

  const keys = readYaml(nodeFile);
  const text = (key: string) => (typeof keys[key] === 'string' && keys[key]) || undefined;
  const peers = typeof keys.peers === 'string' ? keys.peers.split(',') : [keys.peers].flat();
  const nodes = peers
    .map((peer) => (peer as { address?: unknown } | null | undefined)?.address ?? peer)
    .flatMap((address) => (typeof address === 'string' && address.trim() ? address.trim() : []));
  const [advertised, certificates] = [text('advertised_address'), text('tls_cert_path')];
  const configured = certificates && resolve(dirname(nodeFile), certificates, 'ca.crt');
  return {
    nodes: nodes.length > 0 ? nodes : [advertised && advertised !== 'auto' ? advertised : '127.0.0.1'],
    port: Number(text('port')) || undefined,
    clusterName: text('cluster_name'),
    tokenFile,
    ca: ca ?? (configured && existsSync(configured) ? configured : undefined),
    insecure: text('insecure')?.toLowerCase() === 'true',
  };
}

/** Every scalar but null is read as a string. */
function readYaml(path: string): Record<string, unknown> {
  const text = read(path);
  try {
    const keys: unknown = parse(text, { schema: 'failsafe', customTags: ['null'], strict: false, logLevel: 'error' });
    return (keys ?? {}) as Record<string, unknown>;
  } catch (cause) {
    throw new ConfigurationError(`${path} is not valid YAML: ${String(cause)}`, { cause });
  }
}

function pemOf(ca: string): string {
  const isText = ca.includes('-----BEGIN');
  const isFolder = !isText && statSync(ca, { throwIfNoEntry: false })?.isDirectory();
  const pem = isText ? ca : read(isFolder ? join(ca, 'ca.crt') : ca);
  if (pem.includes('CERTIFICATE-----')) return pem.replace(/^[ \t]+/gm, '');
  throw new ConfigurationError(`${isText ? 'ca' : ca} must contain a certificate in PEM form`);
}

/** Reads a file in UTF-8, or in the encoding that its byte-order mark names. */
function read(path: string): string {
  try {
    const bytes = readFileSync(path);
    const text = new TextDecoder({ fffe: 'utf-16le', feff: 'utf-16be' }[bytes.toString('hex', 0, 2)]).decode(bytes);
    if (!text.includes('\0')) return text;
    throw new Error('it has NUL bytes, as in UTF-16 without a byte-order mark: save it as UTF-8');
  } catch (cause) {
    throw new ConfigurationError(`cannot read ${path}: ${(cause as Error).message}`, { cause });
  }
}
