//! The record of the last restore of all keys. Part of shard 0's state.
//!
//! While the restore is unfinished, every node reports it and rejects applications. The record outlasts the restore,
//! so that `--resume` cannot repeat a finished one, and so that the cluster can report a missing archiver.

use krita_proto::protection::Loss;
use krita_proto::restore::{Phase, Progress, state_of};
use krita_proto::v1;

use crate::access::Rights;
use crate::refusal::{Effect, Outcome, Refusal};

/// The restore record, if there is one. Its phase is a known one.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RestoreRecord(Option<v1::MetaRestore>);

impl RestoreRecord {
    /// While a restore is unfinished, the permission on all keys without which a token may access no key.
    #[inline]
    pub fn required_rights(&self) -> Option<Rights> {
        self.unfinished().map(|it| if it.keys_only { Rights::WRITE } else { Rights::ADMINISTER })
    }

    /// Whether a restore has yet to write all keys.
    pub fn lacks_keys(&self) -> bool {
        self.0.is_some_and(|it| it.phase == Phase::Keys as u32)
    }

    /// What makes every node unhealthy.
    pub fn problem(&self) -> Option<String> {
        self.unfinished()
            .map(|_| "a restore is unfinished: the requests of applications are rejected".to_owned())
    }

    /// What the cluster waits for at this log time.
    pub fn wait(&self, now_ms: u64) -> Option<v1::ClusterWait> {
        let record = self.0?;
        let restoring = |step| {
            let advice = "If it was interrupted, run it again with --resume. To keep the incomplete data, run \
                          kritactl backup abandon-restore.";
            ("restore", format!("The restore of {} has yet to {step}.", state_of(record)), advice)
        };
        let (kind, message, advice) = match Phase::from_number(record.phase)? {
            Phase::Keys => restoring("write all keys"),
            Phase::Indexes => restoring("build the indexes and add the tokens"),
            Phase::Finished if record.needs_archiver => {
                let loss = Loss::NoArchiver.describe();
                ("archiver", loss.message.to_owned(), loss.advice)
            }
            Phase::Finished | Phase::Abandoned => return None,
        };
        let waited_ms = now_ms.saturating_sub(record.since_ms);
        Some(v1::ClusterWait {
            kind: kind.into(),
            message,
            advice: advice.into(),
            waited_ms,
            ..Default::default()
        })
    }

    /// `None` if the message is not valid.
    pub(crate) fn from_wire(wire: Option<v1::MetaRestore>) -> Option<Self> {
        wire.is_none_or(|it| Phase::from_number(it.phase).is_some()).then_some(Self(wire))
    }

    pub(crate) fn to_wire(self) -> Option<v1::MetaRestore> {
        self.0
    }

    /// Enters the phase of `next`. Every step can be repeated.
    pub(crate) fn apply(&mut self, next: v1::MetaRestore) -> Outcome {
        use Progress::{Finished, Indexes, Keys, KeysOnly, OtherEnded, OtherUnfinished, Unrecorded};
        if next.keys_only && self.unfinished().is_some_and(|it| !it.keys_only) {
            return Err(Refusal::Invalid("an admin token began the unfinished restore; use an admin token"));
        }
        let phase = Phase::from_number(next.phase).ok_or(Refusal::Invalid("the phase is unknown"))?;
        self.0 = match (phase, Progress::of(self.0, next)) {
            (Phase::Abandoned, Keys | Indexes | OtherUnfinished) => {
                self.0.map(|it| v1::MetaRestore { phase: next.phase, needs_archiver: false, ..it })
            }
            (Phase::Abandoned, _) | (Phase::Finished, Finished | KeysOnly) => return Ok(Effect::Unchanged),
            (_, OtherUnfinished) => {
                return Err(Refusal::Invalid("another restore is unfinished; see `kritactl status`"));
            }
            (Phase::Keys, _) | (_, Keys | Indexes) => Some(next),
            (_, Unrecorded | KeysOnly | Finished | OtherEnded) => {
                return Err(Refusal::Invalid("another command has ended the restore; see `kritactl events`"));
            }
        };
        Ok(Effect::Changed)
    }

