//! Decides from the peers' accusations whether this core is slow. Pure: the caller supplies the time.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_runtime::{Backoff, Instant};

use super::REPORT_TTL;

/// One accuser may be faulty itself, or have a bad link.
const ACCUSERS_MIN: usize = 2;

/// The shortest duration of a verdict, by the number of verdicts in a row. Some nodes are slow only while they lead.
const HOLD: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(960)).with_factor(4);

/// A verdict that follows the end of another within this time is the next in a row, if the node has recovered between.
const RELAPSE_WITHIN: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct Verdict {
    /// When each node last sent a probe, and when it last sent an accusation.
    probed_at: BTreeMap<u32, Instant>,
    accused_at: BTreeMap<u32, Instant>,
    /// Set while the core is slow.
    held_until: Option<Instant>,
    /// When the last verdict ended.
    ended_at: Option<Instant>,
    /// Whether the node has been allowed to lead since the last verdict began. Another core may have prevented that.
    has_recovered: bool,
    in_a_row: u32,
}

impl Verdict {
    pub(super) fn record(&mut self, node_number: u32, accuses: bool, now: Instant) {
        self.probed_at.insert(node_number, now);
        if accuses {
            self.accused_at.insert(node_number, now);
        }
    }

    /// Records that no core of the node is impaired.
    pub(super) fn record_recovery(&mut self) {
        self.has_recovered = true;
    }

    pub(super) fn has_accuser(&self) -> bool {
        !self.accused_at.is_empty()
    }

    pub(super) fn is_slow(&mut self, now: Instant) -> bool {
        self.probed_at.retain(|_, at| now < *at + REPORT_TTL);
        self.accused_at.retain(|_, at| now < *at + REPORT_TTL);
        let accusers = self.accused_at.len();
        let is_accused = accusers >= ACCUSERS_MIN && 2 * accusers > self.probed_at.len();
        match self.held_until {
            None if is_accused => {
                // A core with few peers can lose its second accuser for a while. The fault is then still the same one.
                let is_relapse = std::mem::take(&mut self.has_recovered);
                let is_recent = self.ended_at.is_some_and(|at| now < at + RELAPSE_WITHIN);
                self.in_a_row = if is_recent { self.in_a_row.saturating_add(is_relapse.into()) } else { 1 };
                self.held_until = Some(now + HOLD.delay(self.in_a_row));
            }
            Some(until) if !is_accused && until <= now => {
                (self.held_until, self.ended_at) = (None, Some(now))
            }
            None | Some(_) => {}
        }
        self.held_until.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_slow(verdict: &mut Verdict, second: u64, accusations: &[bool]) -> bool {
        let now = Instant::default() + Duration::from_secs(second);
        (1..).zip(accusations).for_each(|(node, accuses)| verdict.record(node, *accuses, now));
        verdict.is_slow(now)
    }

    #[test]
    fn verdict_needs_two_accusers_and_a_majority() {
        let cases: [&[bool]; 4] = [&[true], &[true, true, false, false], &[true, true], &[true, true, false]];
        assert_eq!(cases.map(|case| is_slow(&mut Verdict::default(), 0, case)), [false, false, true, true]);
    }

    #[test]
    fn each_relapse_lengthens_the_verdict() {
        let mut verdict = Verdict::default();
        for (began, seconds) in [(0, 15), (20, 60), (100, 240), (1_000, 15)] {
            assert!(is_slow(&mut verdict, began, &[true, true]));
            assert!(is_slow(&mut verdict, began + seconds - 1, &[false, false]));
            assert!(!is_slow(&mut verdict, began + seconds, &[false, false]));
            verdict.record_recovery();
        }
    }

    #[test]
    fn second_verdict_of_a_node_that_stayed_impaired_is_no_relapse() {
        let mut verdict = Verdict::default();
        assert!(is_slow(&mut verdict, 0, &[true, true]));
        assert!(!is_slow(&mut verdict, 15, &[true]));
        assert!(is_slow(&mut verdict, 16, &[true, true]));
        assert!(!is_slow(&mut verdict, 31, &[false, false]));
    }
}
