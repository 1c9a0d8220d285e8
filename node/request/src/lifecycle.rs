//! Tracks whether a core is running or has ended, and the fatal error that ended it. Each core has its own `Lifecycle`.

use std::cell::{Cell, OnceCell};

use krita_node_config::input::StopSignal;
use krita_node_failure::NodeFailure;
use krita_runtime::Notify;

/// Ends a core, and tells its tasks that it has ended.
pub struct Lifecycle {
    /// The shutdown signal, shared by all cores of the node.
    stop: StopSignal,
    /// The first fatal error. It may be set while the core is still running; see [`Self::fail_gracefully`].
    failure: OnceCell<NodeFailure>,
    has_ended: Cell<bool>,
    end: Notify,
}

impl Lifecycle {
    pub fn new(stop: StopSignal) -> Self {
        Self { stop, failure: OnceCell::new(), has_ended: Cell::new(false), end: Notify::new() }
    }

    /// Ends the node at once because it cannot continue safely.
    pub fn fail(&self, reason: String) {
        self.record_failure(reason);
        self.finish();
    }

    /// Ends the node with an error, after all cores have transferred their leaderships.
    pub fn fail_gracefully(&self, reason: String) {
        self.record_failure(reason);
        self.stop.stop_after_failure();
    }

    /// Whether this core has had a fatal error.
    pub fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    /// Whether the node was asked to shut down. The core keeps running until [`Self::finish`].
    pub fn is_stopping(&self) -> bool {
        self.stop.is_set()
    }

    /// Ends the core.
    pub fn finish(&self) {
        self.has_ended.set(true);
        self.end.notify();
    }

    /// Whether the core has ended; its tasks must return.
    pub fn is_ending(&self) -> bool {
        self.has_ended.get()
    }

    /// Completes when the core ends, with the first fatal error if there was one. Only one task may wait.
    pub async fn ended(&self) -> Result<(), NodeFailure> {
        self.end.notified().await;
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    fn record_failure(&self, reason: String) {
        self.failure.get_or_init(|| {
            tracing::error!(reason, "fatal error, shutting down");
            NodeFailure(reason)
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn the_first_failure_is_reported() {
        let lifecycle = Lifecycle::new(StopSignal::default());
        lifecycle.fail("first".to_owned());
        lifecycle.fail("second".to_owned());
        assert!(lifecycle.is_ending());
        assert_eq!(lifecycle.ended().now_or_never().unwrap().unwrap_err().0, "first");
    }

    #[test]
    fn graceful_failure_signals_all_cores_to_stop_before_the_failed_core_ends() {
        let stop = StopSignal::default();
        let (failed, other) = (Lifecycle::new(stop.clone()), Lifecycle::new(stop));
        failed.fail_gracefully("the log failed".to_owned());
        assert!(failed.has_failed() && !failed.is_ending());
        assert!(other.is_stopping() && !other.has_failed());
        failed.finish();
        assert!(failed.ended().now_or_never().unwrap().is_err());
    }
}