    /// The record of a standby that has just been promoted. Its source had an archiver.
    pub(crate) fn of_promotion(as_of_ms: u64) -> Self {
        let phase = Phase::Finished as u32;
        Self(Some(v1::MetaRestore {
            phase,
            as_of_ms,
            source: krita_proto::restore::PROMOTION_SOURCE,
            since_ms: as_of_ms,
            needs_archiver: true,
            ..Default::default()
        }))
    }

    /// Whether a promotion has left this record, and no archiver has started since.
    pub(crate) fn is_of_promotion(&self) -> bool {
        self.0.is_some_and(|it| *self == Self::of_promotion(it.as_of_ms))
    }

    /// Records that continuous backup has been enabled or declined. Returns whether it was awaited.
    pub(crate) fn stop_awaiting_archiver(&mut self) -> bool {
        self.0.as_mut().is_some_and(|it| std::mem::take(&mut it.needs_archiver))
    }

    #[inline]
    fn unfinished(&self) -> Option<v1::MetaRestore> {
        self.0.filter(|it| it.phase < Phase::Finished as u32)
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::testing::{apply, formed, raise_feature};
    use crate::{Command, MetaState};

    fn step(phase: Phase, source: u64) -> v1::MetaRestore {
        v1::MetaRestore {
            phase: phase as u32,
            as_of_ms: 5,
            source,
            needs_archiver: true,
            ..Default::default()
        }
    }

    #[test]
    fn only_the_recorded_restore_can_advance() {
        let mut record = RestoreRecord::default();
        assert!(record.apply(step(Phase::Finished, 1)).is_err());
        for phase in [Phase::Keys, Phase::Indexes] {
            record.apply(step(phase, 1)).unwrap();
            assert!(record.apply(step(phase, 2)).is_err() && record.problem().is_some());
        }
        assert_eq!(
            [1, 2].map(|source| Progress::of(record.0, step(Phase::Keys, source))),
            [Progress::Indexes, Progress::OtherUnfinished]
        );
        assert_eq!(record.apply(step(Phase::Finished, 1)), Ok(Effect::Changed));
        assert_eq!(record.apply(step(Phase::Finished, 1)), Ok(Effect::Unchanged));
        assert!(record.apply(step(Phase::Indexes, 1)).is_err() && record.required_rights().is_none());
    }

    #[test]
    fn only_an_admin_abandons_an_admins_restore_which_then_cannot_finish() {
        let mut record = RestoreRecord(Some(step(Phase::Keys, 1)));
        assert!(record.apply(v1::MetaRestore { keys_only: true, ..step(Phase::Abandoned, 0) }).is_err());
        record.apply(step(Phase::Abandoned, 0)).unwrap();
        assert!(record.wait(0).is_none() && record.apply(step(Phase::Finished, 1)).is_err());
    }

    #[test]
    fn archiver_is_awaited_until_it_is_enabled_or_declined() {
        for retain_ms in [0, 60_000] {
            let mut state = formed(1, 1, 1);
            raise_feature(&mut state);
            state.restore = RestoreRecord(Some(step(Phase::Finished, 1)));
            assert_eq!(state.restore.wait(0).unwrap().kind, "archiver");
            assert!(!state.protection(0).fails_checks());
            assert_eq!(
                apply(&mut state, &Command::SetArchive(v1::MetaSetArchive { retain_ms, at_ms: 1 })),
                Ok(Effect::Changed)
            );
            assert_eq!(state.restore.wait(0), None);
        }
    }

    #[test]
    fn record_survives_a_snapshot() {
        let (mut state, command) = (formed(1, 1, 1), Command::Restore(step(Phase::Keys, 1)));
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        raise_feature(&mut state);
        assert_eq!(apply(&mut state, &command), Ok(Effect::Changed));
        assert_eq!(MetaState::decode(&state.encode()), Ok(state));
    }
}
