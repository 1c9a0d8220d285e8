//! The backlog of one core's maintenance, and the CPU share that follows from it.

use std::cell::{Cell, RefCell};

use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

#[derive(Default)]
pub struct MaintenanceMetrics {
    levels: RefCell<Vec<(&'static str, f64)>>,
    share: Cell<u32>,
}

impl MaintenanceMetrics {
    /// Records the backlog's level by cause, and the weight of the background tasks.
    pub fn set(&self, levels: Vec<(&'static str, f64)>, share: u32) {
        self.levels.replace(levels);
        self.share.set(share);
    }

    /// Adds these metrics to `sample`, labelled with the core number `core`.
    pub fn sample(&self, core: &str, sample: &mut CoreSample) {
        for (cause, level) in self.levels.borrow().iter() {
            sample.add_fraction(Id::MaintenanceBacklog, &[core, cause], *level);
        }
        sample.add(Id::MaintenanceShare, &[core], self.share.get().into());
    }
}
