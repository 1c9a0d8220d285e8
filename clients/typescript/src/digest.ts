// The digest by which an idempotency key recognizes its request. All clients follow the format in
// docs/internals/client_rules.md.

import { type Data, bytesOf, fromBody, textOf } from './data.js';
import { isObject, parseJson, significand, stringifyJson } from './json.js';
import type { Encoded } from './operations.js';

/** @internal A write, or the request of a transaction. */
export type Description = [kind: string, key: Data, detail: string, payload: Data];

type Fields = Partial<Record<'value' | 'value_base64' | 'ttl' | 'queue' | 'group', string>> & {
  delta?: unknown;
  json?: unknown;
  increment?: { field: string; delta: unknown }[];
};

/** @internal */
export function describeWrite({ key, json }: Encoded): Description {
  const [kind, fields] = Object.entries(parseJson(json) as Record<string, Fields>)[0] as [string, Fields];
  let payload = fromBody(fields.value, fields.value_base64) ?? '';
  if ('delta' in fields) payload = stringifyJson(fields.delta);
  if (kind === 'patch') {
    // A path is a sequence of JSON strings, with dots between them.
    const nameOf = (path: string) => (path.match(/"(\\.|[^"\\])*"/g) ?? []).map((name) => parseJson(name)).join('\0');
    const deltas = (fields.increment ?? []).map(({ field, delta }) => [nameOf(field), delta] as const);
    payload = stringifyJson([fields.json, Object.fromEntries(deltas)]);
  }
  return [kind, fields.queue ?? key, fields.ttl ?? fields.group ?? '', payload];
}

/** @internal */
export async function digestOf(descriptions: Description[]): Promise<string> {
  const sized = (data: Data) => [`${bytesOf(data).length}:`, data];
  const parts = descriptions.flatMap(([kind, key, detail, payload]) => {
    const head = [kind, key, detail].flatMap(sized);
    try {
      return [...head, canonical(parseJson(textOf(payload) ?? ''))];
    } catch {
      return [...head, ...sized(payload)];
    }
  });
  const bytes = await new Blob(parts as BlobPart[]).arrayBuffer();
  return new Uint8Array(await crypto.subtle.digest('SHA-256', bytes)).toHex();
}

function canonical(value: unknown): string {
  if (typeof value === 'string') return `s${bytesOf(value).length}:${value}`;
  if (typeof value === 'boolean' || value === null) return String(value);
  if (Array.isArray(value)) return `[${value.map(canonical).join('')}]`;
  if (isObject(value)) {
    const names = Object.keys(value).sort();
    return `{${names.map((name) => canonical(name) + canonical(value[name])).join('')}}`;
  }
  const { sign, digits, exponent } = significand(stringifyJson(value));
  return `${sign < 0 ? '-' : '+'}${digits}e${exponent};`;
}
