//! Periodically reads all data in the logs of one core, slowly, to find corruption while other replicas can still
//! repair it. The engine queues what it finds for the [`super::Repairer`].

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::Store;
use krita_node_request::{Lifecycle, RunningConfig};
use krita_runtime::{Notify, Runtime, TaskClass, timeout};

use crate::replica::source::Counters;

/// The time between the end of one pass and the start of the next, unless an operator requests a pass.
const PASS_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Keeps the first pass from competing with the node's startup.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(60);

/// The speed of a requested pass when periodic scrubbing is disabled.
const ON_DEMAND_BYTES_PER_SECOND: u64 = 8 << 20;

/// Runs one scrubbing task per log.
pub struct Scrubber {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    running: Rc<RunningConfig>,
    counters: Rc<Counters>,
    /// One notifier per log, which wakes that log's task.
    requests: RefCell<Vec<Notify>>,
}

impl Scrubber {
    pub fn new(
        runtime: Runtime,
        lifecycle: Rc<Lifecycle>,
        running: Rc<RunningConfig>,
        counters: Rc<Counters>,
    ) -> Self {
        Self { runtime, lifecycle, running, counters, requests: RefCell::default() }
    }

    /// Scrubs a log until the core ends. The node's `logs_total` logs share the configured speed equally.
    pub fn start(self: &Rc<Self>, store: Store, logs_total: u16) {
        let requested = Notify::new();
        let position = self.requests.borrow().len();
        self.requests.borrow_mut().push(requested.clone());
        let task = self.clone().run(store, position, logs_total.max(1), requested);
        self.runtime.spawn(TaskClass::Background, "scrub", task);
    }

    /// Starts a pass over every log now, or after the pass that is running.
    pub fn request_pass(&self) {
        self.requests.borrow().iter().for_each(Notify::notify);
    }

    async fn run(self: Rc<Self>, store: Store, position: usize, logs_total: u16, requested: Notify) {
        let mut delay = FIRST_PASS_DELAY;
        while !self.lifecycle.is_ending() {
            let bytes_per_second = match self.running.config().scrub_bytes_per_second / u64::from(logs_total)
            {
                0 => {
                    requested.notified().await;
                    ON_DEMAND_BYTES_PER_SECOND
                }
                configured => {
                    // The wait normally times out, which starts the periodic pass.
                    let _ = timeout(&self.runtime, delay, requested.notified()).await;
                    configured
                }
            };
            delay = PASS_INTERVAL;
            if self.lifecycle.is_ending() {
                return;
            }
            self.counters.scrubs_running.update(|passes| passes + 1);
            let damages = store.scrub(bytes_per_second).await;
            self.counters.scrubs_running.update(|passes| passes - 1);
            match damages.len() {
                0 => tracing::info!(log = position, "scrub finished: no corruption found"),
                damages => tracing::error!(log = position, damages, "scrub finished: corruption found"),
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::handles::testing::{self, TestContext};

    async fn start(context: &TestContext) -> Rc<Scrubber> {
        context.serve(1).await;
        let scrubber = Rc::new(Scrubber::new(
            context.runtime.clone(),
            context.lifecycle.clone(),
            context.running.clone(),
            context.counters.clone(),
        ));
        scrubber.start(context.store(), 1);
        scrubber
    }

    async fn passes_after(context: &TestContext, delay: Duration) -> u64 {
        context.runtime.sleep(delay).await;
        context.store().statistics().scrub_passes
    }

    #[test]
    fn the_first_pass_is_delayed_and_the_second_waits_for_the_interval() {
        testing::run(async |context| {
            start(&context).await;
            assert_eq!(passes_after(&context, FIRST_PASS_DELAY / 2).await, 0);
            assert_eq!(passes_after(&context, FIRST_PASS_DELAY).await, 1);
            assert_eq!(passes_after(&context, PASS_INTERVAL / 2).await, 1);
        });
    }

    #[test]
    fn disabled_scrubbing_runs_only_on_request() {
        testing::run_with_config("scrub_bytes_per_second: 0", async |context| {
            let scrubber = start(&context).await;
            assert_eq!(passes_after(&context, FIRST_PASS_DELAY * 2).await, 0);
            scrubber.request_pass();
            assert_eq!(passes_after(&context, Duration::from_secs(10)).await, 1);
            assert_eq!(context.counters.scrubs_running.get(), 0);
        });
    }
}
