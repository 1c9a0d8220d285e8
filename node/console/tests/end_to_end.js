// Drives the console in Chromium against a real cluster of three nodes.
//
// tests/tests/processes/browser.rs starts the cluster and this script. The script prints `kill N` or `start N` to have
// a node killed or started, and continues when it reads a line. The scenarios run in order and share one tab, because
// the last ones take the cluster apart.

import assert from 'node:assert/strict';

import { ADMIN_TOKEN, ORIGIN, logIn, newTab, open, rest } from './browser.js';
import {
  BIG,
  answer,
  browser,
  buttonIn,
  checkAccessibility,
  click,
  confirm,
  dialog,
  fill,
  main,
  page,
  question,
  scenario,
  see,
  shell,
  shownCommand,
} from './scenario.js';

const TRANSFER_BYTES_MAX = 300_000;
const MARKUP = '<script>alert(1)</script><img src=x onerror=alert(2)>';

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

await scenario('a new cluster has no backup, and has changed only require_audit', async () => {
  await open(page, '/overview');
  await see('No backup recorded', main.getByRole('link', { name: 'Last backup' }));
  assert.doesNotMatch(await main.getByRole('link', { name: 'Running jobs' }).innerText(), /backup/);
  await open(page, '/settings');
  await see('On (1)', main.getByRole('row', { name: /^hash_tags/ }));
  // Every node has an audit log, so the cluster turns this setting on.
  await see('changed', main.getByRole('row', { name: /^require_audit/ }));
  assert.equal(await main.locator('.tag').count(), 1);
});

await scenario('the console asks before it discards an edit', async () => {
  const value = page.getByRole('textbox', { name: 'Value' });
  await rest('PUT', '/v1/kv/draft', 'saved');
  await open(page, '/key?key=draft');
  const address = page.url();
  await click('Edit');
  await value.fill('typed');
  const leavings = [
    () => click('Cancel'),
    () => page.getByRole('link', { name: 'Nodes' }).click(),
    () => page.evaluate(() => history.go(-3)),
    () => page.getByRole('button', { name: 'Log out' }).click(),
  ];
  for (const leave of leavings) {
    await leave();
    await answer('Keep editing');
    assert.deepEqual([await value.inputValue(), await page.evaluate(() => location.href)], ['typed', address]);
  }
  assert.equal(await page.evaluate(() => dispatchEvent(new Event('beforeunload', { cancelable: true }))), false);
  await page.getByRole('link', { name: 'Queues' }).click();
  await question.waitFor();
  await checkAccessibility();
  await answer('Discard');

  await click('Send a job');
  await fill('Queue', 'typed');
  for (let presses = 0; presses < 3; presses++) await page.keyboard.press('Escape');
  await answer('Keep editing');
  // An edit that was undone needs no question.
  await fill('Queue', '');
  await page.keyboard.press('Escape');
  await dialog.waitFor({ state: 'detached' });
  assert.equal(await rest('GET', '/v1/kv/draft'), 'saved');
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
    await answer('Discard');
    await buttonIn('Edit').waitFor();
    await see('This key is a lock');
  },
  /412/,
);

await scenario('the locks of transactions and of applications are listed', async () => {
  const keys = [{ key: 'shop/cart' }];
  const { lock_token } = JSON.parse(await rest('POST', '/v1/locks', { keys }));
  await open(page, '/locks');
  await see('For update', main.getByRole('row', { name: 'shop/cart' }));
  await rest('POST', '/v1/locks/release', { keys, lock_token });
  await click('Find locks');
  await main.getByRole('table', { name: 'Locks of applications' }).getByRole('link', { name: 'nightly' }).waitFor();
  await see('1 lock among 3 keys');
  await see('No transaction holds a lock');
});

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
  await answer('Discard');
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
      await click('Create', dialog);
    }
    const row = main.getByRole('row', { name: 'by_email' });
    for (const name of ['ann', 'bob']) await rest('PUT', `/v1/kv/user/${name}`, '{"email":"a@example.com"}');
    await open(page, '/indexes');
    await create();
    await see('existing keys violate it', dialog.getByRole('alert'));
    await page.keyboard.press('Escape');
    await answer('Discard');
    await see('not unique', row);
    await see('user/bob', row);
    await checkAccessibility();
    await click('Drop by_email');
    await confirm('Drop', 'by_email');
    await row.waitFor({ state: 'detached' });
    await rest('DELETE', '/v1/kv/user/bob');
    await create();
    await dialog.waitFor({ state: 'detached' });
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
  await fill('Value', '5ms');
  await see('must be a duration from 1s to 30d');
  assert.ok(await buttonIn('Save', dialog).isDisabled());
  await fill('Value', '2h');
  assert.equal(await shownCommand(), 'kritactl cluster set replace_after_ms 2h');
  await confirm('Save');
  await see('2h', main.getByRole('row', { name: /^replace_after_ms/ }));
  await click('Edit replication_factor');
  await fill('Value', '1');
  await see('one failed disk then loses data');
  await page.keyboard.press('Escape');
  await answer('Discard');
  assert.equal(await main.locator('.tag').count(), 2);
});

await scenario('a feed is created and deleted', async () => {
  await open(page, '/feeds');
  await click('New feed');
  await see('Enter a key prefix');
  await fill('Prefix', ':all:');
  assert.match(await shownCommand(), /^kritactl feed create :all: /);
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
    assert.deepEqual(pages, ['Browse', 'Query', 'Live tail', 'Queues', 'Quotas', 'Indexes']);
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

await scenario(
  'a quota and a rate are set, and show their usage',
  async () => {
    await open(page, '/quotas');
    await click('New quota');
    await fill('Prefix', 'order/');
    await fill('Quota', '1GB');
    await see('must be a size');
    await fill('Quota', '1KiB');
    assert.equal(await shownCommand(), 'kritactl quota set order/ 1KiB');
    await confirm('Create');

    const grants = [{ prefix: 'shop/', rights: ['read'] }];
    const { secret } = JSON.parse(await rest('POST', '/v1/tokens/tenant', { grants }));
    await click('New rate');
    await fill('Token', 'tenant');
    await fill('Units per second', '2');
    shell(await shownCommand());
    await fill('Units per second', '3');
    await confirm('Save');
    const row = main.getByRole('row', { name: 'tenant' });
    await see('3/s', row);
    const flood = setInterval(() => rest('GET', '/v1/kv/shop/cart', undefined, secret).catch(() => {}), 20);
    await see(/Limited: .* rejected/, row).finally(() => clearInterval(flood));
    await see('Full', main.getByRole('row', { name: 'order/' }));

    await open(page, '/new');
    await fill('Key', 'order/new');
    await click('Create');
    await see(/quota/, main.getByRole('alert'));
    await open(page, '/quotas');
    await answer('Discard');
    await click('Edit order/');
    await fill('Quota', '1MiB');
    await confirm('Save');
    await see('Within its quota');
    await click('Delete tenant');
    await confirm('Delete', 'tenant');
    await see('No request rates');
  },
  /507/,
);

await scenario('every page is accessible, and fits 400 pixels', async () => {
  const routes = ['overview', 'nodes', 'node?name=node2', 'shards?shard=1', 'jobs', 'activity', 'data?prefix=shop/'];
  routes.push(
    'query?prefix=shop/&run=items',
    'settings',
    'roles',
    'tokens',
    'indexes',
    'feeds',
    'events',
    'locks?run=1',
    'quotas',
  );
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

await import('./secrets.js');
await import('./incidents.js');

await browser.close();
process.stdin.destroy();
console.log('done');
