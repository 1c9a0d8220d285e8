// Exactly-once writes, unknown outcomes and shared requests, with requests and responses that get lost.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import * as krita from 'kritaclient';

import {
  CLEAN_ENVIRONMENT,
  LONG,
  PACKAGE,
  fetchOf,
  intercepted,
  isCancel,
  isWrite,
  loseResponse,
  range,
  rejection,
  run,
  startNode,
  until,
  wireError,
} from './support.js';

const node = await startNode();
const db = node.client();

test('a batch or a delete whose responses are lost is applied once', async () => {
  let writes = 0;
  const flaky = intercepted(node, (_, init, send) => (isWrite(init) && ++writes % 3 ? loseResponse(send) : send()));
  const results = await flaky.batch(['once', 'other'].map((key) => ({ op: 'add', key, delta: 1 })));
  assert.deepEqual(
    results.map(({ sum }) => sum),
    [1n, 1n],
  );
  assert.equal(await flaky.delete('once'), true);
  assert.equal(writes, 6);
});

test('a shared batch that is repeated does not overwrite later writes', async () => {
  let isLost = false;
  const flaky = intercepted(node, async (_, init, send) => {
    if (!isWrite(init) || isLost) return send();
    isLost = true;
    await loseResponse(send).finally(() => db.put('shared/0', 'later'));
  });
  await Promise.all(range(20).map((index) => flaky.put(`shared/${index}`, 'first')));
  assert.equal((await db.get('shared/0')).text(), 'later');
});

test('resolve reports an unknown outcome, and blocks a late copy', async () => {
  for (const arrives of [true, false]) {
    const late = [];
    const flaky = intercepted(node, (_, init, send) => {
      if (!isWrite(init) || isCancel(init)) return send();
      // Without its deadline, only the record can stop a late copy.
      const headers = Object.entries(init.headers).filter(([name]) => name !== 'krita-attempt-deadline');
      late.push((changes) => send({ ...changes, headers: Object.fromEntries(headers) }));
      return arrives ? loseResponse(send) : Promise.reject(new Error('the request was delayed'));
    });
    await flaky.connect();
    const [key, options] = [`unknown/${arrives}`, { timeout: 1 }];
    const calls = [flaky.add(key, 1, options), flaky.transact((t) => t.add(`${key}/t`), options)];
    for (const error of await Promise.all(calls.map((call) => rejection(call, krita.OutcomeUnknown)))) {
      assert.ok(!(error instanceof krita.NotApplied));
      assert.equal(await flaky.resolve(error), arrives);
      await rejection(db.resolve(error), krita.RequestError);
    }
    for (const send of late) await (await send({ signal: undefined })).arrayBuffer();
    const expected = arrives ? '1' : undefined;
    assert.deepEqual(
      (await db.getMany([key, `${key}/t`])).map((entry) => entry?.text()),
      [expected, expected],
    );
  }
});

test('a loop fails when its snapshot ends, and a call with one result starts again', async () => {
  const keys = range(3).map((index) => `ending/${index}`);
  await db.putMany(keys.map((key) => [key, '']));
  let losses = 2;
  const flaky = intercepted(node, (url, init, send) =>
    init.method === 'GET' && String(url).includes('cursor=') && losses-- > 0
      ? Response.json({ error: wireError('SNAPSHOT_ENDED') }, { status: 410 })
      : send(),
  );
  const listing = flaky.keys('ending/', { pageItems: 1 });
  await rejection(Array.fromAsync(listing), krita.SnapshotEnded);
  assert.deepEqual([await listing.toArray(), losses < 0], [keys, true]);
});

test('an error after a lost attempt is not reported as not applied', async () => {
  let writes = 0;
  const denial = () => Response.json({ error: wireError('PERMISSION_DENIED', { message: 'denied' }) }, { status: 403 });
  const flaky = intercepted(node, (_, init, send) =>
    !isWrite(init) ? send() : writes++ ? denial() : loseResponse(send),
  );
  await rejection(flaky.add('denied later'), krita.OutcomeUnknown);
});

test('a read-only cluster differs from a missing grant', async () => {
  for (const readOnly of [true, undefined]) {
    const error = wireError('PERMISSION_DENIED', { message: 'denied', read_only: readOnly });
    const denial = () => Response.json({ error }, { status: 403 });
    const denied = intercepted(node, (_, init, send) => (isWrite(init) ? denial() : send()));
    assert.equal((await rejection(denied.add('denied'), krita.AccessError)).readOnly, readOnly);
  }
});

