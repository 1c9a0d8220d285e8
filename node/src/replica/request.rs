//! Requests to one shard: decoded and checked once, where they enter the node. The rest of the node relies on that.

mod decode;
mod route;

use std::time::Duration;

use bytes::Bytes;
use krita_proto::frame::FrameKind;
use krita_proto::ring::HashRange;
use krita_proto::routing::{ring_position, value_checksum};
use krita_proto::v1;

pub(super) use self::decode::{Checked, Decoded, batch_operation, check_distinct};
pub(crate) use self::decode::{check_key, check_range, consistency, malformed};
pub(super) use self::route::Route;
use crate::base::failure::Failure;
use crate::base::tenant::Tenant;
use crate::machine::command::receipt::Receipt;
use crate::machine::command::step::KeyRange;
use crate::machine::command::{self, digest};
use crate::meta::change::MetaChange;
use crate::meta::order::Order;
use crate::meta::recovery::Recovery;
pub(crate) use crate::replica::condition::Condition;
use crate::replica::indexing::IndexRequest;
use crate::replica::lock_request::LockRequest;
use crate::replica::long_poll::Round;
use crate::replica::transaction::{StepRequest, Transaction};
use crate::replica::transfer::TransferRequest;

/// A checked request for one shard, with the frame it came in (for forwarding). Cheap to send to another core.
#[derive(Clone, Debug)]
pub(crate) struct ShardRequest {
    /// The number of the shard that should serve it, by the map of the core that decoded it.
    pub(crate) shard: u32,
    /// The slice that the reply names; 0 = the request names its shard by number.
    pub(crate) slice: u32,
    /// It is a batch whose keys belong to several shards, and `shard` owns its anchor.
    pub(crate) spans_shards: bool,
    pub(crate) operation: ShardOperation,
    pub(crate) kind: FrameKind,
    pub(crate) body: Bytes,
    /// Another node forwarded it; it is not forwarded again.
    pub(crate) forwarded: bool,
    pub(crate) timeout: Duration,
    /// How fresh the answer of a read must be.
    pub(crate) consistency: v1::Consistency,
    /// The answer tells where its time went.
    pub(crate) is_traced: bool,
    /// The token whose share it uses.
    pub(crate) tenant: Tenant,
}

/// What is asked of the shard.
#[derive(Clone, Debug)]
pub(crate) enum ShardOperation {
    Write(Write),
    Get {
        key: Bytes,
    },
    /// Boxed, since every request is as large as the largest.
    Scan(Box<Scan>),
    /// Compare the replicas.
    Verify,
    /// Report or verify the secondary indexes.
    Index(Box<IndexRequest>),
    /// Execute a step of a split or a merge.
    Transfer(Box<TransferRequest>),
    /// Change the group, or tell who is in it.
    Order(Order),
    /// Go on with one replica.
    Recover(Box<Recovery>),
    /// Read the cluster's own state.
    MetaRead {
        read: Box<v1::ClusterRead>,
    },
    /// Change the cluster's own state.
    MetaChange(Box<MetaChange>),
    /// Change keys of several shards, and decide whether.
    Transact(Box<Transaction>),
    /// Read keys for update, or release their locks.
    Lock(Box<LockRequest>),
    /// Take a step of such a transaction.
    Step(Box<StepRequest>),
    /// Make the outcome of a write final.
    Settle(Settle),
    /// Hold all shards as of one moment, for scans of these keys.
    Moment(KeyRange),
    /// Execute a round of a `Wait` or an `Acquire`.
    Round(Box<Round>),
    /// Bind an idempotency key to its request.
    Claim(Box<Receipt>),
}

/// Changes to keys of one shard, all or none.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) operations: Vec<KeyOperation>,
    pub(crate) request_id: v1::RequestId,
    /// A Batch is answered by a BatchReply, Put and Delete by a WriteReply.
    pub(crate) is_batch: bool,
    /// Of a batch of gets: the number of the atomic read that has locked its keys; 0 = none.
    pub(crate) transaction: u64,
    /// Of a write with an idempotency key.
    pub(crate) receipt: Option<Box<Receipt>>,
}

/// A write with such a value takes a while on slow lines and disks.
const LARGE_BYTES: usize = 1 << 20;

