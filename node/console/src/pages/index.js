// The table of pages, in the order of the navigation. The first page that a token may open is its start page.

/** @import { PageContext, Session } from '../lib/session.js' */

import { activityPage } from './activity.js';
import { browsePage } from './browse.js';
import { eventsPage } from './events.js';
import { feedsPage } from './feeds.js';
import { indexesPage } from './indexes.js';
import { jobsPage } from './jobs.js';
import { keyPage, newKeyPage } from './key.js';
import { locksPage } from './locks.js';
import { nodePage, nodesPage } from './nodes.js';
import { overviewPage } from './overview.js';
import { queryPage } from './query.js';
import { queuePage, queuesPage } from './queues.js';
import { quotasPage } from './quotas.js';
import { rolesPage } from './roles.js';
import { settingsPage } from './settings.js';
import { shardsPage } from './shards.js';
import { tailPage } from './tail.js';
import { tokensPage } from './tokens.js';

/**
 * @typedef {object} Page
 * @property {string} path @property {string} title @property {string} group
 * @property {import('../widgets/icons.js').IconName} [icon] Only pages with an icon are in the navigation.
 * @property {string} [parent] The entry of the navigation under which another page belongs.
 * @property {boolean} [isMirrored] A standby copies these objects from its primary, so only a primary offers changes.
 * @property {(session: Session) => boolean} isAllowed
 * @property {(context: PageContext) => import('../lib/dom.js').Child} render
 */

/** @typedef {Pick<Page, 'group' | 'isAllowed'>} Group */

/** @type {Group} */
const cluster = { group: 'Cluster', isAllowed: (session) => session.identity.may_monitor };
/** @type {Group} */
const data = { group: 'Data', isAllowed: (session) => session.may('read') };
/** @type {Group} */
const configuration = { group: 'Configuration', isAllowed: (session) => session.may('admin') };

/** @type {Page[]} */
// prettier-ignore
export const PAGES = [
  { ...cluster, path: '/overview', title: 'Overview', icon: 'overview', render: overviewPage },
  { ...cluster, path: '/nodes', title: 'Nodes', icon: 'nodes', render: nodesPage },
  { ...cluster, path: '/node', title: 'Node', parent: '/nodes', render: nodePage },
  { ...cluster, path: '/shards', title: 'Shards', icon: 'shards', render: shardsPage },
  { ...cluster, path: '/jobs', title: 'Jobs', icon: 'jobs', render: jobsPage },
  { ...cluster, path: '/events', title: 'Events', icon: 'events', render: eventsPage },
  { ...cluster, path: '/activity', title: 'Activity', icon: 'activity', render: activityPage },
  { ...cluster, path: '/locks', title: 'Locks', icon: 'locks', render: locksPage },
  { ...data, path: '/data', title: 'Browse', icon: 'keys', render: browsePage },
  { ...data, path: '/key', title: 'Key', parent: '/data', render: keyPage },
  { ...data, path: '/new', title: 'New key', parent: '/data', render: newKeyPage, isAllowed: (session) => session.may('write') },
  { ...data, path: '/query', title: 'Query', icon: 'query', render: queryPage },
  { ...data, path: '/tail', title: 'Live tail', icon: 'tail', render: tailPage },
  { ...data, path: '/queues', title: 'Queues', icon: 'queues', render: queuesPage },
  { ...data, path: '/queue', title: 'Queue', parent: '/queues', render: queuePage },
  { ...configuration, path: '/settings', title: 'Settings', icon: 'settings', render: settingsPage, isAllowed: cluster.isAllowed },
  { ...configuration, path: '/roles', title: 'Roles', icon: 'roles', render: rolesPage, isMirrored: true },
  { ...configuration, path: '/tokens', title: 'Tokens', icon: 'tokens', render: tokensPage, isMirrored: true },
  { ...configuration, path: '/quotas', title: 'Quotas', icon: 'quotas', render: quotasPage, isMirrored: true, isAllowed: (session) => session.identity.grants.length > 0 },
  { ...configuration, path: '/indexes', title: 'Indexes', icon: 'indexes', render: indexesPage, isMirrored: true, isAllowed: data.isAllowed },
  { ...configuration, path: '/feeds', title: 'Feeds', icon: 'feeds', render: feedsPage, isMirrored: true },
];
