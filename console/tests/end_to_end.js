// Drives the console in Chromium against a real cluster of three nodes.
//
// tests/tests/processes/browser.rs starts the cluster and this script. The script prints `kill N` or `start N` to have
// a node killed or started, and continues when it reads a line. The scenarios run in order and share one tab, because
// the last ones take the cluster apart.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';

import axe from 'axe-core';

import { ADMIN_TOKEN, ORIGIN, launch, logIn, newTab, open, rest } from './browser.js';

const TRANSFER_BYTES_MAX = 300_000;
const DEAD_NODE_MS_MAX = 5000;
const LOST_CONNECTION_MS_MAX = 3000;
const MARKUP = '<script>alert(1)</script><img src=x onerror=alert(2)>';
const BIG = '12345678901234567890123';

const browser = await launch();
const page = await newTab(browser);
page.setDefaultTimeout(20_000);

/** Everything that the browser has complained about. @type {string[]} */
const complaints = [];
page.on('pageerror', (error) => complaints.push(String(error.stack)));
page.on('console', (message) => ['error', 'warning'].includes(message.type()) && complaints.push(message.text()));
page.on('dialog', (alert) => complaints.push(`a script has run: ${alert.message()}`));
page.on('request', (request) => {
  if (!request.url().startsWith(ORIGIN) || request.url().includes('krita_')) complaints.push(request.url());
});

const dialog = page.getByRole('dialog');
const main = page.getByRole('main');
/** @param {string | RegExp} text */
const see = (text, within = main) => within.getByText(text).first().waitFor();
/** @param {string} name */
const buttonIn = (name, within = main) => within.getByRole('button', { name, exact: true });
/** @param {string} name */
const click = (name, within = main) => buttonIn(name, within).click();
/** @param {string} name */
const fill = (name, /** @type {string} */ value) => page.getByRole('textbox', { name, exact: true }).fill(value);
const shownCommand = () => page.locator('.command code').innerText();
/** Runs a command line of the console in a shell. @param {string} line */
const shell = (line) => execFileSync('bash', ['-c', line], { stdio: 'pipe' }).toString();

/** @param {string} verb @param {string} [name] */
async function confirm(verb, name) {
  if (name !== undefined) await dialog.getByLabel('to confirm').fill(name);
  await click(verb, dialog);
  await dialog.waitFor({ state: 'detached' });
}

/** @param {string} order */
async function cluster(order) {
  console.log(order);
  await once(process.stdin, 'data');
}

/** @param {number} limitMs @param {string} what @param {{selector: string, text: string}} wanted */
async function seenWithin(limitMs, what, wanted) {
  const startMs = performance.now();
  // Locators poll too rarely to measure with.
  const isShown = (/** @type {typeof wanted} */ { selector, text }) =>
    document.querySelector(selector)?.textContent.includes(text);
  await page.waitForFunction(isShown, wanted, { polling: 20 });
  const tookMs = Math.round(performance.now() - startMs);
  console.log(`${what} was shown after ${tookMs} ms`);
  assert.ok(tookMs <= limitMs, `${what} must be shown within ${limitMs} ms`);
}

async function checkAccessibility() {
  if (!(await page.evaluate(() => 'axe' in window))) await page.evaluate(axe.source);
  /** @type {axe.AxeResults} */
  const { violations } = await page.evaluate('axe.run({ preload: false, resultTypes: ["violations"] })');
  const found = violations.map(({ id, nodes }) => `${id}: ${nodes[0]?.html} ${nodes[0]?.failureSummary}`);
  assert.deepEqual(found, [], page.url());
}

/**
 * @param {string} name @param {() => Promise<void>} run
 * @param {RegExp} [failures] Chromium logs every failed request. These are the ones that the scenario provokes.
 */
async function scenario(name, run, failures) {
  const startMs = performance.now();
  try {
    await run();
    const isProvoked = (/** @type {string} */ line) =>
      line.startsWith('Failed to load resource') && failures?.test(line);
    assert.deepEqual(
      complaints.splice(0).filter((line) => !isProvoked(line)),
      [],
    );
  } catch (error) {
    console.log(`${await page.locator('body').innerText()}\n${complaints.join('\n')}\nfailed: ${name}`);
    await browser.close();
    throw error;
  }
  console.log(`ok: ${name} (${Math.round(performance.now() - startMs)} ms)`);
}

await scenario(
  'log in',
  async () => {
    await page.goto(`${ORIGIN}/ui#/nodes`);
    await logIn(page, 'wrong');
    await see('does not accept this token');
    await checkAccessibility();
    await logIn(page, ADMIN_TOKEN);
    await see('node3');
    assert.equal(await page.evaluate(() => localStorage.length + document.cookie.length), 0);
  },
  /401/,
);

