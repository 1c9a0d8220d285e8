// Roles: named sets of permissions that tokens share.

/** @import { Grant, Role } from '../lib/wire.js' */
/** @import { PageContext, Session } from '../lib/session.js' */

import { path } from '../lib/api.js';
import { command } from '../lib/command.js';
import { h } from '../lib/dom.js';
import { InputError } from '../lib/errors.js';
import { openAction } from '../widgets/action.js';
import { changeButton, empty, pageHeader } from '../widgets/basics.js';
import { checkbox, required, textField } from '../widgets/forms.js';
import { live } from '../widgets/live.js';
import { table } from '../widgets/table.js';
import { grantList, grantOptions, grantsEditor, grantsToSend } from './grants.js';
import { performing, pollList, removeButton } from './lists.js';

/** @param {PageContext} context */
export function rolesPage({ session, signal }) {
  /** @type {import('../lib/poll.js').Poll<{roles: Role[]}>} */
  const poll = pollList(signal, '/v1/roles');
  const done = () => poll.refresh();
  /** @param {Role} role */
  const buttons = (role) => [
    changeButton('Grant', () => grant(session, role, done), { kind: 'quiet', about: `to ${role.role}` }),
    role.grants.length > 0 &&
      changeButton('Revoke', () => revoke(role, done), { kind: 'quiet', about: `from ${role.role}` }),
    deleteButton(role, done),
  ];
  const list = (/** @type {Role[]} */ rows) =>
    table({
      name: 'Roles',
      rows,
      key: (role) => role.role,
      columns: [
        { title: 'Role', kind: 'key', cell: (role) => h('strong', {}, role.role) },
        { title: 'Permissions', kind: 'wide', cell: (role) => grantList(role.grants) },
        { title: 'Actions', kind: 'actions', cell: buttons },
      ],
    });
  const create = changeButton('New role', () => createRole(session, done), { kind: 'primary' });
  return [
    pageHeader('Roles', 'Sets of permissions that tokens can share.', create),
    live(signal, poll, ({ roles }) =>
      roles.length > 0 ? list(roles) : empty('No roles', 'Create one for each kind of application or user.'),
    ),
  ];
}

/** @param {'create' | 'grant' | 'revoke'} verb @param {string} name @param {Grant[]} grants */
function change(verb, name, grants) {
  if (grants.length === 0) throw new InputError(`${verb === 'revoke' ? 'Choose' : 'Add'} at least one permission.`);
  const target = path`/v1/roles/${name}` + (verb === 'create' ? '' : `/${verb}`);
  const message = `${verb === 'create' ? 'Created' : 'Changed'} the role ${name}.`;
  return {
    command: command(`kritactl role ${verb}`, [name], grantOptions(grants)),
    perform: performing(message, 'POST', target, { json: { grants: grantsToSend(grants) } }),
  };
}

/** @param {Session} session @param {() => unknown} done */
function createRole(session, done) {
  const [name, grants] = [textField('Name'), grantsEditor(session)];
  const prepare = () => change('create', required(name.input, 'a name'), grants.read());
  openAction({ title: 'New role', verb: 'Create', fields: [name.element, grants.element], prepare, done });
}

/** @param {Session} session @param {Role} role @param {() => unknown} done */
function grant(session, { role }, done) {
  const grants = grantsEditor(session);
  const prepare = () => change('grant', role, grants.read());
  openAction({ title: `Grant permissions to ${role}`, verb: 'Grant', fields: grants.element, prepare, done });
}

/** @param {Role} role @param {() => unknown} done */
function revoke({ role, grants }, done) {
  const choices = grants
    .flatMap(({ prefix_base64, rights }) => rights.map((right) => ({ prefix_base64, rights: [right] })))
    .map((single) => ({ single, ...checkbox(grantList([single])) }));
  const chosen = () => choices.filter(({ input }) => input.checked).map(({ single }) => single);
  openAction({
    title: `Revoke permissions from ${role}`,
    description: 'All tokens with this role lose them within seconds.',
    verb: 'Revoke',
    fields: h(
      'div',
      {},
      choices.map(({ element }) => element),
    ),
    confirmName: role,
    prepare: () => change('revoke', role, chosen()),
    done,
  });
}

/** @param {Role} role @param {() => unknown} done */
function deleteButton({ role: name }, done) {
  const description = 'A role can only be deleted if no token uses it.';
  const perform = performing(`Deleted the role ${name}.`, 'DELETE', path`/v1/roles/${name}`);
  const line = command('kritactl role delete', [name]);
  return removeButton({ verb: 'Delete', kind: 'role', name, description, done }, { command: line, perform });
}
