// The charts of the cluster or of one node. They load the last hour once, and then only new points.

/** @import { MetricName, Metrics } from '../lib/wire.js' */
/** @import { PageContext } from '../lib/session.js' */
/** @import { Scale } from '../widgets/chart.js' */

import { call } from '../lib/api.js';
import { h, patch } from '../lib/dom.js';
import { bytes, dateTime, duration, latency, percent, rate } from '../lib/format.js';
import { mergeMetrics } from '../lib/metrics.js';
import { Poll } from '../lib/poll.js';
import { remember } from '../lib/router.js';
import { missingNodes, notice, oneOf, section, segmented } from '../widgets/basics.js';
import { Chart } from '../widgets/chart.js';
import { liveView } from '../widgets/live.js';

const INTERVAL_MS = 5000;
const RANGES = { '5m': '5 min', '15m': '15 min', '60m': '1 hour' };

/** @type {Scale} */
const RATE = { format: rate, least: 2, base: 1000 };
/** @type {Scale} */
const LATENCY = { format: latency, least: 200, base: 1000 };
/** @type {Scale} */
const PERCENT = { format: (value) => percent(value / 100), least: 10, base: 1000 };
/** @type {Scale} */
const MEAN = { format: (value) => value.toFixed(1), least: 2, base: 1000 };
/** @type {Scale} */
const SIZE = { format: bytes, least: 2048, base: 1024 };

/** @type {{title: string, scale: Scale, series: Partial<Record<MetricName, string>>}[]} */
const CHARTS = [
  { title: 'Throughput', scale: RATE, series: { reads_per_second: 'Reads', writes_per_second: 'Writes' } },
  { title: 'Read latency', scale: LATENCY, series: { read_p50_us: 'p50', read_p99_us: 'p99' } },
  { title: 'Write latency', scale: LATENCY, series: { write_p50_us: 'p50', write_p99_us: 'p99' } },
  { title: 'Transactions', scale: RATE, series: { commits_per_second: 'Commits', conflicts_per_second: 'Conflicts' } },
  { title: 'Transaction latency', scale: LATENCY, series: { transaction_p50_us: 'p50', transaction_p99_us: 'p99' } },
  { title: 'Lock waits', scale: RATE, series: { lock_waits_per_second: 'Waits' } },
  { title: 'Shards per transaction', scale: MEAN, series: { shards_per_commit: 'Mean' } },
  { title: 'CPU', scale: PERCENT, series: { cpu_percent: 'Mean', busiest_core_percent: 'Busiest core' } },
  { title: 'Memory', scale: SIZE, series: { memory_bytes: 'Resident' } },
  { title: 'Errors', scale: RATE, series: { errors_per_second: 'Failed requests' } },
  { title: 'Flush time', scale: LATENCY, series: { flush_p50_us: 'p50', flush_p99_us: 'p99' } },
  { title: 'Disk use', scale: SIZE, series: { stored_bytes: 'Stored' } },
  { title: 'Free disk space', scale: SIZE, series: { free_bytes: 'Free' } },
];

const columnsOf = (/** @type {typeof CHARTS[0]} */ chart) => /** @type {MetricName[]} */ (Object.keys(chart.series));

/** @param {PageContext} context @param {string} [node] Without a node, the charts show the whole cluster. */
export function chartsSection({ parameters, signal }, node) {
  let range = oneOf(RANGES, parameters.get('range'), '60m');
  const charts = CHARTS.map((chart) => ({ ...chart, view: new Chart(chart.title, chart.scale, signal) }));
  const grid = h(
    'div',
    { class: 'charts', hidden: true },
    charts.map(({ view }) => view.element),
  );
  const poll = new Poll(signal, INTERVAL_MS, historyLoader(node));
  const notes = liveView(signal, poll, (metrics) => {
    const isDown = node !== undefined && metrics.missing_nodes.length > 0;
    const lastMs = metrics.at_ms.at(-1);
    const toMs = (isDown && lastMs) || metrics.time_ms;
    for (const chart of charts) chart.view.update(chartData(metrics, chart, toMs, parseInt(range) * 60_000));
    grid.hidden = isDown && lastMs === undefined;
    return isDown ? lastKnown(node, lastMs, metrics.time_ms) : missingNodes(metrics.missing_nodes);
  });
  poll.subscribe(signal, () => grid.classList.toggle('stale', poll.isStale));

  const ranges = h('div');
  function drawRanges() {
    const control = segmented('Time range', RANGES, range, (chosen) => {
      range = chosen;
      remember({ range });
      drawRanges();
      notes.redraw();
    });
    patch(ranges, control);
  }
  drawRanges();
  return section('Metrics', ranges, notes.element, grid);
}

/** @param {string} node @param {number | undefined} lastMs @param {number} nowMs */
function lastKnown(node, lastMs, nowMs) {
  if (lastMs === undefined) return notice('warning', `${node} does not respond, and no other node has its metrics.`);
  const end = `${dateTime(lastMs)}, ${duration(nowMs - lastMs)} ago`;
  return notice('warning', `${node} does not respond. These are its last known charts, which end at ${end}.`);
}

/** @param {string | undefined} node @returns {(signal: AbortSignal) => Promise<Metrics>} */
function historyLoader(node) {
  /** @type {Metrics | undefined} */
  let known;
  return async (signal) => {
    // The newest points are requested again, because a slow node may have added to them.
    const query = { node, since_ms: known?.at_ms.at(-3) };
    /** @type {Metrics} */
    let latest = await call('GET', '/v1/cluster/metrics', { query, signal });
    if (known?.missing_nodes.some((name) => !latest.missing_nodes.includes(name))) {
      // A node has returned, and brings the history that the sums lacked.
      latest = await call('GET', '/v1/cluster/metrics', { query: { node }, signal });
    }
    known = known ? mergeMetrics(known, latest, CHARTS.flatMap(columnsOf)) : latest;
    return known;
  };
}

/** @param {Metrics} metrics @param {typeof CHARTS[0]} chart @param {number} toMs @param {number} rangeMs */
function chartData(metrics, chart, toMs, rangeMs) {
  // A young cluster would otherwise be a few pixels at the right edge.
  const spanMs = Math.min(rangeMs, Math.max(120_000, toMs - (metrics.at_ms[0] ?? toMs)));
  const first = metrics.at_ms.filter((ms) => ms < toMs - spanMs).length;
  const series = columnsOf(chart).map((name) => ({
    name: chart.series[name] ?? name,
    values: metrics[name].slice(first),
  }));
  return { fromMs: toMs - spanMs, toMs, intervalMs: metrics.interval_ms, times: metrics.at_ms.slice(first), series };
}
