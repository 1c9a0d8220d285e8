//! Requests to one shard. They are validated once, when they enter the node, and the rest of the node assumes that
//! they are valid.

pub mod backup;
pub mod claims;
pub mod condition;
pub mod counters;
mod decode;
mod expiry;
pub mod index;
mod key_operation;
pub mod lock;
pub mod long_poll;
pub mod once;
pub mod parts;
pub mod patch;
mod route;
mod source;
pub mod transaction;
pub mod transfer;

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::routing::value_checksum;
use krita_proto::sharding::{ShardNumber, SliceNumber};
use krita_proto::trace_context::TraceContext;
use krita_proto::v1;

pub use self::decode::{Decoded, batch_operation, check_distinct};
pub use self::decode::{check_key, check_range, consistency, malformed, timeout_of};
pub use self::key_operation::KeyOperationExt;
pub use self::route::Route;
pub use self::source::Source;
use crate::header::Fingerprints;
use crate::validated::claims::UniqueClaimRequest;
pub use crate::validated::condition::Condition;
use crate::validated::index::IndexRequest;
use crate::validated::lock::LockRequest;
use crate::validated::long_poll::Round;
use crate::validated::parts::Parts;
use crate::validated::transaction::{StepRequest, Transaction};
use crate::validated::transfer::TransferRequest;
use krita_node_failure::Failure;
use krita_node_limits::tenant::Tenant;
use krita_node_machine::command;
use krita_node_machine::command::digest;
use krita_node_machine::command::fingerprint::Fingerprint;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::command::unique::Clearance;
use krita_node_metadata::change::ChangeRequest;
use krita_node_metadata::order::Order;
use krita_node_metadata::recovery::Recovery;

/// A validated request for one shard. It is cheap to send to another core.
#[derive(Clone, Debug)]
pub struct ShardRequest {
    /// The shard that should serve the request, according to the shard map of the core that validated it.
    pub shard: ShardNumber,
    /// The slice that the reply names, or [`SliceNumber::NONE`] if the request names its shard by number.
    pub slice: SliceNumber,
    /// True if the request is a batch whose keys belong to several shards. `shard` is then the owner of its anchor.
    pub spans_shards: bool,
    pub operation: ShardOperation,
    /// Set if `operation` is a batch whose parts succeed or fail independently.
    pub parts: Option<Box<Parts>>,
    pub source: Source,
    /// The size of the native frame's body, or else the encoded size of the message.
    pub bytes: usize,
    pub identity: Option<Box<Fingerprints>>,
    pub trace: Option<Box<TraceContext>>,
    /// True if another node forwarded the request. It is then not forwarded again.
    pub forwarded: bool,
    /// True if this core sends such a request to many shards at once. Those for one node then share a bundle.
    pub fans_out: bool,
    /// The time that is left. Whatever holds the request back reduces it.
    pub timeout: Duration,
    /// The consistency that a read requires. One shard reads `PerKey` as `Linearizable`, so it is never that.
    pub consistency: v1::Consistency,
    /// Whether the response to a scan or a batch of gets must include a proof; see [`krita_proto::marks`].
    pub proves: bool,
    /// Whether the response must include a trace of the request's latency.
    pub is_traced: bool,
    /// True if this node has begun a span for the request. `trace` is then the context of that span.
    pub has_span: bool,
    /// The token against whose quota the request counts.
    pub tenant: Tenant,
}

/// What a request asks the shard to do.
#[derive(Clone, Debug)]
pub enum ShardOperation {
    Write(Write),
    Get {
        key: Bytes,
    },
    /// Read one page of keys. Boxed, to keep the enum small.
    Scan(Box<Scan>),
    /// Compare the replicas.
    Verify,
    /// Report or verify the secondary indexes.
    Index(Box<IndexRequest>),
    /// Register, challenge or release claims on the values of unique indexes.
    UniqueClaims(Box<UniqueClaimRequest>),
    /// Execute a step of a split or a merge.
    Transfer(Box<TransferRequest>),
    /// Change or report the members of the shard's Raft group.
    Order(Order),
    /// Force the shard to continue with one replica.
    Recover(Box<Recovery>),
    /// Read the cluster's metadata.
    MetaRead {
        read: Box<v1::ClusterRead>,
    },
    /// Change the cluster's metadata.
    MetaChange(Box<ChangeRequest>),
    /// Coordinate a transaction, which may span several shards.
    Transact(Box<Transaction>),
    /// Read keys for update, or release their locks.
    Lock(Box<LockRequest>),
    /// Execute one step of a transaction on this shard.
    Step(Box<StepRequest>),
    /// Make the outcome of a write final.
    Settle(Settle),
    /// Take a snapshot.
    Snapshot(Box<SnapshotRequest>),
    /// Execute a round of a `Wait` or an `Acquire`.
    Round(Box<Round>),
    /// Bind one or more idempotency keys to their requests.
    Binding(Box<[Fingerprint]>),
    /// Watch, claim from or change a partition of a queue.
    Queue(Box<v1::QueuePartition>),
    /// Execute a step of a backup, a restore or a standby cluster.
    Backup(Box<backup::BackupRequest>),
    /// Report the shard's usage of the storage quotas.
    QuotaUsage,
}

