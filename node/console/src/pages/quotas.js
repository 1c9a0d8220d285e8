// The limits of tenants, with their usage: storage quotas on prefixes, and request rates of tokens.

/** @import { Quota, Rate } from '../lib/wire.js' */
/** @import { Bytes } from '../lib/bytes.js' */
/** @import { Poll } from '../lib/poll.js' */
/** @import { PageContext } from '../lib/session.js' */
/** @import { Column } from '../widgets/table.js' */

import { path } from '../lib/api.js';
import { fromBase64, showKey, toBase64, toBase64Url } from '../lib/bytes.js';
import { command, parsePrefix, prefixWord } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { InputError } from '../lib/errors.js';
import { bytes, count, exactBytes, parseBytes, rate } from '../lib/format.js';
import { openAction } from '../widgets/action.js';
import { changeButton, empty, muted, pageHeader, progress, section, status } from '../widgets/basics.js';
import { required, textField } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { prefixText, requiredPrefixField } from './data_parts.js';
import { performing, pollList, removeButton } from './lists.js';

const NEARLY_FULL = 0.9;
const RATE_MAX = 1_000_000_000;
const UNITS = 'A small get or put is one unit; large values, batches and queries cost more.';

/** @param {PageContext} context */
export function quotasPage(context) {
  const { session } = context;
  return [
    pageHeader('Quotas', 'Limits that keep one tenant from taking what the others need.'),
    storageSection(context),
    (session.identity.may_monitor || session.may('admin')) && ratesSection(context),
  ];
}

/** @param {PageContext} context */
function storageSection({ session, signal }) {
  /** @type {Poll<{quotas: Quota[]}>} */
  const poll = pollList(signal, '/v1/quotas');
  const done = () => poll.refresh();
  const mayChange = session.identity.may_administer;
  /** @param {Quota} quota */
  function buttons(quota) {
    const prefix = fromBase64(quota.prefix_base64);
    const edit = changeButton('Edit', () => editQuota(quota, done), { kind: 'quiet', about: nameOf(prefix) });
    return [edit, deleteQuotaButton(prefix, done)];
  }
  /** @type {(Column<Quota> | false)[]} */
  const columns = [
    { title: 'Prefix', kind: 'wide', cell: (quota) => prefixText(quota.prefix_base64) },
    { title: 'State', cell: quotaState },
    { title: 'Used', kind: 'number', cell: (quota) => bytes(quota.used_bytes) },
    { title: 'Quota', kind: 'number', cell: (quota) => bytes(quota.limit_bytes) },
    { title: 'Usage', cell: (quota) => usage(quota.used_bytes, quota.limit_bytes) },
    mayChange && { title: 'Actions', kind: 'actions', cell: buttons },
  ];
  const list = live(signal, poll, ({ quotas: rows }) =>
    rows.length > 0
      ? table({ name: 'Storage quotas', rows, key: (quota) => quota.prefix_base64, columns })
      : empty('No storage quotas', 'A quota limits the size of the keys and values under a prefix.'),
  );
  return section(
    'Storage',
    mayChange && changeButton('New quota', () => createQuota(poll.data?.quotas ?? [], done)),
    list,
  );
}

/** @param {number} used @param {number} limit */
const usage = (used, limit) => progress(limit === 0 ? 1 : used / limit);

/** @param {Quota} quota */
function quotaState({ exceeded, measured, used_bytes: used, limit_bytes: limit }) {
  if (exceeded) return status('bad', 'Full: only reads and deletes');
  if (!measured) return status('busy', 'Measuring');
  return used >= NEARLY_FULL * limit ? status('warning', 'Nearly full') : status('good', 'Within its quota');
}

/** @param {Bytes} prefix */
const nameOf = (prefix) => showKey(prefix) || 'all keys';

/** @param {Bytes} prefix */
const queryOf = (prefix) =>
  prefix.length === 0 ? { all: true } : { prefix: toBase64Url(prefix), key_encoding: 'base64url' };

/** @param {string} value */
const sizeField = (value) =>
  textField('Quota', { value, hint: 'For example 500MiB or 10GiB. Keys and values count once, not for each replica.' });

/** @param {Bytes} prefix @param {HTMLInputElement} input */
function saveQuota(prefix, input) {
  const json = { limit_bytes: parseBytes(required(input, 'a size')) };
  if (!Number.isSafeInteger(json.limit_bytes)) throw new InputError('The quota must be a size, such as 500MiB.');
  return {
    command: command('kritactl quota set', [prefixWord(prefix), exactBytes(json.limit_bytes)]),
    perform: performing('Saved the quota.', 'PUT', '/v1/quotas', { query: queryOf(prefix), json }),
  };
}

