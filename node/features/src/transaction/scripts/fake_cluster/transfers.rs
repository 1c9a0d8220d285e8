//! Moves one slice between the fake shards. The transfer's steps bypass the shards' logs, and the source does not purge
//! the moved keys.

use std::sync::Arc;

use krita_node_machine::Outcome;
use krita_node_machine::command::WriteCommand;
use krita_node_machine::command::transfer::{Import, Outgoing, TransferAction, TransferId, TransferStep};
use krita_node_machine::sessions::SessionCursor;
use krita_proto::ring::HashRange;
use krita_proto::sharding::{ShardNumber, ShardRing, SliceNumber};
use krita_runtime::Instant;

use super::{FakeCluster, SHARD_COUNT, START_MS, ShardState};

#[derive(Clone, Copy)]
pub(super) struct Transfer {
    range: HashRange,
    source: u32,
    target: u32,
}

impl FakeCluster {
    /// Starts the script's only transfer, which moves everything that the source owns.
    pub(in crate::transaction::scripts) fn seal(&self, source: u32, target: u32) {
        let range = HashRange::of_slice(source, SHARD_COUNT);
        self.transfer.set(Some(Transfer { range, source, target }));
        self.apply_transfer_step(target, TransferAction::Accept(range));
        self.apply_transfer_step(
            source,
            TransferAction::Offer(Outgoing { range, target: ShardNumber(target) }),
        );
        self.apply_transfer_step(source, TransferAction::Seal);
    }

    pub(in crate::transaction::scripts) fn take_over(&self) {
        let Transfer { range, source, target } = self.transfer.get().expect("a range is sealed");
        let (sessions, take_over) = {
            let ShardState { machine, store, .. } = &*self.shard(source).state.borrow();
            self.shard(target).state.borrow_mut().store.0.extend(store.0.clone());
            let slices = SliceNumber::touched_by(range, SHARD_COUNT);
            let (sessions, _) =
                machine.sessions().export(slices, SessionCursor::START, machine.log_time_ms());
            (sessions, machine.take_over(1).expect("the source has sealed"))
        };
        let import = Import { sessions: Some(sessions), ..Import::default() };
        self.apply_transfer_step(target, TransferAction::Import(import));
        self.apply_transfer_step(target, take_over);
        self.apply_transfer_step(source, TransferAction::Release);
    }

    pub(in crate::transaction::scripts) fn publish(&self) {
        let Transfer { range, source, target } = self.transfer.get().expect("a range has moved");
        let before = ShardRing::plain(SHARD_COUNT);
        let starts =
            before.shards().filter(|(shard, _)| *shard != ShardNumber(source)).map(|(shard, owned)| {
                match shard == ShardNumber(target) {
                    true => (owned.first().min(range.first()), shard),
                    false => (owned.first(), shard),
                }
            });
        self.ring
            .replace(Arc::new(ShardRing::new(SHARD_COUNT, starts.collect()).expect("they are neighbours")));
    }

    fn apply_transfer_step(&self, shard: u32, action: TransferAction) {
        let step =
            TransferStep { id: TransferId(1), shard: ShardNumber(shard), slice_count: SHARD_COUNT, action };
        let log_time_ms = START_MS + self.runtime.now().since(Instant::default()).as_millis() as u64;
        let command = WriteCommand::of_transfer(log_time_ms, step, Vec::new()).unwrap();
        let ShardState { machine, store, .. } = &mut *self.shard(shard).state.borrow_mut();
        assert_eq!(machine.apply(machine.applied_index() + 1, &command, store).outcome, Outcome::Finished);
    }
}
