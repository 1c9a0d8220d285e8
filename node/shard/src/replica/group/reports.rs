//! Which members of a group are *unfit*: stalled, or without a complete copy of the shard. Pure; owned by the group.
//!
//! An unfit member reports that to all voters, so a new leader knows it too. `replication::stall_monitor` and
//! `repair::ranges` send the reports.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_raft::ReplicaId;
use krita_runtime::{Backoff, Instant};

/// An unfit member repeats its report. The report that it is fit again may be lost.
const REPORT_LIFETIME: Duration = Duration::from_secs(20);

/// How long a member stays on probation, by the number of times that it was unfit. Some faults show only under the
/// load of a leader.
const PROBATION: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300)).with_factor(4);

/// A member that has been fit for this long starts over.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);

/// The members that have recently been unfit.
#[derive(Default)]
pub(crate) struct Reports(BTreeMap<ReplicaId, Report>);

#[derive(Default)]
struct Report {
    is_unfit: bool,
    /// When the member was last known to be unfit.
    at: Instant,
    episodes: u32,
}

impl Reports {
    pub(crate) fn record(&mut self, member: ReplicaId, is_unfit: bool, now: Instant) {
        if is_unfit || self.is_unfit(member) {
            let report = self.0.entry(member).or_default();
            let episodes = report.episodes.saturating_add((!report.is_unfit).into());
            *report = Report { is_unfit, at: now, episodes };
        }
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, report| {
            report.is_unfit &= now.since(report.at) < REPORT_LIFETIME;
            now.since(report.at) < FORGOTTEN_AFTER
        });
    }

    pub(crate) fn is_unfit(&self, member: ReplicaId) -> bool {
        self.0.get(&member).is_some_and(|report| report.is_unfit)
    }

    /// Whether the member is unfit, or has recovered too recently to get a leadership back.
    pub(crate) fn is_on_probation(&self, member: ReplicaId, now: Instant) -> bool {
        self.0.get(&member).is_some_and(|it| it.is_unfit || now < it.at + PROBATION.delay(it.episodes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    #[test]
    fn member_is_unfit_until_it_withdraws_its_report_or_the_report_expires() {
        let mut reports = Reports::default();
        for (member, is_unfit) in [(1, true), (2, true), (2, false), (3, false)] {
            reports.record(ReplicaId(member), is_unfit, at(0));
        }
        assert_eq!([1, 2, 3].map(|member| reports.is_unfit(ReplicaId(member))), [true, false, false]);
        reports.expire(at(0) + REPORT_LIFETIME);
        assert!(!reports.is_unfit(ReplicaId(1)));
    }

    #[test]
    fn each_relapse_lengthens_the_probation() {
        let (mut reports, member) = (Reports::default(), ReplicaId(1));
        for (recovered, seconds) in [(0, 2), (20, 8), (50, 32), (1_000, 2)] {
            reports.expire(at(recovered));
            [true, true, false].into_iter().for_each(|it| reports.record(member, it, at(recovered)));
            let after = |seconds| reports.is_on_probation(member, at(recovered + seconds));
            assert_eq!([after(seconds - 1), after(seconds)], [true, false]);
        }
    }
}
