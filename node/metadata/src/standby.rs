//! The standby record: whether the cluster admits writes, and how far it has followed its source. Part of shard 0's
//! state. `krita_backup::standby` describes the design.
//!
//! `kritactl standby` replaces the record by compare-and-swap on its revision.

use krita_node_failure::Failure;
use krita_proto::error::{DEMOTED_MESSAGE, ErrorCode, STANDBY_MESSAGE};
use krita_proto::events::format_time_ms;
use krita_proto::expiry::LEASE_MS_MAX;
use krita_proto::v1::{self, ClusterMode};

use crate::refusal::{Effect, Outcome, Refusal};
use crate::restore::RestoreRecord;
use crate::state::MetaState;

const PROGRESS_BYTES_MAX: usize = 8 << 10;

/// A standby postpones the end of a lease by at least this much, because that takes a log entry.
const LEASE_HOLD_MS_MIN: u32 = 1_000;

/// The standby record. Its mode is a known one. The default is that of a cluster that has always been a primary.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct StandbyRecord(v1::MetaStandby);

impl StandbyRecord {
    /// Whether the cluster is a primary or a standby.
    #[inline]
    pub fn mode(&self) -> ClusterMode {
        self.0.mode()
    }

    /// Identifies the last command that has taken over; 0 if none has.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.0.epoch
    }

    /// Whether the cluster follows a source.
    pub fn is_standby(&self) -> bool {
        matches!(self.mode(), ClusterMode::Loading | ClusterMode::Following)
    }

    /// Whether the command that holds the record needs no exemption for admins.
    pub(crate) fn is_guarded(&self) -> bool {
        self.0.guarded
    }

    /// Whether not even admins may read keys, because they would see parts of transactions.
    pub fn hides_keys(&self) -> bool {
        self.0.guarded && self.mode() == ClusterMode::Loading
    }

    /// Whether scans are exempt from [`Self::hides_keys`].
    pub fn admits_scans(&self) -> bool {
        self.0.admits_scans
    }

    /// For how long after this log time a lease must not end. `ttl_ms` is 0 for any other key.
    ///
    /// A standby does not see the renewals on its primary. So only the follower ends a lease, and a promotion restarts
    /// its TTL, as in Chubby (Burrows, 2006).
    pub fn lease_hold_ms(&self, ttl_ms: u32, now_ms: u64) -> u32 {
        if ttl_ms == 0 || self.0.epoch == 0 {
            return 0;
        }
        if self.is_standby() {
            return ttl_ms.max(LEASE_HOLD_MS_MIN);
        }
        // An epoch is the log time of its take-over. One from a clock that was far ahead must not hold every lease.
        ttl_ms.saturating_sub(u32::try_from(now_ms.abs_diff(self.0.epoch)).unwrap_or(u32::MAX))
    }

    /// Whether some lease may have to outlast its remaining TTL, so that a transfer must keep the full TTLs.
    pub fn may_hold_leases(&self, now_ms: u64) -> bool {
        self.lease_hold_ms(LEASE_MS_MAX as u32, now_ms) > 0
    }

    /// The record's epoch, if applications may write.
    #[inline]
    pub fn primary_epoch(&self) -> Option<u64> {
        (self.0.mode == ClusterMode::Primary as i32).then_some(self.0.epoch)
    }

    /// Checks a write that names `epoch`, or 0 if it is not a follower's, on a shard that was fenced at `fence`.
    #[inline]
    pub fn admit(&self, epoch: u64, fence: u64) -> Result<(), Failure> {
        match self.0.mode == ClusterMode::Primary as i32 && epoch == 0 && fence <= self.0.epoch {
            true => Ok(()),
            false => self.admit_follower(epoch, fence),
        }
    }

    /// How old a standby's data is at this log time; 0 for any other cluster.
    pub fn lag_ms(&self, now_ms: u64) -> u64 {
        if self.is_standby() { now_ms.saturating_sub(self.0.as_of_ms) } else { 0 }
    }

    /// What the status reports. `waited_ms` is the age of the data.
    pub fn wait(&self, now_ms: u64) -> Option<v1::ClusterWait> {
        let (waited_ms, time) = (now_ms.saturating_sub(self.0.as_of_ms), format_time_ms(self.0.as_of_ms));
        let (kind, message, advice) = match self.mode() {
            ClusterMode::Primary => return None,
            ClusterMode::Demoted => (
                "demoted",
                "This cluster was demoted, and is read-only.".to_owned(),
                "Run kritactl standby follow. If no standby was promoted, run kritactl standby demote --undo.",
            ),
            ClusterMode::Loading => (
                "standby_loading",
                format!("This standby is loading the data of {time}, and rejects applications."),
                "Check that kritactl standby follow is running.",
            ),
            ClusterMode::Following => (
                "standby",
                format!("This cluster is a read-only standby with a lag of {} s.", waited_ms / 1_000),
                "If the lag grows, check kritactl standby follow, and the archiver of the primary.",
            ),
        };
        Some(v1::ClusterWait {
            kind: kind.into(),
            message,
            advice: advice.into(),
            waited_ms,
            ..Default::default()
        })
    }

    /// `None` if the message is not valid.
    pub(crate) fn from_wire(wire: v1::MetaStandby) -> Option<Self> {
        (ClusterMode::try_from(wire.mode).is_ok() && wire.progress.len() <= PROGRESS_BYTES_MAX)
            .then_some(Self(wire))
    }

    #[cold]
    fn admit_follower(&self, epoch: u64, fence: u64) -> Result<(), Failure> {
        if fence.max(epoch) > self.0.epoch {
            return Err(Failure::unavailable(
                "this node does not know yet whether the cluster is read-only; retry",
            ));
        }
        let message = match (self.is_standby(), epoch) {
            (true, 0) => STANDBY_MESSAGE,
            (false, 0) => DEMOTED_MESSAGE,
            (true, epoch) if epoch == self.0.epoch => return Ok(()),
            (_, _) => "cannot write: another command has taken over the standby",
        };
        Err(Failure { read_only: epoch == 0, ..Failure::new(ErrorCode::PermissionDenied, message) })
    }
}

