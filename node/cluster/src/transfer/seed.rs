//! Sends the seed of a split's new shard, on the source's leader: the range's part of one checkpoint.
//!
//! The new shard's first replica writes it as runs, and the others copy those files, so no key passes through a Raft
//! log. An attempt does not outlast its leader. A seed is only an optimization: imports can always take its place.

use bytes::Bytes;
use krita_engine::{SnapshotSource, Space};
use krita_node_failure::Failure;
use krita_node_machine::Machine;
use krita_node_machine::command::transfer::TransferId;
use krita_node_machine::ownership::Stage;
use krita_node_request::metrics::table::Id;
use krita_node_shard::replication::snapshot_sender::item_to_wire;
use krita_proto::v1;
use krita_raft::Index;

use crate::transfer::cursor::{Cursor, Section};
use crate::transfer::leader::Leader;

/// The most bytes of keys and values in a chunk, unless it has only one item.
const CHUNK_BYTES_MAX: usize = 128 << 10;

/// One attempt to send a seed.
pub(super) struct Seed {
    source: SnapshotSource,
    checkpoint: Machine,
    attempt: u64,
    chunks: u64,
    /// Where the imports continue, and how much has been read.
    cursor: Cursor,
}

impl Seed {
    /// Checkpoints the source, and opens the offered range.
    pub(super) async fn open(leader: &Leader, id: TransferId) -> Result<Self, Failure> {
        let (store, shard) =
            leader.inspect(|replica, _| (replica.store().clone(), replica.engine_shard()))?;
        leader.transfers.checkpointer.checkpoint_now(&store, shard).await.map_err(unreadable)?;
        let mut source = store.snapshot_source(shard).await.map_err(unreadable)?;
        let checkpoint = Machine::decode(&source.meta().machine).map_err(unreadable)?;
        // The journal starts at the offer, and is not trimmed before the first import. So it has every later change.
        let ownership = checkpoint.ownership();
        let (true, Stage::Offered(outgoing)) = (ownership.last_transfer() == id, ownership.stage()) else {
            return Err(unreadable("the checkpoint does not offer the range"));
        };
        source.select(|space| checkpoint.seed_selection(outgoing.range, space));
        let start = Cursor::start(leader.term(), Index(source.meta().applied.0));
        let cursor = Cursor { part: Section::History(Bytes::new()), ..start };
        Ok(Self { source, checkpoint, attempt: leader.transfers.runtime.random_u64(), chunks: 0, cursor })
    }

    pub(super) fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// Reads the next chunk. Only the last has a state machine.
    pub(super) async fn next(&mut self, leader: &Leader) -> Result<v1::SeedChunk, Failure> {
        let items = self.source.next(CHUNK_BYTES_MAX).await.map_err(unreadable)?;
        let keys = || items.iter().filter(|item| item.space == Space::DATA);
        let (count, bytes) =
            (keys().count() as u64, keys().map(|it| (it.key.len() + it.value.len()) as u64).sum());
        leader.transfers.metrics.add(Id::TransferKeys, count);
        leader.transfers.metrics.add(Id::TransferBytes, bytes);
        self.cursor.keys += count;
        self.cursor.bytes += bytes;
        let mut chunk = v1::SeedChunk {
            transfer: self.checkpoint.ownership().last_transfer().0,
            attempt: self.attempt,
            sequence: self.chunks,
            items: items.into_iter().map(item_to_wire).collect(),
            ..Default::default()
        };
        self.chunks += 1;
        if chunk.items.is_empty() {
            chunk.cursor = self.cursor.encode();
            chunk.machine = leader.inspect(|replica, machine| {
                let lease_clock =
                    replica.source().leases.borrow().clock_at(leader.now(), machine.log_time_ms());
                machine.seed(&self.checkpoint, lease_clock).encode()
            })?;
        }
        Ok(chunk)
    }
}

fn unreadable(cause: impl std::fmt::Display) -> Failure {
    Failure::unavailable(format!("cannot read the seed of a new shard: {cause}"))
}
