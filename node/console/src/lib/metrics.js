// Combines the responses of `/v1/cluster/metrics` into one history.

/** @import { MetricName, Metrics } from './wire.js' */

const HISTORY_MS = 3_600_000;

/**
 * Adds the points of `latest` to `known`. Of two points with the same time, the one that sums more nodes remains: the
 * cluster loses the earlier points of a node that is down if their copies are lost too.
 * @param {Metrics} known @param {Metrics} latest @param {MetricName[]} names The columns to merge.
 * @returns {Metrics}
 */
export function mergeMetrics(known, latest, names) {
  /** @type {Map<number, {atMs: number, nodes: number, source: Metrics, index: number}>} */
  const byTime = new Map();
  for (const source of [known, latest]) {
    source.at_ms.forEach((atMs, index) => {
      const nodes = source.nodes[index] ?? 0;
      if (nodes >= (byTime.get(atMs)?.nodes ?? 0)) byTime.set(atMs, { atMs, nodes, source, index });
    });
  }
  // The hour of a node that is down ends at its last point.
  const lastMs = Math.max(...[...byTime.keys()].filter((atMs) => atMs <= latest.time_ms));
  const isRecent = (/** @type {number} */ atMs) => atMs > lastMs - HISTORY_MS && atMs <= lastMs;
  const points = [...byTime.values()].filter(({ atMs }) => isRecent(atMs)).sort((a, b) => a.atMs - b.atMs);
  const merged = { ...latest, at_ms: points.map(({ atMs }) => atMs), nodes: points.map(({ nodes }) => nodes) };
  for (const name of names) merged[name] = points.map(({ source, index }) => source[name][index] ?? null);
  return merged;
}
