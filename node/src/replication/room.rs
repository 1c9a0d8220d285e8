//! Full disks: how much room this node and its peers have, and which writes are refused when there is none.
//!
//! New values are refused by the leader, before they are in any log, once its own disk or those of too many followers
//! have nothing left beyond the reserve. A follower's disk that fills up alone stops nobody: it acknowledges nothing
//! more and catches up once it has room. Reads go on, and so do deletes, which make room.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::{Headroom, Store};
use krita_proto::error::ErrorCode;
use krita_raft::{Configuration, ReplicaId, ReplicationMode};
use krita_runtime::{Instant, Runtime};

use crate::base::failure::Failure;
use crate::config::Config;
use crate::context::Serving;
use crate::core::Core;
use crate::meta::node_of;
use crate::peers::room::Room;
use crate::replica::request::{Action, KeyOperation};
use crate::replica::{Replica, raft_time};

/// How often room is measured: seldom while there is enough.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);
const WATCH_INTERVAL_AMPLE: Duration = Duration::from_secs(1);

/// Leaderships that a full node gives away each time, and how long one that could not be given away is left alone.
const MOVES_MAX: usize = 16;
const MOVE_RETRY: Duration = Duration::from_secs(2);

/// The replicas whose full disks keep new values out; empty if there is room for them. The leader has to write them
/// itself, and a quorum has to have room.
fn in_the_way(
    configuration: &Configuration,
    leader: ReplicaId,
    is_full: impl Fn(ReplicaId) -> bool,
) -> Vec<ReplicaId> {
    let has_room = !is_full(leader) && configuration.is_quorum(|voter| !is_full(voter));
    match has_room {
        true => Vec::new(),
        false => configuration.all_voters().filter(|voter| is_full(*voter)).collect(),
    }
}

/// The error for a write without room, which says what to do.
fn no_room(nodes: &BTreeMap<u32, Room>, reserve_bytes: u64) -> Failure {
    let full: Vec<String> = nodes
        .iter()
        .map(|(node, room)| format!("node {node} has {} free", mebibytes(room.free_bytes)))
        .collect();
    Failure::new(
        ErrorCode::ResourceExhausted,
        format!(
            "cannot write: the disk is full ({}, and disk_reserve_bytes reserves {}); add disk space or delete keys. \
             Reads and deletes still work; nothing was applied",
            full.join(", "),
            mebibytes(reserve_bytes),
        ),
    )
}

/// How much has to be free for new values in a log that have waited so long. Of the reserve half stays for what frees
/// space, an eighth in the end: all that comes behind the values waits as well, deletes and votes included, and nobody
/// takes more such values by then. They may take a whole segment at once. A reserve of less than four segments has no
/// room for such care.
fn needed_for_values(reserve_bytes: u64, segment_bytes: u64, waited: Duration) -> u64 {
    let kept = reserve_bytes >> (1 + waited.as_secs().min(2));
    kept + segment_bytes.min(reserve_bytes / 4)
}

fn mebibytes(bytes: u64) -> String {
    match bytes {
        u64::MAX => "little".to_owned(),
        bytes => format!("{:.1} MiB", bytes as f64 / (1u64 << 20) as f64),
    }
}

