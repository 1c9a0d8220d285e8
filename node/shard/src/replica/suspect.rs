//! Whether a replica is *suspect*, that is, may have lost data that it acknowledged. Owned by the replica.
//!
//! A suspect replica does not count towards a quorum until its leader has repaired it; see `krita_raft`. If its state
//! is corrupt, it is also *quarantined*: it applies and serves nothing until a snapshot has replaced that state. The
//! only replica of a group cannot be repaired, so it continues and reports the data as lost.
//!
//! The mark is stored with the shard, so that it survives a restart. `replication::suspects` writes it. The mark for a
//! read error is *provisional*: `replication::read_errors` withdraws it if the error passes.

use std::io;

use krita_node_failure::Failure;
use krita_node_metadata::META_SHARD;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1::RepairSource;
use krita_raft::{Suspicion, Time};

use crate::replica::Health;
use crate::replica::blocked::BlockedRequests;
use crate::replica::group::Group;
use crate::replica::lifecycle::ReplicaLifecycle;
use crate::replica::linearizable::PendingReads;
use crate::replica::state::ShardState;

/// Prefixes of a stored mark, part of the disk format. The engine's marks for a loss have neither.
const QUARANTINED: &str = "damaged: ";
const FORGETFUL: &str = "forgetful: ";

/// A longer reason is truncated.
const REASON_BYTES_MAX: usize = 400;

/// Why a replica is suspect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SuspectMark {
    suspicion: Suspicion,
    reason: String,
    /// True if the store holds this mark, or if the mark need not be stored.
    is_durable: bool,
    /// True if the replica has lost nothing, and only a read keeps failing. This is not stored.
    is_provisional: bool,
}

impl SuspectMark {
    pub fn new(suspicion: Suspicion, reason: &str) -> Self {
        let end = reason.floor_char_boundary(REASON_BYTES_MAX);
        Self { suspicion, reason: reason[..end].to_owned(), is_durable: false, is_provisional: false }
    }

    /// Parses a stored mark. `is_state_corrupt` is whether the engine found corruption when it opened the shard.
    pub(crate) fn restored(text: &str, is_state_corrupt: bool) -> Self {
        let (is_corrupt, reason) = match text.strip_prefix(QUARANTINED) {
            Some(reason) => (true, reason),
            None => (is_state_corrupt, text.strip_prefix(FORGETFUL).unwrap_or(text)),
        };
        let suspicion = if is_corrupt { Suspicion::NeedsSnapshot } else { Suspicion::LostWrites };
        let mark = Self { is_durable: true, ..Self::new(suspicion, reason) };
        // The text may be stored again, with a prefix or truncated. That must not change its meaning.
        if is_for_read_error(text) { mark } else { mark.for_loss() }
    }

    /// Ensures that the mark does not pass for that of a read error.
    fn for_loss(mut self) -> Self {
        if self.is_for_read_error() {
            krita_engine::note_lost_writes(&mut self.reason);
        }
        self
    }

    /// Whether the mark can end without a repair by a leader, so that it does not cover a loss.
    fn is_for_read_error(&self) -> bool {
        self.is_provisional || is_for_read_error(&self.text())
    }

    /// Encodes the mark as the text that is stored.
    pub fn text(&self) -> String {
        format!("{}{}", if self.is_quarantined() { QUARANTINED } else { FORGETFUL }, self.reason)
    }

    pub(crate) fn suspicion(&self) -> Suspicion {
        self.suspicion
    }

    pub fn reason(&self) -> &str {
        &self.reason
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        self.suspicion == Suspicion::NeedsSnapshot
    }

    pub(super) fn is_provisional(&self) -> bool {
        self.is_provisional
    }
}

/// Whether a stored mark began with a read error of a running replica. The disk format has only the text, which is then
/// `FILE: ... (os error N)` after the prefix. A log that was set aside has a reason that starts with `cannot read`.
pub(crate) fn is_for_read_error(text: &str) -> bool {
    let reason = text.strip_prefix(QUARANTINED).or_else(|| text.strip_prefix(FORGETFUL));
    let number = |reason: &str| reason.strip_suffix(')')?.rsplit_once("(os error ")?.1.parse().ok();
    let number = reason.filter(|reason| !reason.starts_with("cannot read ")).and_then(number);
    number.is_some_and(|number| krita_engine::is_unreadable(&io::Error::from_raw_os_error(number)))
}

/// The stored mark for a replica that lost log entries but whose state is intact.
pub(crate) fn forgetful_text(reason: &str) -> String {
    SuspectMark::new(Suspicion::LostWrites, reason).text()
}

