//! What the balances and counts may be after a run. An acknowledged write was applied once, a rejected write was not
//! applied, and any other write was applied at most once.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use crate::target::Problem;

/// Writes with unknown outcomes can still commit after a run, so an audit reads until nothing changes: at most this
/// often, and with this pause.
pub(crate) const SETTLE_READS_MAX: u32 = 30;
pub(crate) const SETTLE_PAUSE: Duration = Duration::from_secs(1);

/// The bounds of the change of one number. All threads share them.
#[derive(Debug, Default)]
pub struct Bounds {
    least: AtomicI64,
    most: AtomicI64,
}

impl Bounds {
    /// Records the result of a write that changes the number by `delta`.
    pub fn record<T>(&self, delta: i64, result: &Result<T, Problem>) {
        let (least, most) = match result {
            Ok(_) => (delta, delta),
            Err(problem) if problem.is_unknown() => (delta.min(0), delta.max(0)),
            Err(_) => return,
        };
        self.least.fetch_add(least, Ordering::Relaxed);
        self.most.fetch_add(most, Ordering::Relaxed);
    }

    /// Whether every write has a known outcome.
    pub fn is_exact(&self) -> bool {
        self.least.load(Ordering::Relaxed) == self.most.load(Ordering::Relaxed)
    }

    /// Checks the change that the database shows.
    ///
    /// # Errors
    /// The recorded writes cannot explain it.
    pub fn check(&self, what: std::fmt::Arguments<'_>, change: i64) -> Result<(), String> {
        let [least, most] = [&self.least, &self.most].map(|bound| bound.load(Ordering::Relaxed));
        match (least..=most).contains(&change) {
            true => Ok(()),
            false => {
                Err(format!("{what} changed by {change}, but the outcomes allow only {least} to {most}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::Fate;

    #[test]
    fn only_unknown_and_canceled_writes_widen_the_bounds() {
        let bounds = Bounds::default();
        let allowed =
            || (-9..9).filter(|it| bounds.check(format_args!("it"), *it).is_ok()).collect::<Vec<_>>();
        let fail = |delta, fate| bounds.record::<()>(delta, &Err(Problem::new("FAILED", fate)));
        bounds.record(3, &Ok(()));
        fail(1, Fate::Rejected);
        fail(1, Fate::NotSent);
        assert_eq!((allowed(), bounds.is_exact()), (vec![3], true));
        fail(1, Fate::Unknown);
        fail(-1, Fate::Canceled);
        assert_eq!((allowed(), bounds.is_exact()), (vec![2, 3, 4], false));
    }
}
