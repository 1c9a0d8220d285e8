//! Reads everything that is stored again and again, slowly, to find damage while other replicas can still repair it.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::Store;
use krita_proto::v1;
use krita_runtime::{Notify, Runtime, timeout};

use crate::core::Core;

/// The least time from the end of one pass to the next, unless somebody asks for one.
const PAUSE: Duration = Duration::from_secs(60 * 60);

/// Bytes per second where scrubbing is otherwise turned off.
const SPEED_ON_DEMAND: u64 = 8 << 20;

/// The first pass does not begin before the node has come to rest.
const FIRST_PAUSE: Duration = Duration::from_secs(60);

impl<R: Runtime> Core<R> {
    /// Scrubs one log, pass after pass.
    pub(crate) async fn scrub_log(self: Rc<Self>, store: Store<R>, position: usize) {
        let logs = self.replicas.serving().as_ref().map_or(1, |serving| serving.cluster.logs_total.max(1));
        let mut pause = FIRST_PAUSE;
        while !self.lifecycle.is_ending() {
            let bytes_per_second = self.running.config().scrub_bytes_per_second / u64::from(logs);
            let wanted = self.scrub_wanted(position);
            // If scrubbing is turned off, it runs only on demand.
            match bytes_per_second {
                0 => wanted.notified().await,
                _ => drop(timeout(&self.runtime, pause, wanted.notified()).await),
            }
            pause = PAUSE;
            if self.lifecycle.is_ending() {
                return;
            }
            self.set_scrubbing(position, true);
            let pace = if bytes_per_second == 0 { SPEED_ON_DEMAND } else { bytes_per_second };
            let damages = store.scrub(pace).await;
            self.set_scrubbing(position, false);
            match damages.len() {
                0 => tracing::info!(log = position, "scrub finished: no corruption found"),
                damages => tracing::error!(log = position, damages, "scrub finished: corruption found"),
            }
        }
    }

    /// Begins a pass on this core's logs now.
    pub(crate) fn begin_scrub(&self) -> v1::ScrubReply {
        let guard = self.replicas.serving();
        let logs = guard.as_ref().map(|serving| serving.logs.iter()).into_iter().flatten();
        logs.for_each(|log| log.scrub.wanted.notify());
        v1::ScrubReply {}
    }

    fn scrub_wanted(&self, position: usize) -> Notify {
        let guard = self.replicas.serving();
        let serving = guard.as_ref().expect("logs are scrubbed once they are open");
        serving.logs[position].scrub.wanted.clone()
    }

    fn set_scrubbing(&self, position: usize, is_running: bool) {
        if let Some(serving) = self.replicas.serving().as_ref() {
            serving.logs[position].scrub.is_running.set(is_running);
        }
    }
}
