// The cluster settings, and the dialog that changes one.

/** @import { Setting } from '../lib/wire.js' */

import { call, path } from '../lib/api.js';
import { command } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { ApiError, InputError, isTransient } from '../lib/errors.js';
import { bytes, count, duration, exactBytes, exactDuration, parseBytes, parseDuration } from '../lib/format.js';
import { Poll } from '../lib/poll.js';
import { openAction } from '../widgets/action.js';
import { changeButton, code, detail, muted, notice, pageHeader } from '../widgets/basics.js';
import { selectField, textField } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { withDryRun } from './cluster_actions.js';

const INTERVAL_MS = 5000;

/** A standby copies these settings from its primary. */
const MIRRORED = ['history_retain_ms', 'idempotency_retain_ms', 'idempotency_records_max', 'read_fallback'];

/** @param {import('../lib/session.js').PageContext} context */
export function settingsPage({ session, signal }) {
  const poll = new Poll(signal, INTERVAL_MS, readSettings);
  const edit = (/** @type {Setting} */ setting) =>
    session.isReadOnly && MIRRORED.includes(setting.name)
      ? muted('Set on the primary')
      : changeButton('Edit', () => editSetting(setting, () => poll.refresh()), { kind: 'quiet', about: setting.name });
  return [
    pageHeader('Settings', 'A change takes effect on all nodes immediately.'),
    live(signal, poll, ({ settings, isLocal }) => [
      isLocal &&
        notice('busy', `These are the settings as the node last knew them${age(session)}. Changes need a quorum.`),
      table({
        name: 'Settings',
        rows: settings,
        key: (setting) => setting.name,
        columns: [
          { title: 'Setting', kind: 'wide', cell: (setting) => [code(setting.name), detail(description(setting))] },
          { title: 'Value', cell: currentValue },
          { title: 'Initial value', cell: (setting) => muted(show(setting, setting.initial)) },
          session.identity.may_administer && { title: 'Actions', kind: 'actions', cell: edit },
        ],
      }),
    ]),
  ];
}

/**
 * Without a quorum, returns the node's own copy.
 * @param {AbortSignal} signal
 * @returns {Promise<{settings: Setting[], isLocal?: true}>}
 */
async function readSettings(signal) {
  try {
    return await call('GET', '/v1/cluster/settings', { signal });
  } catch (error) {
    if (!(error instanceof ApiError && isTransient(error))) throw error;
    /** @type {{settings: Setting[]}} */
    const { settings } = await call('GET', '/v1/cluster/settings', { query: { local: true }, signal });
    return { settings, isLocal: true };
  }
}

/** @param {import('../lib/session.js').Session} session */
function age({ overview }) {
  const ageMs = overview.data?.metadata.age_ms;
  return ageMs ? `, ${duration(ageMs)} ago` : '';
}

/** Names between backticks become code. @param {Setting} setting */
const description = (setting) => setting.description.split('`').map((part, index) => (index % 2 ? code(part) : part));

/** @param {Setting} setting */
const isSwitch = (setting) => setting.least === 0 && setting.most === 1;

/** @param {Setting} setting */
const isDuration = (setting) => setting.name.endsWith('_ms');

/** @param {Setting} setting */
const isSize = (setting) => setting.name.includes('bytes');

/** A setting's name gives its unit. @param {Setting} setting @param {number} value */
function show(setting, value) {
  if (isSwitch(setting)) return value ? 'On (1)' : 'Off (0)';
  if (isDuration(setting)) return exactDuration(value);
  if (setting.name.includes('bytes_per_second')) return value ? `${bytes(value)}/s` : '0';
  if (isSize(setting)) return bytes(value);
  return setting.name.endsWith('_percent') ? `${value}%` : count(value);
}

/** @param {Setting} setting */
function currentValue(setting) {
  const changed = setting.value !== setting.initial && h('span', { class: 'tag' }, 'changed');
  return h('span', { class: 'inline' }, h('strong', {}, show(setting, setting.value)), changed);
}

/** Returns NaN if the text has the wrong unit. @param {Setting} setting @param {string} text */
function toNumber(setting, text) {
  if (isDuration(setting) && text !== '0') return parseDuration(text, 'The value');
  if (/^\d+$/.test(text)) return Number(text);
  if (isSize(setting)) return parseBytes(setting.name.includes('per_second') ? text.replace(/\/s$/, '') : text);
  return setting.name.endsWith('_percent') && /^\d+%$/.test(text) ? parseInt(text, 10) : NaN;
}

/** @param {Setting} setting @param {string} text */
function parse(setting, text) {
  const value = toNumber(setting, text);
  if (!(value >= setting.least && value <= setting.most)) {
    const kind = isDuration(setting) ? 'a duration' : isSize(setting) ? 'a size' : 'a whole number';
    throw new InputError(`The value must be ${kind} ${range(setting)}.`);
  }
  return value;
}

/** The form that `parse` accepts. @param {Setting} setting @param {number} value */
function exact(setting, value) {
  if (isDuration(setting)) return exactDuration(value);
  return isSize(setting) ? exactBytes(value) : String(value);
}

/** @param {Setting} setting */
const range = (setting) => `from ${exact(setting, setting.least)} to ${exact(setting, setting.most)}`;

/** @param {Setting} setting @param {() => unknown} done */
function editSetting(setting, done) {
  const { name } = setting;
  const value = exact(setting, setting.value);
  const hint = `The initial value was ${show(setting, setting.initial)}.`;
  const unit = isSize(setting) ? ' A number without a unit is bytes.' : '';
  const field = isSwitch(setting)
    ? selectField(
        'Value',
        [
          ['1', show(setting, 1)],
          ['0', show(setting, 0)],
        ],
        { value, hint },
      )
    : textField('Value', { value, hint: `Ranges ${range(setting)}. ${hint}${unit}` });
  function prepare() {
    const json = { value: parse(setting, field.input.value.trim()) };
    const message = `Set ${name} to ${show(setting, json.value)}.`;
    return {
      command: command('kritactl cluster set', [name, exact(setting, json.value)]),
      ...withDryRun('PUT', path`/v1/cluster/settings/${name}`, message, { json, query: { yes: true } }),
    };
  }
  openAction({
    title: `Edit ${name}`,
    description: description(setting),
    verb: 'Save',
    fields: field.element,
    prepare,
    done,
  });
}
