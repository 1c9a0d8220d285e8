//! Applies the rule of [`krita_proto::protection`] to shard 0's state.

use krita_proto::protection::Protection;
use krita_proto::v1;

use crate::state::MetaState;

impl MetaState {
    /// What the standby record and the restore record wait for at this log time.
    pub fn recorded_waits(&self, now_ms: u64) -> Vec<v1::ClusterWait> {
        let restore = self.restore.wait(now_ms);
        // Earlier releases report `archiver` after both a restore and a promotion, so that kind cannot change.
        let promoted =
            restore.clone().filter(|_| self.restore.is_of_promotion()).map(|wait| v1::ClusterWait {
                kind: "promoted".into(),
                message: "This cluster was promoted, and no standby can follow it without an archiver."
                    .into(),
                ..wait
            });
        [self.standby.wait(now_ms), restore, promoted].into_iter().flatten().collect()
    }

    /// The site's role, and whether it protects the data at this log time.
    pub fn protection(&self, now_ms: u64) -> Protection {
        Protection::new(&self.recorded_waits(now_ms), self.archive.status(now_ms))
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::protection::{Loss, Role, State};
    use krita_proto::v1::ClusterMode;
    use krita_proto::waits;

    use super::*;
    use crate::Command;
    use crate::testing::{apply, formed, raise_feature};

    const START_MS: u64 = 1_000_000;
    const LATE_MS: u64 = START_MS + 60_001;
    const ENABLE: Command = Command::SetArchive(v1::MetaSetArchive { retain_ms: 60_000, at_ms: START_MS });
    const DISABLE: Command = Command::SetArchive(v1::MetaSetArchive { retain_ms: 0, at_ms: START_MS });

    fn enter(mode: ClusterMode, revision: u64) -> Command {
        let record = v1::MetaStandby { revision, epoch: revision, as_of_ms: START_MS, ..Default::default() };
        Command::Standby(v1::MetaStandby { mode: mode.into(), ..record })
    }

    fn primary() -> MetaState {
        let mut state = formed(1, 1, 1);
        raise_feature(&mut state);
        state
    }

    #[test]
    fn every_stalled_step_of_a_switch_loses_protection() {
        use State::{Current, Lost, Off, Starting};
        let mut state = primary();
        assert_eq!(state.protection(LATE_MS).state, Off);
        let report =
            Command::ReportArchive(v1::MetaArchiveProgress { recovery_point_ms: START_MS, last_gap_ms: 0 });
        for (command, role, states) in [
            (ENABLE, Role::Primary, [Starting, Lost(Loss::NoRecoveryPoint)]),
            (report, Role::Primary, [Current, Lost(Loss::ArchiverBehind)]),
            (enter(ClusterMode::Demoted, 1), Role::Demoted, [Lost(Loss::NoFollower); 2]),
            (enter(ClusterMode::Loading, 2), Role::Standby, [Lost(Loss::StandbyLoading); 2]),
            (enter(ClusterMode::Following, 3), Role::Standby, [Current, Lost(Loss::StandbyBehind)]),
            // Consent that precedes a promotion does not outlast it.
            (DISABLE, Role::Standby, [Current, Lost(Loss::StandbyBehind)]),
            (enter(ClusterMode::Primary, 4), Role::Primary, [Lost(Loss::NoArchiver); 2]),
            (enter(ClusterMode::Demoted, 5), Role::Demoted, [Lost(Loss::NoFollower); 2]),
            (enter(ClusterMode::Primary, 6), Role::Primary, [Lost(Loss::NoArchiver); 2]),
            (DISABLE, Role::Primary, [Off; 2]),
        ] {
            apply(&mut state, &command).unwrap();
            let found = [LATE_MS - 1, LATE_MS].map(|now_ms| state.protection(now_ms));
            assert_eq!(found.map(|it| (it.role, it.state)), states.map(|it| (role, it)), "{command:?}");
            assert!(found.iter().all(|it| it.fails_checks() == it.loss().is_some()), "{command:?}");
        }
    }

    #[test]
    fn member_with_outdated_metadata_does_not_decide() {
        let mut standby = primary();
        apply(&mut standby, &enter(ClusterMode::Following, 1)).unwrap();
        let report = |metadata_age_ms, waits| v1::NodeStatusReply {
            condition: Some(v1::NodeCondition { reports_all_replicas: true, ..Default::default() }),
            metadata_age_ms,
            waits,
            ..Default::default()
        };
        let verdict = |reports: &[_]| Protection::of_cluster(reports.iter()).map(|it| it.state);
        let behind = |age_ms| report(age_ms, standby.recorded_waits(LATE_MS));
        assert_eq!(verdict(&[behind(0), report(0, standby.recorded_waits(START_MS))]), Some(State::Current));
        assert_eq!(verdict(&[behind(9), report(0, Vec::new())]), Some(State::Off));
        assert_eq!(verdict(&[report(0, Vec::new()), behind(0)]), Some(State::Lost(Loss::StandbyBehind)));
        let no_quorum = v1::ClusterWait { kind: waits::NO_QUORUM.to_owned(), ..Default::default() };
        assert_eq!(verdict(&[report(9, vec![no_quorum])]), None);
    }
}
