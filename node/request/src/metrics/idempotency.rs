//! Counts the idempotency keys and records on the shards that a core leads.

use std::cell::Cell;

use crate::metrics::count;
use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

/// The outcome of binding an idempotency key.
#[derive(Clone, Copy)]
pub enum Binding {
    New,
    /// The key was already used for the same request.
    Repeated,
    /// The key was already used for a different request.
    Reused,
    /// The key or its outcome could not be recorded, because the token has reached a limit or the disk is full.
    Full,
}

const BINDINGS: [(Binding, &str); 4] = [
    (Binding::New, "new"),
    (Binding::Repeated, "repeated"),
    (Binding::Reused, "reused"),
    (Binding::Full, "full"),
];

/// A measurement of the idempotency records on one core.
#[derive(Clone, Copy, Default)]
pub struct Stored {
    /// The number of records on the shards that the core leads.
    pub led_records: u64,
    /// The size of the records on all of the core's replicas.
    pub bytes: u64,
    /// The highest fraction of `idempotency_records_max` that any token uses, from 0 to 1.
    pub setting_fraction: f64,
    /// The highest fraction of its disk share that any token uses, from 0 to 1.
    pub disk_fraction: f64,
}

#[derive(Default)]
pub struct IdempotencyMetrics {
    /// The number of bindings, by [`Binding`].
    bindings: [Cell<u64>; BINDINGS.len()],
    stored: Cell<Stored>,
}

impl IdempotencyMetrics {
    pub fn count_binding(&self, binding: Binding) {
        count(&self.bindings[binding as usize]);
    }

    pub fn bindings(&self, binding: Binding) -> u64 {
        self.bindings[binding as usize].get()
    }

    pub fn set_stored(&self, stored: Stored) {
        self.stored.set(stored);
    }

    pub fn sample(&self, core: &str, sample: &mut CoreSample) {
        for (binding, name) in BINDINGS {
            sample.add(Id::IdempotencyKeys, &[name], self.bindings[binding as usize].get());
        }
        let stored = self.stored.get();
        sample.add(Id::IdempotencyRecords, &[], stored.led_records);
        sample.add(Id::IdempotencyBytes, &[], stored.bytes);
        sample.add_fraction(Id::IdempotencyLimitUsed, &[core, "setting"], stored.setting_fraction);
        sample.add_fraction(Id::IdempotencyLimitUsed, &[core, "disk"], stored.disk_fraction);
    }
}
