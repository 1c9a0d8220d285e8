//! The names of the log events that the simulator counts. The names do not appear in the log, so an event's message can
//! be reworded freely.

/// A replica won an election. Fields: `shard`, `term`.
pub const BECAME_LEADER: &str = "became_leader";
/// A replica installed a Raft snapshot.
pub const SNAPSHOT_INSTALLED: &str = "snapshot_installed";
/// The new shard of a split installed its seed.
pub const SEED_INSTALLED: &str = "seed_installed";
/// A follower truncated entries that conflict with its leader's.
pub const LOG_TRUNCATED: &str = "log_truncated";
/// A node moves shards to the logs of new cores.
pub const LOGS_ADDED: &str = "logs_added";
/// A read found a corrupt value.
pub const CORRUPT_VALUE_READ: &str = "corrupt_value_read";
/// A sweep left a page of index entries unchecked, because a value was corrupt. Fields: `shard`, `term`,
/// `index`, `entries`.
pub const INDEX_PAGE_SKIPPED: &str = "index_page_skipped";
/// A sweep has reached the end of a shard's index entries. Fields: `shard`, `term`.
pub const INDEXES_SWEPT: &str = "indexes_swept";
/// A step of a transaction was sent to a shard.
pub const TRANSACTION_STEP_SENT: &str = "transaction_step_sent";
/// A step of a transaction waits for a busy log's write before it is replicated.
pub const APPENDS_HELD: &str = "appends_held";
/// A step of a transaction joined the log entry of an earlier one.
pub const ENTRY_SHARED: &str = "entry_shared";
/// A leader wrote committed adds that had waited in escrow for the end of another transaction.
pub const HELD_ADDS_RELEASED: &str = "held_adds_released";
/// A request for one round of a snapshot's cut was sent.
pub const CUT_REQUEST_SENT: &str = "cut_request_sent";
/// Several requests were sent to another node as one bundle.
pub const BUNDLE_SENT: &str = "bundle_sent";
/// A write was proposed together with the claim of its idempotency key.
pub const BOUND_WITH_WRITE: &str = "bound_with_write";
/// The claims of several idempotency keys were sent as one request.
pub const BINDINGS_SHARED: &str = "bindings_shared";
/// A node was asked to merge a part of a query from several of its cores.
pub const CORES_MERGED: &str = "cores_merged";
/// A transaction's coordinator has proved its read of the leaders.
pub const READ_PROVED: &str = "read_proved";
/// A read without locks has lost its races, and uses a snapshot.
pub const READ_FROM_SNAPSHOT: &str = "read_from_snapshot";
/// A scan or a query of hot counters reads a snapshot.
pub const VIEW_BESIDE_ADDS: &str = "view_beside_adds";
/// The ranges of a transaction were checked for a commit in one entry.
pub const RANGES_CHECKED_IN_ONE_ENTRY: &str = "ranges_checked_in_one_entry";
/// A leader has listed the matches of a query, to protect only those.
pub const MATCHES_LISTED: &str = "matches_listed";
/// An empty replica was created. Field: `replica`.
pub const REPLICA_CREATED: &str = "replica_created";
/// A replica learned from a peer that it had missed its removal.
pub const REMOVAL_MISSED: &str = "removal_missed";
/// The data of a removed replica was deleted.
pub const REPLICA_DELETED: &str = "replica_deleted";