impl<R: Runtime> Core<R> {
    /// Why a write with these operations must not be proposed now for want of room; `None` if it may be.
    pub(crate) fn refusal_for_room<'a>(
        &self,
        replica: &Replica<R>,
        mut operations: impl Iterator<Item = &'a KeyOperation>,
    ) -> Option<Failure> {
        let puts_something = operations.any(|operation| matches!(operation.action, Action::Put(_)));
        if !puts_something || !(self.room_to_lead(replica).is_full() || self.peers.is_any_full()) {
            return None;
        }
        let room = |id: ReplicaId| match id == replica.id {
            true => self.room_to_lead(replica),
            false => self.peers.room_of(node_of(id).0, replica.shard),
        };
        let full = in_the_way(replica.raft.configuration(), replica.id, |id| room(id).is_full());
        if full.is_empty() {
            return None;
        }
        let nodes = full.iter().map(|id| (node_of(*id).0, room(*id))).collect();
        Some(no_room(&nodes, self.node.config().disk_reserve_bytes))
    }

    /// The room here as this replica's log knows it: it notices before the next look at the disk that there is none,
    /// and each value taken until then would need some.
    fn room_to_lead(&self, replica: &Replica<R>) -> Room {
        let room = self.peers.own_room();
        match replica.store.headroom() {
            Headroom::Full => {
                let free_bytes = room.free_bytes.min(replica.store.available_bytes());
                Room { headroom: Headroom::Full, free_bytes }
            }
            Headroom::Low | Headroom::Ample => room,
        }
    }

    /// Measures the room on the disk, tells peers and logs, and gives leaderships away while the disk is full.
    pub(crate) async fn watch_room(self: Rc<Self>) {
        let mut was_full = false;
        while !self.lifecycle.is_ending() {
            let room = self.measure_room().await;
            self.peers.set_own_room(room);
            self.each_log(|store| store.want_room(!room.is_ample()));
            self.check_logs();
            if room.is_full() != was_full {
                was_full = room.is_full();
                self.tell_room(room);
            }
            if room.is_full() {
                self.give_leaderships_away(self.runtime.now());
            }
            self.runtime.sleep(if room.is_ample() { WATCH_INTERVAL_AMPLE } else { WATCH_INTERVAL }).await;
        }
    }

    /// The room of the log that has least. The logs know what they have ready, but not when somebody else takes or
    /// frees space.
    async fn measure_room(&self) -> Room {
        let config = self.node.config();
        let Ok(free_bytes) = self.runtime.available_bytes(&config.data_directory).await else {
            return self.peers.own_room();
        };
        let (mut ready, mut unwritten, mut merge) = (None, 0, 0);
        self.each_log(|store| {
            store.set_available_bytes(free_bytes);
            // What comes beside its key does not stay in the log: soon it takes room of its own.
            let is_beside = store.keeps_values_beside_keys();
            let spare = if is_beside { 0 } else { store.statistics().segments_spare };
            ready = Some(ready.map_or(spare, |least: u64| least.min(spare)));
            let (of_checkpoints, of_merge) = store.bytes_to_come();
            unwritten += of_checkpoints;
            merge = of_merge.max(merge);
        });
        let free_bytes_then = free_bytes.saturating_sub(unwritten + merge);
        let (reserve_bytes, segment_bytes) = (config.disk_reserve_bytes, config.segment_bytes);
        let room = self.peers.own_room();
        let room = room.measured(free_bytes_then, reserve_bytes, segment_bytes, ready.unwrap_or(0));
        Room { free_bytes, ..room }
    }

    fn each_log(&self, mut look: impl FnMut(&Store<R>)) {
        let guard = self.replicas.serving();
        let logs = guard.as_ref().map(|serving| serving.logs.iter()).into_iter().flatten();
        logs.for_each(|log| look(&log.store));
    }

    /// Whether what is already in some log, and has waited so long for room here, may use the reserve.
    pub(crate) async fn may_use_reserve(&self, waited: Duration) -> bool {
        let free_bytes = self.runtime.available_bytes(&self.node.config().data_directory).await;
        let Config { disk_reserve_bytes, segment_bytes, .. } = *self.node.config();
        let needed = needed_for_values(disk_reserve_bytes, segment_bytes, waited);
        free_bytes.is_ok_and(|free_bytes| free_bytes > needed)
    }

    /// A log may also fail where no write of a replica waits for it.
    fn check_logs(&self) {
        let mut poisoned = None;
        self.each_log(|store| poisoned = poisoned.take().or_else(|| store.poisoned()));
        if let Some(reason) = poisoned
            && !self.lifecycle.has_failed()
        {
            self.lifecycle.fail_gracefully(format!("log failed: {reason}"));
        }
    }

    fn tell_room(&self, room: Room) {
        let (free_bytes, reserve_bytes) = (room.free_bytes, self.node.config().disk_reserve_bytes);
        let directory = self.node.config().data_directory.display();
        match room.is_full() {
            true => tracing::error!(
                %directory,
                free_bytes,
                reserve_bytes,
                "the disk is full: puts are rejected until you add disk space or delete keys"
            ),
            false => {
                tracing::info!(%directory, free_bytes, "the disk has free space again: puts are accepted")
            }
        }
    }

    /// Whoever has room should lead.
    fn give_leaderships_away(&self, now: Instant) {
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        let Serving { replicas, .. } = serving;
        let led = replicas.values_mut().filter(|replica| replica.is_leader() && now >= replica.balance_at);
        for replica in led.take(MOVES_MAX) {
            replica.balance_at = now + MOVE_RETRY;
            let Some(to) = self.best_with_room(replica) else { continue };
            if replica.raft.transfer_leadership(raft_time(now), to).is_ok() {
                tracing::info!(
                    shard = replica.shard,
                    to = to.0,
                    "the disk is full; transferring leadership to a node with free space"
                );
                self.replicas.mark_dirty(replica);
            }
        }
    }

    fn best_with_room(&self, replica: &Replica<R>) -> Option<ReplicaId> {
        let status = replica.raft.status();
        let able = status.followers.iter().filter(|follower| {
            let node = node_of(follower.id).0;
            follower.mode == ReplicationMode::Pipeline
                && replica.raft.configuration().voters.contains(&follower.id)
                && self.peers.is_connected(node)
                && !self.peers.room_of(node, replica.shard).is_full()
        });
        able.max_by_key(|follower| follower.matched).map(|follower| follower.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_leader_or_quorum_keeps_new_values_out_and_a_full_follower_does_not() {
        let [a, b, c] = [1, 2, 3].map(ReplicaId);
        let three = Configuration::new([a, b, c], []);
        let way = |full: &[ReplicaId]| in_the_way(&three, a, |id| full.contains(&id));
        assert_eq!(way(&[]), []);
        assert_eq!(way(&[b]), [], "two of three have room");
        assert_eq!(way(&[a]), [a], "the leader writes it too");
        assert_eq!(way(&[b, c]), [b, c]);
        let alone = Configuration::new([a], []);
        assert_eq!(in_the_way(&alone, a, |_| true), [a]);
    }

    #[test]
    fn the_refusal_names_the_node_the_bytes_and_what_to_do() {
        let room = Room { headroom: Headroom::Full, free_bytes: 3 << 19 };
        let failure = no_room(&BTreeMap::from([(7, room)]), 64 << 20);
        assert_eq!((failure.code, failure.retry_after_ms), (ErrorCode::ResourceExhausted, 0));
        for part in ["node 7 has 1.5 MiB free", "64.0 MiB", "add disk", "delete keys", "nothing was applied"]
        {
            assert!(failure.message.contains(part), "{}", failure.message);
        }
    }

    #[test]
    fn values_that_hold_others_up_get_more_of_the_reserve() {
        let needed = |segment, waited| needed_for_values(64, segment, Duration::from_millis(waited));
        assert_eq!([0, 999, 1000, 2000, 600_000].map(|waited| needed(0, waited)), [32, 32, 16, 8, 8]);
        // What they take is free before, and the last segment is not for them.
        assert_eq!([0, 2000].map(|waited| needed(16, waited)), [48, 24]);
        assert_eq!(needed(64, 2000), 24, "a small reserve can be used, too");
    }
}
