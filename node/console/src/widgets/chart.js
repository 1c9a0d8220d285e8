// A line chart of time series, in SVG. The legend shows the latest values, or those under the pointer. The arrow keys
// do the same as the pointer.

import { h, observeWidth, patch, svg } from '../lib/dom.js';
import { UNKNOWN, clock } from '../lib/format.js';

/**
 * @typedef {object} ChartData
 * @property {number} fromMs @property {number} toMs
 * @property {number} intervalMs Points that are further apart have a gap between them.
 * @property {number[]} times
 * @property {{name: string, values: (number | null)[]}[]} series
 */

/**
 * @typedef {object} Scale
 * @property {(value: number) => string} format
 * @property {number} least The top of the axis is at least this.
 * @property {1000 | 1024} base The ratio between two units.
 */

const HEIGHT = 148;
const MARGIN = { top: 8, right: 4, bottom: 20, left: 54 };
const TICK_STEPS_MS = [1, 2, 5, 10, 15, 20, 30].map((minutes) => minutes * 60_000);
const TICK_SPACING_MIN = 56;
const POINT_SPACING_MIN = 2.5;

export class Chart {
  #scale;
  #legend = h('div', { class: 'legend' });
  #time = h('span', { class: 'muted' });
  /** @type {HTMLElement} */
  #plot;
  #width = 0;
  /** @type {ChartData | null} */
  #data = null;
  /** The time that the user points at. @type {number | null} */
  #pointedMs = null;

