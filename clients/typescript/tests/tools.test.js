// The package under common tools and networks: bundlers, CommonJS loaders, fake timers and load balancers.

import assert from 'node:assert/strict';
import { subscribe, unsubscribe } from 'node:diagnostics_channel';
import { once } from 'node:events';
import { createRequire } from 'node:module';
import { connect, createServer } from 'node:net';
import { test } from 'node:test';

import { build } from 'esbuild';

import { CLEAN_ENVIRONMENT, PACKAGE, intercepted, isWrite, loseResponse, range, run, startNode } from './support.js';

const node = await startNode();
await node.client().put('greeting', 'hello');

for (const [format, file] of Object.entries({ esm: 'bundle.mjs', cjs: 'bundle.cjs' })) {
  test(`a bundle in the format ${format} reads a profile`, async () => {
    const contents = "import { Krita } from 'kritaclient'; new Krita().get('greeting').then(String).then(console.log);";
    const outfile = `${PACKAGE}build/${file}`;
    await build({ stdin: { contents, resolveDir: PACKAGE }, bundle: true, platform: 'node', format, outfile });
    const env = { ...CLEAN_ENVIRONMENT, KRITA_PROFILE: node.environment.KRITA_PROFILE };
    assert.equal((await run(process.execPath, [outfile], { env })).stdout, 'hello\n');
  });
}

test('the CommonJS copy works', async () => {
  const require = createRequire(PACKAGE);
  const { Krita } = require(require('./package.json').exports['.'].node.require);
  const db = new Krita({ profile: node.environment.KRITA_PROFILE });
  assert.equal((await db.get('greeting')).text(), 'hello');
  await db.close();
});

test('fake timers neither stop calls nor expire locks', async (t) => {
  let writes = 0;
  const flaky = intercepted(node, (_, init, send) => (isWrite(init) && writes++ === 0 ? loseResponse(send) : send()));
  const db = node.client();
  t.mock.timers.enable({ apis: ['setTimeout', 'setInterval', 'setImmediate'] });
  const lock = await db.lock('faked/lock', { ttl: 60 });
  t.mock.method(performance, 'now', () => Infinity);
  t.mock.timers.tick(3_600_000);
  assert.equal(await flaky.add('faked/count'), 1n);
  assert.equal((await db.get('faked/count')).text(), '1');
  assert.equal(await lock.release(), true);
});

test('one dead connection discards the whole pool', async (t) => {
  let [era, attempts] = [0, 0];
  const balancer = createServer((outer) => {
    const [openedIn, inner] = [era, connect(node.environment.KRITA_PORT, node.environment.KRITA_HOST)];
    outer.on('data', (data) => (openedIn === era ? inner.write(data) : outer.resetAndDestroy()));
    inner.pipe(outer);
    for (const end of [outer, inner]) end.on('error', () => {}).on('close', () => (outer.destroy(), inner.destroy()));
  });
  await once(balancer.listen(0, '127.0.0.1'), 'listening');
  const db = node.client({ nodes: `127.0.0.1:${balancer.address().port}`, discover: false, timeout: 30 });
  t.after(() => db.close().then(() => balancer.close()));
  await Promise.all(range(10).map(() => db.add('pooled')));
  era++;
  const count = () => attempts++;
  subscribe('http.client.request.start', count);
  assert.equal(await db.add('pooled').finally(() => unsubscribe('http.client.request.start', count)), 11n);
  assert.equal(attempts, 2);
});