impl Write {
    pub(crate) fn is_large(&self) -> bool {
        self.operations
            .iter()
            .any(|operation| operation.action.value().is_some_and(|value| value.len() >= LARGE_BYTES))
    }

    /// The position whose owner has the session: that of the first written key, because a command has no gets.
    pub(crate) fn anchor(&self) -> u64 {
        let first_write = self.operations.iter().find(|operation| !matches!(operation.action, Action::Get));
        ring_position(
            &first_write.or(self.operations.first()).expect("a validated write has an operation").key,
        )
    }

    pub(crate) fn request(&self) -> ClientRequest {
        let request = ClientRequest::new(&self.request_id, self.operations.iter());
        match self.receipt.as_deref() {
            Some(receipt) => {
                ClientRequest { receipt: Some(*receipt), ..request }.within(HashRange::at(self.anchor()))
            }
            None => request,
        }
    }
}

/// An operation as the client sent it: the value has no checksum yet, and the condition may be on the value.
pub(crate) type KeyOperation = command::Operation<Bytes, Option<Condition>>;

/// What a [`KeyOperation`] does.
pub(crate) type Action = command::Action<Bytes>;

/// A request as its client names it, and what it asks for.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct ClientRequest {
    pub(crate) id: command::RequestId,
    /// 0 = not told.
    pub(crate) digest: u32,
    /// For a step: the hash range that the shard must own. Its first position selects the session's slice.
    pub(crate) scope: Option<HashRange>,
    /// It is recorded at the first position of `scope`, which must be set.
    pub(crate) receipt: Option<Receipt>,
}

impl ClientRequest {
    pub(crate) fn new<'a>(id: &v1::RequestId, operations: impl Iterator<Item = &'a KeyOperation>) -> Self {
        let digest = match id.session {
            0 => 0,
            _ => digest::of_operations(operations, |key, value| value_checksum(key, value)),
        };
        Self { id: request_id(id), digest, scope: None, receipt: None }
    }

    /// Whether a session or an idempotency record stores the outcome.
    pub(crate) fn is_recorded(&self) -> bool {
        self.id.session != 0 || self.receipt.is_some()
    }

    pub(crate) fn within(self, scope: HashRange) -> Self {
        Self { scope: Some(scope), ..self }
    }

    /// The same scope, for a step that no session records.
    pub(crate) fn without_session(self) -> Self {
        Self { scope: self.scope, ..Self::default() }
    }
}

pub(crate) fn request_id(id: &v1::RequestId) -> command::RequestId {
    command::RequestId {
        session: id.session,
        sequence: id.sequence,
        lowest_unacknowledged: id.lowest_unacknowledged,
        register_until_ms: id.register_until_ms,
    }
}

/// A write whose outcome is to be final.
#[derive(Clone, Debug)]
pub(crate) struct Settle {
    pub(crate) request_id: v1::RequestId,
    /// One of its keys, if that was told.
    pub(crate) key: Bytes,
    /// The anchor of the write.
    pub(crate) position: u64,
    /// How long ago it was first sent, if that was told.
    pub(crate) age: Option<Duration>,
}

/// Stands for the applied index of earlier pages where another request has read them, maybe of another leader.
/// Requires [`Feature::ResumedScans`](krita_proto::feature::Feature::ResumedScans).
pub(crate) const RESUMED: u64 = u64::MAX;

/// One page of keys in order.
#[derive(Clone, Default, Debug)]
pub(crate) struct Scan {
    /// Only keys at these positions are read. The shard, or the pinned view, must own all of them.
    pub(crate) part: HashRange,
    /// The request named `part` as a hash range, so its sender can divide it.
    pub(crate) names_part: bool,
    pub(crate) start: Bytes,
    /// Exclusive; empty = to the last key.
    pub(crate) end: Bytes,
    pub(crate) items_max: usize,
    pub(crate) keys_only: bool,
    /// Names the scan that the page is part of; 0 = none.
    pub(crate) scan_id: u64,
    /// The applied index that the scan's earlier pages were read at; 0 = there were none, or see [`RESUMED`].
    pub(crate) applied_index: u64,
    /// The view is kept after the last page, too.
    pub(crate) keep: bool,
    /// Reads nothing: the scan has ended, and its view is dropped.
    pub(crate) release: bool,
    /// The view was taken for a moment of all shards: no other will do.
    pub(crate) of_moment: bool,
    /// Values that are not newer are left out; 0 = none is.
    pub(crate) values_since: u64,
    /// The node that has the view of a moment; 0 = not told.
    pub(crate) held_by: u32,
    /// How many cores of that node do not have the view.
    pub(crate) cores_searched: u16,
    /// As [`ShardRequest::tenant`].
    pub(crate) tenant: Tenant,
}

