//! Counts the work of splits and merges on the shards that a core leads.

use std::cell::Cell;
use std::time::Duration;

use crate::metrics::count;
use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;

#[derive(Default)]
pub struct TransferMetrics {
    keys_sent: Cell<u64>,
    bytes_sent: Cell<u64>,
    keys_purged: Cell<u64>,
    backoffs: Cell<u64>,
    handovers: Cell<u64>,
    paused: Cell<Duration>,
}

impl TransferMetrics {
    pub fn count_sent(&self, keys: u64, bytes: u64) {
        self.keys_sent.update(|sent| sent + keys);
        self.bytes_sent.update(|sent| sent + bytes);
    }

    pub fn count_purged(&self, keys: usize) {
        self.keys_purged.update(|purged| purged + keys as u64);
    }

    pub fn count_backoff(&self) {
        count(&self.backoffs);
    }

    /// Counts the handover of a hash range. `pause` is the time from sealing the range until the new owner took over.
    pub fn count_handover(&self, pause: Duration) {
        count(&self.handovers);
        self.paused.update(|paused| paused + pause);
    }

    pub fn sample(&self, sample: &mut CoreSample) {
        sample.add(Id::TransferKeys, &[], self.keys_sent.get());
        sample.add(Id::TransferBytes, &[], self.bytes_sent.get());
        sample.add(Id::TransferKeysPurged, &[], self.keys_purged.get());
        sample.add(Id::TransferBackoffs, &[], self.backoffs.get());
        sample.add(Id::TransferHandovers, &[], self.handovers.get());
        sample.add_fraction(Id::TransferPaused, &[], self.paused.get().as_secs_f64());
    }
}
