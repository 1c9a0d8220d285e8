//! Counts the work that a core's shards do for queries.

use std::cell::Cell;

use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

#[derive(Default)]
pub struct QueryMetrics {
    pub examined_by_index: Cell<u64>,
    pub examined_by_scan: Cell<u64>,
    pub matches: Cell<u64>,
}

impl QueryMetrics {
    pub(super) fn sample(&self, sample: &mut CoreSample) {
        sample.add(Id::QueryKeysExamined, &["index"], self.examined_by_index.get());
        sample.add(Id::QueryKeysExamined, &["scan"], self.examined_by_scan.get());
        sample.add(Id::QueryMatches, &[], self.matches.get());
    }
}
