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
