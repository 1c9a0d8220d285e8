//! Counts the work that a core's shards do for queries, and how its reads of several keys found their point in time.

use std::cell::Cell;

use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

#[derive(Default)]
pub struct QueryMetrics {
    pub examined_by_index: Cell<u64>,
    pub examined_by_scan: Cell<u64>,
    pub matches: Cell<u64>,
    consistent_reads: [Cell<u64>; 3],
}

/// What has served a read of several keys at one point in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadBy {
    FirstAttempt,
    LaterAttempt,
    Snapshot,
}

impl ReadBy {
    /// The attempt with this number, which counts from 0.
    pub fn attempt(number: usize) -> Self {
        if number == 0 { Self::FirstAttempt } else { Self::LaterAttempt }
    }
}

impl QueryMetrics {
    /// Counts a read of several keys that this core has coordinated.
    pub fn count_read(&self, by: ReadBy) {
        self.consistent_reads[by as usize].update(|count| count + 1);
    }

    pub fn reads(&self, by: ReadBy) -> u64 {
        self.consistent_reads[by as usize].get()
    }

    pub(super) fn sample(&self, sample: &mut CoreSample) {
        sample.add(Id::QueryKeysExamined, &["index"], self.examined_by_index.get());
        sample.add(Id::QueryKeysExamined, &["scan"], self.examined_by_scan.get());
        sample.add(Id::QueryMatches, &[], self.matches.get());
        sample.add(Id::ConsistentReads, &["first_attempt"], self.reads(ReadBy::FirstAttempt));
        sample.add(Id::ConsistentReads, &["later_attempt"], self.reads(ReadBy::LaterAttempt));
        sample.add(Id::ConsistentReads, &["snapshot"], self.reads(ReadBy::Snapshot));
    }
}
