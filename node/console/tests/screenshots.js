// Regenerates the screenshots in docs/images: `npm run screenshots`. The arguments are the command that runs kritad.
// The script starts a default demo, and keeps it under a light load for two minutes, so that the charts have something
// to show. At the end, it kills one of the demo's nodes.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';

const PORT = '18080';
const WARM_UP_MS = 120_000;
const ORDERS = 2000;

const CUSTOMERS = ['ann', 'bob', 'chen', 'dara', 'emil', 'fay', 'gus'];

/** @param {number} number */
function order(number) {
  const value = {
    customer: CUSTOMERS[number % CUSTOMERS.length],
    status: number % 3 === 0 ? 'open' : 'paid',
    amount: 5 + ((number * 37) % 240),
    items: 1 + (number % 4),
  };
  return { key: `order/${10_000 + number}`, value: JSON.stringify(value) };
}

/** @param {string} directory */
async function startDemo(directory) {
  const [program = 'kritad', ...words] = process.argv.slice(2);
  const options = ['demo', '--directory', directory, '--port', PORT];
  const child = spawn(program, [...words, ...options], { stdio: ['ignore', 'pipe', 'inherit'] });
  process.on('exit', () => child.kill('SIGINT'));
  for await (const line of createInterface(child.stdout)) if (line === 'ready') return child;
  throw new Error('the demo did not start');
}

/** @param {AbortSignal} signal */
async function load(signal) {
  for (let tick = 0; !signal.aborted; tick++) {
    const reads = Math.round(5 + 2 * Math.sin(tick / 130) + Math.sin(tick / 37));
    const pick = () => order(Math.floor(ORDERS * Math.random() ** 2));
    const { key, value } = pick();
    const requests = Array.from({ length: reads }, () => rest('GET', `/v1/kv/${pick().key}`));
    const customer = `{${CUSTOMERS[tick % CUSTOMERS.length]}}`;
    const operations = [
      { put: { key: `receipt/${customer}/${tick}`, value } },
      { add: { key: `balance/${customer}`, delta: -5 } },
    ];
    requests.push(rest('POST', '/v1/batch', { atomic: true, operations }));
    await Promise.all([...requests, rest('PUT', `/v1/kv/${key}`, value), sleep(100)]);
  }
}

/** Sells from one stock, which it reads and writes, and looks for orders without an index. */
async function sellBadly() {
  for (let sale = 0; sale < 12; sale++) {
    const read = JSON.parse(await rest('POST', '/v1/locks', { keys: [{ key: 'stock/lamp' }] }));
    await rest('POST', '/v1/query', { prefix: 'order/', where: 'customer = "gus" and items = 2', count: true });
    const operations = [{ put: { key: 'stock/lamp', value: String(sale) } }];
    await rest('POST', '/v1/batch', { atomic: true, lock_token: read.lock_token, operations });
  }
}

const temporary = mkdtempSync(`${tmpdir()}/krita-screenshots-`);
const demo = await startDemo(`${temporary}/demo`);
Object.assign(process.env, {
  KRITA_HOST: '127.0.0.1',
  KRITA_PORT: PORT,
  KRITA_TOKEN: readFileSync(`${temporary}/demo/admin.token`, 'utf8').trim(),
  KRITA_TLS_CERT_PATH: `${temporary}/demo/certs`,
});
const { ADMIN_TOKEN, ORIGIN, launch, logIn, newTab, open, rest } = await import('./browser.js');

await rest('POST', '/v1/indexes', { name: 'by_amount', prefix: 'order/', field: 'amount' });
for (let first = 0; first < ORDERS; first += 500) {
  const operations = Array.from({ length: 500 }, (_, offset) => ({ put: order(first + offset) }));
  await rest('POST', '/v1/batch', { operations });
}
const finished = new AbortController();
const loading = load(finished.signal);

const browser = await launch();
const page = await newTab(browser, { viewport: { width: 1280, height: 812 } });
await page.goto(`${ORIGIN}/ui`);
await logIn(page, ADMIN_TOKEN);

/** @param {string} name */
const save = (name) =>
  page.screenshot({ path: fileURLToPath(new URL(`../../../docs/images/console_${name}.png`, import.meta.url)) });

await sleep(WARM_UP_MS);
await save('overview');

await Promise.all(Array.from({ length: 24 }, sellBadly));
await page.setViewportSize({ width: 1280, height: 1046 });
await open(page, '/activity');
await page.getByText('take turns').waitFor();
await save('activity');

await page.setViewportSize({ width: 1120, height: 750 });
await open(page, '/shards?by=load&sort=reads');
await page.locator('.shade-4').first().waitFor();
await save('shards');

await open(page, '/node?name=node3');
await page.getByRole('button', { name: 'Drain' }).click();
await page.locator('.plan p').first().waitFor();
await save('drain');

await page.emulateMedia({ colorScheme: 'dark' });
await open(page, `/query?prefix=order/&where=${encodeURIComponent('status = "open" and amount >= 200')}&run=items`);
await save('query');

await page.emulateMedia({ colorScheme: 'light' });
await rest('PUT', '/v1/cluster/settings/history_retain_ms?yes=true', { value: '6h' });
await rest('POST', '/v1/shards/2/split', {});
await open(page, '/jobs');
await page.getByRole('row', { name: /Split shard 2.*Done/ }).waitFor();
finished.abort();
await loading;
process.kill(Number(readFileSync(`${temporary}/demo/node3/kritad.pid`, 'utf8')), 'SIGKILL');
await open(page, '/events');
await page.locator('.timeline .warning').first().waitFor();
await save('events');

await page.setViewportSize({ width: 1280, height: 1046 });
await open(page, '/node?name=node3');
await page.getByText('last known charts').waitFor();
await page.locator('.plot svg').first().waitFor();
await save('dead_node');
await browser.close();

demo.kill('SIGINT');
await once(demo, 'exit');
rmSync(temporary, { recursive: true });
