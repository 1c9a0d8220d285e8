// The form that creates or edits a key. If the key has changed meanwhile, it keeps the draft and shows the other value.

/** @import { Bytes } from '../lib/bytes.js' */
/** @import { Session } from '../lib/session.js' */
/** @import { Stored, Ttl } from './key_store.js' */

import { parseKey, showKey } from '../lib/bytes.js';
import { putCommand } from '../lib/command.js';
import { h, patch, replace } from '../lib/dom.js';
import { ApiError, InputError, expected, hasCode } from '../lib/errors.js';
import { exactDuration, parseDuration } from '../lib/format.js';
import { link } from '../lib/router.js';
import { button, changeErrorNotice, code, commandLine, notice, toast } from '../widgets/basics.js';
import { form, selectField, submitButton, textField } from '../widgets/forms.js';
import { markSaved, trackChanges } from '../widgets/unsaved.js';
import { KEY_HINT, LOCK_WARNING } from './data_parts.js';
import { ABSENT, readKey, writeKey } from './key_store.js';
import { valueEditor, valueViewer } from './value.js';

/**
 * @typedef {object} EditorOptions
 * @property {Session} session
 * @property {string} name The key as it is shown. For a new key, the start of its name.
 * @property {Stored | null} stored Null for a new key.
 * @property {(key: Bytes) => void} saved
 * @property {() => void} cancelled
 */

/** @param {EditorOptions} options */
export function keyEditor({ session, name, stored, saved, cancelled }) {
  const nameField = stored ? null : textField('Key', { value: name, hint: KEY_HINT });
  const editor = valueEditor(stored?.value ?? new Uint8Array());
  const expiry = expiryFields(stored);
  const [outcome, line] = [h('div', { class: 'stack' }), h('div')];
  const save = submitButton(stored ? 'Save' : 'Create', 'primary');
  const version = stored?.version ?? ABSENT;

  const draftKey = () => parseKey(nameField?.input.value ?? name);

  /** @param {number} expectedVersion */
  function draft(expectedVersion) {
    const key = draftKey();
    if (key.length === 0) throw new InputError('Enter a key.');
    return { key, value: editor.read(), options: { version: expectedVersion, ttl: expiry.read() } };
  }

  function showCommand() {
    try {
      const { key, value, options } = draft(version);
      patch(line, commandLine(putCommand(key, value, commandOptions(options))));
    } catch (error) {
      // Saving reports the error.
      expected(error);
      patch(line);
    }
  }

  /** @param {number} expectedVersion */
  async function write(expectedVersion) {
    const { key, value, options } = draft(expectedVersion);
    try {
      await writeKey(key, value, options);
    } catch (error) {
      if (error instanceof ApiError && error.code === 'UNIQUE_VIOLATION') {
        return replace(outcome, uniqueViolation(session, error.index));
      }
      if (!hasCode(error, 'CONDITION_FAILED')) throw error;
      if (!session.may('read', key)) throw new InputError('This key already exists.');
      const { stored: current } = await readKey(key);
      // The version belongs to this key, so it must not be used with a name that was typed meanwhile.
      if (showKey(key) !== showKey(draftKey())) throw new InputError(`The key ${showKey(key)} already exists.`);
      return replace(
        outcome,
        conflict(stored, current, () => submit(current?.version ?? ABSENT)),
      );
    }
    markSaved(element);
    toast('Saved the key.');
    saved(key);
  }

  /** @param {number} expectedVersion */
  async function submit(expectedVersion) {
    save.disabled = true;
    replace(outcome);
    await write(expectedVersion).catch((error) => replace(outcome, changeErrorNotice(expected(error))));
    save.disabled = false;
    outcome.scrollIntoView({ block: 'nearest' });
  }

  const buttons = h('div', { class: 'actions' }, save, button('Cancel', cancelled));
  const parts = [nameField?.element, editor.element, expiry.element, buttons, outcome, line];
  const element = form('stack', () => submit(version), parts);
  trackChanges(element);
  element.addEventListener('input', showCommand);
  // A conflict offers to overwrite a version of the old name, which another key may share.
  nameField?.input.addEventListener('input', () => replace(outcome));
  showCommand();
  requestAnimationFrame(() => (nameField?.input ?? editor.area).focus());
  return element;
}

/** @param {{version: number, ttl: Ttl}} options @returns {import('../lib/command.js').Option[]} */
const commandOptions = ({ version, ttl }) => [
  version === ABSENT ? ['if-absent'] : ['if-version', version],
  ttl === 'keep' && ['keep-ttl'],
  typeof ttl === 'number' && ['ttl', exactDuration(ttl)],
];

/** @param {Stored | null} stored */
function expiryFields(stored) {
  /** @type {[string, string][]} */
  const choices = [
    ['none', 'Never expires'],
    ['set', 'Expires after…'],
  ];
  if (stored) choices.unshift(['keep', stored.ttlMs === null ? 'Unchanged (no TTL)' : 'Keep the current TTL']);
  const mode = selectField('Expiry', choices);
  const ttl = textField('TTL', { placeholder: '30s, 1h30m or 7d' });
  ttl.element.hidden = true;
  mode.input.addEventListener('input', () => (ttl.element.hidden = mode.input.value !== 'set'));
  /** @returns {Ttl} */
  function read() {
    if (mode.input.value === 'set') return parseDuration(ttl.input.value, 'The TTL');
    return mode.input.value === 'keep' ? 'keep' : 'none';
  }
  return { element: h('div', { class: 'toolbar compact' }, mode.element, ttl.element), read };
}

/** @param {Session} session @param {string} index */
function uniqueViolation(session, index) {
  // A link in this tab would discard the draft. A new tab keeps the token only if it has an opener.
  const indexes = h('a', { href: link('/indexes'), target: '_blank', rel: 'opener' }, 'Show the indexes in a new tab');
  const alert = notice(
    'bad',
    h('strong', {}, 'Not saved. '),
    ['Another key has the same value in ', index ? ['the unique index ', code(index)] : 'a unique index', '. '],
    'Use another value, or change that key first.',
    session.may('read') && h('div', {}, indexes),
  );
  alert.setAttribute('role', 'alert');
  return alert;
}

/**
 * @param {Stored | null} opened What the editor started with.
 * @param {Stored | null} current
 * @param {() => void} overwrite
 */
function conflict(opened, current, overwrite) {
  let reason = 'This key was deleted or has expired while you were editing it.';
  if (opened && opened.ttlMs !== null) reason += ' If you create it again without a new TTL, it never expires.';
  if (current) {
    const what = opened ? 'This key was changed while you were editing it.' : 'This key already exists.';
    reason = `${what} Its current value, version ${current.version}, is shown below.`;
  }
  const alert = notice('warning', h('strong', {}, 'Not saved. '), reason);
  alert.setAttribute('role', 'alert');
  return [
    alert,
    current?.isLock && notice('info', LOCK_WARNING),
    current && valueViewer(current.value, { name: 'Current value' }),
    h('div', {}, button(current ? 'Overwrite this version' : 'Create it again', overwrite, { kind: 'danger' })),
  ];
}