test('a write is sent again if the client has the wrong time', async () => {
  const skewed = intercepted(node, async (url, _, send) => {
    const response = await send();
    return url.endsWith('/v1/cluster') ? Response.json({ ...(await response.json()), log_time_ms: 1 }) : response;
  });
  assert.equal(await skewed.add('skewed'), 1n);
});

test('another cluster that takes over the address gets neither a retry nor a later write', async () => {
  const standby = await startNode();
  let origin, headers;
  await intercepted(
    standby,
    (url, init, send) => (({ origin } = new URL(url)), ({ headers } = init), send()),
  ).connect();
  let isSwitched = false;
  const client = intercepted(node, (url, init, send) => {
    if (!isSwitched) {
      isSwitched = isWrite(init);
      return isSwitched ? loseResponse(send) : send();
    }
    const { pathname, search } = new URL(url);
    return fetchOf(standby)(origin + pathname + search, {
      ...init,
      headers: { ...init.headers, authorization: headers.authorization },
    });
  });
  await rejection(client.add('switched', 1, { timeout: 2 }), krita.OutcomeUnknown);
  await rejection(client.add('switched', 10, { timeout: 1 }), krita.UnavailableError);
  assert.equal(await intercepted(standby, (_, __, send) => send()).get('switched'), undefined);
});

test('a permanent error after a lost request cancels the write, and is reported', async () => {
  let writes = 0;
  const full = () => Response.json({ error: wireError('QUOTA_EXCEEDED', { message: 'full' }) }, { status: 507 });
  const flaky = intercepted(node, (_, init, send) =>
    !isWrite(init) || isCancel(init) ? send() : writes++ ? full() : Promise.reject(new Error('lost')),
  );
  assert.equal((await rejection(flaky.add('over quota'), krita.NotApplied)).code, 'QUOTA_EXCEEDED');
  assert.equal(await db.get('over quota'), undefined);
});

test('a partly applied batch is not repeated once the cluster may have forgotten it', async () => {
  const { clock } = await import(`${PACKAGE}dist/clock.js`);
  const { wallMs } = clock;
  let writes = 0;
  const client = intercepted(node, async (_, init, send) => {
    if (!isWrite(init)) return send();
    writes++;
    const { results } = await (await send()).json();
    // The machine is suspended for ten minutes.
    clock.wallMs = () => wallMs() + 600_000;
    return Response.json({ results: [results[0], { error: wireError('UNAVAILABLE', { message: 'no leader' }) }] });
  });
  try {
    const adds = ['partly/a', 'partly/b'].map((key) => ({ op: 'add', key, delta: 1 }));
    const { results } = await rejection(client.batch(adds), krita.ManyFailed);
    assert.deepEqual([writes, results[0].sum, results[1] instanceof krita.NotApplied], [1, 1n, true]);
  } finally {
    clock.wallMs = wallMs;
  }
});

test("a shared put that is aborted while the token's name is read has an unknown outcome", async () => {
  const controller = new AbortController();
  const intercept = (url, _, send) => (url.endsWith('/v1/whoami') && controller.abort(), send());
  const client = intercepted(node, intercept, { token: undefined, tokenCallback: () => node.environment.KRITA_TOKEN });
  await client.connect();
  const [aborted] = await Promise.all([
    rejection(client.put('named/a', '', controller), krita.OutcomeUnknown),
    client.put('named/b', ''),
  ]);
  assert.equal(await client.resolve(aborted), true);
});

test('an uncertain write continues only with a token of the same name', async () => {
  const grants = { read: ['owned/'], write: ['owned/'] };
  for (const isSame of [true, false]) {
    let token = await db.admin.createToken(`owner-${isSame}`, grants);
    let isLost = false;
    const intercept = async (_, init, send) => {
      if (!isWrite(init) || isLost) return send();
      isLost = true;
      await (await send()).arrayBuffer();
      if (isSame) token = await db.admin.rotateToken('owner-true', { keep: 0 });
      else [token] = [await db.admin.createToken('successor', grants), await db.admin.revokeToken('owner-false')];
      throw new Error('the response was lost');
    };
    const added = intercepted(node, intercept, { token: undefined, tokenCallback: () => token }).add(`owned/${isSame}`);
    if (isSame) assert.equal(await added, 1n);
    else await rejection(added, krita.OutcomeUnknown);
    assert.equal((await db.get(`owned/${isSame}`)).text(), '1');
  }
});

