// The end-to-end scenarios that change the cluster's layout, and then take it apart. end_to_end.js runs them last.

import assert from 'node:assert/strict';

import { open } from './browser.js';
import {
  BIG,
  buttonIn,
  checkAccessibility,
  click,
  cluster,
  confirm,
  dialog,
  fill,
  legend,
  main,
  page,
  scenario,
  see,
  seenWithin,
  shell,
  shownCommand,
  timeline,
} from './scenario.js';

const DEAD_NODE_MS_MAX = 5000;
const LOST_CONNECTION_MS_MAX = 3000;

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

await scenario('a demoted site says so, and offers no writes until it is a primary again', async () => {
  const header = page.locator('.topbar');
  await open(page, '/overview');
  await see('Primary', header);
  shell('kritactl standby demote --yes');
  await see('Demoted · read-only', header);
  await see('this site is demoted');
  await checkAccessibility();
  await open(page, '/data');
  assert.equal(await main.getByRole('link', { name: 'New key' }).count(), 0);
  await open(page, '/tokens');
  await see('make changes on the primary');
  assert.equal(await buttonIn('New token').count(), 0);
  shell('kritactl standby demote --undo --yes');
  await buttonIn('New token').waitFor();
});

await scenario('a shard is merged after a dry run', async () => {
  const job = await reshard('Merge', 1);
  await see('Done', job);
  for (const column of ['Started', 'Ended']) await see(/\d\d:\d\d:\d\d/, job.locator(`[data-label=${column}]`));
  await job.getByRole('link').click();
  await see('Only the events of job');
  await see(/Duration: \d/, timeline);
  await open(page, '/shards');
  await see(/25(\.0)?%/, main.getByRole('row', { name: 'Select shard 2' }));
});

await scenario('a node is drained after a dry run, and the job is cancelled', async () => {
  await open(page, '/node?name=node2');
  await see(/^[\d.]+%$/, legend('CPU'));
  await see(/^[\d.]+ [MG]iB$/, legend('Memory'));
  await click('May it stop?');
  await see('node2 may stop.');
  assert.match(shell(await shownCommand()), /node2 may stop/);
  await open(page, '/nodes');
  await open(page, '/node?name=node2');
  await click('Drain');
  await see('node2', dialog.getByRole('group', { name: 'Dry run' }));
  assert.equal(await shownCommand(), 'kritactl node drain node2');
  await dialog.getByLabel('to confirm').fill('node3');
  assert.ok(await buttonIn('Drain', dialog).isDisabled());
  await checkAccessibility();
  await confirm('Drain', 'node2');
  await buttonIn('Recommission').waitFor();
  await open(page, '/overview');
  await see(/Waiting for \d+ s/, main.locator('.waits'));
  await see('1 waiting');
  await checkAccessibility();
  await open(page, '/jobs');
  const job = main.getByRole('row', { name: 'Drain node2' });
  await see('kritactl node recommission node2', job);
  await job.getByRole('button', { name: 'Cancel' }).click();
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

await scenario('a dead node has its last charts, and no other node may stop', async () => {
  await open(page, '/node?name=node3');
  await see('These are its last known charts');
  await see(/^[\d.]+ [MG]iB$/, legend('Memory'));
  await open(page, '/node?name=node2');
  await click('May it stop?');
  await see(/node2 must not stop now.*Start node3 first/);
});

await scenario('the timeline is filtered by kind and by node', async () => {
  await open(page, '/events');
  await see('replace_after_ms', timeline);
  await main.getByLabel('Kind').selectOption('health');
  await fill('Node', 'node3');
  await click('Filter');
  await timeline.getByText('replace_after_ms').waitFor({ state: 'detached' });
  await see(/^Warning: .*node3/, timeline);
  await main.getByLabel('Until').fill('2020-01-01T00:00');
  await click('Filter');
  await see('No events match');
});

await scenario('a split waits for replicas while a node is dead, and is cancelled', async () => {
  const job = await reshard('Split', 2);
  await see(/Waiting for \d+ s/, job);
  await job.getByRole('button', { name: 'Cancel' }).click();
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
    await see('kritactl shard recover');
    await checkAccessibility();
    await open(page, '/node?name=node2');
    await see('last known charts');
    assert.equal(await main.getByRole('button', { name: /Drain|Retire|Recommission/ }).count(), 0);
    await open(page, '/events');
    await see('cannot record events without a quorum');
    await see('replace_after_ms', timeline);
    await open(page, '/settings');
    await see('as the node last knew them');
    for (const route of ['/settings', '/nodes', '/shards', '/jobs', '/tokens', '/quotas']) {
      await page.evaluate((hash) => (location.hash = hash), route);
      await page.locator(`nav [aria-current][href="#${route}"]`).waitFor({ state: 'attached' });
      assert.equal(await main.getByRole('button', { name: /^(Edit|Rebalance|New )/ }).count(), 0, route);
    }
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