/// Operations on the keys of one shard, which apply atomically.
#[derive(Clone, Debug)]
pub struct Write {
    pub operations: Vec<KeyOperation>,
    pub request_id: v1::RequestId,
    /// Whether the response is a `BatchReply`. A `Put` or a `Delete` gets a `WriteReply`.
    pub is_batch: bool,
    /// For a batch of gets: the number of the atomic read that has locked its keys; 0 = none.
    pub transaction: u64,
    /// Set if the write has an idempotency key.
    pub fingerprint: Option<Box<Fingerprint>>,
}

/// What all copies of a request share. The parts of one batch can have the same ID or idempotency key, and differ only
/// in their anchors.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Identity {
    hash: NonZeroU64,
    anchor: u64,
}

impl Identity {
    /// Stands for the anchor of a request that has no parts, and need not be told from any.
    pub const ANY_ANCHOR: u64 = u64::MAX;

    /// Whether a proposal with this identity may be a copy of `request`.
    pub fn covers(self, request: Self) -> bool {
        self.hash == request.hash && [request.anchor, Self::ANY_ANCHOR].contains(&self.anchor)
    }

    /// `None` for a request whose copies cannot be recognized.
    #[inline]
    pub fn of(fingerprint: Option<&Fingerprint>, id: command::RequestId, anchor: u64) -> Option<Self> {
        let hash = match fingerprint {
            Some(fingerprint) => u128::from_le_bytes(fingerprint.id.0) as u64,
            None if id.session == 0 => return None,
            None => id.session ^ id.sequence.rotate_left(32),
        };
        Some(Self { hash: NonZeroU64::new(hash).unwrap_or(NonZeroU64::MAX), anchor })
    }
}

/// A value of this size can take noticeable time to send and store.
const LARGE_BYTES: usize = 1 << 20;

impl Write {
    pub fn has_patches(&self) -> bool {
        self.operations.iter().any(|operation| operation.action.is_patch())
    }

    pub fn patch_count(&self) -> usize {
        self.operations.iter().filter(|operation| operation.action.is_patch()).count()
    }

    #[inline]
    pub fn identity(&self, placement: KeyPlacement) -> Option<Identity> {
        Identity::of(self.fingerprint.as_deref(), request_id(&self.request_id), self.anchor(placement))
    }

    /// Whether the leader must read a key before it can propose the write.
    #[inline]
    pub fn needs_resolving(&self) -> bool {
        self.operations.iter().any(KeyOperation::needs_resolving)
    }

    pub fn is_large(&self) -> bool {
        self.operations
            .iter()
            .any(|operation| operation.action.value().is_some_and(|value| value.len() >= LARGE_BYTES))
    }

    /// Returns the write's anchor: the ring position whose owner stores the session. It is the position of the first
    /// written key. Gets are skipped, because the command in the log omits them.
    pub fn anchor(&self, placement: KeyPlacement) -> u64 {
        let first_write = self.operations.iter().find(|operation| !matches!(operation.action, Action::Get));
        placement.position(
            &first_write.or(self.operations.first()).expect("a validated write has an operation").key,
        )
    }

    pub fn request(&self, placement: KeyPlacement) -> ClientRequest {
        let request = ClientRequest::new(&self.request_id, self.operations.iter());
        match self.fingerprint.as_deref() {
            Some(fingerprint) => ClientRequest { fingerprint: Some(*fingerprint), ..request }
                .within(HashRange::at(self.anchor(placement))),
            None => request,
        }
    }
}

/// An operation as the client sent it. The value has no checksum yet, and the condition may still compare the stored
/// value.
pub type KeyOperation = command::Operation<Bytes, Option<Condition>>;

/// What a [`KeyOperation`] does.
pub type Action = command::Action<Bytes>;

