//! Moves a hash range between the two data shards of a [`TestContext`], step by step, for tests of readers.

use std::time::Duration;

use bytes::Bytes;
use krita_engine::{Direction, PinnedView, ScanRange, ShardId, Slot, value_checksum};
use krita_node_machine::command::Operation;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::transfer::{
    ImportBatch, KeyState, Outgoing, Purge, TransferAction, TransferId, TransferStep,
};
use krita_node_machine::history::Handover;
use krita_node_machine::{Machine, Outcome};
use krita_node_request::validated::ClientRequest;
use krita_node_shard::handles::testing::TestContext;
use krita_node_shard::replica::proposals::Stamp;
use krita_proto::feature::FEATURE_MAX;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::routing::ring_position;
use krita_proto::sharding::{ShardNumber, ShardRing};

use crate::changes::history::export;

/// The upper half of slice 1.
pub(crate) fn second_quarter() -> HashRange {
    HashRange::new(1 << 62, (1 << 63) - 1).expect("it is not empty")
}

/// A transfer in progress. It copies neither sessions nor deletes.
pub(crate) struct ManualTransfer<'a> {
    context: &'a TestContext,
    id: TransferId,
    source: u32,
    target: u32,
    range: HashRange,
    imports: u64,
    /// Whether the take-over has the form of old logs, which lacks the last byte.
    pub(crate) has_old_handover: bool,
}

impl<'a> ManualTransfer<'a> {
    /// Starts to move a range from a shard to the other one.
    pub(crate) async fn begin(context: &'a TestContext, source: u32, range: HashRange) -> Self {
        let target = 3 - source;
        let mut transfer =
            Self { context, id: TransferId(0), source, target, range, imports: 0, has_old_handover: false };
        transfer.id =
            TransferId(transfer.inspect(source, |machine| machine.ownership().last_transfer().0) + 1);
        transfer.step(target, TransferAction::Accept(range), Vec::new()).await;
        transfer
            .step(source, TransferAction::Offer(Outgoing { range, target: ShardNumber(target) }), Vec::new())
            .await;
        transfer
    }

    /// Imports all keys and history records of the range, also those that an earlier call has imported.
    pub(crate) async fn copy(&mut self) {
        let (view, mut batch) = (self.view(self.source), ImportBatch::default());
        for (key, slot) in self.keys(self.source).await {
            let value =
                self.context.store().value(ShardId(self.source), &key, &slot).await.expect("the disk works");
            let (checksum, state) =
                (value_checksum(&key, &value), KeyState { version: slot.version.0, deadline: slot.deadline });
            batch.put(key, value, checksum, state);
        }
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let exported = export::scan(&view, KeyPlacement::WholeKey.keys_in(self.range), &start, 0)
                .await
                .expect("the disk works");
            exported.records.into_iter().for_each(|record| batch.history(record));
            next = exported.next;
        }
        let (import, puts) = batch.finish(self.imports, Bytes::new());
        self.step(self.target, import, puts).await;
        self.imports += 1;
    }

    pub(crate) async fn seal(&self) {
        self.step(self.source, TransferAction::Seal, Vec::new()).await;
    }

    /// Seals the range, and makes the target own it. The source still stores its keys. Returns the new ring.
    pub(crate) async fn switch(&mut self) -> ShardRing {
        self.seal().await;
        self.copy().await;
        let take_over = self.inspect(self.source, |machine| machine.take_over(self.imports));
        let mut take_over = take_over.expect("the range is sealed");
        if self.has_old_handover
            && let TransferAction::TakeOver(take_over) = &mut take_over
        {
            let encoded = take_over.history.encode();
            take_over.history = Handover::decode(&encoded.slice(..encoded.len() - 1)).expect("it is valid");
        }
        self.step(self.target, take_over, Vec::new()).await;
        let start = |shard| {
            Some((self.inspect(shard, |machine| machine.ownership().range())?.first(), ShardNumber(shard)))
        };
        ShardRing::new(2, [1, 2].into_iter().filter_map(start).collect()).expect("the shards cover the ring")
    }

    /// Releases the range, and purges it from the source.
    pub(crate) async fn end(self) {
        self.step(self.source, TransferAction::Release, Vec::new()).await;
        let round = self.inspect(self.source, |machine| machine.ownership().leftovers().map(|it| it.round));
        let keys = self.keys(self.source).await.into_iter().map(|(key, _)| key).collect();
        let purge = Purge { round: round.expect("the range is released"), next: Bytes::new(), keys };
        self.step(self.source, TransferAction::Purge(purge), Vec::new()).await;
    }

    async fn keys(&self, shard: u32) -> Vec<(Bytes, Slot)> {
        let (view, all) =
            (self.view(shard), ScanRange { start: &[], end: None, direction: Direction::Forward });
        let items = view.page(all, 1_000).await.expect("the disk works").items;
        items.into_iter().filter(|(key, _)| self.range.contains(ring_position(key))).collect()
    }

    fn view(&self, shard: u32) -> PinnedView {
        let view = self
            .context
            .replicas
            .inspect(ShardNumber(shard), |replica| replica.store().pinned(replica.engine_shard()));
        view.expect("the replica exists").expect("the disk works")
    }

    fn inspect<T>(&self, shard: u32, read: impl FnOnce(&Machine) -> T) -> T {
        self.context
            .replicas
            .inspect(ShardNumber(shard), |replica| replica.machine().data().map(read))
            .flatten()
            .expect("a data shard")
    }

    async fn step(&self, shard: u32, action: TransferAction, puts: Vec<Operation>) {
        let (now, clock_ms) = (self.context.runtime.now(), self.context.clock.now_ms());
        let stamp = Stamp { now, clock_ms, feature: FEATURE_MAX, primary_epoch: Some(0) };
        let step =
            Step::Transfer(TransferStep { id: self.id, shard: ShardNumber(shard), slice_count: 2, action });
        let outcome = self.context.replicas.with_replica(ShardNumber(shard), |replica| {
            replica.proposer().propose_step(
                stamp,
                ClientRequest::default(),
                puts,
                step,
                now + Duration::from_secs(1),
            )
        });
        let outcome = outcome.expect("the replica exists").await.expect("the replica answers");
        assert_eq!(outcome.expect("the replica leads"), Outcome::Finished);
    }
}