test('concurrent calls share requests, and keep their own results', async () => {
  const token = await db.admin.createToken('sharer', { read: ['ours/'], write: ['ours/'] });
  let requests = 0;
  const client = await intercepted(node, (_url, _init, send) => (requests++, send()), { token }).connect();
  const versions = await Promise.all(range(100).map((index) => client.put(`ours/${index}`, `${index}`)));
  const entries = await Promise.all(range(100).map((index) => client.get(`ours/${index}`)));
  assert.deepEqual(
    entries.map((entry) => [entry.number(), entry.version]),
    versions.map((version, index) => [index, version]),
  );
  assert.ok(requests < 20, `${requests} requests`);

  const outcomes = await Promise.allSettled([
    client.put('ours/a', '1'),
    client.put('ours/a', '2'),
    client.put('theirs/a', ''),
    client.put('ours/b', '', { ttl: 1e10 }),
    client.get('ours/1'),
    client.get('theirs/a'),
  ]);
  const errors = [undefined, undefined, 'AccessError', 'RequestError', undefined, 'AccessError'];
  assert.deepEqual(
    outcomes.map(({ reason }) => reason?.name),
    errors,
  );
});

/** Aborts the last of 200 puts while their batch is lost, and resolves it. */
async function abortOneOfMany(cluster, prefix, arrives) {
  const controller = new AbortController();
  const client = intercepted(cluster, async (url, init, send) => {
    if (!isWrite(init) || controller.signal.aborted) return send();
    if (arrives) await (await send()).arrayBuffer();
    controller.abort();
    await resolved;
    throw new Error('lost');
  });
  await client.connect();
  const others = range(199).map((index) => client.put(`${prefix}${index}`, ''));
  const aborted = client.put(`${prefix}last`, '', controller);
  const resolved = rejection(aborted, krita.OutcomeUnknown).then((error) => client.resolve(error));
  assert.equal(await resolved, arrives);
  await Promise.all(others);
  assert.equal(await client.count(prefix), arrives ? 200 : 199);
}

test('an abort affects only its own caller in a shared batch', async () => {
  await abortOneOfMany(node, 'arrived/', true);
  await abortOneOfMany(node, 'lost/', false);
});

test('an abort before a write is sent rejects with the reason', async () => {
  const controller = new AbortController();
  const put = db.put('never', '', controller);
  controller.abort(new RangeError());
  await rejection(put, RangeError);
  await rejection(db.add('never', 1, controller), RangeError);
  assert.equal(await db.get('never'), undefined);
});

test('a shared write is resolved on a slice that a shard boundary divides', async () => {
  const headers = { authorization: `Bearer ${node.environment.KRITA_TOKEN}`, 'content-type': 'application/json' };
  const rest = async (method, path, body) =>
    (await fetchOf(node)(`https://${node.address}${path}`, { method, headers, body: JSON.stringify(body) })).json();
  const candidates = range(200).map((index) => `divided/${index}`);
  const { results } = await rest('POST', '/v1/batch', { operations: candidates.map((key) => ({ get: { key } })) });
  const keys = candidates.filter((_, index) => results[index].shard === 1);
  await rest('PUT', '/v1/cluster/settings/balance_cores?yes=true', { value: 1 });
  // The node has four slices, and shard 1 owns the first.
  const job = await db.admin.splitShard(1, { position: 2n ** 61n });
  await until(async () => (await rest('GET', `/v1/jobs/${job}`)).state === 'done');

  const controller = new AbortController();
  const client = intercepted(node, async (url, init, send) => {
    const response = await send();
    if (isWrite(init) && (await response.clone().json()).complete) controller.abort();
    return response;
  });
  await client.connect();
  const errors = await Promise.all(keys.map((key) => rejection(client.put(key, '', controller), krita.OutcomeUnknown)));
  assert.equal(await db.count('divided/'), keys.length);
  for (const error of errors.reverse()) assert.equal(await client.resolve(error), true);
});

test('shared puts succeed on a link that is slower than their first attempt', LONG, async () => {
  const slow = intercepted(node, async (_, init, send) => {
    const response = await send();
    return isWrite(init) ? sleep(1000, response) : response;
  });
  await slow.connect();
  await Promise.all([slow.put('far/a', ''), slow.put('far/b', '')]);
});

