//! Serves the requests that read a shard's indexes on its leader: `IndexProgress` and `VerifyIndex`.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use krita_node_failure::Failure;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::command::unique::Duplicate;
use krita_node_machine::indexes::{IndexId, Phase, ShardIndex};
use krita_node_machine::ownership::Ownership;
use krita_node_machine::unique::Verification;
use krita_node_request::responder::Responder;
use krita_node_request::validated::index::IndexRequest;
use krita_node_shard::replica::Replica;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Instant;

use crate::indexing::Indexer;
use crate::indexing::view::IndexedView;

/// One `VerifyIndex` ends after this many keys or this much time, and at the latest after half of its timeout.
const VERIFY_KEYS_MAX: u64 = 50_000;
const VERIFY_TIME_MAX: Duration = Duration::from_millis(500);

const MISSING_KEYS_MAX: usize = 10;
const LOOKUPS_AT_ONCE: usize = 16;

impl Indexer {
    /// Responds to a request for a shard that this core leads.
    pub async fn serve(
        self: Rc<Self>,
        shard: ShardNumber,
        request: IndexRequest,
        deadline: Instant,
        responder: Responder,
    ) {
        match request {
            IndexRequest::Progress => responder.result(self.progress(shard, deadline).await),
            IndexRequest::Verify { name, start } => {
                responder.result(self.verify(shard, &name, start, deadline).await);
            }
        }
    }

    pub(super) async fn progress(
        &self,
        shard: ShardNumber,
        deadline: Instant,
    ) -> Result<v1::IndexProgressReply, Failure> {
        self.read_confirmed(shard, deadline, |replica| {
            let live = replica.machine().data().into_iter().flat_map(|machine| machine.indexes().live());
            v1::IndexProgressReply { indexes: live.map(|index| progress_of(replica, index)).collect() }
        })
        .await
    }

    /// Checks that one batch of keys has all its index entries. Stale entries are not errors.
    pub(super) async fn verify(
        &self,
        shard: ShardNumber,
        name: &str,
        start: Bytes,
        deadline: Instant,
    ) -> Result<v1::VerifyIndexReply, Failure> {
        let began = self.runtime.now();
        let until = began + VERIFY_TIME_MAX.min(deadline.since(began) / 2);
        let id =
            self.meta.state().as_ref().and_then(|state| Some(state.indexes().named(name)?.definition.id));
        let id = id.ok_or_else(|| {
            Failure::not_ready("this node knows no index with this name: retry if it is new")
        })?;
        let pin = |replica: &Replica| {
            // The name may now belong to a newer index, which "building" would let the caller skip.
            if has_dropped(replica, id) {
                return Err(Failure::not_ready("this node's definition of the index is outdated: retry"));
            }
            IndexedView::pin(replica, &self.reading)
        };
        let view = self.read_confirmed(shard, deadline, pin).await??;
        let Some((view, index)) = view.only(id).filter(|(_, index)| !index.is_building()) else {
            return Ok(v1::VerifyIndexReply { building: true, ..Default::default() });
        };
        let mut reply = v1::VerifyIndexReply { next: start, ..Default::default() };
        loop {
            let rest = KeyRange { start: std::mem::take(&mut reply.next), end: Bytes::new() };
            let Some(range) = index.definition.keys().intersection(&rest) else { return Ok(reply) };
            verify_page(&view, &range, &mut reply).await?;
            if reply.next.is_empty() || reply.keys >= VERIFY_KEYS_MAX || self.runtime.now() >= until {
                return Ok(reply);
            }
        }
    }

    /// Reads the replica once it has applied everything that was acknowledged before this call.
    async fn read_confirmed<T>(
        &self,
        shard: ShardNumber,
        deadline: Instant,
        read: impl FnOnce(&Replica) -> T,
    ) -> Result<T, Failure> {
        let (now, closed) = (self.runtime.now(), || Failure::unavailable("the shard was closed"));
        let confirmed =
            self.replicas.with_replica(shard, |replica| replica.reads().confirm_leadership(now, deadline));
        let as_of = confirmed.ok_or_else(closed)?.await.map_err(|_| closed())??;
        let read = |replica: &Replica| as_of.check(replica.source()).map(|()| read(replica));
        self.replicas.inspect(shard, read).ok_or_else(closed)?
    }
}

