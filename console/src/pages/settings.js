// The cluster settings, and the dialog that changes one.

/** @import { Setting } from '../../api.js' */

import { path } from '../lib/api.js';
import { command } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { InputError } from '../lib/errors.js';
import { bytes, count, exactDuration, parseDuration } from '../lib/format.js';
import { openAction } from '../widgets/action.js';
import { button, code, detail, muted, pageHeader } from '../widgets/basics.js';
import { selectField, textField } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { withDryRun } from './cluster_actions.js';
import { pollList } from './lists.js';

/** @param {import('../lib/session.js').PageContext} context */
export function settingsPage({ session, signal }) {
  /** @type {import('../lib/poll.js').Poll<{settings: Setting[]}>} */
  const poll = pollList(signal, '/v1/cluster/settings');
  const edit = (/** @type {Setting} */ setting) =>
    button('Edit', () => editSetting(setting, () => poll.refresh()), { kind: 'quiet', about: setting.name });
  return [
    pageHeader('Settings', 'A change takes effect on all nodes immediately.'),
    live(signal, poll, ({ settings }) =>
      table({
        name: 'Settings',
        rows: settings,
        key: (setting) => setting.name,
        columns: [
          { title: 'Setting', kind: 'wide', cell: (setting) => [code(setting.name), detail(setting.description)] },
          { title: 'Value', cell: currentValue },
          { title: 'Default', cell: (setting) => muted(show(setting, setting.default)) },
          session.identity.may_administer && { title: 'Actions', kind: 'actions', cell: edit },
        ],
      }),
    ),
  ];
}

/** @param {Setting} setting */
const isSwitch = (setting) => setting.least === 0 && setting.most === 1;

/** @param {Setting} setting */
const isDuration = (setting) => setting.name.endsWith('_ms');

/** A setting's name gives its unit. @param {Setting} setting @param {number} value */
function show(setting, value) {
  if (isSwitch(setting)) return value ? 'On' : 'Off';
  if (isDuration(setting)) return exactDuration(value);
  if (setting.name.includes('bytes_per_second')) return value ? `${bytes(value)}/s` : '0';
  return setting.name.endsWith('_percent') ? `${value}%` : count(value);
}

/** @param {Setting} setting */
function currentValue(setting) {
  const changed = setting.value !== setting.default && h('span', { class: 'tag' }, 'changed');
  return h('span', { class: 'inline' }, h('strong', {}, show(setting, setting.value)), changed);
}

/** @param {Setting} setting @param {string} text */
function parse(setting, text) {
  const digits = /^\d+$/.test(text);
  const value = isDuration(setting) && !digits ? parseDuration(text, 'The value') : digits ? Number(text) : NaN;
  if (!(value >= setting.least && value <= setting.most)) {
    throw new InputError(
      `The value must be ${isDuration(setting) ? 'a duration' : 'a whole number'} ${range(setting)}.`,
    );
  }
  return value;
}

/** @param {Setting} setting */
function range(setting) {
  const format = isDuration(setting) ? exactDuration : String;
  return `from ${format(setting.least)} to ${format(setting.most)}`;
}

/** @param {Setting} setting @param {() => unknown} done */
function editSetting(setting, done) {
  const { name } = setting;
  const value = isDuration(setting) ? exactDuration(setting.value) : String(setting.value);
  const hint = `The default is ${show(setting, setting.default)}.`;
  const unit = isDuration(setting) ? ' A number without a unit is milliseconds.' : '';
  const field = isSwitch(setting)
    ? selectField(
        'Value',
        [
          ['1', 'On'],
          ['0', 'Off'],
        ],
        { value, hint },
      )
    : textField('Value', { value, hint: `Ranges ${range(setting)}. ${hint}${unit}` });
  function prepare() {
    const json = { value: parse(setting, field.input.value.trim()) };
    const message = `Set ${name} to ${show(setting, json.value)}.`;
    return {
      command: command('kritactl cluster set', [name, json.value]),
      ...withDryRun('PUT', path`/v1/cluster/settings/${name}`, message, { json }),
    };
  }
  openAction({
    title: `Edit ${name}`,
    description: setting.description,
    verb: 'Save',
    fields: field.element,
    prepare,
    done,
  });
}
