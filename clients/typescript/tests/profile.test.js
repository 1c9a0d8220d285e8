// The forms of krita.yaml that every client must read.

import assert from 'node:assert/strict';
import { mkdtempDisposableSync, readFileSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { test } from 'node:test';

import { CLEAN_ENVIRONMENT, PACKAGE } from './support.js';

const { findSettings } = await import(`${PACKAGE}dist/node/profile.js`);
const forms = JSON.parse(readFileSync(`${PACKAGE}tests/shared/profile_forms.json`, 'utf8'));

for (const { name, text, nodes, error } of forms) {
  test(`a profile with ${name}`, (t) => {
    const folder = mkdtempDisposableSync(`${tmpdir()}/krita-profile-`);
    t.after(folder.remove);
    t.mock.property(process, 'env', CLEAN_ENVIRONMENT);
    writeFileSync(`${folder.path}/krita.yaml`, text);
    const find = () => findSettings({ profile: folder.path });
    if (error) return assert.throws(find, new RegExp(error));
    assert.deepEqual([find().clusterName, find().nodes], ['shop', nodes.map((node) => `http://${node}`)]);
  });
}

test("a profile's token goes only to its own cluster", (t) => {
  const folder = mkdtempDisposableSync(`${tmpdir()}/krita-profile-`);
  t.after(folder.remove);
  t.mock.property(process, 'env', { ...CLEAN_ENVIRONMENT });
  const ca = '-----BEGIN CERTIFICATE-----';
  writeFileSync(`${folder.path}/krita.yaml`, 'tls_cert_path: .');
  writeFileSync(`${folder.path}/ca.crt`, ca);
  writeFileSync(`${folder.path}/admin.token`, 'own');
  const token = (options) => findSettings({ profile: folder.path, ...options }).token;
  assert.deepEqual([{ host: 'b' }, { ca }].map(token), ['own', 'own']);
  for (const other of [{ ca: `${ca}b` }, { insecure: true }, { nodes: 'http://b' }]) assert.ok(!token(other));
  for (const name of ['token', 'tokenFile', 'tokenCallback']) {
    for (const unset of [undefined, null]) assert.throws(() => token({ [name]: unset }), /must not be undefined/);
  }
  for (const name of ['tokenFile', 'profile']) assert.throws(() => token({ [name]: '' }), /must not be.* empty/);
  process.env.KRITA_TOKEN = '';
  assert.throws(token, /KRITA_TOKEN is empty/);
});
