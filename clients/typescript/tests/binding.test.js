// The choice of a cluster. The conformance suite checks it with real clusters.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { test } from 'node:test';

import { PACKAGE } from './support.js';

test('the cluster is chosen by the rules of all clients', async () => {
  const { firstChoice, successor } = await import(`${PACKAGE}dist/binding.js`);
  for (const it of JSON.parse(readFileSync(new URL('shared/identity_rules.json', import.meta.url), 'utf8'))) {
    const answers = Object.entries(it.answers).map(([node, cluster]) => ({ node, ...cluster }));
    const chosen = it.own ? successor(it.own, it.seeds, it.used, answers) : firstChoice(answers);
    assert.equal(chosen?.cluster_id ?? '', it.chosen, it.name);
  }
});
