//! Limits how often one core logs an event that clients can trigger at will.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use krita_runtime::Instant;

/// Each cause is logged at most once in this time.
const INTERVAL: Duration = Duration::from_secs(10);

/// When each cause was last logged, and how many times it has occurred since.
#[derive(Default)]
pub struct LogThrottle(RefCell<BTreeMap<&'static str, (Instant, u64)>>);

impl LogThrottle {
    /// Records an event. Returns `None` if the event must not be logged, and otherwise the number of events with the
    /// same cause that were suppressed before it.
    pub fn admit(&self, cause: &'static str, now: Instant) -> Option<u64> {
        let mut causes = self.0.borrow_mut();
        match causes.get_mut(cause) {
            Some((logged_at, suppressed)) if now.since(*logged_at) < INTERVAL => {
                *suppressed += 1;
                None
            }
            Some(_) | None => Some(causes.insert(cause, (now, 0)).map_or(0, |(_, suppressed)| suppressed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cause_is_logged_once_per_interval() {
        let throttle = LogThrottle::default();
        let admit = |cause, seconds| throttle.admit(cause, Instant::default() + Duration::from_secs(seconds));
        assert_eq!(
            [admit("a", 0), admit("a", 1), admit("b", 1), admit("a", 9)],
            [Some(0), None, Some(0), None]
        );
        assert_eq!([admit("a", 10), admit("a", 11)], [Some(2), None]);
    }
}