/// The fields by which a shard deduplicates a client's request: its id, digest, scope and fingerprint.
#[derive(Clone, Copy, Default, Debug)]
pub struct ClientRequest {
    pub id: command::RequestId,
    /// The digest of the request's operations; 0 = unknown.
    pub digest: u32,
    /// For a transaction step: the hash range that the shard must own. The session is stored in the slice that contains
    /// the range's first position.
    pub scope: Option<HashRange>,
    /// The fingerprint of the idempotency key. It is recorded at the first position of `scope`, which must then be set.
    pub fingerprint: Option<Fingerprint>,
    /// Set if the step decides a transaction that uses spread counters.
    pub counter_note: Option<command::CounterNote>,
    /// Set if the step's puts have been checked against the unique indexes.
    pub clearance: Option<Clearance>,
}

impl ClientRequest {
    pub fn new<'a>(id: &v1::RequestId, operations: impl Iterator<Item = &'a KeyOperation>) -> Self {
        let digest = match id.session {
            0 => 0,
            _ => digest::of_operations(operations, |key, value| value_checksum(key, value)),
        };
        Self { id: request_id(id), digest, ..Self::default() }
    }

    /// Whether a session or an idempotency record stores the outcome.
    pub fn is_recorded(&self) -> bool {
        self.id.session != 0 || self.fingerprint.is_some()
    }

    pub fn identity(&self, anchor: u64) -> Option<Identity> {
        Identity::of(self.fingerprint.as_ref(), self.id, anchor)
    }

    pub fn within(self, scope: HashRange) -> Self {
        Self { scope: Some(scope), ..self }
    }

    /// Returns a copy with only the scope, for a step that is not recorded in a session.
    pub fn without_session(self) -> Self {
        Self { scope: self.scope, ..Self::default() }
    }
}

pub fn request_id(id: &v1::RequestId) -> command::RequestId {
    command::RequestId {
        session: id.session,
        sequence: id.sequence,
        lowest_unacknowledged: id.lowest_unacknowledged,
        register_until_ms: id.register_until_ms,
    }
}

/// A request to make the outcome of a write final.
#[derive(Clone, Debug)]
pub struct Settle {
    pub request_id: v1::RequestId,
    /// Identifies a write that has an idempotency key instead of a request id.
    pub fingerprint: Option<Fingerprint>,
    /// One of the write's keys; empty if the client did not send one.
    pub key: Bytes,
    /// The anchor of the write.
    pub position: u64,
    /// How long ago the write was first sent, if the client reported that.
    pub age: Option<Duration>,
    /// Whether to record the write as divided into parts, instead of as refused.
    pub divides: bool,
}

/// A request for a snapshot.
#[derive(Clone, Default, Debug)]
pub struct SnapshotRequest {
    /// The keys that the snapshot can read.
    pub range: KeyRange,
    pub coverage: v1::SnapshotCoverage,
}

/// A request for one page of keys, in order.
#[derive(Clone, Default, Debug)]
pub struct Scan {
    /// Only keys at these positions are read. The shard, or the pinned view, must own all of them.
    pub part: HashRange,
    /// True if the request gave `part` as an explicit hash range instead of a slice. Its sender can then split the
    /// request if the range is divided.
    pub names_part: bool,
    pub start: Bytes,
    /// The end of the range, exclusive. Empty means unbounded.
    pub end: Bytes,
    pub items_max: usize,
    /// A size that the page must not exceed, even if it is then empty.
    pub bytes_max: Option<usize>,
    pub keys_only: bool,
    /// If not empty, the page of a snapshot has only these keys. They are in the range, and in ascending order.
    pub keys: Vec<Bytes>,
    /// The id of the snapshot that the page reads or releases. Any other page ignores it.
    pub scan_id: u64,
    /// The version of the snapshot's view; 0 = this page pins it.
    pub applied_index: u64,
    /// Keep the view pinned after the last page.
    pub keep: bool,
    /// True if the request only unpins the view of a snapshot, and reads nothing.
    pub release: bool,
    /// True if the scan reads a snapshot. It must then use the pinned view, and never a newer one.
    pub of_moment: bool,
    /// Omit each value whose version is at most this; 0 = omit none.
    pub values_since: u64,
    /// The node that has the snapshot's view; 0 = unknown.
    pub held_by: u32,
    /// The number of cores on the node `held_by` that were already searched for the view.
    pub cores_searched: u16,
    /// The token against whose quota the scan counts; see [`ShardRequest::tenant`].
    pub tenant: Tenant,
}

