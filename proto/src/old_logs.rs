//! The feature versions below 24, which only the replay of old logs needs.
//!
//! A replica that replays an entry must reach the same state as one that applied it under an earlier release. So these
//! numbers never change, and neither do the rules that read them: the initial state of shard 0, the version that each
//! of its commands requires and stores, and a few apply rules.
//!
//! No other code compares a version with these: a node does no data work below
//! [`FEATURE_PREVIOUS`](crate::feature::FEATURE_PREVIOUS).

/// Roles and tokens.
pub const ACCESS_CONTROL: u32 = 2;
/// Tokens have their own grants, expire and can be rotated. Monitoring is a permission.
pub const TOKEN_TERMS: u32 = 4;
/// A job ends if the node for its new replica has been lost, so that the replica can never be added.
pub const ORPHANED_JOBS: u32 = 5;
/// Several previous secrets of a token can be valid.
pub const SEVERAL_PREVIOUS_SECRETS: u32 = 9;
/// The cluster records the time of its last backup.
pub const BACKUP_TIME: u32 = 10;
/// Change history, watches and feeds.
pub const WATCH: u32 = 13;
/// Queries, range deletes, patches and secondary indexes.
pub const QUERIES: u32 = 14;
/// Splits and merges of shards, and idempotency keys.
pub const SHARDING: u32 = 15;
/// Idempotency records are counted by token.
pub const TOKEN_TAGS: u32 = 16;
/// A failed transfer stores its reason.
pub const TRANSFER_FAILURES: u32 = 16;
/// Keys can be placed by their hash tags, and a shard stores its placement.
pub const HASH_TAGS: u32 = 17;
/// The history of a continuous backup has values of every size, and shard 0 records its recovery point.
pub const CONTINUOUS_BACKUP: u32 = 17;
/// The setting `balance_cores`, and clusters that are formed with it.
pub const CORE_BALANCE: u32 = 17;
/// Indexes on several fields and on array elements, whose terms order times by instant.
pub const COMPOUND_INDEXES: u32 = 18;
/// Shard 0 stores the cluster's events, and the start and end times of jobs.
pub const EVENTS: u32 = 19;
/// Storage quotas on prefixes.
pub const STORAGE_QUOTAS: u32 = 19;
/// Request rates of tokens.
pub const TOKEN_RATES: u32 = 19;
/// Roles and tokens can have the backup permission.
pub const BACKUP_PERMISSION: u32 = 21;
/// Shard 0 records a restore of all keys, and nodes reject applications until it has ended.
pub const RESTORE_RECORD: u32 = 21;
/// The recovery point can go back, after damage to the archive or the correction of a clock.
pub const RECOVERY_POINT_RESETS: u32 = 21;
/// A range delete is recorded as an event.
pub const RANGE_DELETE_EVENTS: u32 = 21;
/// Idempotency records can be exported and restored, and an archived history has the new ones.
pub const RECORD_BACKUPS: u32 = 21;
/// A cluster can be a read-only standby, and its shards can be fenced.
pub const STANDBY: u32 = 21;
/// An index can be unique within each hash tag.
pub const UNIQUE_PER_TAG: u32 = 21;
/// The setting `leader_zones`.
pub const LEADER_ZONES: u32 = 22;
/// A token can be bound to JWTs.
pub const JWT_BINDINGS: u32 = 22;
/// Roles and tokens can have the create permission.
pub const CREATE_PERMISSION: u32 = 22;
/// An erasure removes the deadline items of deleted keys, and the prefixes from the events of range deletes.
pub const ERASURE: u32 = 22;
/// With `balance_cores`, a node with one core adds one shard to the cluster, and not two.
pub const SHARD_PER_CORE: u32 = 23;
/// Shard 0 records the ids of changes, and applies each at most once.
pub const CHANGE_IDS: u32 = 23;
/// The settings `require_encryption` and `require_audit`.
pub const REQUIREMENTS: u32 = 23;
/// An index per hash tag has no global entries and needs no claims. It need not be unique.
pub const TAG_INDEXES: u32 = 23;