await scenario('the first load is small', async () => {
  const cold = await newTab(browser);
  await cold.addInitScript((token) => {
    sessionStorage.setItem('krita.token', token);
    const observer = new MutationObserver(() => {
      if (!document.querySelector('.health')) return;
      observer.disconnect();
      requestAnimationFrame(() => performance.mark('useful'));
    });
    observer.observe(document, { childList: true, subtree: true });
  }, ADMIN_TOKEN);
  await cold.goto(`${ORIGIN}/ui`);
  await cold.locator('.plot svg').first().waitFor();
  await cold.waitForFunction(() => performance.getEntriesByName('useful').length > 0);
  const { paintMs, bytes } = await cold.evaluate(() => ({
    paintMs: Math.round(performance.getEntriesByName('useful')[0]?.startTime ?? NaN),
    bytes: performance
      .getEntries()
      .reduce((sum, entry) => sum + Number('transferSize' in entry && entry.transferSize), 0),
  }));
  await cold.close();
  // The time depends on the other tests that share the machine, so it is only reported.
  console.log(`first useful paint after ${paintMs} ms, ${bytes} bytes transferred`);
  assert.ok(bytes > 10_000 && bytes < TRANSFER_BYTES_MAX);
});

await scenario(
  'an edit shows a conflict, and keeps the TTL and large numbers',
  async () => {
    await rest('PUT', '/v1/kv/shop/cart?ttl=1h', `{"id":${BIG},"items":1}`);
    await open(page, '/key?key=shop/cart');
    await see(BIG);
    await click('Edit');
    await fill('Value', (await page.getByRole('textbox', { name: 'Value' }).inputValue()).replace(': 1\n', ': 2\n'));
    await rest('PUT', '/v1/kv/shop/cart?keep_ttl=true', '{"by":"another user"}');
    await click('Save');
    await see('was changed while you were editing');
    await see('another user');
    assert.equal(await rest('GET', '/v1/kv/shop/cart'), '{"by":"another user"}');
    await checkAccessibility();
    await click('Overwrite this version');
    await buttonIn('Edit').waitFor();
    const [item] = JSON.parse(await rest('GET', '/v1/scan?prefix=shop/cart')).items;
    assert.equal(item.value, `{"id":${BIG},"items":2}`);
    assert.ok(item.deadline.remaining_ms > 3_000_000);
  },
  /412/,
);

await scenario(
  'a binary key is created, and deleted only in the version that was seen',
  async () => {
    const [name, target] = ['\\x00\\xff/..', '/v1/kv/AP8vLi4?key_encoding=base64url'];
    await open(page, '/new');
    await fill('Key', name);
    await click('Hex');
    await fill('Value', '00 0d 0a ff');
    await click('Create');
    await see('00000000 00 0d 0a ff');
    await rest('PUT', target, 'newer');
    await click('Delete');
    await dialog.getByLabel('to confirm').fill(name);
    await click('Delete', dialog);
    await see('has changed since you opened it');
    await page.keyboard.press('Escape');
    await click('Reload');
    await see('newer');
    await click('Delete');
    await confirm('Delete', name);
    await assert.rejects(rest('GET', target), /404/);
  },
  /412/,
);

await scenario(
  'a conflict ends when the name changes, and a lock is shown as one',
  async () => {
    await rest('POST', '/v1/leases/nightly?ttl=1h');
    await open(page, '/new');
    await fill('Key', 'nightly');
    await click('Create');
    await see('This key is a lock');
    await fill('Key', 'shop/cart');
    assert.equal(await buttonIn('Overwrite this version').count(), 0);
    await open(page, '/key?key=nightly');
    await see('This key is a lock');
  },
  /412/,
);

await scenario('markup is text in a tail, a list and a value, and in a command', async () => {
  const key = `shop/${MARKUP}`;
  await open(page, '/tail?prefix=shop/&run=1');
  await main.getByRole('status').getByText('Live').waitFor();
  await rest('PUT', `/v1/kv/${encodeURIComponent(key)}`, MARKUP);
  await see(key);
  await checkAccessibility();
  await open(page, '/data?prefix=shop/');
  await main.getByRole('link', { name: key }).click();
  await click('Edit');
  const value = `-it's "$(echo x)" ${MARKUP}\n`;
  await fill('Value', value);
  shell(await shownCommand());
  assert.equal(await rest('GET', `/v1/kv/${encodeURIComponent(key)}`), value);
  await click('Cancel');
  await see(value.trim(), main.locator('pre'));
  assert.equal(await page.locator('main script, main img').count(), 0);
});