/** @param {Quota[]} existing @param {() => unknown} done */
function createQuota(existing, done) {
  const [range, size] = [requiredPrefixField(''), sizeField('')];
  function prepare() {
    const prefix = parsePrefix(range.input.value);
    // The request would change that quota.
    if (existing.some((quota) => quota.prefix_base64 === toBase64(prefix))) {
      throw new InputError('This prefix already has a quota.');
    }
    return saveQuota(prefix, size.input);
  }
  openAction({ title: 'New quota', verb: 'Create', fields: [range.element, size.element], prepare, done });
}

/** @param {Quota} quota @param {() => unknown} done */
function editQuota(quota, done) {
  const [prefix, size] = [fromBase64(quota.prefix_base64), sizeField(exactBytes(quota.limit_bytes))];
  openAction({
    title: `Edit the quota of ${nameOf(prefix)}`,
    description: `It uses ${bytes(quota.used_bytes)}. A lower quota rejects puts, but deletes nothing.`,
    verb: 'Save',
    fields: size.element,
    prepare: () => saveQuota(prefix, size.input),
    done,
  });
}

/** @param {Bytes} prefix @param {() => unknown} done */
function deleteQuotaButton(prefix, done) {
  const description = 'This quota no longer limits the prefix. No key is deleted.';
  const perform = performing('Deleted the quota.', 'DELETE', '/v1/quotas', { query: queryOf(prefix) });
  const line = command('kritactl quota delete', [prefixWord(prefix)]);
  const removal = { verb: 'Delete', kind: 'quota', name: nameOf(prefix), description, done };
  return removeButton(removal, { command: line, perform });
}

/** @param {PageContext} context */
function ratesSection({ session, signal }) {
  /** @type {Poll<{rates: Rate[]}>} */
  const poll = pollList(signal, '/v1/rates');
  const done = () => poll.refresh();
  const mayChange = session.identity.may_administer;
  /** @param {Rate} row */
  const buttons = (row) => [
    changeButton('Edit', () => editRate(row, done), { kind: 'quiet', about: row.token }),
    deleteRateButton(row.token, done),
  ];
  /** @type {(Column<Rate> | false)[]} */
  const columns = [
    { title: 'Token', kind: 'wide', cell: (row) => h('strong', {}, row.token) },
    { title: 'State', cell: rateState },
    { title: 'Used', kind: 'number', cell: (row) => `${count(row.used_per_second)}/s` },
    { title: 'Rate', kind: 'number', cell: (row) => `${count(row.rate)}/s` },
    { title: 'Usage', cell: (row) => usage(row.used_per_second, row.rate) },
    mayChange && { title: 'Actions', kind: 'actions', cell: buttons },
  ];
  const list = live(signal, poll, ({ rates: rows }) =>
    rows.length > 0
      ? [
          table({ name: 'Request rates', rows, key: (row) => row.token, columns }),
          muted(`Usage is the mean of the last 5 s, in request units. ${UNITS}`),
        ]
      : empty('No request rates', 'A rate limits the requests of a token across the whole cluster.'),
  );
  return section('Request rates', mayChange && changeButton('New rate', () => editRate(null, done)), list);
}

/** @param {Rate} row */
const rateState = ({ rejected_per_second: rejected }) =>
  rejected > 0 ? status('warning', `Limited: ${rate(rejected)} rejected`) : status('good', 'Within its rate');

/** @param {Rate | null} existing @param {() => unknown} done */
function editRate(existing, done) {
  const name = textField('Token', { value: existing?.token, hint: 'Its name, as listed under Tokens.' });
  const units = textField('Units per second', { value: String(existing?.rate ?? ''), hint: UNITS });
  function prepare() {
    const [token, text] = [required(name.input, 'the name of a token'), required(units.input, 'a rate')];
    const json = { rate: /^\d+$/.test(text) ? Number(text) : 0 };
    if (json.rate < 1 || json.rate > RATE_MAX) {
      throw new InputError(`The rate must be a whole number from 1 to ${count(RATE_MAX)}.`);
    }
    return {
      command: command('kritactl rate set', [token, json.rate]),
      perform: performing(`Set the rate of ${token}.`, 'PUT', path`/v1/tokens/${token}/rate`, { json }),
    };
  }
  const title = existing ? `Edit the rate of ${existing.token}` : 'New rate';
  openAction({ title, verb: 'Save', fields: [!existing && name.element, units.element], prepare, done });
}

/** @param {string} name @param {() => unknown} done */
function deleteRateButton(name, done) {
  const description = 'The token stays valid, and its requests are no longer limited.';
  const perform = performing(`Deleted the rate of ${name}.`, 'DELETE', path`/v1/tokens/${name}/rate`);
  const line = command('kritactl rate delete', [name]);
  return removeButton({ verb: 'Delete', kind: 'rate', name, description, done }, { command: line, perform });
}