/// A replica's current mark, and the progress of saving it.
#[derive(Debug)]
pub struct SuspectState {
    mark: Option<SuspectMark>,
    has_been_suspect: bool,
    /// A repair has changed the mark, and no save has been requested for that yet.
    needs_save: bool,
    /// A task is saving the mark. There is only one, so that the latest mark is also the last one written.
    is_saving: bool,
}

impl SuspectState {
    pub(super) fn new(mark: Option<SuspectMark>) -> Self {
        let has_been_suspect = mark.as_ref().is_some_and(|mark| !mark.is_for_read_error());
        Self { has_been_suspect, mark, needs_save: false, is_saving: false }
    }

    pub(super) fn mark(&self) -> Option<&SuspectMark> {
        self.mark.as_ref()
    }

    pub(super) fn has_been_suspect(&self) -> bool {
        self.has_been_suspect
    }

    /// Whether the mark is durable. Also true if there is no mark.
    pub(super) fn is_mark_durable(&self) -> bool {
        self.mark.as_ref().is_none_or(|mark| mark.is_durable)
    }

    pub(super) fn is_saving(&self) -> bool {
        self.is_saving
    }

    pub(super) fn set(&mut self, mark: SuspectMark) {
        // A provisional mark can end without a repair.
        self.has_been_suspect |= !mark.is_provisional;
        self.mark = Some(mark);
    }

    /// Clears the mark after the replica is repaired, or its read error has passed.
    pub(super) fn clear(&mut self) {
        self.mark = None;
        self.needs_save = true;
    }

    /// Ends the quarantine after a snapshot has replaced the corrupt state, or Raft has reinstated the replica. The
    /// replica stays suspect until it is healed.
    pub(super) fn end_quarantine(&mut self) {
        let mark = self.mark.as_mut().expect("a quarantined replica is suspect");
        mark.suspicion = Suspicion::LostWrites;
        mark.is_provisional = false;
        self.needs_save = true;
    }

    /// Whether a repair has changed the mark since the last call.
    pub fn take_mark_changed(&mut self) -> bool {
        std::mem::take(&mut self.needs_save)
    }

    /// What the store should hold. That excludes the provisional mark of a sole replica, which no leader would clear.
    pub(crate) fn text_to_store(&self) -> Option<String> {
        self.mark.as_ref().filter(|mark| !mark.is_provisional || mark.is_quarantined()).map(SuspectMark::text)
    }

    /// Returns false if a task is already saving the mark; that task will save the latest one.
    pub(crate) fn begin_save(&mut self) -> bool {
        !std::mem::replace(&mut self.is_saving, true)
    }

    /// Records that the store holds `saved`. Returns false if the mark has changed meanwhile, and must be saved again.
    pub(crate) fn finish_save(&mut self, saved: Option<&str>) -> bool {
        let is_current = self.text_to_store().as_deref() == saved;
        if is_current {
            self.is_saving = false;
            if let Some(mark) = &mut self.mark {
                mark.is_durable = true;
            }
        }
        is_current
    }
}

/// The result of [`SuspectMarker::become_suspect`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Marked {
    /// The replica has a new mark, which the caller must save.
    New,
    AlreadyQuarantined,
    /// It is the only replica of its group, so it continues with what it can read.
    Unrepairable,
}

/// The parts of a replica that a change of its mark needs.
pub(crate) struct SuspectMarker<'a> {
    pub(super) group: &'a mut Group,
    pub(super) state: &'a ShardState,
    pub(super) lifecycle: &'a mut ReplicaLifecycle,
    pub(super) reads: &'a mut PendingReads,
    pub(super) blocked: &'a mut BlockedRequests,
}

