// Regenerates the screenshots in docs/images: `npm run screenshots`. It fills an empty cluster, and keeps it under a
// light load for two minutes, so that the charts have something to show.

import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';

import { ADMIN_TOKEN, ORIGIN, launch, logIn, newTab, open, rest } from './browser.js';

const LOAD_SECONDS = 125;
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

async function load() {
  for (let tick = 0; tick < LOAD_SECONDS * 10; tick++) {
    const reads = Math.round(5 + 2 * Math.sin(tick / 130) + Math.sin(tick / 37));
    const pick = () => order(Math.floor(ORDERS * Math.random() ** 4));
    const { key, value } = pick();
    const requests = Array.from({ length: reads }, () => rest('GET', `/v1/kv/${pick().key}`));
    await Promise.all([...requests, rest('PUT', `/v1/kv/${key}`, value), sleep(100)]);
  }
}

await rest('POST', '/v1/indexes', { name: 'by_amount', prefix: 'order/', field: 'amount' });
for (let first = 0; first < ORDERS; first += 500) {
  const operations = Array.from({ length: 500 }, (_, offset) => ({ put: order(first + offset) }));
  await rest('POST', '/v1/batch', { operations });
}
await load();

const browser = await launch();
const page = await newTab(browser, { viewport: { width: 1280, height: 840 } });
await page.goto(`${ORIGIN}/ui`);
await logIn(page, ADMIN_TOKEN);

/** @param {string} name */
const save = (name) =>
  page.screenshot({ path: fileURLToPath(new URL(`../../docs/images/console_${name}.png`, import.meta.url)) });

await page.locator('.plot svg').first().waitFor();
await save('overview');

await page.setViewportSize({ width: 1120, height: 620 });
await open(page, '/shards?by=load');
await page.locator('.shade-4').first().waitFor();
await save('shards');

await open(page, '/node?name=node3');
await page.getByRole('button', { name: 'Drain' }).click();
await page.locator('.plan p').first().waitFor();
await save('drain');

await page.emulateMedia({ colorScheme: 'dark' });
await open(page, `/query?prefix=order/&where=${encodeURIComponent('status = "open" and amount >= 200')}&run=items`);
await save('query');
await browser.close();