impl Scan {
    /// The failure on a shard that does not own all of `part`.
    pub(crate) fn not_owned(&self) -> Failure {
        if self.names_part { Failure::range_moved(self.part) } else { Failure::not_owner() }
    }

    pub(crate) fn range(&self) -> KeyRange {
        KeyRange { start: self.start.clone(), end: self.end.clone() }
    }
}

impl ShardRequest {
    /// Takes the route of the same request, decoded again with a newer map.
    pub(crate) fn reroute(&mut self, decoded: &Self) {
        (self.shard, self.slice, self.spans_shards) = (decoded.shard, decoded.slice, decoded.spans_shards);
    }

    /// The node that has the view, if this reads or releases a snapshot.
    #[inline]
    pub(crate) fn view_holder(&self) -> Option<u32> {
        let ShardOperation::Scan(scan) = &self.operation else { return None };
        (scan.held_by != 0).then_some(scan.held_by)
    }

    /// Whether only nodes may ask for it, of themselves.
    pub(crate) fn is_between_nodes(&self) -> bool {
        match &self.operation {
            ShardOperation::MetaChange(change) => change.is_between_nodes(),
            ShardOperation::Step(_)
            | ShardOperation::Round(_)
            | ShardOperation::Transfer(_)
            | ShardOperation::Claim(_) => true,
            ShardOperation::Index(request) => matches!(**request, IndexRequest::Progress),
            ShardOperation::Transact(_)
            | ShardOperation::Settle(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Moment(_)
            | ShardOperation::Write(_)
            | ShardOperation::Get { .. }
            | ShardOperation::Scan(_)
            | ShardOperation::Verify
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. } => false,
        }
    }

    /// Whether it only says that a scan has ended.
    pub(crate) fn is_release(&self) -> bool {
        matches!(&self.operation, ShardOperation::Scan(scan) if scan.release)
    }

    /// Whether it reads keys and changes nothing.
    pub(crate) fn is_read(&self) -> bool {
        match &self.operation {
            ShardOperation::Get { .. } | ShardOperation::Scan(_) => true,
            ShardOperation::Write(write) => !write.changes_data(),
            ShardOperation::Verify
            | ShardOperation::Index(_)
            | ShardOperation::Transfer(_)
            | ShardOperation::Order(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::MetaChange(_)
            | ShardOperation::Transact(_)
            | ShardOperation::Settle(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Moment(_)
            | ShardOperation::Round(_)
            | ShardOperation::Claim(_)
            | ShardOperation::Step(_) => false,
        }
    }

    /// Whether a lost answer leaves the outcome open.
    pub(crate) fn changes_data(&self) -> bool {
        match &self.operation {
            ShardOperation::Write(write) => write.changes_data(),
            ShardOperation::Get { .. } | ShardOperation::Scan(_) | ShardOperation::Verify => false,
            // Whoever repeats one does no harm.
            ShardOperation::Order(_)
            | ShardOperation::Index(_)
            | ShardOperation::Transfer(_)
            | ShardOperation::Recover(_)
            | ShardOperation::MetaRead { .. }
            | ShardOperation::Settle(_)
            | ShardOperation::Lock(_)
            | ShardOperation::Moment(_)
            | ShardOperation::Claim(_)
            | ShardOperation::Step(_) => false,
            ShardOperation::MetaChange(_) => true,
            ShardOperation::Round(round) => matches!(**round, Round::Grant(..)),
            ShardOperation::Transact(transaction) => transaction.changes_data(),
        }
    }
}

impl Write {
    /// False for a batch of nothing but gets.
    pub(crate) fn changes_data(&self) -> bool {
        self.operations.iter().any(|operation| !matches!(operation.action, Action::Get))
    }
}