test('a response that arrives while the process is paused is used', async () => {
  const client = intercepted(node, async (_, init, send) => {
    const response = await send();
    if (isWrite(init)) {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1050);
      await sleep(1);
    }
    return response;
  });
  await client.connect();
  assert.equal(await client.add('paused', 1, { timeout: 0.5 }), 1n);
});

test('putMany stops sending in an outage', async () => {
  const [down, sent] = [{ error: wireError('UNAVAILABLE', { message: 'no leader' }) }, new Set()];
  const client = intercepted(node, (_, init, send) =>
    isWrite(init) ? (sent.add(init.body), Response.json(down, { status: 503 })) : send(),
  );
  await client.connect();
  const pairs = range(9000).map((index) => [`outage/${index}`, '']);
  const { results } = await rejection(client.putMany(pairs, { timeout: 0.1 }), krita.ManyFailed);
  assert.deepEqual([sent.size, results.filter((error) => error.retryable).length], [4, 9000]);
});

test('a failed bound is reported only if the reads that led to it still hold', async () => {
  await db.putMany({ price: '10', wallet: '10' });
  let runs = 0;
  await db.transact(async (t) => {
    t.add('wallet', -(await t.get('price')).bigint(), { atLeast: 0 });
    if (runs++ === 0) await db.transact((other) => (other.put('price', '5'), other.put('wallet', '5')));
  });
  assert.equal(await db.add('wallet', 0), 0n);
});

test("the client works over Node.js's own fetch", async () => {
  const script = `import { Krita } from '${PACKAGE}/dist/node/index.js';
    const db = new Krita({ fetch });
    const watch = await db.watch('fetched/').start();
    await Promise.all([db.put('fetched/a', Uint8Array.of(255)), db.put('fetched/b', '')]);
    await db.transact((t) => db.queue('fetched jobs').within(t).send('job'));
    const [job] = await db.queue('fetched jobs').receiveBatch(1);
    console.log((await watch.poll()).kind, ...(await db.get('fetched/a')).bytes(), job.text());
    await db.close();`;
  const NODE_EXTRA_CA_CERTS = `${node.environment.KRITA_TLS_CERT_PATH}/ca.crt`;
  const options = { env: { ...CLEAN_ENVIRONMENT, ...node.environment, NODE_EXTRA_CA_CERTS }, timeout: 20_000 };
  assert.equal((await run(process.execPath, ['--input-type=module', '-e', script], options)).stdout, 'put 255 job\n');
  const untrusted = await rejection(node.client({ fetch }).connect(), krita.ConfigurationError);
  assert.match(untrusted.message, /NODE_EXTRA_CA_CERTS/);
});

test('a transaction releases its locks while a read is stuck, and still validates them', async () => {
  let isReleased = false;
  const stuck = intercepted(node, async (url, _, send) => {
    if (url.includes('/locks/release')) return send().finally(() => (isReleased = true));
    if (url.includes('/v1/kv/') && !isReleased) {
      await until(() => isReleased);
      await db.put('yielded', 'other');
    }
    return send();
  });
  await stuck.transact(async (t) => {
    const entry = await t.get('yielded', { forUpdate: true });
    await t.get('stuck');
    t.put('yielded', `${entry?.text()}+own`);
  });
  assert.equal((await db.get('yielded')).text(), 'other+own');
});

test('a call retries during an election, but not for a lost shard', async () => {
  for (const [cause, expected] of [
    [undefined, ['done', 2]],
    ['lost_shard', ['UNAVAILABLE', 1]],
  ]) {
    let writes = 0;
    const error = wireError('UNAVAILABLE', { message: 'no leader', cause });
    const flaky = intercepted(node, (_, init, send) =>
      isWrite(init) && ++writes === 1 ? Response.json({ error }, { status: 503 }) : send(),
    );
    const outcome = await flaky.put('lost', '').then(
      () => 'done',
      ({ code }) => code,
    );
    assert.deepEqual([outcome, writes], expected);
  }
});

