// The picture of the shards: one row for each node, and one square for each replica on it. The squares of the shards
// that the node leads come first, and the shade of a square gives the shard's size or load.
//
// A matrix of nodes and shards would need 4,096 columns. Here the squares shrink and wrap instead, and all squares of
// one shade are a single path, so that even the largest cluster takes a few hundred elements.

/** @import { Member, Shard } from '../lib/wire.js' */

import { h, svg } from '../lib/dom.js';
import { count } from '../lib/format.js';
import { muted } from '../widgets/basics.js';
import { memberStatus, nodeLink } from './nodes.js';

/**
 * @typedef {object} MapOptions
 * @property {Shard[]} shards
 * @property {Member[]} members
 * @property {number} width
 * @property {{of: (shard: Shard) => number, format: (value: number) => string}} measure
 * @property {number | null} selected
 * @property {(shard: Shard | undefined) => void} point
 * @property {(shard: Shard) => void} select
 */

const SHADES = 5;

/** The widths of the text columns and the gaps of `.map-row`, and the width below which the text has its own line. */
const LAYOUT = { text: 312, gap: 16, narrow: 640 };

/** The distance between squares is chosen so that they cover about this height. */
const HEIGHT_WANTED = 640;
const PITCH = { least: 6, most: 18 };

/** @param {MapOptions} options */
export function shardMap(options) {
  const { shards, members, width, measure } = options;
  const rows = groupByNode(shards, members, measure.of);
  const replicas = shards.reduce((sum, shard) => sum + shard.nodes.length, 0);
  // The width is 0 until the page has been laid out.
  const space = Math.max(0, width - LAYOUT.gap - (width < LAYOUT.narrow ? 0 : LAYOUT.text));
  const fitting = Math.floor(Math.sqrt((space * HEIGHT_WANTED) / Math.max(replicas, 1)));
  const pitch = Math.min(PITCH.most, Math.max(PITCH.least, fitting));
  const columns = Math.max(2, Math.floor(space / pitch));
  const leadColumns = Math.ceil(columns / 3);
  const highest = Math.max(...shards.map(measure.of), 0);
  const drawing = { ...options, pitch, highest };

  const heading = (/** @type {string} */ text, /** @type {number} */ across) =>
    svg('svg', { width: across * pitch, height: 16, 'aria-hidden': 'true' }, svg('text', { y: 12 }, text));
  const header = h(
    'div',
    { class: 'map-row map-header' },
    h('span', {}, 'Node'),
    h('div', { class: 'map-cells' }, heading('Leads', leadColumns), heading('Follows', columns - leadColumns)),
    h('span', { class: 'map-total' }, 'Total · leads / holds'),
  );
  const body = rows.map(({ member, led, followed }) => {
    const held = [...led, ...followed];
    const total = held.reduce((sum, shard) => sum + measure.of(shard), 0);
    const isWell = member.liveness === 'up' && member.membership === 'active' && member.healthy;
    return h(
      'div',
      { class: `map-row ${member.liveness === 'up' ? '' : 'old'}`, 'data-key': member.node_number },
      h('span', { class: 'map-node' }, nodeLink(member.node_id), isWell ? muted(member.zone) : memberStatus(member)),
      h(
        'div',
        { class: 'map-cells' },
        squares(led, leadColumns, drawing),
        squares(followed, columns - leadColumns, drawing),
      ),
      h('span', { class: 'map-total' }, muted(measure.format(total)), `${count(led.length)} / ${count(held.length)}`),
    );
  });
  return h(
    'div',
    { class: `map ${width < LAYOUT.narrow ? 'narrow' : ''}` },
    header,
    body,
    legend(highest, measure.format),
  );
}

/** @param {Shard[]} shards @param {Member[]} members @param {(shard: Shard) => number} valueOf */
function groupByNode(shards, members, valueOf) {
  /** @type {Map<number, {member: Member, led: Shard[], followed: Shard[]}>} */
  const rows = new Map(members.map((member) => [member.node_number, { member, led: [], followed: [] }]));
  const isLeaderless = (/** @type {Shard} */ shard) => Number(shard.leader_node === null);
  for (const shard of shards.toSorted((a, b) => isLeaderless(b) - isLeaderless(a) || valueOf(b) - valueOf(a))) {
    for (const node of shard.nodes) rows.get(node)?.[node === shard.leader_node ? 'led' : 'followed'].push(shard);
  }
  return [...rows.values()].filter((row) => row.member.membership !== 'retired');
}

/** @param {Shard[]} shards @param {number} columns @param {MapOptions & {pitch: number, highest: number}} drawing */
function squares(shards, columns, { pitch, highest, measure, selected, point, select }) {
  const side = pitch - (pitch < 10 ? 1 : 2);
  /** The outlines, by class. @type {Map<string, string>} */
  const paths = new Map();
  const add = (/** @type {string} */ name, /** @type {string} */ d) => paths.set(name, (paths.get(name) ?? '') + d);
  let outline = '';
  shards.forEach((shard, index) => {
    const [x, y] = [(index % columns) * pitch, Math.floor(index / columns) * pitch];
    const shade = highest > 0 ? Math.min(SHADES - 1, Math.floor((measure.of(shard) / highest) * SHADES)) : 0;
    if (shard.leader_node === null) add('leaderless', cross(x, y, side));
    else add(`shade-${shade}`, square(x, y, side));
    if (shard.shard === selected) outline = square(x - 1, y - 1, side + 2);
  });

  /** @param {MouseEvent} event */
  function shardAt({ currentTarget, clientX, clientY }) {
    const box = /** @type {Element} */ (currentTarget).getBoundingClientRect();
    const column = Math.min(columns - 1, Math.floor((clientX - box.left) / pitch));
    return shards[Math.floor((clientY - box.top) / pitch) * columns + column];
  }
  /** @param {MouseEvent} event */
  function click(event) {
    const shard = shardAt(event);
    if (shard) select(shard);
  }
  // The table below the picture offers the same to keyboards and screen readers.
  return svg(
    'svg',
    {
      width: columns * pitch,
      height: Math.max(1, Math.ceil(shards.length / columns)) * pitch,
      'aria-hidden': 'true',
      on: { click, pointermove: (event) => point(shardAt(event)), pointerleave: () => point(undefined) },
    },
    [...paths].map(([name, d]) => svg('path', { class: name, d })),
    outline !== '' && svg('path', { class: 'selected', d: outline }),
  );
}

/** @type {(x: number, y: number, side: number) => string} */
const square = (x, y, side) => `M${x} ${y}h${side}v${side}h${-side}z`;

/** @type {(x: number, y: number, side: number) => string} */
function cross(x, y, side) {
  const [inset, arm] = [side * 0.15, side * 0.7];
  return `M${x + inset} ${y + inset}l${arm} ${arm}m0 ${-arm}l${-arm} ${arm}`;
}

/** @param {number} highest @param {(value: number) => string} format */
function legend(highest, format) {
  const sample = (/** @type {string} */ name, /** @type {string} */ d) =>
    svg('svg', { width: 12, height: 12, 'aria-hidden': 'true' }, svg('path', { class: name, d }));
  const shades = Array.from({ length: SHADES }, (_, shade) => sample(`shade-${shade}`, square(0, 0, 12)));
  return h(
    'div',
    { class: 'legend' },
    h('span', {}, 'Each square is a replica'),
    h('span', {}, '0', h('span', { class: 'shades' }, shades), format(highest)),
    h('span', {}, sample('leaderless', cross(0, 0, 12)), 'No leader'),
  );
}
