// The dialogs that change a queue: send, redrive, purge, delete and settings.

/** @import { Queue, QueueChange } from '../lib/wire.js' */
/** @import { Option, Word } from '../lib/command.js' */

import { call, path } from '../lib/api.js';
import { fromText, toBase64 } from '../lib/bytes.js';
import { command, sendCommand } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { InputError } from '../lib/errors.js';
import { exactDuration, parseDuration, plural } from '../lib/format.js';
import {
  SETTINGS,
  SETTING_NAMES,
  parseName,
  parseSetting,
  repeatChange,
  settingText,
  showName,
} from '../lib/queues.js';
import { openAction } from '../widgets/action.js';
import { notice } from '../widgets/basics.js';
import { required, textField } from '../widgets/forms.js';
import { performing } from './lists.js';
import { valueEditor } from './value.js';

/** @param {string} verb @param {Word[]} operands @param {Option[]} [options] */
const queueCommand = (verb, operands, options) => command(`kritaclient queue ${verb}`, operands, options);

/**
 * The `perform` of a redrive or a purge.
 * @param {string} verb @param {string} noun @param {Parameters<typeof call>} request
 */
const repeating =
  (verb, noun, ...request) =>
  async () => {
    const [method, target, options] = request;
    /** @type {(cursor: string) => Promise<QueueChange>} */
    const change = (cursor) => call(method, target, { ...options, query: { ...options?.query, cursor } });
    const { jobs, more } = await repeatChange(change);
    const message = `${verb} ${plural(jobs, noun)}.`;
    return more ? notice('warning', `${message} More remain: repeat the action, or use the command.`) : message;
  };

/** @param {string | null} queue Null asks for the name. @param {(name: string) => unknown} sent */
export function sendJob(queue, sent) {
  const nameField = textField('Queue', { hint: 'The first job creates the queue.' });
  const editor = valueEditor(fromText('{}'));
  editor.area.rows = 4;
  // The format decides whether the payload is valid, but choosing it is not an input event.
  editor.element.addEventListener('click', () => editor.area.dispatchEvent(new Event('input', { bubbles: true })));
  const delay = textField('Delay', { placeholder: 'None, or 30s, 1h30m or 7d' });
  const group = textField('Group', { hint: 'The jobs of a group are delivered in order, one at a time.' });
  const deduplication = textField('Deduplication ID', { hint: 'The job is dropped if a recent one had this ID.' });
  let name = '';
  function prepare() {
    name = queue ?? parseName(required(nameField.input, 'the name of a queue'));
    const payload = editor.read();
    const delayText = delay.input.value.trim();
    const delayMs = delayText === '' ? null : parseDuration(delayText, 'The delay');
    const job = {
      value_base64: toBase64(payload),
      delay: delayMs === null ? undefined : `${delayMs}ms`,
      group: group.input.value || undefined,
      deduplication_id: deduplication.input.value || undefined,
    };
    return {
      command: sendCommand(name, payload, [
        delayMs !== null && ['delay', exactDuration(delayMs)],
        job.group !== undefined && ['group', job.group],
        job.deduplication_id !== undefined && ['deduplication-id', job.deduplication_id],
      ]),
      perform: performing('Sent the job.', 'POST', path`/v1/queues/${name}/jobs`, { json: { jobs: [job] } }),
    };
  }
  const labels = h('div', { class: 'field-grid' }, group.element, deduplication.element);
  const fields = [queue === null && nameField.element, editor.element, delay.element, labels];
  openAction({ title: 'Send a job', verb: 'Send', fields, prepare, done: () => sent(name) });
}

/** @param {string} name @param {string | null} id Null redrives all dead letters. @param {() => unknown} done */
export function redriveQueue(name, id, done) {
  const json = id === null ? {} : { ids: [id] };
  openAction({
    title: id === null ? 'Redrive all dead letters' : 'Redrive the dead letter',
    description: 'A redriven job is ready again, with no attempts counted. It joins the end of its group.',
    verb: 'Redrive',
    prepare: () => ({
      command: queueCommand('redrive', id === null ? [name] : [name, id]),
      perform: repeating('Redrove', 'dead letter', 'POST', path`/v1/queues/${name}/redrive`, { json }),
    }),
    done,
  });
}

/** @param {string} name @param {'jobs' | 'dead letters'} scope @param {() => unknown} done */
export function purgeQueue(name, scope, done) {
  const dead = scope === 'dead letters';
  const request = { query: { dead: dead || null } };
  openAction({
    title: `Purge the ${scope}`,
    description: dead
      ? 'All dead letters of this queue are deleted permanently. Other jobs stay.'
      : 'All ready, in-flight, delayed and blocked jobs of this queue are deleted permanently. Dead letters stay.',
    verb: 'Purge',
    confirmName: showName(name),
    prepare: () => ({
      command: queueCommand('purge', [name], [dead && ['dead']]),
      perform: repeating('Deleted', dead ? 'dead letter' : 'job', 'DELETE', path`/v1/queues/${name}/jobs`, request),
    }),
    done,
  });
}

/** @param {string} name @param {() => unknown} done */
export function deleteQueue(name, done) {
  openAction({
    title: 'Delete the queue',
    description: 'Its jobs, dead letters and settings are deleted permanently. The next job creates it again.',
    verb: 'Delete',
    confirmName: showName(name),
    prepare: () => ({
      command: queueCommand('delete', [name]),
      perform: repeating('Deleted', 'job', 'DELETE', path`/v1/queues/${name}`),
    }),
    done,
  });
}

/**
 * Sends only the edited settings, so that another user's change of the others stays.
 * @param {Queue} queue @param {() => unknown} done
 */
export function configureQueue({ name, settings }, done) {
  const inputs = SETTING_NAMES.map((setting) => {
    const { title, zero } = SETTINGS[setting];
    const value = settingText(setting, settings[setting]);
    return { setting, value, ...textField(title, { value, hint: `0 means ${zero.toLowerCase()}.` }) };
  });
  function prepare() {
    const edited = inputs.filter(({ input, value }) => input.value.trim() !== value);
    if (edited.length === 0) throw new InputError('Change a setting.');
    const changes = edited.map(({ setting, input }) => ({ setting, value: parseSetting(setting, input.value.trim()) }));
    const json = Object.fromEntries(changes.map(({ setting, value }) => [setting, value]));
    /** @type {Option[]} */
    const options = changes.map(({ setting, value }) => [
      setting.replace(/_ms$/, '').replaceAll('_', '-'),
      settingText(setting, value),
    ]);
    return {
      command: queueCommand('configure', [name], options),
      perform: performing('Saved the settings.', 'PATCH', path`/v1/queues/${name}`, { json }),
    };
  }
  const fields = h(
    'div',
    { class: 'field-grid' },
    inputs.map((input) => input.element),
  );
  const description =
    'The backoff doubles with each failed attempt. After the last attempt, a job becomes a dead letter.';
  openAction({ title: 'Queue settings', description, verb: 'Save', fields, prepare, done });
}
