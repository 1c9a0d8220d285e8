//! Counts the idempotency keys and records on the shards that a core leads.

use std::cell::Cell;

use crate::metrics::count;
use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

/// How the claim of an idempotency key has ended.
#[derive(Clone, Copy)]
pub(crate) enum Claim {
    New,
    /// The key is known, with the same request.
    Repeated,
    /// The key is known, with another request.
    Reused,
    /// The key is new, and the shard is at its capacity.
    Full,
}

const CLAIMS: [(Claim, &str); 4] =
    [(Claim::New, "new"), (Claim::Repeated, "repeated"), (Claim::Reused, "reused"), (Claim::Full, "full")];

#[derive(Default)]
pub(crate) struct IdempotencyMetrics {
    /// By [`Claim`].
    claims: [Cell<u64>; CLAIMS.len()],
    records: Cell<u64>,
    swept: Cell<u64>,
}

impl IdempotencyMetrics {
    pub(crate) fn count_claim(&self, claim: Claim) {
        count(&self.claims[claim as usize]);
    }

    pub(crate) fn set_records(&self, records: u64) {
        self.records.set(records);
    }

    pub(crate) fn count_swept(&self, records: usize) {
        self.swept.update(|swept| swept + records as u64);
    }

    pub(crate) fn sample(&self, sample: &mut CoreSample) {
        for (claim, name) in CLAIMS {
            sample.add(Id::IdempotencyKeys, &[name], self.claims[claim as usize].get());
        }
        sample.add(Id::IdempotencyRecords, &[], self.records.get());
        sample.add(Id::IdempotencySwept, &[], self.swept.get());
    }
}
