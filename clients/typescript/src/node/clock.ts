// Takes the client's clock from the modules of Node.js, because Jest can fake the globals before any import.

import { performance } from 'node:perf_hooks';
import timers from 'node:timers';

import { clock } from '../clock.js';

clock.now = performance.now.bind(performance);
clock.setTimeout = timers.setTimeout;
clock.clearTimeout = timers.clearTimeout;

/** @internal */
export const { setImmediate } = timers;