impl Scan {
    /// Returns the error for a scan that reaches a shard that does not own all of `part`.
    pub fn not_owned(&self) -> Failure {
        if self.names_part { Failure::range_moved(self.part) } else { Failure::not_owner() }
    }

    pub fn range(&self) -> KeyRange {
        KeyRange { start: self.start.clone(), end: self.end.clone() }
    }
}

impl ShardRequest {
    /// Attributes the request to a tenant.
    #[inline]
    pub fn set_tenant(&mut self, tenant: Tenant) {
        self.tenant = tenant;
        if let ShardOperation::Scan(scan) = &mut self.operation {
            scan.tenant = tenant;
        }
    }

    /// Changes the consistency of a read. A stale read has no proof.
    pub fn set_consistency(&mut self, wanted: v1::Consistency) {
        self.proves &= wanted != v1::Consistency::Any;
        self.consistency = wanted;
    }

    /// Who binds the request's idempotency key, if it has one.
    #[inline]
    pub fn binding(&self) -> v1::IdempotencyClaim {
        self.identity.as_ref().map_or(v1::IdempotencyClaim::Claimed, |identity| identity.binding)
    }

    /// If the request reads or releases a snapshot, returns the node that holds the snapshot's view.
    #[inline]
    pub fn view_holder(&self) -> Option<u32> {
        let ShardOperation::Scan(scan) = &self.operation else { return None };
        (scan.held_by != 0).then_some(scan.held_by)
    }

    /// Whether only nodes, and not clients, may send this request.
    pub fn is_between_nodes(&self) -> bool {
        match &self.operation {
            ShardOperation::MetaChange(request) => request.change.is_between_nodes(),
            ShardOperation::Step(_)
            | ShardOperation::Round(_)
            | ShardOperation::Transfer(_)
            | ShardOperation::UniqueClaims(_)
            | ShardOperation::Queue(_)
            | ShardOperation::QuotaUsage
            | ShardOperation::Binding(_) => true,
            ShardOperation::Index(request) => matches!(**request, IndexRequest::Progress),
            ShardOperation::Transact(_)
            | ShardOperation::Settle(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Snapshot(_)
            | ShardOperation::Write(_)
            | ShardOperation::Get { .. }
            | ShardOperation::Scan(_)
            | ShardOperation::Verify
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::Backup(_)
            | ShardOperation::MetaRead { .. } => false,
        }
    }

    /// Whether the request only releases the view of a snapshot.
    pub fn is_release(&self) -> bool {
        matches!(&self.operation, ShardOperation::Scan(scan) if scan.release)
    }

    /// Whether the request reads keys and changes nothing.
    pub fn is_read(&self) -> bool {
        match &self.operation {
            ShardOperation::Get { .. } | ShardOperation::Scan(_) => true,
            ShardOperation::Write(write) => !write.changes_data(),
            ShardOperation::Verify
            | ShardOperation::Index(_)
            | ShardOperation::UniqueClaims(_)
            | ShardOperation::Queue(_)
            | ShardOperation::QuotaUsage
            | ShardOperation::Transfer(_)
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::MetaChange(_)
            | ShardOperation::Backup(_)
            | ShardOperation::Transact(_)
            | ShardOperation::Settle(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Snapshot(_)
            | ShardOperation::Round(_)
            | ShardOperation::Binding(_)
            | ShardOperation::Step(_) => false,
        }
    }

    /// Whether a lost response leaves the outcome unknown.
    pub fn changes_data(&self) -> bool {
        match &self.operation {
            ShardOperation::Write(write) => write.changes_data(),
            ShardOperation::Get { .. } | ShardOperation::Scan(_) | ShardOperation::Verify => false,
            // These requests are safe to repeat, so a lost response needs no special handling.
            ShardOperation::Order(_)
            | ShardOperation::Index(_)
            | ShardOperation::Backup(_)
            | ShardOperation::UniqueClaims(_)
            | ShardOperation::Queue(_)
            | ShardOperation::QuotaUsage
            | ShardOperation::Transfer(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::Settle(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Snapshot(_)
            | ShardOperation::Binding(_)
            | ShardOperation::Step(_) => false,
            ShardOperation::MetaChange(_) => true,
            ShardOperation::Round(round) => matches!(**round, Round::Grant(..)),
            ShardOperation::Transact(transaction) => transaction.changes_data(),
        }
    }
}

impl Write {
    /// Whether the request writes any key. False for a batch that has only gets.
    pub fn changes_data(&self) -> bool {
        self.operations.iter().any(|operation| !matches!(operation.action, Action::Get))
    }
}
