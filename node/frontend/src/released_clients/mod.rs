//! Serves the native clients of earlier releases, which do not know how this cluster places keys. Each core has one
//! [`Translator`].
//!
//! A client below level 3 hashes whole keys, so it computes a wrong position for a key with a hash tag. A client of
//! level 1 also assumes that one shard owns each slice. Most of their requests are still valid, because a node routes
//! by its own map. The translator executes the others as several requests, as the REST front end would.
//!
//! Writes go through [`divided_writes`], and scans and snapshots through [`reads`].
//!
//! A translated read for update is a plain read, whose versions the commit still validates. The command line programs
//! of level 2 get a snapshot as one part, because their backups reject keys that they expect in another.

mod reads;
#[cfg(test)]
mod tests;

use std::rc::Rc;

use bytes::Bytes;
use krita_node_api::access::Caller;
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;
use krita_proto::batch::ANY_SLICE;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::placement::{KeyPlacement, hash_tag};
use krita_proto::ring::{CLIENT_LEVEL_HASH_RANGES, CLIENT_LEVEL_HASH_TAGS, HashRange};
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use krita_runtime::TaskClass;
use prost::Message as _;

use crate::batching::{get_together, is_get};
use crate::divided_writes::{self, RegistrationLimits, settling};
use crate::executor::Scope;
use crate::gateway::Gateway;

/// The start of the name that the released `kritactl` and `kritaclient` send in their hello.
const COMMAND_LINE_NAME: &str = "kritaclient-commands";

/// What a released client assumes about the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReleasedClient {
    /// Level 1: it hashes whole keys, and addresses slices.
    Slices,
    /// Level 2: it hashes whole keys, and addresses hash ranges.
    HashRanges,
    /// A command line program of level 2. Its backups also reject a key that is not in the part of a snapshot where
    /// they expect it, so it sees each snapshot as a single part.
    CommandLine,
}

/// A request that the cluster cannot execute as it is.
pub(super) enum Translated {
    Put(v1::Put),
    Delete(v1::Delete),
    Writes(v1::Batch),
    Gets(v1::Batch),
    Settle(v1::Settle),
    Scan(v1::Scan),
    Snapshot(v1::Moment),
    Query(Box<v1::Query>),
}

/// Executes [`Translated`] requests.
pub(super) struct Translator {
    gateway: Rc<Gateway>,
    limits: RegistrationLimits,
}

impl ReleasedClient {
    /// Returns `None` for a current client.
    pub(super) fn of(hello: &v1::Hello) -> Option<Self> {
        match hello.client_level {
            CLIENT_LEVEL_HASH_TAGS.. => None,
            CLIENT_LEVEL_HASH_RANGES if hello.client.starts_with(COMMAND_LINE_NAME) => {
                Some(Self::CommandLine)
            }
            CLIENT_LEVEL_HASH_RANGES => Some(Self::HashRanges),
            _ => Some(Self::Slices),
        }
    }

    /// Returns the request if it needs the translator. A malformed request is left to its usual decoder.
    #[cold]
    pub(super) fn intercept(self, ring: &ShardRing, kind: FrameKind, body: &Bytes) -> Option<Translated> {
        let has_tags = ring.placement() == KeyPlacement::HashTag;
        let misses_shards = self == Self::Slices && ring.divides_a_slice();
        if !has_tags && !misses_shards {
            return None;
        }
        let is_misrouted = |key: &[u8]| misses_shards || is_tagged(ring, key);
        let sees_one_part = has_tags && self == Self::CommandLine;
        let body = body.clone();
        match kind {
            FrameKind::Put => {
                v1::Put::decode(body).ok().filter(|put| is_misrouted(&put.key)).map(Translated::Put)
            }
            FrameKind::Delete => v1::Delete::decode(body)
                .ok()
                .filter(|delete| is_misrouted(&delete.key))
                .map(Translated::Delete),
            FrameKind::Batch => {
                // No released client sends parts, and the translator would lose their request ids.
                let batch = v1::Batch::decode(body).ok().filter(|batch| batch.parts.is_empty())?;
                let mut keys = batch.operations.iter().filter_map(v1::Operation::key);
                let is_needed = misses_shards || keys.any(|key| is_tagged(ring, key));
                let only_reads = batch.lock.is_some() || batch.operations.iter().all(is_get);
                is_needed
                    .then(|| if only_reads { Translated::Gets(batch) } else { Translated::Writes(batch) })
            }
            FrameKind::Settle => v1::Settle::decode(body).ok().map(Translated::Settle),
            FrameKind::Scan => {
                let scan = v1::Scan::decode(body).ok()?;
                let is_divided = || part_of(ring, &scan).is_some_and(|part| ring.owner_of(part).is_none());
                let is_needed = (misses_shards && is_divided())
                    || (scan.of_moment && (sees_one_part || reads::tagged_key(ring, &scan).is_some()));
                is_needed.then_some(Translated::Scan(scan))
            }
            FrameKind::Moment if sees_one_part => v1::Moment::decode(body).ok().map(Translated::Snapshot),
            FrameKind::Query if sees_one_part => {
                let query = v1::Query::decode(body).ok().filter(|query| query.snapshot.is_some())?;
                Some(Translated::Query(Box::new(query)))
            }
            _ => None,
        }
    }
}

