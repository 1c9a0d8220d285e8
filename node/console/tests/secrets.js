// The end-to-end scenarios in which a secret that is shown only once could be lost. end_to_end.js runs them.

import assert from 'node:assert/strict';

import { ADMIN_TOKEN, logIn, open, rest } from './browser.js';
import { buttonIn, checkAccessibility, click, dialog, fill, page, scenario, see } from './scenario.js';

const secret = dialog.getByText(/^krita_/);

/** @param {string} token */
async function switchTo(token) {
  await page.getByRole('button', { name: 'Log out' }).click();
  await logIn(page, token);
  await page.getByRole('navigation').waitFor();
}

/** Goes back, and waits until the console has refused that. */
async function goBackInVain() {
  const address = page.url();
  await page.evaluate(async () => {
    history.back();
    await new Promise((resolve) => addEventListener('hashchange', resolve, { once: true }));
  });
  await page.waitForURL(address);
}

/** Waits until the console has handled a heartbeat that starts from now on. */
async function heartbeat() {
  for (let count = 0; count < 2; count++) await page.waitForRequest('**/v1/whoami');
}

await scenario(
  "a rotation of the tab's own token keeps its secret on display, and the tab logged in",
  async () => {
    await rest('POST', '/v1/roles/chiefs', { grants: [{ all_keys: true, rights: ['admin'] }] });
    await switchTo(JSON.parse(await rest('POST', '/v1/tokens/chief', { roles: ['chiefs'] })).secret);
    await open(page, '/roles');
    await open(page, '/tokens');
    await click('Rotate chief');
    await fill('Keep the old secret for', '');
    await dialog.getByLabel('to confirm').fill('chief');
    // The response arrives only after the old secret has been rejected.
    await page.route('**/rotate', async (route) => {
      const rejected = page.waitForResponse((it) => it.url().endsWith('/v1/whoami') && it.status() === 401);
      const response = await route.fetch();
      await rejected;
      await goBackInVain();
      await route.fulfill({ response });
    });
    await page.keyboard.press('Enter');
    const shown = await secret.innerText();
    await page.unroute('**/rotate');
    await see('This tab now uses the new secret', dialog);
    await checkAccessibility();

    for (const key of ['Enter', 'Escape', 'Escape', 'Escape']) await page.keyboard.press(key);
    await goBackInVain();
    assert.equal(await page.evaluate(() => dispatchEvent(new Event('beforeunload', { cancelable: true }))), false);
    await rest('POST', '/v1/roles/chiefs/grant', { grants: [{ prefix: 'other/', rights: ['read'] }] });
    await heartbeat();
    assert.equal(await secret.innerText(), shown);

    await click('Done');
    await heartbeat();
    await buttonIn('Rotate chief').waitFor();
    assert.equal(JSON.parse(await rest('GET', '/v1/whoami', undefined, shown)).name, 'chief');
  },
  /401/,
);

await scenario(
  "a rotation of the tab's own token shows the secret even if the response is lost",
  async () => {
    await click('Rotate chief');
    await fill('Keep the old secret for', '');
    await dialog.getByLabel('to confirm').fill('chief');
    await page.route('**/rotate', async (route) => {
      await route.fetch();
      await route.abort();
    });
    await page.keyboard.press('Enter');
    const shown = await secret.innerText();
    await page.unroute('**/rotate');
    await see('The outcome is unknown', dialog);
    await page.waitForResponse((it) => it.url().endsWith('/v1/whoami') && it.status() === 401);
    await click('Done');
    await see('expired or was revoked');
    await logIn(page, shown);
    await buttonIn('Rotate chief').waitFor();
  },
  /401|ERR_FAILED/,
);

await scenario(
  "a new token's secret outlasts the session that has created it",
  async () => {
    await click('New token');
    await fill('Name', 'deputy');
    await dialog.getByLabel('chiefs').check();
    await click('Create', dialog);
    const shown = await secret.innerText();
    const rejected = page.waitForResponse((it) => it.url().endsWith('/v1/whoami') && it.status() === 401);
    await rest('DELETE', '/v1/tokens/chief');
    await rejected;
    await heartbeat();
    await page.keyboard.press('Escape');
    assert.equal(await secret.innerText(), shown);

    await click('Done');
    await see('expired or was revoked');
    await logIn(page, ADMIN_TOKEN);
    await buttonIn('Rotate deputy').waitFor();
  },
  /401/,
);
