// Sends a burst of requests with node:http2. tests/python/http_libraries.py describes the arguments and the output.
'use strict';

const { once } = require('node:events');
const fs = require('node:fs');
const http2 = require('node:http2');
const { finished } = require('node:stream/promises');

const [ca, token, url, workers, scan] = process.argv.slice(2);
const session = http2.connect(url, { ca: fs.readFileSync(ca) });

/**
 * Returns the status of a request. Its body has no `Content-Length`.
 * @param {string} method
 * @param {string} path
 * @param {string} [body]
 * @returns {Promise<number>}
 */
async function call(method, path, body) {
  const stream = session.request({ ':method': method, ':path': path, authorization: `Bearer ${token}` }).end(body);
  const [headers] = await once(stream, 'response');
  await finished(stream.resume());
  return headers[':status'];
}

async function work() {
  for (let round = 0; round < 2; round++) {
    console.log(`${await call('GET', scan)} ${await call('PUT', '/v1/kv/node', 'value')}`);
  }
}

async function main() {
  await call('GET', '/livez');
  console.log('ready');
  await once(process.stdin, 'data');
  await Promise.all(Array.from({ length: Number(workers) }, work));
  session.close();
}

main();
