// The page of one key, and the page that creates one.

/** @import { Bytes } from '../lib/bytes.js' */
/** @import { PageContext } from '../lib/session.js' */
/** @import { Stored } from './key_store.js' */

import { parseKey, showKey } from '../lib/bytes.js';
import { keyCommand } from '../lib/command.js';
import { h, patch, replace } from '../lib/dom.js';
import { InputError, hasCode, isTransient } from '../lib/errors.js';
import { bytes, clock, dateTime, duration } from '../lib/format.js';
import { ONCE, Poll } from '../lib/poll.js';
import { link, linkWith, navigate, remember } from '../lib/router.js';
import { openAction } from '../widgets/action.js';
import {
  button,
  detail,
  empty,
  errorNotice,
  facts,
  loading,
  muted,
  notice,
  pageHeader,
  status,
} from '../widgets/basics.js';
import { LOCK_WARNING, staleReadNotice, widestPrefix } from './data_parts.js';
import { keyEditor } from './key_editor.js';
import { deleteKey, readKey } from './key_store.js';
import { EDITED_BYTES_MAX, valueViewer } from './value.js';

/** The key up to its last separator. @param {string} name */
const folderOf = (name) => /^.*[/:]/.exec(name)?.[0] ?? '';

/** @param {PageContext} context @param {string} prefix */
const browseLink = ({ session }, prefix) => link('/data', session.may('read', parseKey(prefix)) ? { prefix } : {});

/** @param {PageContext} context */
export function newKeyPage(context) {
  const { session, parameters } = context;
  const prefix = parameters.get('prefix') ?? '';
  const name = session.may('write', parseKey(prefix)) ? prefix : showKey(widestPrefix(session, 'write'));
  const leave = () => navigate(session.may('read') ? browseLink(context, prefix) : link('/new'));
  const saved = (/** @type {Bytes} */ key) =>
    session.may('read', key) ? navigate(link('/key', { key: showKey(key) })) : leave();
  return [pageHeader('New key'), keyEditor({ session, name, stored: null, saved, cancelled: leave })];
}

/** @param {PageContext} context */
export function keyPage(context) {
  const { parameters, signal } = context;
  const key = parseKey(parameters.get('key') ?? '');
  const name = showKey(key);
  const back = h('a', { href: browseLink(context, folderOf(name)) }, 'Browse');
  if (key.length === 0) return [pageHeader(back), empty('This link names no key')];

  const [buttons, content] = [h('div', { class: 'actions' }), h('div', { class: 'stack' })];
  const staleness = h('div', { hidden: true });
  const poll = new Poll(signal, ONCE, () => readKey(key, signal));
  poll.subscribe(signal, () => {
    const { data: read, error } = poll;
    if (read === undefined) {
      return patch(content, error ? errorNotice(error, isTransient(error) && ' Retrying…') : loading());
    }
    patch(staleness, read.isStale && staleReadNotice());
    staleness.hidden = !read.isStale;
    if (read.stored) showStored(context, key, read.stored, { buttons, content });
    else replace(content, empty('This key does not exist', 'It may have been deleted, or have expired.'));
  });
  return [pageHeader([back, muted(' / '), h('span', { class: 'mono' }, name)], null, buttons), staleness, content];
}

/**
 * @param {PageContext} context
 * @param {Bytes} key
 * @param {Stored} stored
 * @param {{buttons: HTMLElement, content: HTMLElement}} places
 */
function showStored(context, key, stored, { buttons, content }) {
  const { session, parameters, signal } = context;
  const name = showKey(key);
  const reload = () => navigate(linkWith({}));
  const summary = [stored.isLock && notice('info', LOCK_WARNING), keyFacts(stored, signal)];
  function edit() {
    replace(buttons);
    replace(content, summary, keyEditor({ session, name, stored, saved: reload, cancelled: reload }));
  }
  const remove = () => confirmDeletion(key, stored, () => navigate(browseLink(context, folderOf(name))));
  const mayWrite = session.may('write', key);
  replace(
    buttons,
    button('Reload', reload),
    mayWrite && button('Delete', remove),
    mayWrite && stored.value.length <= EDITED_BYTES_MAX && button('Edit', edit, { kind: 'primary' }),
  );
  const chosen = (/** @type {string} */ format) => remember({ format });
  replace(content, summary, valueViewer(stored.value, { name: 'Value', format: parameters.get('format'), chosen }));
}

/** @param {Stored} stored @param {AbortSignal} signal */
function keyFacts({ version, value, ttlMs, readMs }, signal) {
  const element = h('div', { class: 'panel' });
  function ttl() {
    if (ttlMs === null) return 'None';
    const leftMs = readMs + ttlMs - Date.now();
    // The deadline may have been extended since the key was read.
    const left = leftMs > 0 ? duration(leftMs) : status('warning', 'Expired, unless renewed');
    return [left, detail(dateTime(readMs + ttlMs))];
  }
  function draw() {
    const read = [`${duration(Date.now() - readMs)} ago`, detail(clock(readMs))];
    patch(
      element,
      facts([
        ['Version', version],
        ['Size', bytes(value.length)],
        ['TTL', ttl()],
        ['Read', read],
      ]),
    );
  }
  const timer = setInterval(draw, 1000);
  signal.addEventListener('abort', () => clearInterval(timer));
  draw();
  return element;
}

/** @param {Bytes} key @param {Stored} stored @param {() => void} done */
function confirmDeletion(key, { version, isLock }, done) {
  async function perform() {
    await deleteKey(key, version).catch((error) => {
      const conflict = 'Not deleted: the key has changed since you opened it. Reload it to see its current value.';
      throw hasCode(error, 'CONDITION_FAILED') ? new InputError(conflict) : error;
    });
    return 'Deleted the key.';
  }
  openAction({
    title: 'Delete the key',
    description: isLock ? LOCK_WARNING : 'This cannot be undone.',
    verb: 'Delete',
    confirmName: showKey(key),
    prepare: () => ({ command: keyCommand('delete', key, [['if-version', version]]), perform }),
    done,
  });
}
