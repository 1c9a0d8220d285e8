//! Tells a read error that passes from a bad sector, for the replicas of one core.
//!
//! A bad sector in a run is repaired by `repair::ranges` instead. This module gets the other errors, and outages.
//!
//! An error such as `EIO` does not show that data is lost, and nodes that share storage get such errors together. If
//! each gave up its replica, the shard would be lost although all copies are intact. So the failed read is repeated:
//!
//! | The read has failed for | The replica |
//! |---|---|
//! | less than `STALL_AFTER` | only retries what it could not read |
//! | longer | is stalled, as with any other error, so `stall_monitor` moves its leadership |
//! | longer than `REPLACE_AFTER` | is quarantined with a *provisional* mark, and copied if its leader can heal it |
//!
//! As soon as the read succeeds, a provisional mark is withdrawn. A group's only replica just keeps retrying.
//!
//! Below disk format 7, a corrupt run also gets a provisional mark, which the upgrade to that format withdraws. If the
//! node restarts after it has saved that mark, the mark becomes ordinary, and only a snapshot repairs the replica.
//!
//! # Why withdrawing the mark is safe
//!
//! - A failed read changes nothing. An entry is applied only after all of its reads have succeeded, and a failed merge
//!   or checkpoint publishes nothing. Later reads verify their checksums, so a wrong verdict returns no wrong data.
//! - A quarantined replica keeps its term, its vote and its log. To Raft, it was a follower that lost messages.
//! - The mark hides no other suspicion. Only a healthy replica gets it, and any report of other corruption,
//!   divergence or lost writes replaces it with an ordinary mark.
//! - A snapshot discards acknowledged entries, so installing one makes the mark ordinary too. That is why the leader
//!   must first have confirmed that the suspects are a minority: otherwise two followers could both discard their
//!   logs, and neither could be healed.
//!
//! # Stored marks
//!
//! A stored mark that names a read error is not provisional, because it can hide a loss. The node may have crashed
//! right after it installed a snapshot. Earlier releases also stored such a mark at the first error, over any other,
//! and on any number of replicas. If the engine opens the state without finding corruption, the replica is healed by a
//! leader or else by a survey of all voters, which tolerates such a loss as long as some voter has each committed
//! entry. `raft/src/survey.rs` has the argument. It does not tolerate a lost vote or membership change while the voters
//! change. A replica with such a mark therefore rejects a snapshot that would discard a membership change, and only the
//! mark of an earlier release can hide that kind of loss.
//!
//! A loss that is detected later rules the survey out. At startup, `; lost writes` is appended to the stored mark. At
//! runtime, a report of corruption or lost writes replaces the mark.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::{Corruption, ShardId, Store};
use krita_node_request::Lifecycle;
use krita_proto::sharding::ShardNumber;
use krita_raft::{ReplicaId, Suspicion};
use krita_runtime::{Backoff, Instant, Runtime, TaskClass};

use crate::handles::{Handles, ReplicaSet};
use crate::replica::{Replica, raft_time};
use crate::replication::suspects::SuspectTracker;

/// The pause before each repetition of a failed read.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(500));

/// About as long as any other fault takes to stall a replica.
const STALL_AFTER: Duration = Duration::from_secs(2);

/// A shorter outage is not worth a copy of the shard.
const REPLACE_AFTER: Duration = Duration::from_secs(4);

/// Takes reports of state or log entries that a replica needs and cannot read.
pub struct ReadErrors {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    suspects: Rc<SuspectTracker>,
    /// The replicas for which a task repeats a read, since when, and its error. Their other errors are dropped, and
    /// recur if they are permanent.
    repeating: RefCell<BTreeMap<ReplicaId, (Instant, String)>>,
}

