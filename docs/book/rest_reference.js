// Writes the REST reference to the directory in the first argument, from the node that the KRITA_* variables name.
// The page is static, because Swagger UI takes too long to load a document of this size.

import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { get } from 'node:https';
import { json } from 'node:stream/consumers';

const { KRITA_HOST: host, KRITA_PORT: port, KRITA_TLS_CERT_PATH: certificates } = process.env;
const request = { host, port, path: '/v1/openapi.json', ca: readFileSync(`${certificates}/ca.crt`) };
const response = await new Promise((resolve, reject) => get(request, resolve).on('error', reject));
if (response.statusCode !== 200) throw new Error(`cannot get ${request.path}: status ${response.statusCode}`);
const spec = await json(response);

const text = (value = '') =>
  value
    .replaceAll('&', '&amp;')
    .replaceAll('<', '&lt;')
    .replace(/`([^`]+)`/g, '<code>$1</code>');
const each = (object, render) =>
  Object.entries(object ?? {})
    .map(([name, value]) => render(name, value))
    .join('\n');
const row = (name, remark, body) => `<tr><td><code>${text(name)}</code> <small>${remark}</small><td>${body}</tr>`;
const table = (rows) => rows && `<table>${rows}</table>`;
const section = (title, body) => body && `<h4>${title}</h4>${body}`;

/** Renders a JSON schema. Rules on combinations of an object's fields are left to its descriptions. */
function schema(node = {}) {
  const name = node.$ref?.split('/').pop();
  const values = node.enum ?? ('const' in node ? [node.const] : undefined);
  const kind = values?.map((value) => JSON.stringify(value)) ?? [node.type ?? []].flat();
  const bounds = ['minimum', 'maximum', 'maxLength', 'maxItems', 'default'].filter((bound) => bound in node);
  const variants = (node.oneOf ?? node.anyOf ?? []).filter((item) => item.$ref || item.type || item.description);
  const field = (key, value) => row(key, node.required?.includes(key) ? 'required' : '', schema(value));
  return [
    name ? `<a href="#${name}">${name}</a>` : `<i>${text(kind.join(' or '))}</i>`,
    ...bounds.map((bound) => `<small>${bound} ${node[bound]}</small>`),
    node.items ? `of ${schema(node.items)}` : '',
    variants.map(schema).join(' or '),
    node.description ? `<div>${text(node.description)}</div>` : '',
    table(each(node.properties, field)),
  ].join(' ');
}

const described = (item) => schema({ ...item.schema, description: item.description });
const content = (body) =>
  each(body?.content, (type, media) => `<div><code>${type}</code> ${schema(media.schema)}</div>`);

function route(path, method, operation) {
  const parameter = (_, item) => row(item.name, item.in + (item.required ? ', required' : ''), described(item));
  const header = (name, item) => row(name, 'header', described(item));
  const result = (status, item) =>
    row(status, '', text(item.description) + content(item) + table(each(item.headers, header)));
  return `<details><summary><code>${method.toUpperCase()} ${path}</code> ${text(operation.summary)}</summary>
<p>${text(operation.description)}</p>
${section('Parameters', table(each(operation.parameters, parameter)))}
${section('Body', content(operation.requestBody))}
${section('Responses', table(each(operation.responses, result)))}
</details>`;
}

const page = `<!doctype html>
<meta charset="utf-8">
<title>Krita REST reference</title>
<style>
body { max-width: 60em; margin: auto; padding: 1em; font: 16px/1.5 sans-serif }
summary { cursor: pointer; padding: 0.2em 0 }
summary code { font-weight: bold }
table { border-collapse: collapse }
td { border-top: 1px solid #ddd; padding: 0.3em 1em 0.3em 0; vertical-align: top }
small, i { color: #666 }
</style>
<h1>Krita REST reference</h1>
<p>This page is generated from <a href="openapi.json">openapi.json</a>. The <a href="../../develop/rest.html">guide</a> has examples.</p>
<h2>Routes</h2>
${each(spec.paths, (path, methods) => each(methods, (method, operation) => route(path, method, operation)))}
<h2>Schemas</h2>
${each(spec.components.schemas, (name, node) => `<h3 id="${name}">${name}</h3>${schema(node)}`)}
`;

const output = process.argv[2];
mkdirSync(output, { recursive: true });
writeFileSync(`${output}/openapi.json`, JSON.stringify(spec, null, 2));
writeFileSync(`${output}/index.html`, page);
