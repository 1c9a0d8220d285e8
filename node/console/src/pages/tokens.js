// Access tokens. A secret is shown once. It is stored only if it replaces the one with which this tab is logged in.

/** @import { Role, Token } from '../lib/wire.js' */
/** @import { Poll } from '../lib/poll.js' */
/** @import { PageContext, Session } from '../lib/session.js' */

import { call, path, setToken } from '../lib/api.js';
import { fromText, hexByte, toBase64Url } from '../lib/bytes.js';
import { command } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { ConnectionError, hasCode, InputError } from '../lib/errors.js';
import { count, date, duration, exactDuration, parseDuration, sentence } from '../lib/format.js';
import { link } from '../lib/router.js';
import { openAction } from '../widgets/action.js';
import { changeButton, copyable, detail, empty, muted, notice, pageHeader, status } from '../widgets/basics.js';
import { checkbox, required, textField } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { grantList, grantOptions, grantsEditor, grantsToSend } from './grants.js';
import { performing, pollList, removeButton } from './lists.js';

const EXPIRY_WARNING_MS = 7 * 86_400_000;

/** The cluster records the last use of a token only this precisely. */
const LAST_USE_PRECISION_MS = 3_600_000;

/** @param {PageContext} context */
export function tokensPage({ session, signal }) {
  /** @type {Poll<{tokens: Token[]}>} */
  const poll = pollList(signal, '/v1/tokens');
  /** @type {Poll<{roles: Role[]}>} */
  const roles = pollList(signal, '/v1/roles');
  const done = () => poll.refresh();
  /** @param {Token} token */
  const buttons = (token) => [
    changeButton(token.jwt ? 'Renew' : 'Rotate', () => rotate(session, token, done), {
      kind: 'quiet',
      about: token.token,
    }),
    revokeButton(token, done),
  ];
  const list = (/** @type {Token[]} */ rows) =>
    table({
      name: 'Tokens',
      rows,
      key: (token) => token.token,
      columns: [
        { title: 'Token', kind: 'key', cell: (token) => h('strong', {}, token.token) },
        { title: 'Roles', kind: 'key', cell: (token) => token.roles.join(', ') || muted('None') },
        { title: 'Own permissions', kind: 'wide', cell: (token) => grantList(token.grants) },
        rows.some((token) => token.jwt) && { title: 'JWTs', kind: 'key', cell: boundJwts },
        rows.some((token) => token.rate) && { title: 'Rate', cell: rateLink },
        { title: 'Expires', cell: (token) => expiry(token, session.nowMs) },
        { title: 'Last used', cell: (token) => lastUse(token, session.nowMs) },
        { title: 'Actions', kind: 'actions', cell: buttons },
      ],
    });
  const create = changeButton('New token', () => createToken(session, roles.data?.roles ?? [], done), {
    kind: 'primary',
  });
  return [
    pageHeader('Tokens', 'Give each application and each person a separate token.', create),
    live(signal, poll, ({ tokens }) =>
      tokens.length > 0 ? list(tokens) : empty('No tokens', 'The admin token from the configuration is not listed.'),
    ),
  ];
}

/** @param {Token} token */
function boundJwts({ jwt }) {
  if (!jwt) return muted('None');
  const claims = jwt.claims.map(({ name, value }) => `${name}=${value}`).join(', ');
  return [claims, detail(jwt.manage_tokens ? `${jwt.issuer}, may manage tokens` : jwt.issuer)];
}

/** @param {Token} token */
const rateLink = ({ rate }) => (rate ? h('a', { href: link('/quotas') }, `${count(rate)}/s`) : muted('No limit'));

/** @param {Token} token @param {number} nowMs */
function expiry({ expires_ms: expiresMs }, nowMs) {
  if (expiresMs === null) return muted('Never');
  const leftMs = expiresMs - nowMs;
  const left = `in ${duration(leftMs)}`;
  const state = leftMs <= 0 ? status('bad', 'Expired') : leftMs < EXPIRY_WARNING_MS && status('warning', left);
  return [state || left, detail(date(expiresMs))];
}

/** @param {Token} token @param {number} nowMs */
function lastUse({ last_used_ms: usedMs }, nowMs) {
  if (usedMs === null) return muted('Never');
  return nowMs - usedMs < LAST_USE_PRECISION_MS ? 'In the last hour' : `${duration(nowMs - usedMs)} ago`;
}

/** @typedef {{secret: string, warnings?: string[]}} Secret */

/** @param {Secret} response @param {string} [note] */
function reveal({ secret, warnings = [] }, note) {
  const notices = warnings.map((text) => notice('warning', sentence(text)));
  if (secret === '') {
    return h('div', { class: 'stack' }, h('p', {}, 'The token accepts JWTs, and has no secret.'), notices);
  }
  const warning = notice('warning', 'Copy the secret now. It cannot be shown again.');
  const noted = note !== undefined && h('p', {}, note);
  return h('div', { class: 'stack' }, warning, copyable(secret, 'secret'), noted, notices);
}

/** The `perform` of an action that returns a secret. @param {string} target @param {object} json */
const revealing = (target, json) => async () => reveal(await call('POST', target, { json }));

/** Logs the tab in with the secret, and shows it. @param {Secret} response */
function adopt(response) {
  setToken(response.secret);
  return reveal(response, 'This tab now uses the new secret. You need it for your next login.');
}

/**
 * Rotates the tab's own token, which cannot be repeated once the old secret has ended. The tab therefore generates the
 * secret and sends only its digest: a lost response loses no secret.
 * @param {string} target @param {object} json
 */
