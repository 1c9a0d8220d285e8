//! Marks the replicas of one core as suspect when they may have lost data, and saves those marks in the store.
//! `replica::suspect` explains what a mark means.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::{ShardId, Store};
use krita_node_request::Lifecycle;
use krita_proto::sharding::ShardNumber;
use krita_raft::Suspicion;
use krita_runtime::{Runtime, TaskClass};

use crate::handles::ReplicaSet;
use crate::peers::Peers;
use crate::replica::suspect::Marked;
use crate::replica::{Replica, raft_time};

/// The pause after a mark could not be saved.
const SAVE_RETRY: Duration = Duration::from_millis(200);

/// What happens to a replica's data when its mark is saved.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Data {
    Keep,
    Discard,
}

/// Takes reports of lost or corrupt data from the other components.
pub struct SuspectTracker {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
}

impl SuspectTracker {
    pub fn new(
        runtime: Runtime,
        lifecycle: Rc<Lifecycle>,
        replicas: Rc<ReplicaSet>,
        peers: Rc<Peers>,
    ) -> Self {
        Self { runtime, lifecycle, replicas, peers }
    }

    /// Marks the replica of a shard as suspect immediately, and saves the mark in the background.
    pub fn suspect(self: &Rc<Self>, shard: ShardNumber, suspicion: Suspicion, reason: &str) {
        self.replicas.with_replica(shard, |replica| self.suspect_replica(replica, suspicion, reason));
    }

    /// Like [`Self::suspect`], for a replica that the caller has borrowed. Returns false if it is the only replica of
    /// its group, and therefore cannot be repaired.
    pub(crate) fn suspect_replica(
        self: &Rc<Self>,
        replica: &mut Replica,
        suspicion: Suspicion,
        reason: &str,
    ) -> bool {
        match replica.suspect_marker().become_suspect(raft_time(self.runtime.now()), suspicion, reason) {
            Marked::New => {
                self.replicas.mark_dirty(replica);
                self.save_mark(replica);
                true
            }
            Marked::AlreadyQuarantined => true,
            Marked::Unrepairable => false,
        }
    }

    /// Quarantines a replica, and deletes its state and log in the background. The order of the steps makes that safe:
    ///
    /// 1. The replica stops voting, appending and applying. A crash now restarts it with all its data.
    /// 2. The store records the mark and the deletion atomically.
    /// 3. Only then does the mark count as durable, which a snapshot must wait for. So the deletion cannot overtake the
    ///    repair, and hit a replica that counts for quorums again.
    pub(crate) fn discard(self: &Rc<Self>, replica: &mut Replica, reason: &str) {
        assert!(replica.lifecycle().may_discard(), "the caller has checked the replica's state");
        if replica.suspect_marker().become_suspect(
            raft_time(self.runtime.now()),
            Suspicion::NeedsSnapshot,
            reason,
        ) == Marked::New
        {
            self.replicas.mark_dirty(replica);
            self.spawn_save(replica, Data::Discard);
        }
    }

    /// Saves the replica's current mark in the background, or clears the stored one if it has none.
    pub fn save_mark(self: &Rc<Self>, replica: &mut Replica) {
        self.spawn_save(replica, Data::Keep);
    }

    fn spawn_save(self: &Rc<Self>, replica: &mut Replica, data: Data) {
        if !replica.lifecycle_mut().suspect.begin_save() {
            return;
        }
        let (tracker, store, shard) = (self.clone(), replica.store().clone(), replica.shard());
        let unsaved = &self.peers.unsaved_suspect_marks;
        unsaved.set(unsaved.get() + 1);
        self.runtime.spawn(TaskClass::Foreground, "record-doubt", async move {
            while !tracker.lifecycle.is_ending() && !tracker.try_save_mark(shard, &store, data).await {}
            let unsaved = &tracker.peers.unsaved_suspect_marks;
            unsaved.set(unsaved.get() - 1);
        });
    }

    /// Saves the mark once. Returns false if the write failed or the mark changed meanwhile; the caller must then try
    /// again.
    async fn try_save_mark(&self, shard: ShardNumber, store: &Store, data: Data) -> bool {
        let mark = self.replicas.inspect(shard, |replica| replica.lifecycle().suspect.text_to_store());
        let Some(mark) = mark else { return true };
        let saved = match &mark {
            Some(text) if data == Data::Discard => store.discard(ShardId(shard.0), text).await,
            _ if store.suspect(ShardId(shard.0)) == mark => Ok(()),
            Some(text) => store.mark_suspect(ShardId(shard.0), text).await,
            None => store.clear_suspect(ShardId(shard.0)).await,
        };
        self.replicas.task_failures().record(
            self.runtime.now(),
            "save a suspect mark",
            Some(shard.0),
            saved.as_ref().err(),
        );
        if let Err(error) = saved {
            tracing::warn!(shard = shard.0, %error, "cannot save the replica's suspect state yet");
            self.runtime.sleep(SAVE_RETRY).await;
            // Stop retrying if the log is poisoned, because the node then shuts down.
            return store.poisoned().is_some();
        }
        self.replicas
            .with_replica(shard, |replica| replica.lifecycle_mut().suspect.finish_save(mark.as_deref()))
            .unwrap_or(true)
    }
}