await scenario('keys are paged, queried and indexed', async () => {
  const put = (/** @type {number} */ n) => ({ put: { key: `pay/${100 + n}`, value: `{"n":${n},"id":${BIG}}` } });
  await rest('POST', '/v1/batch', { operations: Array.from({ length: 60 }, (_, n) => put(n)) });
  await open(page, '/data?prefix=pay/');
  await click('Next');
  await see('pay/159');
  await click('Previous');
  await see('pay/100');

  await open(page, '/indexes');
  await click('New index');
  await fill('Name', 'by_n');
  await fill('Prefix', 'pay/');
  await fill('Fields', 'n');
  assert.equal(await shownCommand(), 'kritactl index create by_n --prefix pay/ --field n');
  await confirm('Create');

  await open(page, '/query?prefix=pay/');
  await fill('Filter', 'n >= 58');
  await click('Run query');
  await see(`{"n":59,"id":${BIG}}`);
  await click('Count');
  await see('2 matching keys');
  assert.equal(shell(await shownCommand()).trim(), '2');
});

await scenario('a query is explained, and its suggested index is created', async () => {
  const order = (/** @type {number} */ n) =>
    `{"status":"${n < 3 ? 'open' : 'paid'}","total":${n === 0 ? BIG : 0.1},"zip":"${n}","tags":["t${n}"],` +
    `"at":"2026-01-31T12:00:00${n === 1 ? '-01:00' : 'Z'}"}`;
  const operations = Array.from({ length: 200 }, (_, n) => ({ put: { key: `order/${100 + n}`, value: order(n) } }));
  await rest('POST', '/v1/batch', { operations });
  await open(page, '/query?prefix=order/');
  await main.getByText('Filter syntax').click();
  await see('lines[].quantity');
  await fill('Filter', 'zip > 60');
  await click('Run query');
  await see('Type mismatch');
  await fill('Filter', 'tags contains "t1" and at > time "2026-01-31T12:30:00Z"');
  await click('Run query');
  await see('order/101');
  await see('scanned the keys');
  await checkAccessibility();
  await click('Create this index');
  assert.equal(await dialog.getByLabel('Prefix').inputValue(), 'order/');
  assert.equal(await dialog.getByLabel('Fields', { exact: true }).inputValue(), 'tags[],at');
  await confirm('Create');
  await see(/^Ready$/, main.getByRole('row', { name: 'tags[], at' }));
  await open(page, '/query?prefix=order/');
  await fill('Filter', 'tags contains "t1"');
  await fill('Index', 'order_by_tags_at');
  await click('Count');
  await see('with the index order_by_tags_at');
  assert.equal(shell(await shownCommand()).trim(), '1');
});

await scenario('aggregates are exact', async () => {
  await open(page, '/query?prefix=order/');
  await main.getByText('Aggregates', { exact: true }).click();
  await fill('Group by', 'status');
  await fill('Sum', 'total');
  await fill('Average', 'total');
  await click('Aggregate');
  await see(`${BIG}.2`, main.getByRole('row', { name: '"open"' }));
  await see('≈', main.getByRole('row', { name: '"open"' }));
  await see('19.7', main.getByRole('row', { name: '"paid"' }));
  assert.ok(shell(await shownCommand()).includes(`${BIG}.2`));
});

await scenario(
  'a unique index lists duplicates, and then rejects them in the editor',
  async () => {
    async function create() {
      await click('New index');
      await fill('Name', 'by_email');
      await fill('Prefix', 'user/');
      await fill('Fields', 'email');
      await dialog.getByLabel('Unique').check();
      assert.equal(await shownCommand(), 'kritactl index create by_email --prefix user/ --field email --unique');
      await confirm('Create');
    }
    const row = main.getByRole('row', { name: 'by_email' });
    for (const name of ['ann', 'bob']) await rest('PUT', `/v1/kv/user/${name}`, '{"email":"a@example.com"}');
    await open(page, '/indexes');
    await create();
    await see('not unique', row);
    await see('user/bob', row);
    await checkAccessibility();
    await click('Drop by_email');
    await confirm('Drop', 'by_email');
    await row.waitFor({ state: 'detached' });
    await rest('DELETE', '/v1/kv/user/bob');
    await create();
    await see(/^Ready$/, row);
    await open(page, '/new');
    await fill('Key', 'user/bob');
    await fill('Value', '{"email":"a@example.com"}');
    await click('Create');
    await see('same value in the unique index by_email');
    await fill('Value', '{"email":"b@example.com"}');
    await click('Create');
    await buttonIn('Edit').waitFor();
  },
  /409/,
);

