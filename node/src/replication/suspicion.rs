//! Replicas that may have lost what they acknowledged: they are marked as suspect, durably, and reported.
//!
//! A suspect counts for nothing in its group until a leader has healed it, which needs no command; see `krita_raft`.
//! One whose state is damaged is *quarantined* in addition: nothing is applied or read there before a snapshot has
//! replaced that state. A group of one has nobody to heal it: what it lost is reported as lost.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::{ReadError, Store};
use krita_raft::Suspicion;
use krita_runtime::{Runtime, TaskClass};

use crate::core::Core;
use crate::replica::suspect::{Marked, SuspectMark};
use crate::replica::{Replica, raft_time};

/// Pause before the store is asked again to note a suspicion.
const RECORD_RETRY: Duration = Duration::from_millis(200);

impl<R: Runtime> Core<R> {
    /// Makes the replica of a shard suspect, now and durably. Harmless if it is already.
    pub(crate) fn suspect(self: &Rc<Self>, shard: u32, suspicion: Suspicion, reason: &str) {
        self.replicas.with_replica(shard, |replica| {
            self.suspect_replica(replica, suspicion, reason);
        });
    }

    /// The same for a replica at hand. Returns false if it is alone in its group: nobody can heal it, so it goes on
    /// with what it can read, and the rest is reported as lost.
    pub(crate) fn suspect_replica(
        self: &Rc<Self>,
        replica: &mut Replica<R>,
        suspicion: Suspicion,
        reason: &str,
    ) -> bool {
        let marked = replica.become_suspect(raft_time(self.runtime.now()), suspicion, reason);
        if marked == Marked::New {
            self.replicas.mark_dirty(replica);
            self.record_doubt(replica);
        }
        marked != Marked::Unrepairable
    }

    /// The index of a replica could not be read: if that is for what the device gave back, its state is damaged.
    pub(crate) fn on_index_error(self: &Rc<Self>, replica: &mut Replica<R>, error: &ReadError) -> bool {
        match error.clone().damage() {
            Ok(_) => self.suspect_replica(replica, Suspicion::NeedsSnapshot, &error.to_string()),
            Err(_) => true,
        }
    }

    /// Has the store note what is known of the replica now, whether it is suspect or no longer. One task at a time, so
    /// that what is known last is also what is noted last.
    pub(crate) fn record_doubt(self: &Rc<Self>, replica: &mut Replica<R>) {
        if !replica.begin_saving_mark() {
            return;
        }
        let (core, store, shard) = (self.clone(), replica.store.clone(), replica.shard);
        let unsettled = &self.peers.doubts_unsettled;
        unsettled.set(unsettled.get() + 1);
        self.runtime.spawn(TaskClass::Foreground, "record-doubt", async move {
            while !core.lifecycle.is_ending() && !core.has_recorded_doubt(shard, &store).await {}
            let unsettled = &core.peers.doubts_unsettled;
            unsettled.set(unsettled.get() - 1);
        });
    }

    /// Notes what is known now. True if that is done, and nothing else became known meanwhile.
    async fn has_recorded_doubt(&self, shard: u32, store: &Store<R>) -> bool {
        let engine_shard = krita_engine::ShardId(shard);
        let known =
            self.replicas.inspect(shard, |replica| replica.lifecycle().suspect_mark().map(SuspectMark::text));
        let Some(known) = known else { return true };
        let recorded = match &known {
            _ if store.suspect(engine_shard) == known => Ok(()),
            Some(text) => store.mark_suspect(engine_shard, text).await,
            None => store.clear_suspect(engine_shard).await,
        };
        if let Err(error) = recorded {
            tracing::warn!(shard, %error, "cannot save the replica's suspect state yet");
            self.runtime.sleep(RECORD_RETRY).await;
            // Where the log is lost to this process, the node ends.
            return store.poisoned().is_some();
        }
        self.replicas
            .with_replica(shard, |replica| replica.finish_saving_mark(known.as_deref()))
            .unwrap_or(true)
    }
}
