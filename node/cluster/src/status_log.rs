//! Samples the node's status every second, logs its changes and passes it to gossip. Runs on core 0.

use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::META_SHARD;
use krita_node_request::{Lifecycle, LocalNode};
use krita_node_shard::handles::Handles;
use krita_proto::condition;
use krita_runtime::Runtime;

use crate::gossip::GossipService;
use crate::host::CoreRequests;
use crate::status::StatusReporter;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// While the node does not serve, it warns once in this many samples.
const WARN_EVERY_SAMPLES: u32 = 5;

/// A change of the shards that the node leads is logged at most once in this many samples.
const LEADS_EVERY_SAMPLES: u32 = 30;

/// The maximum number of shard ranges in one log line.
const RANGES_MAX: usize = 64;

pub struct StatusLogger<H> {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    status: Rc<StatusReporter>,
    gossip: Rc<GossipService>,
    host: H,
}

impl<H: CoreRequests> StatusLogger<H> {
    pub fn new(
        handles: &Handles<'_>,
        status: Rc<StatusReporter>,
        gossip: Rc<GossipService>,
        host: H,
    ) -> Self {
        let (node, lifecycle) = (handles.node.clone(), handles.lifecycle.clone());
        Self { runtime: handles.runtime.clone(), node, lifecycle, status, gossip, host }
    }

    /// Runs until the core ends.
    pub async fn run(self) {
        let (mut last_state, mut last_led, mut repeats) = (String::new(), 0, 0);
        let mut hint = Some(&self.node.input().hint).filter(|hint| !hint.is_empty());
        while !self.lifecycle.is_ending() {
            self.runtime.sleep(SAMPLE_INTERVAL).await;
            let mut status = self.status.node_status(&self.host, false).await;
            krita_proto::lost_range::withhold(&mut status);
            self.gossip.update_vitals(&status);
            repeats = if status.state == last_state { repeats + 1 } else { 0 };
            if status.state == condition::SERVING {
                if repeats == 0 || (repeats % LEADS_EVERY_SAMPLES == 0 && status.shards_led != last_led) {
                    last_led = status.shards_led;
                    self.log_leaderships().await;
                }
                if repeats == 0 {
                    let node = &self.node.identity().node_id;
                    let address = self.node.config().advertised_address.replace("127.0.0.1:", "localhost:");
                    let hint = hint.take().map(|hint| format!("; try: {hint}")).unwrap_or_default();
                    tracing::info!("{node} serves on {address}{hint}");
                }
            } else if repeats == 0 {
                // Every start passes through states with problems, so warn only if the state persists.
                tracing::info!(problems = status.problems.join("; "), "{}", status.state);
            } else if repeats % WARN_EVERY_SAMPLES == 0 {
                tracing::warn!(problems = status.problems.join("; "), "{}", status.state);
            }
            last_state = status.state;
        }
    }

    /// Logs one line for all shards, because a node may lead hundreds.
    async fn log_leaderships(&self) {
        let status = self.status.node_status(&self.host, true).await;
        let data_shards = status.shards.iter().filter(|shard| shard.shard != META_SHARD.0);
        let led: Vec<u32> = data_shards.filter(|it| it.role == "leader").map(|it| it.shard).collect();
        let list = if led.is_empty() { String::new() } else { format!(": {}", format_ranges(&led)) };
        tracing::info!("leads {} of {} shards{list}", led.len(), status.shards_total);
    }
}

/// Formats ascending numbers as `1 to 4, 7`, truncated after [`RANGES_MAX`] ranges.
fn format_ranges(numbers: &[u32]) -> String {
    let ranges: Vec<&[u32]> = numbers.chunk_by(|one, next| one + 1 == *next).collect();
    let text = |range: &&[u32]| match range {
        [only] => only.to_string(),
        [first, .., last] => format!("{first} to {last}"),
        [] => String::new(),
    };
    let mut texts: Vec<String> = ranges.iter().take(RANGES_MAX).map(text).collect();
    if ranges.len() > RANGES_MAX {
        texts.push("...".to_owned());
    }
    texts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_numbers_form_one_range() {
        assert_eq!(format_ranges(&[]), "");
        assert_eq!(format_ranges(&[1, 2, 3, 7, 9, 10]), "1 to 3, 7, 9 to 10");
        let odd: Vec<u32> = (0..1000).map(|number| 2 * number + 1).collect();
        assert!(format_ranges(&odd).ends_with("125, 127, ..."));
    }
}
