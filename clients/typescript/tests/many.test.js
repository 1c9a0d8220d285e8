// The failures of reads of many keys, against a fake node.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import * as krita from 'kritaclient';

import { wireError } from './support.js';

const CLUSTER = { cluster_name: 'fake', cluster_id: '1', log_time_ms: 0, feature_version: 24, members: [] };

const failure = (name, status) => Response.json({ error: wireError(name) }, { status });

function clientOf(respond, timeout = 60) {
  const fetch = async (url) => (url.includes('/v1/cluster') ? Response.json(CLUSTER) : respond(new URL(url)));
  return new krita.Krita({ nodes: '127.0.0.1:1', insecure: true, token: '', discover: false, timeout, fetch });
}

test('getTogether throws the error of a key, where getMany throws ManyFailed', async () => {
  await using db = clientOf(() =>
    Response.json({ results: [{ found: false }, { error: wireError('PERMISSION_DENIED') }] }),
  );
  await assert.rejects(db.getMany(['a', 'b']), krita.ManyFailed);
  await assert.rejects(db.getTogether(['a', 'b']), krita.AccessError);
});

test('an available getMany that cannot open its snapshot returns stale entries', async () => {
  await using db = clientOf(({ pathname, searchParams }) => {
    if (pathname === '/v1/snapshots') return failure('UNAVAILABLE', 503);
    if (searchParams.get('consistency') !== 'any') return failure('INVALID_ARGUMENT', 400);
    const result = { found: true, value_base64: '', version: 1, stale: true };
    return Response.json({ results: [result, result] });
  }, 0.5);
  const entries = await db.getMany(['a', 'b'], { consistency: 'available' });
  assert.ok(entries.every((entry) => entry.stale));
});
