// The JSON bodies of the REST API that the console reads. `/v1/openapi.json` is the reference.

export interface ErrorDetail {
  name: string;
  message: string;
  stale?: boolean;
  /** The index of a `UNIQUE_VIOLATION`. */
  index?: string;
}

export type Permission = 'read' | 'write' | 'admin' | 'monitor' | 'backup' | 'create';

export interface Grant {
  prefix_base64: string;
  rights: Permission[];
}

export interface Identity {
  kind: 'admin' | 'anyone' | 'token' | 'anonymous';
  name: string | null;
  grants: Grant[];
  may_monitor: boolean;
  may_administer: boolean;
  cluster_name: string | null;
  node_id: string | null;
  /** Absent in release 0ab8f97. */
  site_role?: 'primary' | 'demoted' | 'standby' | null;
}

export type Health = 'healthy' | 'warning' | 'degraded' | 'unavailable';

export interface Finding {
  severity: Health;
  message: string;
  advice: string;
  command: string | null;
}

export interface MemberStatus {
  age_ms: number;
  state: string;
  uptime_ms: number;
  cores: number;
  shards_led: number;
  stored_bytes: number;
  free_bytes: number | null;
  disk_full: boolean;
  certificate_expires_ms: number | null;
  encryption: {
    data_key: number;
    plaintext_bytes: number;
    old_key_bytes: number;
    keys: { name: string; fingerprint: string; since_ms: number }[];
  } | null;
  config: { state: 'current' | 'restart_needed' | 'rejected'; restart_keys: string[]; error: string | null } | null;
}

export interface Zones {
  leader_zones: string[];
  round_trips: { from: string; to: string; round_trip_us: number }[];
}

export interface Member {
  node_id: string;
  node_number: number;
  address: string;
  zone: string;
  membership: 'joining' | 'active' | 'draining' | 'decommissioning' | 'retired';
  liveness: 'up' | 'unreachable' | 'unknown';
  healthy: boolean;
  down_for_ms: number | null;
  problems: string[];
  replicas: number;
  version: string | null;
  status: MemberStatus | null;
}

export interface HashRange {
  first: string;
  last: string;
  share: number;
}

export interface Transfer {
  kind: 'split' | 'merge' | 'shift';
  source: number;
  target: number;
  hash_range: HashRange;
  phase: string | null;
  reason: string;
}

export interface Wait {
  kind: string;
  message: string;
  advice: string;
  command: string | null;
  nodes: string[];
  waited_ms: number;
  /** Null if the wait has no timer. */
  remaining_ms: number | null;
}

export interface Job {
  job: number;
  kind: 'move' | 'drain' | 'decommission' | 'transfer' | 'unknown';
  state: 'running' | 'cancelling' | 'done' | 'cancelled' | 'failed' | 'unknown';
  done: number;
  total: number;
  failure: string;
  node?: string;
  shard?: number;
  from?: string | null;
  to?: string | null;
  reason?: string;
  transfer?: Transfer;
  started_ms: number | null;
  ended_ms: number | null;
  waits?: Wait[];
}

export interface Overview {
  node_id: string;
  time_ms: number;
  last_backup_ms: number | null;
  continuous_backup: boolean;
  recovery_point_ms: number | null;
  /** Absent in release 0ab8f97. */
  protection?: { state: 'off' | 'starting' | 'current' | 'lost'; reason: string | null; lag_ms: number | null } | null;
  health: { status: Health; summary: string; findings: Finding[] };
  shards: { total: number; without_leader: number; under_replicated: number };
  metadata: { current: boolean; age_ms: number | null };
  members: Member[];
  jobs: Job[];
  waits: Wait[];
}

export interface ClusterEvent {
  id: number;
  at_ms: number;
  category: string;
  kind: string;
  severity: 'info' | 'warning';
  message: string;
  reason: string | null;
  nodes: string[];
  shards: number[];
  job: number | null;
  duration_ms: number | null;
  prefix_base64?: string;
}

export interface Events {
  /** Oldest first. */
  events: ClusterEvent[];
  more: boolean;
  dropped: number;
  recording: boolean;
}

export interface MayStop {
  node_id: string;
  may_stop: boolean;
  shards: number[];
  missing_nodes: string[];
  restart_problem?: string;
}

export interface Lock {
  shard: number;
  kind: 'write' | 'read' | 'range' | 'snapshot' | 'for_update' | 'committed' | 'unknown';
  transaction: string;
  coordinator_shard: number | null;
  age_ms: number;
  key_base64?: string;
  keys: number;
  waiters: number;
  participants: number[];
}

export interface Locks {
  locks: Lock[];
  unreachable_shards: number[];
  truncated: boolean;
}

export type MetricName =
  | `${'reads' | 'writes' | 'errors' | 'commits' | 'conflicts' | 'lock_waits'}_per_second`
  | 'shards_per_commit'
  | `${'read' | 'write' | 'flush' | 'transaction'}_${'p50' | 'p99'}_us`
  | `${'cpu' | 'busiest_core'}_percent`
  | `${'memory' | 'stored' | 'free'}_bytes`;

