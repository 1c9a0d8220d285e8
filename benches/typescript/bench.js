// Compares the puts of the TypeScript client on Krita with those of the etcd3 client on etcd. Each system has three
// nodes on loopback and flushes every write. They run in turns, each time on a new cluster under TMPDIR. Krita uses TLS
// and a token, and its retries are exactly-once; etcd has none of these.
//
//     (cd clients/typescript && npm ci && npm run build)
//     cd benches/typescript && npm ci && node bench.js --kritad ../../target/release/kritad --etcd etcd

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, rmSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { setTimeout as sleep } from 'node:timers/promises';
import { parseArgs } from 'node:util';

import { Etcd3 } from 'etcd3';

import { temporaryNode } from '../../clients/typescript/dist/node/testing.js';

const defaults = { kritad: 'kritad', etcd: 'etcd', callers: '64', bytes: '100', seconds: '10', rounds: '3' };
const options = Object.fromEntries(
  Object.entries(defaults).map(([name, text]) => [name, { type: 'string', default: text }]),
);
const { values: settings } = parseArgs({ options });

const WARM_UP_SECONDS = 2;

async function startKrita(coalesce) {
  const cluster = await temporaryNode({ kritad: settings.kritad, nodes: 3 });
  const db = cluster.client({ coalesce });
  return { put: (key, value) => db.put(key, value), count: (prefix) => db.count(prefix), stop: cluster.stop };
}

async function freePorts(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, '127.0.0.1'));
  await Promise.all(servers.map((server) => once(server, 'listening')));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => once(server.close(), 'close')));
  return ports;
}

async function startEtcd() {
  const folder = mkdtempSync(`${tmpdir()}/krita-bench-etcd-`);
  const urls = (await freePorts(6)).map((port) => `http://127.0.0.1:${port}`);
  const [hosts, peers] = [urls.slice(0, 3), urls.slice(3)];
  const members = hosts.map((host, index) => {
    const flags = {
      name: `member${index}`,
      'data-dir': `${folder}/${index}`,
      'listen-client-urls': host,
      'advertise-client-urls': host,
      'listen-peer-urls': peers[index],
      'initial-advertise-peer-urls': peers[index],
      'initial-cluster': peers.map((peer, other) => `member${other}=${peer}`).join(),
    };
    return spawn(
      settings.etcd,
      Object.entries(flags).map(([name, value]) => `--${name}=${value}`),
      { stdio: 'ignore' },
    );
  });
  const exits = members.map((member) => once(member, 'exit'));
  const client = new Etcd3({ hosts });
  const stop = async () => {
    client.close();
    for (const member of members) member.kill('SIGKILL');
    await Promise.all(exits);
    rmSync(folder, { recursive: true });
  };
  const isHealthy = (host) =>
    fetch(`${host}/health`).then(
      ({ ok }) => ok,
      () => false,
    );
  for (let tries = 0; !(await Promise.all(hosts.map(isHealthy))).every(Boolean); tries++) {
    if (tries === 100) throw await stop().then(() => new Error('etcd did not start'));
    await sleep(200);
  }
  return {
    put: (key, value) => client.put(key).value(value).exec(),
    count: (prefix) => client.getAll().prefix(prefix).count(),
    stop,
  };
}

/** Each caller awaits one put of a new key at a time. */
async function measure(system, prefix, seconds) {
  const [value, latencies, start] = ['v'.repeat(Number(settings.bytes)), [], performance.now()];
  let next = 0;
  const caller = async () => {
    for (let sent; (sent = performance.now()) < start + seconds * 1000;) {
      await system.put(`${prefix}${next++}`, value);
      latencies.push(performance.now() - sent);
    }
  };
  await Promise.all(Array.from({ length: Number(settings.callers) }, caller));
  const rate = (latencies.length * 1000) / (performance.now() - start);
  const stored = await system.count(prefix);
  if (stored !== latencies.length) throw new Error(`${latencies.length} puts have stored ${stored} keys`);
  return { rate, p50: percentile(latencies, 0.5), p99: percentile(latencies, 0.99) };
}

function percentile(values, share) {
  return Float64Array.from(values).sort()[Math.floor(values.length * share)];
}

const systems = {
  'etcd3 on etcd': startEtcd,
  Krita: () => startKrita(true),
  'Krita, coalesce: false': () => startKrita(false),
};
const results = Object.fromEntries(Object.keys(systems).map((name) => [name, []]));
for (let round = 1; round <= Number(settings.rounds); round++) {
  for (const [name, start] of Object.entries(systems)) {
    const system = await start();
    try {
      await measure(system, 'warm/', WARM_UP_SECONDS);
      results[name].push(await measure(system, 'key/', Number(settings.seconds)));
    } finally {
      await system.stop();
    }
    console.error(`round ${round}, ${name}: ${results[name].at(-1).rate.toFixed(0)} puts/s`);
  }
}

const median = (name, figure) =>
  percentile(
    results[name].map((result) => result[figure]),
    0.5,
  );
console.log(`${settings.callers} callers, ${settings.bytes}-byte values, median of ${settings.rounds} rounds\n`);
console.log('| Client | Puts/s | p50 (ms) | p99 (ms) | Relative to etcd |\n|---|---|---|---|---|');
for (const name of Object.keys(systems)) {
  const [rate, p50, p99] = ['rate', 'p50', 'p99'].map((figure) => median(name, figure));
  const ratio = rate / median('etcd3 on etcd', 'rate');
  console.log(`| ${name} | ${rate.toFixed(0)} | ${p50.toFixed(1)} | ${p99.toFixed(1)} | ${ratio.toFixed(2)} |`);
}
