// What the end-to-end tests and the screenshots share: Chromium, and the cluster that the KRITA_* variables name.

import { execFileSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { Agent, request } from 'node:https';
import { text } from 'node:stream/consumers';

import { chromium } from 'playwright-core';

/** @param {string} name */
export function variable(name) {
  const value = process.env[name];
  if (value === undefined) throw new Error(`${name} must be set`);
  return value;
}

export const ORIGIN = `https://${variable('KRITA_HOST')}:${variable('KRITA_PORT')}`;
export const ADMIN_TOKEN = variable('KRITA_TOKEN');

const agent = new Agent({ keepAlive: true, ca: readFileSync(`${variable('KRITA_TLS_CERT_PATH')}/ca.crt`) });

/** Starts the `chromium` on PATH. */
export function launch() {
  const executablePath = execFileSync('sh', ['-c', 'command -v chromium']).toString().trim();
  return chromium.launch({ executablePath, args: ['--disable-gpu', '--disable-quic'] });
}

/**
 * Opens a tab with its own storage. The browser does not know the cluster's CA.
 * @param {import('playwright-core').Browser} browser @param {import('playwright-core').BrowserContextOptions} [options]
 */
export const newTab = (browser, options) =>
  browser.newPage({ ignoreHTTPSErrors: true, viewport: { width: 1280, height: 800 }, ...options });

/** @param {import('playwright-core').Page} page @param {string} token */
export async function logIn(page, token) {
  await page.getByLabel('Token').fill(token);
  await page.keyboard.press('Enter');
}

/**
 * Opens a view without loading the console again.
 * @param {import('playwright-core').Page} page
 * @param {string} route
 */
export async function open(page, route) {
  await page.evaluate(async (hash) => {
    if (location.hash === hash) return;
    location.hash = hash;
    await new Promise((resolve) => addEventListener('hashchange', resolve, { once: true }));
  }, `#${route}`);
  await page.waitForFunction(() => !document.querySelector('[aria-busy]'));
}

/**
 * Sends a request as another user would, and returns the body.
 * @param {string} method @param {string} path @param {string | object} [body] An object is sent as JSON.
 * @param {string} [token]
 * @returns {Promise<string>}
 */
export function rest(method, path, body, token = ADMIN_TOKEN) {
  const isJson = typeof body === 'object';
  const headers = { Authorization: `Bearer ${token}`, ...(isJson && { 'Content-Type': 'application/json' }) };
  return new Promise((resolve, reject) => {
    const sent = request(ORIGIN + path, { method, headers, agent }, async (response) => {
      const reply = await text(response);
      if (response.statusCode === 200) resolve(reply);
      else reject(new Error(`${method} ${path}: ${response.statusCode} ${reply}`));
    });
    sent.on('error', reject).end(isJson ? JSON.stringify(body) : body);
  });
}
