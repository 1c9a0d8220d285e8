//! The cluster's metadata, and the logic that creates and changes it.
//!
//! The meta group (shard 0) replicates one [`MetaState`]: the members, shard map, settings, jobs, roles, tokens and
//! feature version. Only [`Command`]s, the entries of shard 0's log, change it:
//!
//! - **Optimistic.** Every object has a [`Version`], the index of the command that last changed it. A command names the
//!   version that it expects, and has no effect if that differs. There are no locks: a duplicate command is refused,
//!   and so is a second command for one request ([`change_ids`]).
//! - **Deterministic.** Applying a command uses no clock, randomness or hash order, so replicas that have applied the
//!   same entries have the same state. Times in commands are log times.
//! - **Strict.** A replica stops at a command that it does not understand, instead of skipping it ([`wire`]). A new
//!   kind of command requires a feature version, which the cluster enables only once every member supports it.
//!
//! Gossip only supplies evidence. A node's failure or a shard's new configuration takes effect here only when a command
//! records it. A shard's own Raft configuration is authoritative, and the map records it in the order of the shard's
//! log.
//!
//! ```text
//! planner ──► StartChange ──► job ──► driver ──► command to the shard's leader
//!    ▲                                                        ▼
//!    └─────────────── map ◄── RecordConfiguration ◄── new configuration
//! ```
//!
//! A replica id encodes its shard, node and generation ([`replica_id`]). A shard assigns each generation once, and a
//! configuration is recorded only if its new replicas have generations that the shard has not seen. So no id is reused.
//!
//! The other parts of the crate are:
//!
//! - [`identity`] stores a node's UUID and its cluster record in the data directory, and has the protocol by which new
//!   nodes form a cluster. The first [`MetaState`] is derived from that record.
//! - [`planner`] compares the state with the nodes' health and load, and decides which replicas and leaderships to move
//!   and which shards to split or merge. [`driver`] then advances each replica change step by step.
//! - [`events`] records what has happened to the cluster, and when jobs started and ended.
//! - [`replicated`] adapts the state to the Raft group that replicates it.
//!
//! Only [`identity`] and [`twin_files`] do I/O. The crate reads no clock and does not know which node leads.

pub mod access;
mod apply_access;
mod apply_jobs;
mod apply_members;
mod apply_shards;
mod apply_transfers;
pub(crate) mod archive;
pub mod change;
pub mod change_access;
pub mod change_ids;
mod command;
pub mod driver;
pub mod events;
pub(crate) mod feeds;
mod grid;
mod hash_tags;
pub mod identity;
mod index_limits;
pub mod indexes;
mod job;
mod loss;
mod map;
mod member;
mod mirror;
mod numbering;
pub mod order;
pub mod permissions;
pub mod placement;
pub mod planner;
mod protection;
mod quotas;
pub mod recovery;
mod refusal;
pub mod replicated;
pub mod resharding;
mod restore;
mod settings;
mod snapshot;
mod standby;
mod state;
pub mod testing;
mod transfer;
pub mod twin_files;
mod types;
pub mod wire;
pub mod zones;

#[cfg(test)]
mod tests;

pub use access::{AccessRole, Grant, PreviousSecret, Rights, Token, TokenTerms};
pub use command::{Command, Enters, Join, StartChange};
pub use feeds::{FEEDS_MAX, Feed};
pub use hash_tags::{TagPhase, TagSwitch};
pub use index_limits::{Creator, INDEXES_PER_KEY_MAX};
pub use indexes::{IndexCatalog, NamedIndex, RebuildStep};
pub use job::{Change, Job, JobKind, JobState, Reason};
pub use map::{Replica, Role, Shard, ShardMap};
pub use member::{Member, MemberState, NodeDescription, Tombstone};
pub use quotas::{QUOTAS_MAX, QuotaCommand, Quotas};
pub use refusal::{Effect, Outcome, Refusal};
pub use restore::RestoreRecord;
pub use settings::{Setting, Settings};
pub use snapshot::{META_BYTES_MAX, SnapshotError};
pub use standby::StandbyRecord;
pub use state::MetaState;
pub use transfer::{
    PastTransfer, RECENT_TRANSFERS_MAX, StartTransfer, Transfer, TransferCause, TransferKind, TransferPhase,
    TransferPlan, TransferReason,
};
pub use types::{
    FEATURE_MAX, FEATURE_MIN, FEATURE_PREVIOUS, JobNumber, META_SHARD, NodeNumber, ShardNumber, Version,
    generation_of, node_of, replica_id, shard_of,
};
pub use wire::CommandError;

pub use types::MAP_SHARDS_MAX;
