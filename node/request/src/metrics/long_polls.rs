//! Counts the long polls of one core's clients. Their latency is not measured, because the client chooses how long they
//! wait.

use std::cell::RefCell;
use std::collections::BTreeMap;

use krita_proto::error::ErrorCode;

use crate::metrics::sample::CoreSample;
use crate::metrics::table::Id;
use crate::metrics::{CODES, code_name, counter_index};
use crate::operation::OperationKind;

/// The counts of long polls, by operation name.
pub struct LongPollMetrics(RefCell<BTreeMap<&'static str, Counts>>);

#[derive(Default)]
struct Counts {
    open: u64,
    /// The number of finished polls, by result code.
    ended: [u64; CODES],
}

impl Default for LongPollMetrics {
    fn default() -> Self {
        let operations =
            [OperationKind::Wait, OperationKind::Acquire, OperationKind::Watch, OperationKind::ReceiveJobs];
        Self(RefCell::new(operations.map(|operation| (operation.event_name(), Counts::default())).into()))
    }
}

impl LongPollMetrics {
    /// Counts a long poll that has arrived.
    pub fn begin(&self, operation: OperationKind) {
        self.0.borrow_mut().entry(operation.event_name()).or_default().open += 1;
    }

    /// Counts a long poll that has been answered. `error` is `None` on success.
    pub fn end(&self, operation: OperationKind, error: Option<ErrorCode>) {
        let mut by_operation = self.0.borrow_mut();
        let counts = by_operation.entry(operation.event_name()).or_default();
        counts.open -= 1;
        counts.ended[error.map_or(0, counter_index)] += 1;
    }

    pub(super) fn sample(&self, sample: &mut CoreSample) {
        for (operation, counts) in self.0.borrow().iter() {
            sample.add(Id::LongPolls, &[operation], counts.open);
            for (code, count) in counts.ended.iter().enumerate() {
                if *count > 0 || code == 0 {
                    sample.add(Id::LongPollsEnded, &[operation, code_name(code)], *count);
                }
            }
        }
    }
}
