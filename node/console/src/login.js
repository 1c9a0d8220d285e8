// Finds out who the user is, and asks for a token if the node needs one.

/** @import { Identity } from './lib/wire.js' */

import { setToken } from './lib/api.js';
import { h, patch, replace } from './lib/dom.js';
import { InputError, expected, hasCode } from './lib/errors.js';
import { whoami } from './lib/session.js';
import { code, errorNotice, notice } from './widgets/basics.js';
import { form, submitButton, textField } from './widgets/forms.js';

const RETRY_MS = 1000;

/** Resolves once the node accepts the user. @param {string | null} reason Why the last session ended. */
export async function logIn(reason) {
  for (;;) {
    const result = await whoami().catch(expected);
    // The rejected token is the tab's, or the one that `kritactl ui` adds.
    if (hasCode(result, 'UNAUTHENTICATED')) {
      setToken(null);
      return askForToken('Your token has expired or was revoked.');
    }
    if (!(result instanceof Error)) return result.kind === 'anonymous' ? askForToken(reason) : result;
    patch(document.body, card('Connecting to Krita', errorNotice(result, ' Retrying…')));
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

/** @param {string | null} reason @returns {Promise<Identity>} */
function askForToken(reason) {
  const token = textField('Token', {
    type: 'password',
    hint: 'A secret or a JWT. It is kept until you close this tab.',
  });
  const problem = h('div', {}, reason && notice('warning', reason));
  const tip = h('p', { class: 'muted' }, 'To skip this step, run ', code('kritactl ui'), ' on your computer.');
  return new Promise((resolve) => {
    async function submit() {
      const result = await tryToken(token.input.value.trim()).catch(expected);
      if (!(result instanceof Error)) return resolve(result);
      setToken(null);
      replace(problem, errorNotice(result));
      token.input.select();
    }
    const fields = form('stack', submit, token.element, problem, submitButton('Log in', 'primary'));
    document.title = 'Log in · Krita';
    replace(document.body, card('Log in to Krita', fields, tip));
    token.input.focus();
  });
}

/** @param {string} token */
async function tryToken(token) {
  if (!/^[\x20-\x7e]+$/.test(token)) throw new InputError('Paste a token, such as the content of admin.token.');
  setToken(token);
  return whoami().catch((error) => {
    if (!hasCode(error, 'UNAUTHENTICATED')) throw error;
    // A JWT can be rejected for many reasons, which the node names.
    const reason = token.split('.').length === 3 && error instanceof Error ? `: ${error.message}` : '';
    throw new InputError(`The node does not accept this token${reason}.`);
  });
}

/** @param {string} title @param {...HTMLElement} content */
function card(title, ...content) {
  const logo = h('img', { src: '/ui/icon.svg', alt: '', width: 32, height: 32 });
  return h('main', { class: 'login stack' }, logo, h('h1', {}, title), content);
}