  /** @param {string} title @param {Scale} scale @param {AbortSignal} signal */
  constructor(title, scale, signal) {
    this.#scale = scale;
    this.#plot = h('div', {
      class: 'plot',
      role: 'img',
      tabindex: 0,
      'aria-label': `${title} over time`,
      on: {
        pointermove: (event) => this.#point(this.#timeAt(event.clientX - this.#plot.getBoundingClientRect().left)),
        pointerleave: () => this.#point(null),
        blur: () => this.#point(null),
        keydown: (event) => this.#step(event),
      },
    });
    const header = h('header', {}, h('h3', {}, title), this.#time);
    this.element = h('div', { class: 'chart' }, header, this.#legend, this.#plot);
    observeWidth(this.#plot, signal, (width) => {
      this.#width = width;
      this.#draw();
    });
  }

  /** @param {ChartData} data */
  update(data) {
    this.#data = data;
    this.#draw();
  }

  get #plotWidth() {
    return Math.max(1, this.#width - MARGIN.left - MARGIN.right);
  }

  /** @param {number} x */
  #timeAt(x) {
    if (!this.#data) return null;
    const { fromMs, toMs } = this.#data;
    return fromMs + ((x - MARGIN.left) / this.#plotWidth) * (toMs - fromMs);
  }

  /** @param {number | null} timeMs */
  #point(timeMs) {
    this.#pointedMs = timeMs;
    this.#draw();
  }

  /** @param {KeyboardEvent} event */
  #step(event) {
    const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (!direction || !this.#data) return;
    event.preventDefault();
    const { times } = thin(this.#data, this.#plotWidth);
    const index = nearest(times, this.#pointedMs ?? this.#data.toMs);
    this.#point(times[index + direction] ?? times[index] ?? null);
  }

  /** Returns the time of the point under the pointer, if there is one. @param {ChartData} data */
  #drawLegend({ toMs, intervalMs, times, series }) {
    const wantedMs = this.#pointedMs ?? toMs;
    const index = nearest(times, wantedMs);
    const atMs = times[index] ?? Infinity;
    // A point that is far from the time in question must not be shown as its value.
    const isNear = Math.abs(atMs - wantedMs) <= 3 * intervalMs;
    const entries = series.map(({ name, values }, number) => {
      const value = isNear ? (values[index] ?? null) : null;
      const line = svg('path', { class: `line series-${number}`, d: 'M1 4h14' });
      const sample = svg('svg', { width: 16, height: 8, 'aria-hidden': 'true' }, line);
      return h('span', {}, sample, name, h('strong', {}, value === null ? UNKNOWN : this.#scale.format(value)));
    });
    const pointedMs = this.#pointedMs !== null && isNear ? atMs : null;
    patch(this.#legend, entries);
    patch(this.#time, pointedMs !== null && clock(pointedMs));
    return pointedMs;
  }

  #draw() {
    if (!this.#data || this.#width === 0) return;
    const drawn = thin(this.#data, this.#plotWidth);
    const { fromMs, toMs, intervalMs, times, series } = drawn;
    const atMs = this.#drawLegend(this.#pointedMs === null ? this.#data : drawn);
    const { format } = this.#scale;
    const top = axisTop(Math.max(...series.flatMap(({ values }) => values.map((value) => value ?? 0)), 0), this.#scale);
    const x = (/** @type {number} */ ms) => MARGIN.left + ((ms - fromMs) / (toMs - fromMs)) * this.#plotWidth;
    const y = (/** @type {number} */ value) => MARGIN.top + (1 - value / top) * (HEIGHT - MARGIN.top - MARGIN.bottom);

    const levels = [0, top / 2, top].map((value) => [
      svg('path', { class: 'grid', d: `M${MARGIN.left} ${Math.round(y(value)) + 0.5}h${this.#plotWidth}` }),
      svg('text', { x: MARGIN.left - 8, y: y(value) + 4, 'text-anchor': 'end' }, value === 0 ? '0' : format(value)),
    ]);
    const ticks = timeTicks(fromMs, toMs, this.#plotWidth)
      .filter((ms) => x(ms) < this.#width - 16)
      .map((ms) => svg('text', { x: x(ms), y: HEIGHT - 3, 'text-anchor': 'middle' }, clock(ms).slice(0, 5)));
    const lines = series.map(({ values }, number) =>
      svg('path', { class: `line series-${number}`, d: linePath(times, values, intervalMs, x, y) }),
    );
    const cursor = atMs !== null && svg('path', { class: 'cursor', d: `M${x(atMs)} ${MARGIN.top}V${y(0)}` });
    patch(this.#plot, svg('svg', { width: this.#width, height: HEIGHT }, levels, ticks, lines.reverse(), cursor));
  }
}

/**
 * Merges points that are too close to tell apart. The highest value remains, so that no spike is lost.
 * @param {ChartData} data @param {number} width @returns {ChartData}
 */
function thin(data, width) {
  const points = (data.toMs - data.fromMs) / data.intervalMs;
  const intervalMs = data.intervalMs * Math.ceil((points * POINT_SPACING_MIN) / width);
  /** @type {Map<number, number[]>} */
  const groups = new Map();
  data.times.forEach((ms, index) => {
    const endMs = Math.ceil(ms / intervalMs) * intervalMs;
    groups.set(endMs, [...(groups.get(endMs) ?? []), index]);
  });
  const highest = (/** @type {number[]} */ values) => (values.length > 0 ? Math.max(...values) : null);
  const series = data.series.map(({ name, values }) => ({
    name,
    values: [...groups.values()].map((indexes) => highest(indexes.flatMap((index) => values[index] ?? []))),
  }));
  return { ...data, intervalMs, times: [...groups.keys()].map((ms) => Math.min(ms, data.toMs)), series };
}

/** The index of the time that is closest to `wantedMs`. @param {number[]} times @param {number} wantedMs */
function nearest(times, wantedMs) {
  const distances = times.map((ms) => Math.abs(ms - wantedMs));
  return distances.indexOf(Math.min(...distances));
}

/**
 * A round value that is at least `highest`, and whose half is round too.
 * @param {number} highest
 * @param {Scale} scale
 */
function axisTop(highest, { least, base }) {
  const value = Math.max(highest, least);
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  const magnitude = 10 ** Math.floor(Math.log10(value / unit));
  const top = ([1, 2, 3, 4, 6, 8].find((step) => step * magnitude * unit >= value) ?? 10) * magnitude;
  return (top >= 1000 ? base : top) * unit;
}

/** @param {number} fromMs @param {number} toMs @param {number} width */
function timeTicks(fromMs, toMs, width) {
  const stepMs = TICK_STEPS_MS.find((step) => (step / (toMs - fromMs)) * width >= TICK_SPACING_MIN) ?? toMs - fromMs;
  const ticks = [];
  for (let ms = Math.ceil(fromMs / stepMs) * stepMs; ms <= toMs; ms += stepMs) ticks.push(ms);
  return ticks;
}

/**
 * @param {number[]} times @param {(number | null)[]} values @param {number} intervalMs
 * @param {(ms: number) => number} x @param {(value: number) => number} y
 */
function linePath(times, values, intervalMs, x, y) {
  let previousMs = -Infinity;
  const segments = times.map((ms, index) => {
    const value = values[index] ?? null;
    if (value === null) return '';
    const point = `${x(ms).toFixed(1)} ${y(value).toFixed(1)}`;
    const continues = ms - previousMs < 1.5 * intervalMs;
    previousMs = ms;
    // `h0` draws a point that has no neighbors as a dot.
    return continues ? `L${point}` : `M${point}h0`;
  });
  return segments.join('');
}
