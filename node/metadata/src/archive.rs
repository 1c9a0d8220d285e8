//! Continuous backup as the cluster sees it: whether it is enabled, and its recovery point. Part of shard 0's
//! state. The leader of each data shard reads it, and keeps the history that the archiver still needs.

use krita_proto::restore::WITHDRAWN_POINT_MS;
use krita_proto::v1;

use crate::command::Command;
use crate::refusal::{Effect, Outcome, Refusal};

const RETAIN_MS_MIN: u64 = 60_000;
const RETAIN_MS_MAX: u64 = 365 * 24 * 3_600_000;

/// Changes are retained from this long before the recovery point, because the shards' log times differ.
const MARGIN_MS: u64 = 60_000;

/// A stored time that is further ahead of the log time stems from a clock that has since been corrected.
const AHEAD_MS_MAX: u64 = 5_000;

/// The state of continuous backup. It is enabled while there is one.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Archive(Option<v1::MetaArchive>);

impl Archive {
    /// `None` if the message is not valid.
    pub(crate) fn from_wire(wire: Option<v1::MetaArchive>) -> Option<Self> {
        wire.is_none_or(|it| check_retention(it.retain_ms).is_ok()).then_some(Self(wire))
    }

    /// `None` unless continuous backup is enabled.
    pub fn state(self) -> Option<v1::MetaArchive> {
        self.0
    }

    /// How old the oldest change is that the archiver may still need, up to the configured limit; 0 if it is disabled.
    pub fn retain_ms(self, now_ms: u64) -> u64 {
        self.at(now_ms)
            .map_or(0, |it| it.retain_ms.min(now_ms.saturating_sub(it.recovery_point_ms) + MARGIN_MS))
    }

    /// What a node reports at this log time; `None` if continuous backup is disabled.
    pub fn status(self, now_ms: u64) -> Option<v1::ArchiveStatus> {
        let v1::MetaArchive { enabled_ms, recovery_point_ms, last_gap_ms, .. } = self.at(now_ms)?;
        let age_ms =
            now_ms.saturating_sub(if recovery_point_ms == 0 { enabled_ms } else { recovery_point_ms });
        Some(v1::ArchiveStatus { recovery_point_ms, age_ms, last_gap_ms })
    }

    /// Enables continuous backup or changes its retention. A retention of 0 disables it.
    pub(crate) fn set(&mut self, retain_ms: u64, at_ms: u64) -> Outcome {
        if retain_ms == 0 {
            return Ok(self.replace(None));
        }
        check_retention(retain_ms)?;
        let before = self.0.unwrap_or(v1::MetaArchive { enabled_ms: at_ms, ..Default::default() });
        Ok(self.replace(Some(v1::MetaArchive { retain_ms, ..before })))
    }

    /// Records an archiver's progress. A report that arrives late, or while it is disabled, changes nothing.
    pub(crate) fn report(&mut self, recovery_point_ms: u64, last_gap_ms: u64) -> Effect {
        self.replace(self.0.map(|before| v1::MetaArchive {
            recovery_point_ms: before.recovery_point_ms.max(recovery_point_ms),
            last_gap_ms: before.last_gap_ms.max(last_gap_ms),
            ..before
        }))
    }

    /// The command that records an archiver's report at this log time.
    pub(crate) fn command(self, report: v1::MetaArchiveProgress, now_ms: u64) -> Command {
        // A time in the future would hide a stalled archiver.
        let (point_ms, gap_ms) = (report.recovery_point_ms.min(now_ms), report.last_gap_ms.min(now_ms));
        let is_withdrawn = point_ms == WITHDRAWN_POINT_MS;
        match self.at(now_ms) {
            Some(valid) if is_withdrawn || Some(valid) != self.0 => {
                Command::ResetArchive(v1::MetaArchiveProgress {
                    recovery_point_ms: if is_withdrawn { 0 } else { point_ms.max(valid.recovery_point_ms) },
                    last_gap_ms: gap_ms.max(valid.last_gap_ms),
                })
            }
            Some(_) | None => Command::ReportArchive(v1::MetaArchiveProgress {
                recovery_point_ms: point_ms,
                last_gap_ms: gap_ms,
            }),
        }
    }