impl MetaState {
    /// The number of slices by which writes with an idempotency key are grouped and anchored.
    pub fn record_slices(&self) -> u32 {
        if self.record_slices == 0 { self.map().ring().slice_count() } else { self.record_slices }
    }

    /// Whether the cluster got its data from a restore of all keys, or as a standby.
    pub fn is_copy(&self) -> bool {
        self.standby.is_standby() || self.restore != RestoreRecord::default()
    }

    /// Adds the records of restores and of the standby to a message, as they are stored.
    pub fn with_backup_records(&self, message: v1::MetaSnapshot) -> v1::MetaSnapshot {
        let standby = (self.standby != StandbyRecord::default()).then(|| self.standby.0.clone());
        v1::MetaSnapshot {
            restore: self.restore.to_wire(),
            standby,
            record_slices: self.record_slices,
            ..message
        }
    }

    pub(crate) fn set_record_slices(&mut self, count: u32) -> Outcome {
        if count == self.record_slices() {
            return Ok(Effect::Unchanged);
        }
        // A retry would no longer find the record of a write that this cluster has served.
        if self.restore.required_rights().is_none() && self.standby.mode() != ClusterMode::Loading {
            return Err(Refusal::Invalid(
                "the source was created with another number of shards than this cluster",
            ));
        }
        self.record_slices = count;
        Ok(Effect::Changed)
    }

