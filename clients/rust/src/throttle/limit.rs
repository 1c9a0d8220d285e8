//! The adaptive limit on a lane's attempts in flight. All clients have this rule; see `docs/internals/client_rules.md`.
//!
//! A node queues briefly before it rejects, so a rejection shows that the attempts still in flight keep it busy. The
//! limit falls to them, and not by a factor as in TCP. It ignores latency, which distance and locks distort.

use std::time::Duration;

use tokio::time::Instant;

use super::Load;

/// A few slow attempts must not block all others.
const MIN: f64 = 4.0;

/// Under overload, one attempt is rejected for this many that are served, which costs a node about 4% of its capacity.
const SERVED_PER_REJECTION: f64 = 8.0;

/// After this long without a rejection, the limit ends, even if the attempts in flight all wait for a lock.
const OVERLOAD_LASTS: Duration = Duration::from_secs(2);

/// Without a recent rejection, only the slots limit a lane.
#[derive(Default)]
pub(super) struct Limit(Option<Lowered>);

struct Lowered {
    attempts: f64,
    rejected_at: Instant,
}

impl Limit {
    pub(super) fn get(&self, now: Instant) -> usize {
        self.attempts(now) as usize
    }

    /// Records the end of an attempt, which `in_flight` still counts.
    pub(super) fn adapt(&mut self, load: Load, in_flight: usize, now: Instant) {
        if load == Load::Overloaded {
            let used = self.attempts(now).min(in_flight as f64);
            self.0 = Some(Lowered { attempts: (used - 1.0).max(MIN), rejected_at: now });
        } else if let (Load::Served, Some(lowered)) = (load, &mut self.0) {
            lowered.attempts += 1.0 / SERVED_PER_REJECTION;
        }
    }

    fn attempts(&self, now: Instant) -> f64 {
        self.0.as_ref().filter(|it| now < it.rejected_at + OVERLOAD_LASTS).map_or(f64::MAX, |it| it.attempts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_rule_of_all_clients() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../typescript/tests/shared/limit_rule.json");
        let steps: Vec<serde_json::Value> = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        let mut limit = Limit::default();
        let start = Instant::now();
        for step in steps {
            let number = |name: &str| step[name].as_u64().unwrap();
            let load = match step["load"].as_str().unwrap() {
                "served" => Load::Served,
                "overloaded" => Load::Overloaded,
                _ => Load::Unknown,
            };
            let now = start + Duration::from_millis(number("at_ms"));
            (0..number("times")).for_each(|_| limit.adapt(load, number("in_flight") as usize, now));
            assert_eq!(limit.get(now).min(128) as u64, number("limit"), "{step}");
        }
    }
}
