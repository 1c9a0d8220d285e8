//! Ends each round of a core. It emits the output of all dirty replicas together, as one write per log and one burst of
//! messages per peer, and applies their committed entries.

use std::rc::Rc;

use krita_node_metadata::META_SHARD;
use krita_node_shard::handles::Serving;
use krita_node_shard::handles::log_writer::LogWriter;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::applying::Applied;
use krita_node_shard::replication::group_commit::Durability;
use krita_proto::sharding::ShardNumber;
use krita_runtime::Instant;

use crate::event_loop::Core;

/// The most slices of entries that one replica applies in a round.
const APPLY_SLICES_MAX: usize = 8;

impl Core {
    /// Emits the replicas' output at the end of every round, until the core shuts down.
    pub(crate) async fn emit_rounds(self: Rc<Self>) {
        loop {
            self.replicas.round_requested().await;
            // Steps for this core's own shards join the round's entries, and votes leave with its Raft messages.
            self.transactions.begin_round();
            self.emit();
            self.transactions.end_round();
            if self.replicas.has_dirty() {
                // A busy replica has more to do. Let the other tasks run first.
                self.runtime.pause().await;
            }
        }
    }

    fn emit(&self) {
        let mut dirty = self.replicas.take_dirty();
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        let is_meta = dirty.contains(&META_SHARD);
        let now = self.runtime.now();
        // Use two loops, so that the code of each stays in the CPU's instruction cache.
        for shard in &dirty {
            if let Some(replica) = serving.replicas.get_mut(*shard) {
                replica.clear_dirty();
            }
            if let Some((replica, log)) = emitting(serving, *shard) {
                self.take_readies(now, replica, log);
            }
        }
        for shard in dirty.drain(..) {
            if let Some((replica, log)) = emitting(serving, shard) {
                self.apply_committed(now, replica, log);
                let applied = replica.applied();
                self.replicas.flow().record_entries(shard, replica.raft_mut(), applied);
                self.replication.membership.remove_if_excluded(replica);
            }
        }
        self.replicas.recycle_dirty(dirty);
        self.replicas.advance_flow(serving, now);
        for (position, log) in serving.logs.iter_mut().enumerate() {
            self.replication.group_commit.start_write(log, position);
        }
        drop(guard);
        if is_meta {
            self.replication.metadata.publish(self);
        }
        self.peers.flush();
    }

    /// Hands all of Raft's output to the components that perform it.
    fn take_readies(&self, now: Instant, replica: &mut Replica, log: &mut LogWriter) {
        self.replicas.flow().grant(replica.shard(), replica.raft_mut());
        while let Some(mut ready) = replica.ready(now) {
            let durability = self.replication.group_commit.append(replica, log, &mut ready);
            for load in ready.log_loads {
                self.replication.log_reader.load_to_send(replica, load);
            }
            for needed in ready.snapshots {
                self.replication.snapshot_sender.send(replica, needed.to);
            }
            if durability == Durability::Pending {
                // Raft has had no input since this ready, so it has no more output.
                break;
            }
        }
        self.replicas.flow().record_sent(replica.shard(), replica.raft());
        if replica.lifecycle_mut().suspect.take_mark_changed() {
            self.replication.suspects.save_mark(replica);
        }
    }

    fn apply_committed(&self, now: Instant, replica: &mut Replica, log: &mut LogWriter) {
        for _ in 0..APPLY_SLICES_MAX {
            let applied = replica.apply();
            if replica.blocked().is_retry_due() {
                self.transactions.locks.on_unlock(replica.shard());
            }
            match applied {
                Applied::All if replica.retry_blocked(now) => self.take_readies(now, replica, log),
                Applied::All => return,
                Applied::Held => return self.repair.ranges.start(replica),
                Applied::More => self.take_readies(now, replica, log),
                Applied::Load { from, through } => {
                    return self.replication.log_reader.load_to_apply(replica, from, through);
                }
                Applied::Wait(wanted) => return self.replication.log_reader.fetch_to_apply(replica, wanted),
            }
        }
        // Continue in the next round.
        self.replicas.mark_dirty(replica);
    }
}

/// The replica of a shard and its log, if the replica may emit.
fn emitting(serving: &mut Serving, shard: ShardNumber) -> Option<(&mut Replica, &mut LogWriter)> {
    let replica = serving.replicas.get_mut(shard).filter(|replica| replica.lifecycle().may_emit())?;
    let log = &mut serving.logs[replica.log.position()];
    Some((replica, log))
}