await scenario('a filtered tail shows a value that stops matching', async () => {
  await open(page, '/tail?prefix=order/');
  await fill('Filter', 'status = "open"');
  await main.getByLabel('Previous values').check();
  await click('Start');
  await main.getByRole('status').getByText('Live').waitFor();
  await rest('PUT', '/v1/kv/order/102', '{"status":"paid"}');
  await see('Before: {"status":"open"', main.getByRole('row', { name: 'leave' }));
});

await scenario('a job is sent, redriven and purged, and its text stays text', async () => {
  const target = '/v1/queues/shop%2Fmail';
  await open(page, '/queues');
  await click('Send a job');
  await fill('Queue', 'shop/mail');
  await fill('Value', `{"id":${BIG}}`);
  await fill('Group', MARKUP);
  await confirm('Send');
  await see(`{"id":${BIG}}`);
  await click('Settings');
  await fill('Maximum attempts', '1');
  await confirm('Save');
  assert.equal(JSON.parse(await rest('GET', target)).settings.max_attempts, 1);

  const [job] = JSON.parse(await rest('POST', `${target}/receive?wait=10`)).jobs;
  await rest('POST', `${target}/nack`, { receipts: [job.receipt], error: MARKUP });
  await click('Dead letters');
  await click(`View ${job.id}`);
  await see(BIG, main.locator('pre'));
  await see(`Last error: ${MARKUP}`);
  assert.equal(await page.locator('main script, main img').count(), 0);
  await checkAccessibility();
  await click(`Redrive ${job.id}`);
  await confirm('Redrive');
  await open(page, '/queues');
  await main.getByRole('row', { name: /^shop\/mail 1 1 0 0 0 0/ }).waitFor();

  await open(page, '/queue?name=shop/mail');
  await click('Purge jobs');
  assert.ok(await buttonIn('Purge', dialog).isDisabled());
  await confirm('Purge', 'shop/mail');
  assert.equal(JSON.parse(await rest('GET', target)).depth, 0);
  await click('Send a job');
  shell(await shownCommand());
  await page.keyboard.press('Escape');
  assert.equal(JSON.parse(await rest('GET', target)).depth, 1);
});

await scenario('a setting is validated and changed', async () => {
  await open(page, '/settings');
  await click('Edit replace_after_ms');
  await fill('Value', '5');
  await see('must be a duration from 1s to 30d');
  assert.ok(await buttonIn('Save', dialog).isDisabled());
  await fill('Value', '2h');
  assert.equal(await shownCommand(), 'kritactl cluster set replace_after_ms 7200000');
  await confirm('Save');
  await see('2h', main.getByRole('row', { name: /^replace_after_ms/ }));
  await click('Edit replication_factor');
  await fill('Value', '1');
  await see('one failed disk then loses data');
  await page.keyboard.press('Escape');
});

await scenario('a feed is created and deleted', async () => {
  await open(page, '/feeds');
  await click('New feed');
  await fill('Prefix', 'shop/');
  await confirm('Create');
  await click('Delete shop/');
  await confirm('Delete', 'shop/');
  await see('No feeds');
});

await scenario(
  'a read-only token sees only its keys, and no actions',
  async () => {
    await open(page, '/roles');
    await click('New role');
    await fill('Name', 'reader');
    await click('Add a permission');
    await fill('Key prefix', 'shop/');
    await confirm('Create');
    await open(page, '/tokens');
    await click('New token');
    await fill('Name', 'guest');
    await dialog.getByLabel('reader').check();
    await click('Create', dialog);
    const secret = await dialog.getByText(/^krita_/).innerText();
    await click('Done');

    await page.getByRole('button', { name: 'Log out' }).click();
    await logIn(page, secret);
    await see('may not open this page');
    const pages = await page.getByRole('navigation').getByRole('link').allInnerTexts();
    assert.deepEqual(pages, ['Browse', 'Query', 'Live tail', 'Queues', 'Indexes']);
    await open(page, '/queue?name=shop/mail');
    await see('Maximum attempts');
    assert.equal(await main.getByRole('button', { name: /Send|Purge|Settings|Delete/ }).count(), 0);
    await open(page, '/queue?name=other');
    await see('may not read this queue');
    await open(page, '/data');
    assert.doesNotMatch(await main.innerText(), /pay\/|New key/);
    await main.getByRole('link', { name: 'shop/cart' }).click();
    await see(BIG);
    assert.equal(await main.getByRole('button', { name: /Edit|Delete/ }).count(), 0);

    await rest('POST', '/v1/tokens/guest/rotate', { keep_ms: 0 });
    await see('expired or was revoked');
    await logIn(page, ADMIN_TOKEN);
    await buttonIn('Edit').waitFor();
  },
  /401/,
);