impl ReadErrors {
    pub fn new(handles: &Handles<'_>, suspects: Rc<SuspectTracker>) -> Rc<Self> {
        Rc::new(Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            suspects,
            repeating: RefCell::default(),
        })
    }

    /// Quarantines the replica if the bytes were wrong, and repeats the read if the device failed. Returns false if the
    /// data is lost, because it is corrupt in the group's only replica.
    pub(crate) fn report(self: &Rc<Self>, replica: &mut Replica, failed: &Corruption) -> bool {
        let may_upgrade = may_be_repairable_after_upgrade(replica, failed);
        if failed.unreadable_bytes.is_none() && !may_upgrade {
            return self.suspects.suspect_replica(replica, Suspicion::NeedsSnapshot, &failed.to_string());
        }
        if !replica.lifecycle().is_quarantined() && !self.repeating.borrow().contains_key(&replica.id()) {
            // `is_for_read_error` recognizes this form after a restart.
            let reason = format!("{}: {}", failed.file.display(), failed.what);
            self.repeating.borrow_mut().insert(replica.id(), (self.runtime.now(), reason));
            let repeat =
                self.clone().repeat(replica.store().clone(), replica.shard(), replica.id(), failed.clone());
            self.runtime.spawn(TaskClass::Foreground, "repeat-read", repeat);
        }
        if failed.unreadable_bytes.is_none() {
            replica.suspect_marker().mark_provisionally(raft_time(self.runtime.now()), &failed.to_string());
        }
        true
    }

    /// The error of a read that has kept failing for long enough to stall its replica.
    pub(crate) fn lasting_error(&self, id: ReplicaId) -> Option<String> {
        let repeating = self.repeating.borrow();
        let (began, reason) = repeating.get(&id)?;
        (self.runtime.now().since(*began) >= STALL_AFTER).then(|| reason.clone())
    }

    /// Repeats the read until it succeeds, or the replica no longer needs it.
    async fn repeat(self: Rc<Self>, store: Store, shard: ShardNumber, id: ReplicaId, failed: Corruption) {
        let (began, reason) = self.repeating.borrow()[&id].clone();
        let mut has_marked = failed.unreadable_bytes.is_none();
        let had_slices = store.has_slices();
        for attempt in (1..u32::MAX).take_while(|_| !self.lifecycle.is_ending()) {
            self.runtime.sleep(BACKOFF.delay(attempt)).await;
            // After the upgrade, the next read of the block starts the repair of its range.
            let has_passed = (!had_slices && store.is_in_run(&failed))
                || store.repeat_read(ShardId(shard.0), &failed).await;
            let continues = self.replicas.with_replica(shard, |replica| {
                let lifecycle = replica.lifecycle();
                let is_superseded =
                    (has_marked || lifecycle.is_quarantined()) && !lifecycle.has_provisional_mark();
                if is_superseded || replica.id() != id || lifecycle.is_removing() {
                    return false;
                }
                // Whether the log survives is known only when the installation has ended.
                if lifecycle.snapshot_sender().is_some() {
                    return true;
                }
                match has_passed {
                    true => replica.suspect_marker().withdraw_provisional_mark(),
                    false if self.runtime.now().since(began) >= REPLACE_AFTER => {
                        self.replace(replica, &reason)
                    }
                    false => {}
                }
                has_marked = replica.lifecycle().has_provisional_mark();
                !has_passed
            });
            if continues != Some(true) {
                break;
            }
        }
        self.repeating.borrow_mut().remove(&id);
    }

    fn replace(&self, replica: &mut Replica, reason: &str) {
        replica.suspect_marker().mark_provisionally(raft_time(self.runtime.now()), reason);
        // A replica accepts no snapshot until its mark is saved.
        if replica.health().can_be_healed() {
            self.suspects.save_mark(replica);
        }
    }
}

/// Whether a healthy replica has found a bad block that only disk format 7 can repair by its range.
fn may_be_repairable_after_upgrade(replica: &Replica, failed: &Corruption) -> bool {
    let lifecycle = replica.lifecycle();
    failed.file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"run-"))
        && !replica.store().has_slices()
        && !replica.group().is_alone()
        && (!lifecycle.is_suspect() || lifecycle.has_provisional_mark())
}