async function rotateOwn(target, json) {
  // Browsers compute no digests for a page on plain HTTP.
  if (!isSecureContext) return adopt(await call('POST', target, { json }));
  const secret = `krita_${toBase64Url(crypto.getRandomValues(new Uint8Array(32)))}`;
  const digest = Array.from(new Uint8Array(await crypto.subtle.digest('SHA-256', fromText(secret))), hexByte).join('');
  try {
    /** @type {Secret} */
    const response = await call('POST', target, { json: { ...json, digest } });
    return adopt({ ...response, secret });
  } catch (error) {
    if (!(error instanceof ConnectionError || hasCode(error, 'UNKNOWN_OUTCOME'))) throw error;
    return reveal({ secret }, 'The outcome is unknown. Keep the old secret too, until you know which one is valid.');
  }
}

/** Returns 0 for an empty field. @param {HTMLInputElement} input @param {string} what */
const optionalDuration = (input, what) => (input.value.trim() === '' ? 0 : parseDuration(input.value, what));

/** The fields that bind a new token to JWTs. */
function jwtEditor() {
  const issuer = textField('JWT issuer', { placeholder: 'None', hint: 'Accept its JWTs instead of a secret.' });
  const claim = textField('JWT claim', { hint: 'For example sub=payments or groups=ops.' });
  function read() {
    const text = claim.input.value.trim();
    if (text === '' && issuer.input.value.trim() === '') return undefined;
    const at = text.indexOf('=');
    if (at < 1) throw new InputError('Enter a claim in the form name=value.');
    const claims = [{ name: text.slice(0, at), value: text.slice(at + 1) }];
    return { text, jwt: { issuer: required(issuer.input, 'an issuer'), claims } };
  }
  return { elements: [issuer.element, claim.element], read };
}

/** @param {Session} session @param {Role[]} offered @param {() => unknown} done */
function createToken(session, offered, done) {
  const nameField = textField('Name');
  const choices = offered.map(({ role }) => ({ role, ...checkbox(role) }));
  const editor = grantsEditor(session);
  const lifetime = textField('Expires after', { placeholder: 'Never', hint: 'For example 12h or 90d.' });
  const jwts = jwtEditor();
  function prepare() {
    const name = required(nameField.input, 'a name');
    const roles = choices.filter(({ input }) => input.checked).map(({ role }) => role);
    const grants = editor.read();
    if (roles.length + grants.length === 0) throw new InputError('Choose a role, or add a permission.');
    const lifetimeMs = optionalDuration(lifetime.input, 'The lifetime');
    const bound = jwts.read();
    return {
      command: command(
        'kritactl token create',
        [name],
        [
          ...roles.map((role) => /** @type {[string, string]} */ (['role', role])),
          ...grantOptions(grants),
          lifetimeMs > 0 && ['expires', exactDuration(lifetimeMs)],
          bound !== undefined && ['issuer', bound.jwt.issuer],
          bound !== undefined && ['claim', bound.text],
        ],
      ),
      perform: revealing(path`/v1/tokens/${name}`, {
        roles,
        grants: grantsToSend(grants),
        lifetime_ms: lifetimeMs,
        jwt: bound?.jwt,
      }),
    };
  }
  const boxes = h(
    'div',
    { class: 'inline' },
    choices.map(({ element }) => element),
  );
  const roleFields = choices.length > 0 && h('fieldset', {}, h('legend', {}, 'Roles'), boxes);
  const fields = [nameField.element, roleFields, editor.element, lifetime.element];
  if (session.identity.may_administer) fields.push(...jwts.elements);
  openAction({ title: 'New token', verb: 'Create', fields, revealsSecret: true, prepare, done });
}

/** @param {Session} session @param {Token} token @param {() => unknown} done */
function rotate({ identity }, { token: name, jwt }, done) {
  const isOwn = identity.kind === 'token' && identity.name === name;
  const hint = 'Leave this empty to reject the old secret immediately.';
  const keep = textField('Keep the old secret for', { value: jwt ? '' : '1h', hint });
  const lifetime = textField('Expires after', { placeholder: 'Unchanged', hint: 'From now, for example 90d.' });
  function prepare() {
    const keepMs = optionalDuration(keep.input, 'The time');
    const lifetimeMs = optionalDuration(lifetime.input, 'The lifetime');
    if (jwt && lifetimeMs === 0) throw new InputError('Enter a lifetime.');
    if (isOwn && !jwt && keepMs === 0 && !isSecureContext) {
      throw new InputError('Without HTTPS, keep your old secret for some time: a lost response would lock you out.');
    }
    const target = path`/v1/tokens/${name}/rotate`;
    const json = { keep_ms: keepMs, lifetime_ms: lifetimeMs || undefined };
    return {
      command: command(
        'kritactl token rotate',
        [name],
        [keepMs > 0 && ['keep', exactDuration(keepMs)], lifetimeMs > 0 && ['expires', exactDuration(lifetimeMs)]],
      ),
      perform: isOwn && !jwt ? () => rotateOwn(target, json) : revealing(target, json),
    };
  }
  const description = `The token gets a new ${jwt ? 'expiry' : 'secret'}, and keeps its permissions.`;
  const verb = jwt ? 'Renew' : 'Rotate';
  openAction({
    title: `${verb} the token`,
    description,
    verb,
    fields: [!jwt && keep.element, lifetime.element],
    confirmName: name,
    revealsSecret: true,
    prepare,
    done,
  });
}

/** @param {Token} token @param {() => unknown} done */
function revokeButton({ token: name }, done) {
  const description = 'All nodes reject the token within seconds. This cannot be undone.';
  const perform = performing(`Revoked the token ${name}.`, 'DELETE', path`/v1/tokens/${name}`);
  const line = command('kritactl token revoke', [name]);
  return removeButton({ verb: 'Revoke', kind: 'token', name, description, done }, { command: line, perform });
}
