// Line icons on a grid of 16 by 16. Each state has its own shape, so that none depends on color.

import { svg } from '../lib/dom.js';

const CIRCLE = 'M8 1.75a6.25 6.25 0 1 0 0 12.5a6.25 6.25 0 0 0 0-12.5z';

const PATHS = {
  good: `${CIRCLE}M5.4 8.2l1.8 1.8 3.4-3.8`,
  warning: 'M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.01',
  bad: 'M5.4 1.75h5.2l3.65 3.65v5.2l-3.65 3.65H5.4L1.75 10.6V5.4zM6 6l4 4M10 6l-4 4',
  busy: `${CIRCLE}M8 4.75V8l2.25 1.5`,
  neutral: `${CIRCLE}M5.5 8h5`,
  info: `${CIRCLE}M8 7.5V11M8 5.2v.01`,
  overview: 'M2 2.5v11h12M4.5 10l2.75-3.5 2.5 2L13.5 4',
  nodes: 'M2.5 2.5h11v4.5h-11zM2.5 9h11v4.5h-11zM5 4.75h.01M5 11.25h.01',
  shards: 'M2.5 2.5H7V7H2.5zM9 2.5h4.5V7H9zM2.5 9H7v4.5H2.5zM9 9h4.5v4.5H9z',
  jobs: 'M2 4.5l1.25 1.25L5.5 3.25M2 11l1.25 1.25 2.25-2.5M8 4.5h6M8 11h6',
  activity: 'M1.5 8h3l2-5 3 10 2-5h3',
  events: 'M2.2 6.5a6 6 0 1 1 .3 3.9M2 2.75V6.5h3.75M8 5v3.25l2.25 1.25',
  locks: 'M3.5 7h9v6.5h-9zM5.5 7V5a2.5 2.5 0 0 1 5 0v2',
  backups: 'M2 3h12v3H2zM3 6v7.5h10V6M6.5 9h3',
  upgrades: `${CIRCLE}M8 11V5.25M5.5 7.5L8 5l2.5 2.5`,
  quotas: 'M2.6 12.5a6.25 6.25 0 1 1 10.8 0zM8 9.5l2.75-3',
  keys: 'M2.5 3h11v10h-11zM2.5 6.5h11M6.5 6.5V13',
  query: 'M7 2.5a4.5 4.5 0 1 0 0 9a4.5 4.5 0 0 0 0-9zM10.3 10.3L14 14',
  tail: 'M8 2v8.5M4.5 7.25L8 10.75l3.5-3.5M3 13.5h10',
  queues: 'M2 4.5v7M5 4.5v7M8 4.5v7M10.5 8h4M12.5 6l2 2-2 2',
  settings: 'M2 5h7M12 5h2M2 11h2M7 11h7M10.5 3v4M5.5 9v4',
  roles: 'M8 1.75l5.25 2v4.5c0 2.75-2.25 5-5.25 6c-3-1-5.25-3.25-5.25-6v-4.5z',
  tokens: 'M5 8a3 3 0 1 0 0 6a3 3 0 0 0 0-6zM7.2 8.8L13.5 2.5M11.5 4.5l2 2',
  indexes: 'M2.5 4h11M2.5 8h7.5M2.5 12h4',
  feeds: 'M3 3a10 10 0 0 1 10 10M3 7.5A5.5 5.5 0 0 1 8.5 13M3.5 12.5h.01',
  theme: `${CIRCLE}M8 1.75v12.5M8 5l3.5-1.9M8 8.5l5.6-3M8 12l6.2-3.4`,
  leave: 'M6.5 2.5h-4v11h4M6.5 8H14M11 5l3 3-3 3',
  menu: 'M2.5 4h11M2.5 8h11M2.5 12h11',
  copy: 'M5.5 5.5h8v8h-8zM10.5 3.5v-1h-8v8h1',
  close: 'M4 4l8 8M12 4l-8 8',
};

/** @typedef {keyof typeof PATHS} IconName */

/** @param {IconName} name */
export const icon = (name) =>
  svg('svg', { class: 'icon', viewBox: '0 0 16 16', 'aria-hidden': 'true' }, svg('path', { d: PATHS[name] }));
