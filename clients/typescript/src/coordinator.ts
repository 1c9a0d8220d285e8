// Chooses the shard that coordinates an atomic batch, so that the batch can be sent to that shard's leader. A poor
// choice costs a hop or a commit, never a result.

import { type Data, bytesOf } from './data.js';
import type { Encoded } from './operations.js';
import { type Hash, hashTag } from './routes.js';

const FIXED_PARTITIONS = 8n;

/** The bits of a receipt's last number above these number a local partition. */
const VERSION_BITS = 53n;

/** @internal Returns the key for a batch that names none, in a node's own order of preference. */
export function coordinatorKey(operations: Encoded[], hash: Hash | undefined): Data | undefined {
  const { key, job, isSpread } = operations.reduce((a, b) => (rank(b) < rank(a) ? b : a));
  if (job) return hash && partitionKey(job, hash);
  // Unless a counter has a hash tag, it has a cell on any shard.
  return isSpread && !hashTag(bytesOf(key)) ? String(Math.random()) : key;
}

function rank({ add, isRange, isSpread, job }: Encoded): number {
  if (add) return add === 'increment' ? 0 : 1;
  if (isRange) return 2;
  // A spread add and a send can follow the coordinator.
  return isSpread || (job && !(job.receipt ?? job.handle)) ? 4 : 3;
}

/** Returns a key at the position of the partition that an operation on a job changes. */
function partitionKey(job: NonNullable<Encoded['job']>, hash: Hash): string {
  const [, fixed, version] = /^(\d)-\w+-([0-9a-f]+)$/.exec(job.receipt ?? job.handle ?? '') ?? [];
  const label = job.group ?? job.deduplication_id ?? String(Math.random());
  const partition = fixed
    ? (BigInt(`0x${version}`) >> VERSION_BITS) * FIXED_PARTITIONS + BigInt(fixed)
    : BigInt(`0x${hash(bytesOf(label))}`) % FIXED_PARTITIONS;
  if (partition >= FIXED_PARTITIONS) return `${job.queue}/{~${partition - FIXED_PARTITIONS}}`;
  return `${job.queue}/{${hash(bytesOf(job.queue)).slice(0, 8)}.${partition}}/`;
}