impl SuspectMarker<'_> {
    /// Marks the replica as suspect, in memory.
    pub(crate) fn become_suspect(&mut self, now: Time, suspicion: Suspicion, reason: &str) -> Marked {
        if self.group.is_alone() {
            if !self.lifecycle.is_suspect()
                || (self.lifecycle.has_provisional_mark() && !self.lifecycle.is_quarantined())
            {
                // This mark is only for reports, and is never saved.
                let mark =
                    SuspectMark { is_durable: true, ..SuspectMark::new(Suspicion::LostWrites, reason) };
                self.lifecycle.suspect.mark = Some(mark);
                log_data_loss(self.group, self.state, self.lifecycle);
            }
            return Marked::Unrepairable;
        }
        let is_quarantined = self.lifecycle.is_quarantined();
        // The mark for a read error is replaced, which also ends a survey.
        if is_quarantined && !self.lifecycle.suspect_mark().is_some_and(SuspectMark::is_for_read_error) {
            return Marked::AlreadyQuarantined;
        }
        let suspicion = if self.lifecycle.lacks_state() { Suspicion::NeedsSnapshot } else { suspicion };
        tracing::error!(shard = self.group.shard().0, reason, "this replica is suspect: {suspicion}");
        self.leave_quorums(now, SuspectMark::new(suspicion, reason).for_loss());
        Marked::New
    }

    /// Gives the replica a provisional mark, unless it has an ordinary one.
    pub(crate) fn mark_provisionally(&mut self, now: Time, reason: &str) {
        // The mark of a sole replica is only for reports. It becomes a quarantine if the group grows.
        let is_alone = self.group.is_alone();
        if self
            .lifecycle
            .suspect_mark()
            .is_some_and(|mark| is_alone || !mark.is_provisional || mark.is_quarantined())
        {
            return;
        }
        tracing::error!(shard = self.group.shard().0, reason, "this replica cannot read its data; retrying");
        let mark = |suspicion| SuspectMark { is_provisional: true, ..SuspectMark::new(suspicion, reason) };
        match is_alone {
            true => {
                self.lifecycle.suspect.set(SuspectMark { is_durable: true, ..mark(Suspicion::LostWrites) })
            }
            false => self.leave_quorums(now, mark(Suspicion::NeedsSnapshot)),
        }
    }

    /// Removes the replica's mark if it is provisional. No snapshot may be in progress.
    pub(crate) fn withdraw_provisional_mark(&mut self) {
        if !self.lifecycle.has_provisional_mark() {
            return;
        }
        tracing::info!(shard = self.group.shard().0, "this replica can read its data again");
        if self.lifecycle.is_quarantined() {
            self.group.raft_mut().withdraw_suspicion();
            self.lifecycle.suspect.clear();
        } else {
            // The mark was never stored.
            self.lifecycle.suspect.mark = None;
        }
    }

    fn leave_quorums(&mut self, now: Time, mark: SuspectMark) {
        self.group.raft_mut().become_suspect(now, mark.suspicion);
        self.lifecycle.suspect.set(mark);
        // Fail the waiting requests, so that another replica serves them. A snapshot may replace this state with one
        // that is too old for them.
        let failure =
            Failure::unavailable("this replica may have lost data and is stepping down as leader: retry");
        self.reads.fail_confirmed(&failure);
        self.blocked.fail_all(&failure);
    }
}

impl Health<'_> {
    /// Whether the replica is suspect, and its leader has confirmed that enough other voters are healthy.
    pub(crate) fn can_be_healed(&self) -> bool {
        self.group.raft().status().suspect.is_some_and(|suspect| suspect.heal_through.is_some())
    }

    /// Whether the replica votes although its state is no complete copy of the shard.
    pub(crate) fn has_incomplete_state(&self) -> bool {
        self.lifecycle.has_only_log
            || self.stall().is_some()
            || !self.state.store().damaged_ranges(self.state.engine_shard()).is_empty()
    }

    /// Where the replica's repair must come from, for the node's status. A copy of a range counts as a snapshot.
    pub fn repair_source(&self) -> RepairSource {
        match self.lifecycle.suspect_mark() {
            None if self.lifecycle.has_only_log => RepairSource::Snapshot,
            None if !self.has_incomplete_state() => RepairSource::Unspecified,
            None if self.group.is_alone() => RepairSource::Backup,
            None => RepairSource::Snapshot,
            Some(_) if self.group.is_alone() => RepairSource::Backup,
            Some(mark) if mark.is_quarantined() => RepairSource::Snapshot,
            Some(_) => RepairSource::Log,
        }
    }

    /// A line for the node's status, if the replica is suspect.
    pub fn suspect_problem(&self) -> Option<String> {
        let mark = self.lifecycle.suspect_mark()?;
        if mark.is_provisional {
            return Some(format!(
                "shard {} is suspect while its disk fails a read, which it retries: {}",
                self.group.shard(),
                mark.reason
            ));
        }
        data_loss(self.group, self.state, self.lifecycle).or_else(|| {
            let remedy = if mark.is_quarantined() { "a snapshot" } else { "its leader" };
            Some(format!(
                "shard {} is suspect and is waiting for repair from {remedy}: {}",
                self.group.shard(),
                mark.reason
            ))
        })
    }
}

/// Logs which data is lost, if the replica is suspect and cannot be repaired.
pub fn log_data_loss(group: &Group, state: &ShardState, lifecycle: &ReplicaLifecycle) {
    let Some(problem) = data_loss(group, state, lifecycle) else { return };
    tracing::error!(shard = group.shard().0, "{problem}");
}

