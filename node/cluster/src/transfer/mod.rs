//! Executes splits and merges, which transfer a hash range from a source shard to a target shard.
//! `krita_node_machine::ownership` applies the steps.
//!
//! Nothing here is durable: all progress is in the logs of the two shards and of shard 0, so any new leader resumes.
//! The core's tick starts a task for each led shard that has work. Without a transfer, no task runs.
//!
//! | Module | Runs on | Role |
//! |---|---|---|
//! | `driver` | The leader of shard 0 | Executes the job, and removes emptied shards |
//! | `plan` | | Decides the driver's next step |
//! | `service` | Both leaders | Serves the `Transfer` requests of the driver and of the source |
//! | `remote` | | Sends those requests |
//! | `sender` | The source's leader | Sends the imports, seals, and orders the take-over |
//! | `seed`, `export`, `cursor`, `pacing` | | What the sender sends, where it continues, and when |
//! | `upkeep` | Any leader | Purges leftovers, and abandons a corrupt copy |
//! | `recovery` | Any leader | Follows the map after a forced recovery, if that loses no keys |
//! | `leader` | | A task's access to the replica, for one term |
//!
//! # The protocol
//!
//! Runs are sorted by key, so every block has keys of both ranges, and shards cannot share files. A split cuts new
//! files once, as a seed. A target that already serves gets the data through its log, as in MongoDB's chunk migration.
//!
//! 1. The driver has the target `Accept` and the source `Offer`. The source now journals every change in the range.
//! 2. The source sends keys, history, idempotency records and claims, and then whatever the journal names.
//! 3. Once the journal is nearly empty and the target has its voters and indexes, both leaders **drain** the locks that
//!    are in the way, because locks do not move. The source commits `Seal`, and stops serving the range.
//! 4. The source sends the last changes and the sessions, and then `TakeOver`, which also raises the target's clock and
//!    log time. The range was unavailable for about three commits.
//! 5. The driver commits `SwitchRing` in shard 0. It then sends `Release`, and the source purges its leftovers.
//!
//! To cancel, the driver sends `Cancel` to the source, and `Abandon` to the target only after that has taken effect.
//!
//! # Why the target has every write
//!
//! A key that does not change after `Offer` is in the seed, or the cursor passes it. A key that changes has a journal
//! entry, and the import that passes this entry reads a view with the change, even on a deposed leader. The target
//! applies only the next import in sequence, and the source trims its journal only up to a committed cursor. Nothing
//! changes after `Seal`, and `TakeOver` follows the import that reached the journal's end in a sealed view. If no
//! replica can read a value, the transfer waits; it never skips a key.

use std::rc::Rc;
use std::time::Duration;

use krita_node_machine::command::transfer::{Outgoing, TransferId};
use krita_node_machine::ownership::{Ownership, Stage};
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::{Lifecycle, LocalNode, MetaView};
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet, ShardTasks};
use krita_node_shard::peers::Peers;
use krita_node_shard::replica::Replica;
use krita_node_shard::replication::Replication;
use krita_node_shard::replication::checkpointer::Checkpointer;
use krita_node_shard::replication::disk_space::DiskSpaceMonitor;
use krita_node_shard::replication::seed_receiver::SeedReceiver;
use krita_runtime::{Runtime, TaskClass};

use crate::host::ShardRequests;
use crate::transfer::leader::Leader;
use crate::transfer::sender::Sender;

mod cursor;
mod driver;
mod export;
mod leader;
mod pacing;
mod plan;
mod recovery;
mod remote;
mod seed;
mod sender;
mod service;
#[cfg(test)]
mod tests;
mod upkeep;

pub use driver::{TransferDriver, awaits_seed};

/// How long a task rests after a failure, or while it waits for another shard.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Runs the transfer tasks of the shards that one core leads.
pub struct Transfers {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
    metrics: Rc<CoreMetrics>,
    disk_space: Rc<DiskSpaceMonitor>,
    checkpointer: Rc<Checkpointer>,
    seeds: SeedReceiver,
    tasks: ShardTasks,
}

/// What a shard's leader has to do.
enum Work {
    Send(TransferId, Outgoing),
    Abandon(TransferId),
    Purge,
    Reset,
}

impl Transfers {
    pub fn new(handles: &Handles<'_>, replication: &Replication) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
            metrics: handles.metrics.clone(),
            disk_space: replication.disk_space.clone(),
            checkpointer: replication.checkpointer.clone(),
            seeds: SeedReceiver::new(
                handles.runtime.clone(),
                handles.replicas.clone(),
                replication.snapshot_receiver.clone(),
            ),
            tasks: ShardTasks::default(),
        }
    }

    /// Starts a task for each shard that has work. Reads nothing from disk, and proposes nothing.
    pub fn tick(self: &Rc<Self>, host: &(impl ShardRequests + Clone + 'static)) {
        self.seeds.expire();
        let tasks = self.tasks.begin(&self.replicas, |replica| {
            self.work_of(replica).map(|work| (Leader::new(self.clone(), replica), work))
        });
        // A task moves to the background for its bulk work: copying and purging.
        for (leader, work) in tasks {
            self.runtime.spawn(
                TaskClass::Foreground,
                "transfer",
                self.clone().run(host.clone(), leader, work),
            );
        }
    }

    /// The level of the copies' backlog. It is 1 long before a full journal would cancel a transfer.
    pub fn backlog(&self) -> f64 {
        let serving = self.replicas.serving();
        let replicas = serving.iter().flat_map(|serving| serving.replicas.values());
        let sources = replicas.filter(|replica| {
            replica
                .led_machine()
                .is_some_and(|machine| matches!(machine.ownership().stage(), Stage::Offered(_)))
        });
        sources.map(sender::backlog).fold(0.0, f64::max)
    }

    async fn run(self: Rc<Self>, host: impl ShardRequests, leader: Leader, work: Work) {
        match work {
            Work::Send(id, outgoing) => Sender::new(&leader, &host, id, outgoing).run().await,
            Work::Abandon(id) => upkeep::abandon(&leader, id).await,
            Work::Purge => upkeep::purge(&leader).await,
            Work::Reset => recovery::follow_map(&leader, &host).await,
        }
        self.replicas.with_replica(leader.shard(), |replica| replica.transfer.set_progress(None));
        self.tasks.finish(leader.shard());
    }

    /// What the replica's shard needs now; nothing if the replica does not lead it.
    fn work_of(&self, replica: &Replica) -> Option<Work> {
        let ownership = replica.led_machine()?.ownership();
        if self.needs_reset(replica, ownership) {
            return Some(Work::Reset);
        }
        if let Stage::Offered(outgoing) | Stage::Sealed(outgoing) = ownership.stage() {
            return Some(Work::Send(ownership.last_transfer(), *outgoing));
        }
        if self.has_corrupt_copy(replica, ownership) {
            return Some(Work::Abandon(ownership.last_transfer()));
        }
        upkeep::must_purge(ownership).then_some(Work::Purge)
    }

    /// Whether a new shard's leader has found corruption while it was the only voter. No replica can repair it, but the
    /// split can still be cancelled.
    fn has_corrupt_copy(&self, replica: &Replica, ownership: &Ownership) -> bool {
        replica.lifecycle().is_suspect()
            && matches!(ownership.stage(), Stage::Importing(_))
            && ownership.awaits_first_range()
            && self.meta.state().as_ref().is_some_and(|it| it.map().range_of(replica.shard()).is_none())
    }
}
