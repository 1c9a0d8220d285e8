//! The jobs in the partitions that a core leads, and what has happened to them.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BTreeMap;

use krita_proto::ordering::SortCold as _;
use krita_proto::v1;

use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

/// The most queues for which one core has series of their own. The others share the label `queue=""`.
const LABELLED_QUEUES_MAX: usize = 50;

/// Something that happens to a job.
#[derive(Clone, Copy, Debug)]
pub enum JobEvent {
    Sent,
    Deduplicated,
    Delivered,
    Nacked,
    TimedOut,
    DeadLettered,
}

/// The label of each [`JobEvent`].
const EVENTS: [&str; 6] = ["sent", "deduplicated", "delivered", "nacked", "timed_out", "dead_lettered"];

/// The jobs of one or more partitions.
#[derive(Clone, Copy, Default, Debug)]
pub struct Backlog {
    pub counts: v1::QueueCounts,
    /// When the oldest ready job became ready, in log time; 0 = no job is ready.
    pub oldest_ready_at_ms: u64,
}

impl Backlog {
    /// Adds the jobs of other partitions.
    pub fn include(&mut self, other: Self) {
        let v1::QueueCounts { ready, delayed, blocked, in_flight, dead } = &mut self.counts;
        for (sum, count) in [ready, delayed, blocked, in_flight, dead].into_iter().zip(by_state(other.counts))
        {
            *sum = sum.saturating_add(count.1);
        }
        let times = [self.oldest_ready_at_ms, other.oldest_ready_at_ms];
        self.oldest_ready_at_ms = times.into_iter().filter(|at_ms| *at_ms != 0).min().unwrap_or(0);
    }

    /// For how long the oldest ready job has been ready at this log time.
    pub fn age_ms(&self, now_ms: u64) -> u64 {
        if self.oldest_ready_at_ms == 0 { 0 } else { now_ms.saturating_sub(self.oldest_ready_at_ms) }
    }
}

#[derive(Default)]
pub struct QueueMetrics {
    events: [Cell<u64>; EVENTS.len()],
    backlogs: RefCell<Vec<(String, Backlog)>>,
    /// The log time at which `backlogs` was set.
    measured_ms: Cell<u64>,
}

impl QueueMetrics {
    pub fn count(&self, event: JobEvent) {
        self.events[event as usize].update(|count| count + 1);
    }

    /// Replaces the backlogs. The largest queues keep their names.
    pub fn set_backlogs(&self, by_queue: BTreeMap<&str, Backlog>, now_ms: u64) {
        let mut sorted: Vec<_> = by_queue.into_iter().collect();
        sorted.sort_cold_by_key(|(_, backlog)| {
            Reverse(backlog.counts.depth().saturating_add(backlog.counts.dead))
        });
        let others = sorted.split_off(sorted.len().min(LABELLED_QUEUES_MAX));
        if !others.is_empty() {
            let mut sum = Backlog::default();
            others.into_iter().for_each(|(_, backlog)| sum.include(backlog));
            sorted.push(("", sum));
        }
        self.backlogs
            .replace(sorted.into_iter().map(|(queue, backlog)| (queue.to_owned(), backlog)).collect());
        self.measured_ms.set(now_ms);
    }

    /// Adds these metrics to `sample`. `core` is the core's number.
    pub fn sample(&self, core: &str, sample: &mut CoreSample) {
        for (event, count) in EVENTS.into_iter().zip(&self.events) {
            sample.add(Id::QueueEvents, &[event], count.get());
        }
        for (queue, backlog) in self.backlogs.borrow().iter() {
            for (state, jobs) in by_state(backlog.counts) {
                sample.add(Id::QueueJobs, &[queue.as_str(), state], jobs);
            }
            let age_ms = backlog.age_ms(self.measured_ms.get());
            sample.add_fraction(Id::QueueOldestAge, &[queue.as_str(), core], age_ms as f64 / 1e3);
        }
    }
}

fn by_state(counts: v1::QueueCounts) -> [(&'static str, u64); 5] {
    let v1::QueueCounts { ready, delayed, blocked, in_flight, dead } = counts;
    [("ready", ready), ("delayed", delayed), ("blocked", blocked), ("in_flight", in_flight), ("dead", dead)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_queues_have_labels_of_their_own() {
        let names: Vec<String> = (1..=60).map(|number| format!("q{number}")).collect();
        let backlog = |ready| Backlog {
            counts: v1::QueueCounts { ready, ..Default::default() },
            oldest_ready_at_ms: 1_000 * ready,
        };
        let (metrics, mut sample) = (QueueMetrics::default(), CoreSample::default());
        metrics.set_backlogs(names.iter().map(String::as_str).zip((1..).map(backlog)).collect(), 61_000);
        metrics.sample("0", &mut sample);
        assert_eq!(sample.of(Id::QueueOldestAge).count(), LABELLED_QUEUES_MAX + 1);
        assert_eq!(sample.value(Id::QueueJobs, &["q60", "ready"]), Some(60.0));
        assert_eq!(sample.value(Id::QueueJobs, &["", "ready"]), Some(55.0));
        assert_eq!(sample.value(Id::QueueOldestAge, &["", "0"]), Some(60.0));
    }
}
