// Generates src/wire.ts from the OpenAPI document of a node. KRITAD names the server; the default is kritad on PATH.

import { execFileSync } from 'node:child_process';
import { readFileSync, writeFileSync } from 'node:fs';
import { get } from 'node:https';
import { json } from 'node:stream/consumers';
import { fileURLToPath } from 'node:url';

import openapiTS, { astToString } from 'openapi-typescript';

export const WIRE_FILE = new URL('../src/wire.ts', import.meta.url);

const HEADER = '// The bodies of the REST API. `npm run generate` writes this file from the OpenAPI document.\n\n';

/** Returns the text of src/wire.ts for the node that these KRITA_* variables name. */
export async function wireTypes({ KRITA_HOST: host, KRITA_PORT: port, KRITA_TLS_CERT_PATH: certificates }) {
  const options = { host, port, path: '/v1/openapi.json', ca: readFileSync(`${certificates}/ca.crt`) };
  const { openapi, info, components } = await json(
    await new Promise((resolve, reject) => get(options, resolve).on('error', reject)),
  );
  Object.values(components.schemas).forEach(removeRules);
  const document = { openapi, info, components: { schemas: components.schemas } };
  return (
    HEADER +
    astToString(await openapiTS(document, { defaultNonNullable: false }), { formatOptions: { removeComments: true } })
  );
}

/** Removes the rules on combinations of an object's fields, which TypeScript could only express as `unknown`. */
function removeRules(schema) {
  if (typeof schema !== 'object' || schema === null) return;
  if (schema.type === 'object' && schema.properties) {
    for (const keyword of ['allOf', 'anyOf', 'oneOf']) {
      if (schema[keyword]?.every((rule) => !rule.$ref && !rule.type)) delete schema[keyword];
    }
  }
  Object.values(schema).forEach(removeRules);
}

const script = fileURLToPath(import.meta.url);
if (process.argv[1] === script) {
  if (process.argv[2] === '--connected') writeFileSync(WIRE_FILE, await wireTypes(process.env));
  else {
    const command = ['demo', '--temporary', '--', process.execPath, script, '--connected'];
    execFileSync(process.env.KRITAD || 'kritad', command, { stdio: 'inherit' });
  }
}