/// A shard adds indexes in the order of their ids, and skips only those that have been dropped.
fn has_dropped(replica: &Replica, id: IndexId) -> bool {
    let indexes = replica.machine().data().map(|machine| machine.indexes());
    indexes.is_some_and(|indexes| id <= indexes.last_id() && indexes.get(id).is_none())
}

async fn verify_page(
    view: &IndexedView,
    range: &KeyRange,
    reply: &mut v1::VerifyIndexReply,
) -> Result<(), Failure> {
    let page = view.page_of_keys(range).await?;
    let entries: Vec<&Bytes> = page.items.iter().flatten().collect();
    let mut last_missing = None;
    for chunk in entries.chunks(LOOKUPS_AT_ONCE) {
        let lookups = chunk.iter().copied().map(async |entry| (entry, view.contains(entry).await));
        for (entry, is_present) in stream::iter(lookups).buffered(LOOKUPS_AT_ONCE).collect::<Vec<_>>().await {
            // A key counts once, however many entries it lacks.
            let key = view.indexes().key_of(entry);
            if !is_present? && key != last_missing {
                last_missing = key;
                reply.missing += 1;
                reply.missing_keys.extend(key.map(|key| entry.slice_ref(key)));
                reply.missing_keys.truncate(MISSING_KEYS_MAX);
            }
        }
        view.source().runtime.pause().await;
    }
    reply.keys += page.items.len() as u64;
    reply.next = page.next.unwrap_or_default();
    Ok(())
}

/// Estimates a build's progress by comparing the indexed keys with the remaining ones. The estimate thus ends at 100 %
/// whatever the size of the prefix and the distribution of its keys.
fn progress_of(replica: &Replica, index: &ShardIndex) -> v1::ShardIndex {
    let ShardIndex { definition, keys_built, phase, .. } = index;
    let (ready, per_mille) = match phase {
        Phase::Ready { .. } => (true, 1_000),
        Phase::Building { next } => {
            let end = definition.keys().end;
            let end = (!end.is_empty()).then_some(&end[..]);
            let left = replica.store().keys_estimate_within(replica.engine_shard(), next, end);
            (false, u128::from(*keys_built) * 1_000 / (u128::from(*keys_built) + u128::from(left.max(1))))
        }
    };
    // A unique index is ready only once the keys are also verified, which is the second half of its build.
    let unique = replica.machine().data().and_then(|machine| machine.unique().get(definition.id));
    let ownership = replica.machine().data().map(|machine| machine.ownership());
    let has_range = |ownership: &Ownership| ownership.is_plain() || ownership.range().is_some();
    let (ready, per_mille, duplicates) = match unique.map(|unique| &unique.verification) {
        _ if !definition.is_unique() => (ready, per_mille, &[][..]),
        Some(Verification::Passed) => (ready && ownership.is_some_and(has_range), per_mille, &[][..]),
        Some(Verification::Failed(duplicates)) => (false, per_mille / 2, &duplicates[..]),
        Some(Verification::Running { .. }) | None => (false, per_mille / 2, &[][..]),
    };
    let to_wire = |it: &Duplicate| v1::IndexDuplicate { key: it.key.clone(), other_key: it.other.clone() };
    v1::ShardIndex {
        id: definition.id.0,
        ready,
        duplicates: duplicates.iter().map(to_wire).collect(),
        verified_range: ownership
            .and_then(Ownership::range)
            .filter(|_| definition.is_unique())
            .map(|it| it.to_wire()),
        keys_built: *keys_built,
        progress_per_mille: per_mille as u32,
    }
}
