// Moves 5 from one account to another, exactly once per ID. Usage: node transfer_fetch.mjs ID
import { setTimeout as sleep } from 'node:timers/promises';

const { KRITA_ADDRESS, KRITA_TOKEN } = process.env;
const operations = [
  { add: { key: 'account/ann', delta: -5, at_least: 0 } },
  { add: { key: 'account/bob', delta: 5 } },
];
for (let attempt = 1; ; attempt += 1) {
  const response = await fetch(`https://${KRITA_ADDRESS}/v1/batch`, {
    method: 'POST',
    headers: { Token: KRITA_TOKEN, 'Idempotency-Key': process.argv[2], 'Content-Type': 'application/json' },
    body: JSON.stringify({ atomic: true, operations }),
    signal: AbortSignal.timeout(10_000),
  }).catch((error) => new Response(error.message, { status: 503 }));
  const text = await response.text();
  if (response.ok) break;
  // Also retry if the outcome is unknown: the key makes that safe.
  if (attempt === 10 || (response.status < 500 && response.status !== 429)) throw new Error(text);
  await sleep(1000);
}