test('calls and a watch outlast their token and a failure of its callback', async () => {
  let secret = await db.admin.createToken('called', { read: ['called/'], write: ['called/'] });
  const accepts = (token) =>
    node
      .client({ token })
      .get('called/n')
      .then(
        () => true,
        () => false,
      );
  await until(() => accepts(secret));
  let loads = 0;
  const tokenCallback = async () => {
    if (++loads === 2) throw new Error('the provider is down');
    return secret;
  };
  const client = node.client({ tokenCallback });
  await client.put('called/n', '0');
  const changes = client.watch({ prefix: 'called/' }, { initial: true })[Symbol.asyncIterator]();
  await changes.next();
  const old = secret;
  secret = db.admin.rotateToken('called');
  await until(async () => !(await accepts(old)));
  await Promise.all(range(10).map(() => client.add('called/n', 1)));
  await db.put('called/last', '');
  await until(async () => (await changes.next()).value.key === 'called/last');
  await changes.return();
  assert.deepEqual([(await db.get('called/n')).text(), loads], ['10', 3]);
  await assert.rejects(node.client({ tokenCallback: () => `wrong${loads++}` }).get('k'), krita.AccessError);
});

test("AlreadyApplied of an inner call is not the transaction's", async () => {
  const inner = () => db.put('inner', '', { idempotencyKey: 'inner' });
  await inner();
  await assert.rejects(db.transact(inner, { idempotencyKey: 'outer' }), krita.RequestError);
  assert.equal(await db.wasApplied('outer'), false);
});

test('a range delete or a purge that fails on a later page is partly applied', async () => {
  const error = wireError('PERMISSION_DENIED', { message: 'denied' });
  for (const call of [(it) => it.deleteRange({ prefix: 'paged/' }), (it) => it.queue('paged').purge()]) {
    let pages = 2;
    const flaky = intercepted(node, (_, init, send) => {
      if (init.method !== 'DELETE') return send();
      const page = { deleted: 3, jobs: 3, more: true, cursor: 'next' };
      return pages-- > 0 ? Response.json(page) : Response.json({ error }, { status: 403 });
    });
    await assert.rejects(call(flaky), { name: 'AccessError', partlyApplied: true, message: /at least 6/ });
    await assert.rejects(call(flaky), (first) => first.message === 'denied' && !first.partlyApplied);
  }
});

test('late attempts of a range delete spare later keys', async () => {
  const attempts = [];
  const recording = intercepted(node, (_, init, send) => {
    if (init.method === 'DELETE') attempts.push(send);
    return send();
  });
  await db.put('reloaded/a', 'old');
  assert.equal(await recording.deleteRange({ prefix: 'reloaded/' }), 1);
  await db.put('reloaded/a', 'new');
  for (const send of attempts) assert.equal((await (await send()).json()).deleted, 0);
  assert.equal(await db.count({ prefix: 'reloaded/' }), 1);
});

test('a wait outlasts many tokens that expire during its polls', async () => {
  await db.queue('expiring').send('job');
  const error = wireError('UNAUTHENTICATED', { message: 'the JWT has expired' });
  const send = fetchOf(node);
  let loads = 0;
  const fetch = async (url, init) => {
    if (url.includes('/receive') && loads < 7) return Response.json({ error }, { status: 401 });
    return send(url, {
      ...init,
      headers: { ...init.headers, authorization: `Bearer ${node.environment.KRITA_TOKEN}` },
    });
  };
  const client = node.client({ fetch, tokenCallback: () => `jwt${++loads}` });
  for await (const job of client.queue('expiring').receive()) {
    await job.ack();
    break;
  }
  assert.equal(loads, 7);
});

test("a retry locks a query's matches", async () => {
  const filters = [];
  const client = intercepted(node, async (url, init, send) => {
    if (new URL(url).pathname === '/v1/locks') filters.push((await new Response(init.body).json()).ranges[0].where);
    return send();
  });
  await client.transact(async (t) => {
    const count = await t.count({ prefix: 'matches/' }, { where: 'open = 1' });
    if (count < 2) await db.put(`matches/${count}`, '{"open":1}');
    t.put('match count', String(count));
  });
  assert.deepEqual([...new Set(filters)], ['open = 1']);
});

test('an old cluster is refused, but the restart of a node is awaited', async () => {
  const reporting = (versions) =>
    intercepted(node, async (url, _, send) => {
      if (!url.endsWith('/v1/cluster')) return send();
      return Response.json({ ...(await (await send()).json()), feature_version: versions.shift() ?? 22 });
    });
  assert.equal(await reporting([17, 17, 23]).get('absent'), undefined);
  const error = await rejection(reporting([]).put('absent', '', { timeout: 1 }), krita.UnavailableError);
  assert.match(error.message, /feature version 23/);
});
