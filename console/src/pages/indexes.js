// Secondary indexes, with the progress of their builds.

/** @import { Index } from '../../api.js' */
/** @import { PageContext, Session } from '../lib/session.js' */

import { path } from '../lib/api.js';
import { fromBase64, parseKey, showKeyBase64, toBase64 } from '../lib/bytes.js';
import { command } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { count, plural } from '../lib/format.js';
import { link } from '../lib/router.js';
import { openAction } from '../widgets/action.js';
import { button, code, detail, empty, pageHeader, progress, status } from '../widgets/basics.js';
import { required, textField } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { prefixField, prefixText, widestPrefix } from './data_parts.js';
import { performing, pollList, removeButton } from './lists.js';

/** @param {PageContext} context */
export function indexesPage({ session, signal }) {
  /** @type {import('../lib/poll.js').Poll<{indexes: Index[]}>} */
  const poll = pollList(signal, '/v1/indexes');
  const done = () => poll.refresh();
  /** @param {Index} index */
  function buttons(index) {
    const query = { prefix: showKeyBase64(index.prefix_base64), order_by: index.field, run: 'items' };
    return [
      index.ready && h('a', { class: 'button quiet', href: link('/query', query) }, 'Query'),
      session.may('admin', fromBase64(index.prefix_base64)) && dropButton(index, done),
    ];
  }
  const list = (/** @type {Index[]} */ rows) =>
    table({
      name: 'Indexes',
      rows,
      key: (index) => index.name,
      columns: [
        { title: 'Index', kind: 'key', cell: (index) => h('strong', {}, index.name) },
        { title: 'Prefix', kind: 'key', cell: (index) => prefixText(index.prefix_base64) },
        { title: 'Field', kind: 'key', cell: (index) => code(index.field) },
        { title: 'State', kind: 'wide', cell: state },
        { title: 'Actions', kind: 'actions', cell: buttons },
      ],
    });
  const create = session.may('admin') && button('New index', () => createIndex(session, done), { kind: 'primary' });
  return [
    pageHeader('Indexes', 'Queries use an index to filter and order by a JSON field.', create),
    live(signal, poll, ({ indexes }) =>
      indexes.length > 0
        ? list(indexes)
        : empty('No indexes', 'Without one, a query examines every key of its prefix.'),
    ),
  ];
}

/** @param {Index} index */
function state({
  ready,
  progress_per_mille: perMille,
  shards_ready: built,
  shards_total: total,
  unreachable_shards: silent,
}) {
  if (silent.length > 0) return status('warning', `No response from ${plural(silent.length, 'shard')}`);
  if (ready) return status('good', 'Ready');
  return [progress(perMille / 1000), detail(`Building: ${count(built)} of ${plural(total, 'shard')} ready`)];
}

/** @param {Session} session @param {() => unknown} done */
function createIndex(session, done) {
  const nameField = textField('Name');
  const range = prefixField(widestPrefix(session, 'admin'));
  const fieldPath = textField('Field', { hint: 'A path in the JSON value, such as email or address.city.' });
  function prepare() {
    const name = required(nameField.input, 'a name');
    const prefix = parseKey(range.input.value);
    const field = required(fieldPath.input, 'a field');
    const json = { name, prefix_base64: toBase64(prefix), field };
    return {
      command: command(
        'kritactl index create',
        [name],
        [
          ['prefix', prefix],
          ['field', field],
        ],
      ),
      perform: performing(`Building the index ${name}.`, 'POST', '/v1/indexes', { json }),
    };
  }
  const description = 'The index is built in the background, while reads and writes continue.';
  const fields = [nameField.element, range.element, fieldPath.element];
  openAction({ title: 'New index', description, verb: 'Create', fields, prepare, done });
}

/** @param {Index} index @param {() => unknown} done */
function dropButton({ name }, done) {
  const description = 'Queries that filter by its field become slower, and queries that order by it fail.';
  const perform = performing(`Dropped the index ${name}.`, 'DELETE', path`/v1/indexes/${name}`);
  const line = command('kritactl index drop', [name]);
  return removeButton({ verb: 'Drop', kind: 'index', name, description, done }, { command: line, perform });
}