impl Translated {
    pub(super) fn changes_data(&self) -> bool {
        matches!(self, Self::Put(_) | Self::Delete(_) | Self::Writes(_))
    }
}

impl Translator {
    pub(super) fn new(gateway: Rc<Gateway>) -> Rc<Self> {
        Rc::new(Self { gateway, limits: RegistrationLimits::default() })
    }

    /// Executes a request in a task of its own, with the caller's permissions.
    pub(super) fn spawn(self: &Rc<Self>, request: Translated, caller: Caller, responder: Responder) {
        let translator = self.clone();
        let task = async move { translator.execute(request, &caller, responder).await };
        self.gateway.runtime().spawn(TaskClass::Foreground, "translate", task);
    }

    /// Executes a batch that has a write. It stays atomic if the shard where the client expects it has all its keys.
    async fn write(&self, caller: &Caller, mut batch: v1::Batch) -> Result<v1::BatchReply, Failure> {
        let gateway = &*self.gateway;
        let log_time_ms = gateway.management().log_time_ms();
        batch.request_id = batch.request_id.map(|id| self.limits.restore(id, log_time_ms));
        if is_on_expected_shard(&*gateway.ring()?, &batch.operations) {
            let whole = v1::Batch { shard: ANY_SLICE, ..batch.clone() };
            match gateway.execute_part(caller, &whole, None, Scope::Part).await {
                // The shard has split, or an earlier attempt has left a marker.
                Err(failure) if failure.code == ErrorCode::RangeMoved => {}
                Err(failure) => return Err(Failure { hint: None, ..failure }),
                Ok(reply) => return Ok(v1::BatchReply { served_by: None, ..reply }),
            }
        }
        divided_writes::apply(gateway, caller, batch, KeyPlacement::WholeKey).await
    }

    async fn execute(&self, request: Translated, caller: &Caller, responder: Responder) {
        let gateway = &*self.gateway;
        let write_one = async |operation, request_id, timeout_ms| {
            let operations = vec![v1::Operation { operation: Some(operation) }];
            let batch = v1::Batch { operations, request_id, timeout_ms, ..Default::default() };
            let result = self.write(caller, batch).await?.results.pop().unwrap_or_default();
            Ok(v1::WriteReply { version: result.version, existed: result.existed, ..Default::default() })
        };
        match request {
            Translated::Put(v1::Put { key, value, condition, request_id, timeout_ms, .. }) => {
                let put = Kind::Put(v1::OperationPut { key, value, condition });
                responder.result(write_one(put, request_id, timeout_ms).await);
            }
            Translated::Delete(v1::Delete { key, condition, request_id, timeout_ms, .. }) => {
                let delete = Kind::Delete(v1::OperationDelete { key, condition });
                responder.result(write_one(delete, request_id, timeout_ms).await);
            }
            Translated::Writes(batch) => responder.result(self.write(caller, batch).await),
            Translated::Gets(batch) => responder.result(get_together(gateway, caller, batch).await),
            Translated::Settle(settle) => responder.result(settling::settle(gateway, caller, &settle).await),
            Translated::Scan(scan) => responder.result(reads::scan(gateway, caller, scan).await),
            Translated::Snapshot(request) => {
                responder.result(reads::snapshot(gateway, caller, request).await)
            }
            Translated::Query(query) => responder.result(reads::query(gateway, caller, *query).await),
        }
    }
}

/// Whether a released client computes a wrong position for this key.
fn is_tagged(ring: &ShardRing, key: &[u8]) -> bool {
    ring.placement() == KeyPlacement::HashTag && hash_tag(key).is_some()
}

/// Whether the client computes the right anchor for a batch, and the anchor's shard owns all keys.
fn is_on_expected_shard(ring: &ShardRing, operations: &[v1::Operation]) -> bool {
    let anchor = operations.iter().find(|operation| !is_get(operation)).and_then(v1::Operation::key);
    anchor.is_some_and(|anchor| {
        let expected = ring.shard_of(anchor);
        let mut keys = operations.iter().filter_map(v1::Operation::key);
        !is_tagged(ring, anchor) && keys.all(|key| ring.shard_of(key) == expected)
    })
}

/// The part of the ring that a scan names; `None` if it is invalid.
fn part_of(ring: &ShardRing, scan: &v1::Scan) -> Option<HashRange> {
    match &scan.hash_range {
        Some(range) => HashRange::from_wire(range),
        None => SliceNumber(scan.shard).checked_range(ring.slice_count()),
    }
}
