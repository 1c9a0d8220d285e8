// The check before maintenance: whether every shard stays available without a node.

/** @import { MayStop } from '../lib/wire.js' */

import { call, path } from '../lib/api.js';
import { command } from '../lib/command.js';
import { h, patch } from '../lib/dom.js';
import { expected } from '../lib/errors.js';
import { clock, shardList } from '../lib/format.js';
import { commandLine, errorNotice, notice } from '../widgets/basics.js';

/**
 * Returns the place of the result, and the function that runs the check.
 * @param {string} node @param {AbortSignal} signal
 */
export function mayStopCheck(node, signal) {
  const element = h('div', { class: 'stack', 'aria-live': 'polite' });
  let isRunning = false;
  async function run() {
    if (isRunning) return;
    isRunning = true;
    patch(element, notice('busy', `Checking whether ${node} may stop…`));
    /** @type {Promise<MayStop>} */
    const request = call('GET', path`/v1/nodes/${node}/may-stop`, { signal });
    const result = await request.catch(expected);
    isRunning = false;
    const line = commandLine(command('kritactl node may-stop', [node]));
    patch(element, result instanceof Error ? errorNotice(result) : verdict(result), line);
  }
  return { element, run };
}

/** @param {MayStop} result */
function verdict({ node_id: node, may_stop: mayStop, shards, missing_nodes: missing, restart_problem: problem }) {
  const checked = `Checked at ${clock(Date.now())}.`;
  if (mayStop) {
    const reason = `Every shard has an up-to-date majority without it. ${checked} Stop only one node at a time.`;
    return notice('good', h('strong', {}, `${node} may stop.`), ' ', reason);
  }
  const refusal = h('strong', {}, `${node} must not stop now.`);
  if (problem) return notice('bad', refusal, ' ', `It might not start again: ${problem}. ${checked}`);
  const others = missing.filter((name) => name !== node);
  const advice =
    others.length > 0 ? `Start ${others.join(', ')} first.` : 'Check again when the replicas have caught up.';
  const reason = `Without it, ${shardList(shards)} would have no up-to-date majority. ${advice} ${checked}`;
  return notice('bad', refusal, ' ', reason);
}
