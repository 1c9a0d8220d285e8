// What the end-to-end scenarios share: one tab, the ways to drive it, and the check that the browser had no complaint.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { once } from 'node:events';

import axe from 'axe-core';

import { ORIGIN, launch, newTab } from './browser.js';

/** A number that a double cannot hold. */
export const BIG = '12345678901234567890123';

export const browser = await launch();
export const page = await newTab(browser);
page.setDefaultTimeout(20_000);

/** Everything that the browser has complained about. @type {string[]} */
const complaints = [];
page.on('pageerror', (error) => complaints.push(String(error.stack)));
page.on('console', (message) => ['error', 'warning'].includes(message.type()) && complaints.push(message.text()));
page.on('dialog', (alert) => complaints.push(`a script has run: ${alert.message()}`));
page.on('request', (request) => {
  if (!request.url().startsWith(ORIGIN) || request.url().includes('krita_')) complaints.push(request.url());
});

export const dialog = page.getByRole('dialog');
export const main = page.getByRole('main');
export const timeline = main.getByRole('list', { name: 'Events' });
/** @param {string | RegExp} text */
export const see = (text, within = main) => within.getByText(text).first().waitFor();
/** @param {string} name */
export const buttonIn = (name, within = main) => within.getByRole('button', { name, exact: true });
/** @param {string} name */
export const click = (name, within = main) => buttonIn(name, within).click();
/** @param {string} name */
export const fill = (name, /** @type {string} */ value) => page.getByRole('textbox', { name, exact: true }).fill(value);
export const shownCommand = () => page.locator('.command code').innerText();
/** Runs a command line of the console in a shell. @param {string} line */
export const shell = (line) => execFileSync('bash', ['-c', line], { stdio: 'pipe' }).toString();

/** @param {string} verb @param {string} [name] */
export async function confirm(verb, name) {
  if (name !== undefined) await dialog.getByLabel('to confirm').fill(name);
  await click(verb, dialog);
  await dialog.waitFor({ state: 'detached' });
}

export const question = page.getByRole('alertdialog', { name: 'Discard your changes?' });

/** @param {'Keep editing' | 'Discard'} choice */
export async function answer(choice) {
  await click(choice, question);
  await question.waitFor({ state: 'detached' });
}

/** The legend of a chart, which shows the latest values. @param {string} title */
export const legend = (title) => main.locator('.chart', { hasText: title }).locator('.legend');

/** @param {string} order */
export async function cluster(order) {
  console.log(order);
  await once(process.stdin, 'data');
}

/** @param {number} limitMs @param {string} what @param {{selector: string, text: string}} wanted */
export async function seenWithin(limitMs, what, wanted) {
  const startMs = performance.now();
  // Locators poll too rarely to measure with.
  const isShown = (/** @type {typeof wanted} */ { selector, text }) =>
    document.querySelector(selector)?.textContent.includes(text);
  await page.waitForFunction(isShown, wanted, { polling: 20 });
  const tookMs = Math.round(performance.now() - startMs);
  console.log(`${what} was shown after ${tookMs} ms`);
  assert.ok(tookMs <= limitMs, `${what} must be shown within ${limitMs} ms`);
}

export async function checkAccessibility() {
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
export async function scenario(name, run, failures) {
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