fn data_loss(group: &Group, state: &ShardState, lifecycle: &ReplicaLifecycle) -> Option<String> {
    let mark = lifecycle.suspect_mark().filter(|_| group.is_alone())?;
    if state.machine.data().is_some_and(|machine| machine.ownership().awaits_first_range()) {
        return Some(format!(
            "the only replica of shard {}, which a split has created, is corrupt ({}); if the split was still \
             copying, it is cancelled and nothing is lost; `kritactl job list` shows its state",
            group.shard(),
            mark.reason
        ));
    }
    let status = group.raft().status();
    let range = state.machine.data().and_then(|machine| match machine.ownership().is_plain() {
        true => Some(group.shard().plain_slice().range(state.slice_count)),
        false => machine.ownership().range(),
    });
    Some(format!(
        "shard {} has no other replica to repair from, so data is lost: {}, log entries {} to {} ({}); keep the \
         data directory, which has the only copy of the other keys, and see `kritactl backup restore`",
        group.shard(),
        key_range(group.shard(), range),
        status.first,
        status.last,
        mark.reason
    ))
}

/// Describes the keys of a shard, for reports of lost data. The range may be outdated: the current one may be lost too.
pub(crate) fn key_range(shard: ShardNumber, range: Option<HashRange>) -> String {
    match range {
        _ if shard == META_SHARD => "the cluster's members, shard map, settings and jobs".to_owned(),
        Some(range) => format!(
            "keys with an XXH3-64 hash from {:016x} to {:016x}, unless the shard has split or merged",
            range.first(),
            range.last()
        ),
        None => "the keys of its hash range".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_mark_round_trips() {
        for suspicion in [Suspicion::LostWrites, Suspicion::NeedsSnapshot] {
            let mark = SuspectMark { is_durable: true, ..SuspectMark::new(suspicion, "its end is missing") };
            assert_eq!(SuspectMark::restored(&mark.text(), false), mark);
            assert_eq!(mark.suspicion(), suspicion);
        }
        assert!(!SuspectMark::restored(&forgetful_text("lost"), false).is_quarantined());
    }

    #[test]
    fn mark_written_by_the_engine_quarantines_a_replica_only_if_its_state_is_corrupt() {
        assert!(SuspectMark::restored("run-1-2: corruption at byte 4096", true).is_quarantined());
        assert!(!SuspectMark::restored("segment-1: corruption at byte 4096", false).is_quarantined());
    }

    #[test]
    fn only_a_stored_mark_for_a_read_error_allows_a_survey() {
        for (text, expected) in [
            ("damaged: /d/run-1-2: cannot read /d/run-1-2: Input/output error (os error 5)", true),
            ("forgetful: /data/log-000/run-1-2: corruption at byte 0: Bad message (os error 74)", true),
            ("damaged: /data/log-000/run-1-2: corruption at byte 4096: an invalid block", false),
            ("damaged: the replica's state differs from the majority's at entry 5", false),
            ("damaged: No space left on device (os error 28)", false),
            ("forgetful: cannot read /data/log-000/manifest-1: Input/output error (os error 5)", false),
            ("/data/log-000/run-1-2: corruption at byte 0: Input/output error (os error 5)", false),
        ] {
            assert_eq!(is_for_read_error(text), expected, "{text}");
        }
    }

    #[test]
    fn restored_mark_covers_a_loss_unless_it_is_for_a_read_error() {
        let error = "run-1-2: Input/output error (os error 5)";
        let padding = "d".repeat(REASON_BYTES_MAX - error.len());
        for (text, is_loss) in [
            (format!("damaged: {error}"), false),
            (format!("damaged: {error}; lost writes"), true),
            (format!("damaged: {padding}{error}; lost writes"), true),
            (error.to_owned(), true),
        ] {
            let mark = SuspectMark::restored(&text, false);
            assert_eq!(is_for_read_error(&mark.text()), !is_loss, "{text}");
            assert_eq!(SuspectState::new(Some(mark)).has_been_suspect(), is_loss, "{text}");
        }
    }

    #[test]
    fn long_reason_is_truncated() {
        assert!(SuspectMark::new(Suspicion::LostWrites, &"é".repeat(400)).text().len() < 512);
    }

    #[test]
    fn mark_that_changes_during_a_save_is_not_durable() {
        let mut state = SuspectState::new(None);
        state.set(SuspectMark::new(Suspicion::LostWrites, "lost entries"));
        state.is_saving = true;
        let newer = SuspectMark::new(Suspicion::NeedsSnapshot, "bad block");
        state.set(newer.clone());
        assert!(!state.finish_save(Some(&forgetful_text("lost entries"))));
        assert!(state.is_saving() && !state.is_mark_durable());
        assert!(state.finish_save(Some(&newer.text())));
        assert!(!state.is_saving() && state.is_mark_durable());
    }

    #[test]
    fn key_range_covers_the_hashes_of_the_shard() {
        let described = key_range(ShardNumber(2), Some(HashRange::of_slice(2, 4)));
        assert!(described.starts_with("keys with an XXH3-64 hash from 4000000000000000 to 7fffffffffffffff"));
    }
}