await scenario('every page is accessible, and fits 400 pixels', async () => {
  const routes = ['overview', 'nodes', 'node?name=node2', 'shards?shard=1', 'jobs', 'activity', 'data?prefix=shop/'];
  routes.push('query?prefix=shop/&run=items', 'settings', 'roles', 'tokens', 'indexes', 'feeds');
  routes.push('query?prefix=order/&group_by=status&avg=total&run=aggregate', 'queues', 'queue?name=shop/mail');
  for (const [index, route] of routes.entries()) {
    // The pages share their colors, so each is checked in one theme.
    await page.emulateMedia({ colorScheme: index % 2 ? 'light' : 'dark' });
    await open(page, `/${route}`);
    await checkAccessibility();
  }
  await page.setViewportSize({ width: 400, height: 800 });
  for (const route of routes) {
    await open(page, `/${route}`);
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 400, route);
  }
  await page.setViewportSize({ width: 1280, height: 800 });
});

/** Splits or merges a shard, and returns the row of the job. @param {string} verb @param {number} shard */
async function reshard(verb, shard) {
  await open(page, `/shards?shard=${shard}`);
  await main.locator('.selection').getByRole('button', { name: verb }).click();
  await see('Move the hash range', dialog.getByRole('group', { name: 'Dry run' }));
  assert.equal(await shownCommand(), `kritactl shard ${verb.toLowerCase()} ${shard}`);
  await confirm(verb);
  await open(page, '/jobs');
  return main.getByRole('row', { name: `${verb} shard ${shard} into` });
}

await scenario('a shard is merged after a dry run', async () => {
  await see('Done', await reshard('Merge', 1));
  await open(page, '/shards');
  await see(/25(\.0)?%/, main.getByRole('row', { name: 'Select shard 2' }));
});

await scenario('a node is drained after a dry run, and the job is cancelled', async () => {
  await open(page, '/node?name=node2');
  await click('Drain');
  await see('node2', dialog.getByRole('group', { name: 'Dry run' }));
  assert.equal(await shownCommand(), 'kritactl node drain node2');
  await dialog.getByLabel('to confirm').fill('node3');
  assert.ok(await buttonIn('Drain', dialog).isDisabled());
  await checkAccessibility();
  await confirm('Drain', 'node2');
  await buttonIn('Recommission').waitFor();
  await open(page, '/jobs');
  await main.getByRole('row', { name: 'Drain node2' }).getByRole('button').click();
  await confirm('Cancel job');
  await see('Cancelled');
});

await scenario('a dead node is shown in time', async () => {
  await open(page, '/overview');
  await cluster('kill 3');
  await seenWithin(DEAD_NODE_MS_MAX, 'the dead node', { selector: '.health', text: 'node3' });
  await open(page, '/nodes');
  await see(/Unreachable\s*last report/, main.getByRole('row', { name: 'node3' }));
});

await scenario('a split waits for replicas while a node is dead, and is cancelled', async () => {
  const job = await reshard('Split', 2);
  await see('Waiting for replicas', job);
  await job.getByRole('button').click();
  await confirm('Cancel job');
  await see('Cancelled', job);
});

await scenario(
  'without a quorum, the console loads and marks what is old',
  async () => {
    await cluster('kill 2');
    await open(page, '/overview');
    await page.reload();
    await see('quorum', main.locator('.health'));
    await see(/as node1 knew them \d+ s ago/);
    await checkAccessibility();
    await open(page, '/settings');
    await see('as the node last knew them');
    await open(page, '/key?key=shop/cart');
    await see('may be out of date');
    await see(BIG);
    await open(page, '/key?key=absent');
    await see('does not exist');
    await see('may be out of date');
  },
  /404|50[34]/,
);

await scenario(
  'a lost connection is shown in time, and recovers',
  async () => {
    const banner = { selector: '.banner', text: 'Connection lost' };
    await open(page, '/overview');
    await cluster('kill 1');
    await seenWithin(LOST_CONNECTION_MS_MAX, 'the lost connection', banner);
    await see(/Not current: last updated \d+ s ago/);
    await cluster('start 1');
    await page
      .getByText(/Connection lost|Not current/)
      .first()
      .waitFor({ state: 'detached' });

    // A network that drops packets gives no error.
    await page.route('**/v1/**', () => {});
    await seenWithin(LOST_CONNECTION_MS_MAX, 'the silent connection', banner);
  },
  /net::ERR_|503/,
);

await browser.close();
process.stdin.destroy();
console.log('done');