export interface Metrics extends Record<MetricName, (number | null)[]> {
  interval_ms: number;
  time_ms: number;
  missing_nodes: string[];
  at_ms: number[];
  nodes: number[];
}

export interface Shard {
  shard: number;
  hash_range: HashRange | null;
  nodes: number[];
  leader_node: number | null;
  copies: number | null;
  copies_wanted: number | null;
  keys: number | null;
  bytes: number | null;
  reads_per_second: number | null;
  writes_per_second: number | null;
}

export interface Shards {
  missing_nodes: string[];
  shards: Shard[];
}

export interface SlowRequest {
  node_id: string;
  operation: string;
  key_base64?: string;
  waited?: boolean;
  token?: string;
  shards?: number[];
  took_us: number;
  ago_ms: number;
  error: string | null;
  stages: { stage: string; took_us: number }[];
}

export interface ContendedKey {
  key_base64: string;
  shard: number | null;
  conflicts: number;
  waits: number;
  waited_us: number;
}

export interface Activity {
  missing_nodes: string[];
  keys_hidden: boolean;
  slow_requests: SlowRequest[];
  hot_keys: { key_base64: string; per_second: number; shard: number | null }[];
  contended_keys: ContendedKey[];
  queries: { key_base64: string; pages: number; examined: number; matched: number }[];
  findings: { kind: string; cause: string; remedy: string }[];
}

export interface Outcome {
  changed?: boolean;
  job: number | null;
  /** Present while the change continues in the background. */
  pending?: string;
}

export interface Plan {
  steps: string[];
  findings?: string[];
  warnings?: string[];
}

export interface Setting {
  name: string;
  description: string;
  value: number;
  default: number;
  /** The value with which the cluster was formed. */
  initial: number;
  least: number;
  most: number;
}

export interface Role {
  role: string;
  grants: Grant[];
}

export interface Token {
  token: string;
  jwt?: { issuer: string; claims: { name: string; value: string }[]; manage_tokens: boolean };
  roles: string[];
  grants: Grant[];
  expires_ms: number | null;
  last_used_ms: number | null;
  rate: number | null;
}

export interface Quota {
  prefix_base64: string;
  limit_bytes: number;
  used_bytes: number;
  exceeded: boolean;
  /** Until then, `used_bytes` is a lower bound. */
  measured: boolean;
}

/** In request units per second, except that rejections count requests. */
export interface Rate {
  token: string;
  rate: number;
  used_per_second: number;
  rejected_per_second: number;
}

export interface Feed {
  prefix_base64: string;
  retain_ms: number;
}

export interface Index {
  name: string;
  prefix_base64: string;
  fields: string[];
  unique: boolean;
  per_tag?: boolean;
  failed: boolean;
  /** Examples from a failed build. Without another key, the key has too many values or no hash tag. */
  duplicates: { key_base64: string; other_key_base64: string }[];
  ready: boolean;
  progress_per_mille: number;
  shards_ready: number;
  shards_total: number;
  unreachable_shards: number[];
}

export interface Item {
  key_base64: string;
  value_base64?: string;
  version: number;
  deadline?: { remaining_ms: number; lease: boolean };
}

export interface ScanPage {
  items: Item[];
  cursor: string | null;
  stale?: boolean;
}

export interface Explanation {
  index: string | null;
  examined: number;
  plan?: string;
  suggested_index?: string;
  type_mismatch?: string;
}

/** With `as_text`, each value is JSON text. */
export interface AggregateGroup extends Partial<
  Record<'sum' | 'min' | 'max' | 'avg' | 'count_of', Record<string, string>>
> {
  key: Record<string, string>;
  count: number;
  rounded?: string[];
}

export interface Aggregates {
  groups: AggregateGroup[];
  explain: Explanation;
  stale: boolean;
}

export interface QueryPage {
  items: Item[];
  cursor: string | null;
  count: number;
  explain: Explanation;
  stale: boolean;
  snapshot?: string;
}

export interface Change {
  kind: 'put' | 'delete' | 'expire' | 'leave';
  key_base64: string;
  value_base64?: string;
  value_omitted?: boolean;
  previous?: { existed: boolean; value_base64?: string };
  version: number;
}

export type JobState = 'ready' | 'delayed' | 'blocked' | 'in_flight' | 'dead';

export interface QueueSettings {
  max_attempts: number;
  backoff_ms: number;
  max_backoff_ms: number;
  max_depth: number;
  deduplication_window_ms: number;
}

export interface Queue {
  name: string;
  settings: QueueSettings;
  counts: Record<JobState, number>;
  depth: number;
  oldest_ready_age_ms: number;
  full: boolean;
  unavailable_partitions: number;
}

export interface QueueJob {
  id: string;
  value_base64: string;
  attempts: number;
  group: string | null;
  deduplication_id: string | null;
  last_error: string | null;
  sent_at_ms: number;
  ready_at_ms: number;
}

export interface QueueChange {
  jobs: number;
  more: boolean;
  cursor?: string;
}
