// Secondary indexes, with the progress of their builds.

/** @import { Index } from '../lib/wire.js' */
/** @import { PageContext, Session } from '../lib/session.js' */

import { path } from '../lib/api.js';
import { fromBase64, showKey, showKeyBase64, toBase64 } from '../lib/bytes.js';
import { ALL_KEYS, command, parsePrefix, prefixWord } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { InputError } from '../lib/errors.js';
import { count, plural } from '../lib/format.js';
import { splitFields } from '../lib/queries.js';
import { link } from '../lib/router.js';
import { openAction } from '../widgets/action.js';
import { changeButton, code, detail, empty, pageHeader, progress, status } from '../widgets/basics.js';
import { checkbox, required, textField } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { keyLink, prefixText, requiredPrefixField, widestPrefix } from './data_parts.js';
import { performing, pollList, removeButton } from './lists.js';

/** @param {PageContext} context */
export function indexesPage({ session, signal }) {
  /** @type {import('../lib/poll.js').Poll<{indexes: Index[]}>} */
  const poll = pollList(signal, '/v1/indexes');
  const done = () => poll.refresh();
  /** @param {Index} index */
  function buttons(index) {
    return [
      index.ready && !index.failed && h('a', { class: 'button quiet', href: queryLink(index) }, 'Query'),
      session.may('admin', fromBase64(index.prefix_base64)) && dropButton(index, done),
    ];
  }
  const list = (/** @type {Index[]} */ rows) =>
    table({
      name: 'Indexes',
      rows,
      key: (index) => index.name,
      columns: [
        {
          title: 'Index',
          kind: 'key',
          cell: (index) => [
            h('strong', {}, index.name),
            index.unique ? detail(index.per_tag ? 'Unique per tag' : 'Unique') : index.per_tag && detail('Per tag'),
          ],
        },
        { title: 'Prefix', kind: 'key', cell: (index) => prefixText(index.prefix_base64) },
        { title: 'Fields', kind: 'key', cell: (index) => code(index.fields.join(', ')) },
        { title: 'State', kind: 'wide', cell: state },
        { title: 'Actions', kind: 'actions', cell: buttons },
      ],
    });
  const create =
    session.may('admin') && changeButton('New index', () => createIndex(session, done), { kind: 'primary' });
  return [
    pageHeader('Indexes', 'Queries use an index to filter and order by JSON fields.', create),
    live(signal, poll, ({ indexes }) =>
      indexes.length > 0
        ? list(indexes)
        : empty('No indexes', 'Without one, a query examines every key of its prefix.'),
    ),
  ];
}

/** Orders by the index. Elements have no order, so for them it starts a filter. @param {Index} index */
function queryLink({ prefix_base64: prefix, fields: [first = ''] }) {
  const use = first.includes('[]') ? { where: `${first} =` } : { order_by: first, run: 'items' };
  return link('/query', { prefix: showKeyBase64(prefix), ...use });
}

/** @param {Index['duplicates']} duplicates */
function failure(duplicates) {
  const examples = duplicates.map(({ key_base64: key, other_key_base64: other }) =>
    h('li', {}, keyLink(key), other ? [' and ', keyLink(other)] : ' has too many values or no hash tag'),
  );
  return [
    status('bad', 'Failed: the values are not unique'),
    examples.length > 0
      ? h('ul', { class: 'duplicates', 'aria-label': 'Examples' }, examples)
      : detail('This token may read none of the examples.'),
    detail('Drop the index, correct the data, and create the index again.'),
  ];
}

/** @param {Index} index */
function state({
  failed,
  duplicates,
  ready,
  progress_per_mille: perMille,
  shards_ready: built,
  shards_total: total,
  unreachable_shards: silent,
}) {
  if (failed) return failure(duplicates);
  if (silent.length > 0) return status('warning', `No response from ${plural(silent.length, 'shard')}`);
  if (ready) return status('good', 'Ready');
  return [progress(perMille / 1000), detail(`Building: ${count(built)} of ${plural(total, 'shard')} ready`)];
}

/** @param {Session} session @param {() => unknown} done @param {import('../lib/queries.js').IndexDraft} [draft] */
export function createIndex(session, done, draft) {
  const nameField = textField('Name', { value: draft?.name });
  const range = requiredPrefixField(
    draft ? showKey(draft.prefix) || ALL_KEYS : showKey(widestPrefix(session, 'admin')),
  );
  const paths = textField('Fields', {
    value: draft?.fields,
    hint:
      'Up to 8 paths, such as status, address.city. Put those that queries compare with = first. ' +
      'One may name array elements, as tags[] or lines[].sku do.',
  });
  const uniqueness = checkbox('Unique: no two keys may have the same values in these fields');
  const scope = checkbox('Per tag: serve queries, and compare keys, only inside each hash tag');
  function prepare() {
    const name = required(nameField.input, 'a name');
    const prefix = parsePrefix(range.input.value);
    const list = splitFields(paths.input.value);
    if (list.length === 0) throw new InputError('Enter a field.');
    const unique = uniqueness.input.checked;
    const perTag = scope.input.checked;
    const json = { name, prefix_base64: toBase64(prefix), fields: list, unique, per_tag: perTag || undefined };
    // The build of a unique index can take minutes, so only the node's limit applies.
    const request = { json, timeoutMs: unique ? null : undefined };
    return {
      command: command(
        'kritactl index create',
        [name],
        [
          ['prefix', prefixWord(prefix)],
          [list.length > 1 ? 'fields' : 'field', list.join(',')],
          unique && ['unique'],
          perTag && ['per-tag'],
        ],
      ),
      perform: performing(`${unique ? 'Created' : 'Building'} the index ${name}.`, 'POST', '/v1/indexes', request),
    };
  }
  const description = 'Reads and writes continue during the build. Creating a unique index waits for it.';
  const fields = [nameField.element, range.element, paths.element, uniqueness.element, scope.element];
  openAction({ title: 'New index', description, verb: 'Create', fields, prepare, done });
}

/** @param {Index} index @param {() => unknown} done */
function dropButton({ name, unique, failed }, done) {
  const effect = 'Queries that filter by its fields become slower, and queries that order by them may fail.';
  const description = failed
    ? 'Its build has failed, so no query uses it.'
    : effect + (unique ? ' Writes can then create duplicates.' : '');
  const perform = performing(`Dropped the index ${name}.`, 'DELETE', path`/v1/indexes/${name}`);
  const line = command('kritactl index drop', [name]);
  return removeButton({ verb: 'Drop', kind: 'index', name, description, done }, { command: line, perform });
}
