// The actions that change the cluster's layout. Each shows its dry run first.

/** @import { Job, Member, Outcome, Shard } from '../lib/wire.js' */
/** @import { RequestOptions } from '../lib/api.js' */
/** @import { Session } from '../lib/session.js' */

import { call, path } from '../lib/api.js';
import { command } from '../lib/command.js';
import { openAction } from '../widgets/action.js';
import { button, changeButton } from '../widgets/basics.js';

/**
 * A request that supports `dry_run`, as the parts of an action.
 * @param {string} method @param {string} target @param {string} message Shown after the change.
 * @param {RequestOptions} [options]
 * @returns {Omit<import('../widgets/action.js').Prepared, 'command'>}
 */
export function withDryRun(method, target, message, options = {}) {
  return {
    dryRun: () => call(method, target, { ...options, query: { dry_run: true } }),
    async perform() {
      /** @type {Outcome} */
      let outcome = await call(method, target, options);
      const wasPending = Boolean(outcome.pending);
      // The node delays each reply to a pending change, so this loop needs no pause.
      while (outcome.pending) outcome = await call(method, target, options);
      const { changed, job } = outcome;
      if (changed === false && !wasPending) return 'There was nothing to do.';
      return job ? `${message} Follow job ${job} under Jobs.` : message;
    },
  };
}

/**
 * @type {{verb: string, route: string, isDestructive: boolean, description: string, started: string, applies: (member:
 *   Member) => boolean}[]}
 */
const NODE_ACTIONS = [
  {
    verb: 'Drain',
    route: 'drain',
    isDestructive: true,
    description: 'Moves all leaders and replicas off the node. It stays a member, and you can recommission it.',
    started: 'Draining',
    applies: (member) => member.membership === 'active',
  },
  {
    verb: 'Recommission',
    route: 'call-back',
    isDestructive: false,
    description: 'Returns the node to service, so that it holds replicas again.',
    started: 'Recommissioned',
    applies: (member) => member.membership === 'draining' || member.membership === 'decommissioning',
  },
  {
    verb: 'Decommission',
    route: 'decommission',
    isDestructive: true,
    description: 'Drains the node, then removes it from the cluster. Its data directory cannot be reused.',
    started: 'Decommissioning',
    applies: (member) => member.membership === 'active' || member.membership === 'draining',
  },
  {
    verb: 'Retire',
    route: 'retire',
    isDestructive: true,
    description: 'Declares that the data of this node is permanently lost, and rebuilds its replicas on other nodes.',
    started: 'Retired',
    applies: (member) => member.liveness === 'unreachable' && member.membership !== 'retired',
  },
];

/**
 * The buttons for the actions that the node's state and the caller's permissions allow. All need a quorum.
 * @param {Session} session
 * @param {Member} member
 */
export function nodeButtons(session, member) {
  const node = member.node_id;
  const actions =
    session.identity.may_administer && session.hasQuorum ? NODE_ACTIONS.filter((action) => action.applies(member)) : [];
  return actions.map(({ verb, route, isDestructive, description, started }) => {
    const prepare = () => ({
      command: command(`kritactl node ${verb.toLowerCase()}`, [node]),
      ...withDryRun('POST', path`/v1/nodes/${node}/${route}`, `${started} ${node}.`),
    });
    const action = { title: `${verb} ${node}`, verb, description, confirmName: isDestructive ? node : undefined };
    return button(verb, () => openAction({ ...action, prepare, done: () => session.overview.refresh() }));
  });
}

/** @param {Session} session */
export function rebalanceButton(session) {
  const open = () =>
    openAction({
      title: 'Rebalance the cluster',
      description: 'Moves replicas and leaders until each node has its share, even if automatic balancing is off.',
      verb: 'Rebalance',
      prepare: () => ({
        command: command('kritactl cluster rebalance', []),
        ...withDryRun('POST', '/v1/cluster/rebalance', 'Rebalancing has started.'),
      }),
      done: () => session.overview.refresh(),
    });
  return session.identity.may_administer && changeButton('Rebalance', open);
}

const SHARD_ACTIONS = [
  { verb: 'Split', description: 'Moves the upper half of its hash range to a new shard, while it keeps serving.' },
  { verb: 'Merge', description: 'Moves its hash range to the smaller adjacent shard, while both keep serving.' },
];

/** @param {Session} session @param {Shard} shard */
export function shardButtons(session, { shard, hash_range: range }) {
  const actions = session.identity.may_administer && session.hasQuorum && range !== null ? SHARD_ACTIONS : [];
  return actions.map(({ verb, description }) => {
    const name = verb.toLowerCase();
    const prepare = () => ({
      command: command(`kritactl shard ${name}`, [shard]),
      ...withDryRun('POST', path`/v1/shards/${shard}/${name}`, `The ${name} has started.`, { json: {} }),
    });
    const action = { title: `${verb} shard ${shard}`, verb, description, prepare };
    const open = () => openAction({ ...action, done: () => session.overview.refresh() });
    return button(verb, open, { kind: 'quiet', about: `shard ${shard}` });
  });
}

/** @param {Session} session @param {Job} job */
export function cancelButton(session, { job }) {
  const open = () =>
    openAction({
      title: `Cancel job ${job}`,
      description: 'The current step is rolled back, or completed if it is too far along.',
      verb: 'Cancel job',
      prepare: () => ({
        command: command('kritactl job cancel', [job]),
        ...withDryRun('DELETE', path`/v1/jobs/${job}`, `Cancelling job ${job}.`),
      }),
      done: () => session.overview.refresh(),
    });
  return button('Cancel', open, { kind: 'quiet', about: `job ${job}` });
}