    /// Applies [`Command::ResetArchive`].
    pub(crate) fn reset(&mut self, progress: v1::MetaArchiveProgress) -> Effect {
        let v1::MetaArchiveProgress { recovery_point_ms, last_gap_ms } = progress;
        self.replace(self.0.map(|before| v1::MetaArchive { recovery_point_ms, last_gap_ms, ..before }))
    }

    /// The state without the reported times that are in the future.
    fn at(self, now_ms: u64) -> Option<v1::MetaArchive> {
        let past = |time_ms: u64| if time_ms > now_ms.saturating_add(AHEAD_MS_MAX) { 0 } else { time_ms };
        self.0.map(|it| v1::MetaArchive {
            recovery_point_ms: past(it.recovery_point_ms),
            last_gap_ms: past(it.last_gap_ms),
            ..it
        })
    }

    fn replace(&mut self, state: Option<v1::MetaArchive>) -> Effect {
        if std::mem::replace(&mut self.0, state) == state { Effect::Unchanged } else { Effect::Changed }
    }
}

fn check_retention(retain_ms: u64) -> Result<(), Refusal> {
    match (RETAIN_MS_MIN..=RETAIN_MS_MAX).contains(&retain_ms) {
        true => Ok(()),
        false => Err(Refusal::Invalid(
            "the longest outage of continuous backup must be between 1 minute and 365 days",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MetaState;
    use crate::testing::{apply, formed};

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn history_is_retained_back_to_the_recovery_point_but_not_beyond_the_limit() {
        let mut archive = Archive::default();
        assert_eq!((archive.report(5, 5), archive.retain_ms(HOUR_MS)), (Effect::Unchanged, 0));
        archive.set(24 * HOUR_MS, 100 * HOUR_MS).unwrap();
        assert_eq!(archive.retain_ms(101 * HOUR_MS), 24 * HOUR_MS);
        assert_eq!(archive.status(101 * HOUR_MS).unwrap().age_ms, HOUR_MS);
        archive.report(102 * HOUR_MS, 0);
        assert_eq!(archive.report(101 * HOUR_MS, 0), Effect::Unchanged);
        assert_eq!(archive.retain_ms(105 * HOUR_MS), 3 * HOUR_MS + MARGIN_MS);
        assert_eq!(archive.retain_ms(200 * HOUR_MS), 24 * HOUR_MS);
        assert!(archive.set(RETAIN_MS_MIN - 1, 0).is_err());
        assert_eq!((archive.set(0, 0), archive.status(1)), (Ok(Effect::Changed), None));
    }

    #[test]
    fn recovery_point_goes_back_only_if_it_is_withdrawn_or_in_the_future() {
        let mut state = formed(1, 1, 1);
        crate::testing::raise_feature(&mut state);
        state.archive.set(HOUR_MS, 0).unwrap();
        state.archive.report(9 * HOUR_MS, 0);
        assert_eq!(state.archive.status(HOUR_MS).unwrap().recovery_point_ms, 0);
        for (recovery_point_ms, stored_ms) in [(50, 50), (40, 50), (0, 50), (WITHDRAWN_POINT_MS, 0)] {
            let report = v1::MetaArchiveProgress { recovery_point_ms, last_gap_ms: 0 };
            let command = state.archive.command(report, HOUR_MS);
            apply(&mut state, &Command::decode(&command.encode()).unwrap()).unwrap();
            assert_eq!(state.archive.state().unwrap().recovery_point_ms, stored_ms);
        }
    }

    #[test]
    fn archive_survives_a_snapshot() {
        let mut state = formed(3, 8, 3);
        crate::testing::raise_feature(&mut state);
        let enable = Command::SetArchive(v1::MetaSetArchive { retain_ms: HOUR_MS, at_ms: 7 });
        for command in
            [enable, Command::ReportArchive(v1::MetaArchiveProgress { recovery_point_ms: 9, last_gap_ms: 8 })]
        {
            assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
            assert_eq!(apply(&mut state, &command), Ok(Effect::Changed));
        }
        assert_eq!(MetaState::decode(&state.encode()), Ok(state));
    }
}