    pub(crate) fn set_standby(&mut self, next: &v1::MetaStandby) -> Outcome {
        let current = &self.standby.0;
        if next == current {
            return Ok(Effect::Unchanged);
        }
        if next.revision.checked_sub(1) != Some(current.revision) || next.epoch < current.epoch {
            return Err(Refusal::Invalid("another command has taken over the standby"));
        }
        if self.restore.required_rights().is_some() {
            return Err(Refusal::Invalid("a restore is unfinished; see `kritactl status`"));
        }
        let next = StandbyRecord::from_wire(next.clone())
            .ok_or(Refusal::Invalid("the standby record is invalid"))?;
        if next.is_standby() {
            // While it loads, a standby passes through states that must never be restored.
            self.archive.set(0, 0)?;
            self.restore = RestoreRecord::default();
        } else if self.standby.is_standby() {
            self.restore = RestoreRecord::of_promotion(next.0.as_of_ms);
        }
        self.standby = next;
        Ok(Effect::Changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::testing::{apply, formed, raise_feature};

    fn record(mode: ClusterMode, revision: u64, epoch: u64) -> v1::MetaStandby {
        v1::MetaStandby { mode: mode.into(), revision, epoch, ..Default::default() }
    }

    #[test]
    fn only_the_current_writer_is_admitted() {
        let (denied, stale) = (Some(ErrorCode::PermissionDenied), Some(ErrorCode::Unavailable));
        for (mode, expected) in [
            (ClusterMode::Primary, [None, denied, denied, stale]),
            (ClusterMode::Demoted, [denied, denied, denied, stale]),
            (ClusterMode::Loading, [denied, denied, None, stale]),
            (ClusterMode::Following, [denied, denied, None, stale]),
        ] {
            let error =
                |epoch, fence| StandbyRecord(record(mode, 1, 7)).admit(epoch, fence).err().map(|it| it.code);
            assert_eq!([0, 6, 7, 8].map(|epoch| error(epoch, 7)), expected, "{mode:?}");
            assert_eq!([0, 7].map(|epoch| error(epoch, 8)), [stale; 2], "the shard knows a later epoch");
        }
    }

    #[test]
    fn rejected_application_learns_that_the_cluster_is_read_only() {
        for mode in [ClusterMode::Demoted, ClusterMode::Loading, ClusterMode::Following] {
            let error = |epoch| StandbyRecord(record(mode, 1, 7)).admit(epoch, 7).unwrap_err().to_wire();
            assert!(error(0).read_only && !error(6).read_only, "{mode:?}");
            let forwarded = |epoch| Failure::from_wire(error(epoch));
            assert!(forwarded(0).read_only && !forwarded(6).read_only, "{mode:?}");
        }
    }

    #[test]
    fn lease_is_held_on_a_standby_and_for_one_ttl_after_the_promotion() {
        let hold =
            |mode, ttl_ms, now_ms| StandbyRecord(record(mode, 1, 50_000)).lease_hold_ms(ttl_ms, now_ms);
        assert_eq!([0, 5_000].map(|ttl_ms| hold(ClusterMode::Following, ttl_ms, 99_000)), [0, 5_000]);
        let promoted = [0, 50_000, 54_000, 55_000].map(|now_ms| hold(ClusterMode::Primary, 5_000, now_ms));
        assert_eq!(promoted, [0, 5_000, 1_000, 0]);
    }

    #[test]
    fn displaced_command_cannot_change_the_record() {
        let mut state = formed(1, 1, 1);
        raise_feature(&mut state);
        let first = Command::Standby(record(ClusterMode::Following, 1, 5));
        assert_eq!([(); 2].map(|()| apply(&mut state, &first)), [Ok(Effect::Changed), Ok(Effect::Unchanged)]);
        apply(&mut state, &Command::Standby(record(ClusterMode::Primary, 2, 6))).unwrap();
        for revision in [2, 3] {
            assert!(
                apply(&mut state, &Command::Standby(record(ClusterMode::Following, revision, 5))).is_err()
            );
        }
        assert_eq!(state.restore.wait(0).unwrap().kind, "archiver");
    }

    #[test]
    fn slices_of_records_change_only_while_no_application_is_served() {
        let mut state = formed(1, 1, 1);
        raise_feature(&mut state);
        assert!(apply(&mut state, &Command::SetRecordSlices(9)).is_err());
        for command in [Command::Standby(record(ClusterMode::Loading, 1, 5)), Command::SetRecordSlices(9)] {
            assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
            assert_eq!(apply(&mut state, &command), Ok(Effect::Changed));
        }
        let keys = [1, 2].map(|byte| krita_node_security::cursor_key::CursorKey([byte; 64]));
        for command in keys.map(Command::SetCursorKey) {
            apply(&mut state, &Command::decode(&command.encode()).unwrap()).unwrap();
        }
        assert_eq!((state.cursor_key, state.to_message().cursor_key.len()), (Some(keys[0]), 0));
        assert_eq!((state.record_slices(), MetaState::decode(&state.encode())), (9, Ok(state)));
    }
}
