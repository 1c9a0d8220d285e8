// Shows and edits the permissions of roles and tokens.

/** @import { Grant, Permission } from '../lib/wire.js' */
/** @import { Session } from '../lib/session.js' */

import { fromBase64, showKey, toBase64 } from '../lib/bytes.js';
import { ALL_KEYS, parsePrefix, prefixWord } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { button, iconButton, muted } from '../widgets/basics.js';
import { selectField, textField } from '../widgets/forms.js';
import { prefixText, widestPrefix } from './data_parts.js';

/** @type {[string, string][]} */
const CHOICES = [
  ['read', 'Read'],
  ['write', 'Write'],
  ['read write', 'Read and write'],
  ['create', 'Create only'],
  ['admin', 'Admin'],
];

/** The permissions that have no prefix. @type {[string, string][]} */
const CLUSTER_CHOICES = [
  ['monitor', 'Monitor'],
  ['backup', 'Backup'],
];

/** @param {string} permission */
const hasPrefix = (permission) => CLUSTER_CHOICES.every(([name]) => name !== permission);

/** @param {Grant[]} grants */
export function grantList(grants) {
  if (grants.length === 0) return muted('None');
  return grants.map(({ rights, prefix_base64: prefix }) => {
    const tags = rights.map((right) => h('span', { class: 'tag' }, right));
    return h('div', { class: 'inline grant' }, tags, rights.some(hasPrefix) && prefixText(prefix));
  });
}

/** @param {Grant[]} grants @returns {import('../lib/command.js').Option[]} */
export const grantOptions = (grants) =>
  grants.flatMap(({ rights, prefix_base64: prefix }) =>
    rights.map(
      (right) =>
        /** @type {import('../lib/command.js').Option} */ (
          hasPrefix(right) ? [right, prefixWord(fromBase64(prefix))] : [right]
        ),
    ),
  );

/** The grants as a request has them. @param {Grant[]} grants */
export const grantsToSend = (grants) => grants.map((grant) => ({ ...grant, all_keys: grant.prefix_base64 === '' }));

/**
 * A list of permissions with their prefixes. It starts empty, so that nothing is granted by default.
 * @param {Session} session
 */
export function grantsEditor(session) {
  /** @type {Set<() => Grant>} */
  const rows = new Set();
  const list = h('div', { class: 'stack' });
  const changed = () => list.dispatchEvent(new Event('input', { bubbles: true }));

  function addRow() {
    const choices = session.identity.may_administer ? CHOICES.concat(CLUSTER_CHOICES) : CHOICES;
    const permission = selectField('Permission', choices);
    const prefix = textField('Key prefix', {
      value: showKey(widestPrefix(session, 'admin')),
      placeholder: `A prefix, or ${ALL_KEYS}`,
    });
    const isClusterWide = () => !hasPrefix(permission.input.value);
    permission.input.addEventListener('input', () => (prefix.input.disabled = isClusterWide()));
    const read = () => ({
      rights: /** @type {Permission[]} */ (permission.input.value.split(' ')),
      prefix_base64: isClusterWide() ? '' : toBase64(parsePrefix(prefix.input.value)),
    });
    const remove = iconButton('close', 'Remove this permission', () => {
      rows.delete(read);
      row.remove();
      add.focus();
      changed();
    });
    const row = h('div', { class: 'grant-row' }, permission.element, prefix.element, remove);
    rows.add(read);
    list.append(row);
    permission.input.focus();
    changed();
  }
  const add = button('Add a permission', addRow);
  return {
    element: h('div', { class: 'stack' }, list, h('div', {}, add)),
    read: () => [...rows].map((read) => read()),
  };
}
