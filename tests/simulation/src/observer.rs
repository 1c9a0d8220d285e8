//! Polls the nodes' status during the faults, and compares the reports. Two leaders in one term, or two states at one
//! index, are violations.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_proto::v1;
use krita_runtime::Runtime;

use super::client::node_status;
use super::cluster::CLUSTER_NAME;
use super::link::Link;
use super::workload::Scene;

const INTERVAL: Duration = Duration::from_millis(250);
const STATUS_TIMEOUT: Duration = Duration::from_millis(400);

/// What the nodes have reported so far.
#[derive(Default)]
pub(crate) struct Observed {
    /// The position of the node that reported itself as leader, by shard and term.
    leaders: BTreeMap<(u32, u64), usize>,
    /// State hash by shard and applied index.
    states: BTreeMap<(u32, u64), (u64, usize)>,
    /// Node position of the latest leader of each shard.
    pub(crate) leading: BTreeMap<u32, usize>,
    /// The latest term of each shard.
    pub(crate) terms: BTreeMap<u32, u64>,
    pub(crate) samples: u64,
}

impl Observed {
    /// Records a node's status, and returns the violations that it shows.
    pub(crate) fn take(&mut self, node: usize, status: &v1::NodeStatusReply) -> Vec<String> {
        let mut violations = Vec::new();
        self.samples += 1;
        for shard in &status.shards {
            let at = (shard.shard, shard.term);
            if shard.role == "leader" {
                let first = *self.leaders.entry(at).or_insert(node);
                if first != node {
                    violations.push(format!(
                        "nodes {} and {} both lead shard {} in term {}",
                        first + 1,
                        node + 1,
                        shard.shard,
                        shard.term
                    ));
                }
                let newest = self.terms.entry(shard.shard).or_default();
                if shard.term >= *newest {
                    *newest = shard.term;
                    self.leading.insert(shard.shard, node);
                }
            }
            // A quarantined replica reports its corruption, and serves nothing until a snapshot replaces its state.
            if shard.suspect && shard.repair_source() == v1::RepairSource::Snapshot {
                continue;
            }
            let here = (shard.state_hash, node);
            let (hash, other) = *self.states.entry((shard.shard, shard.applied_index)).or_insert(here);
            if hash != shard.state_hash {
                violations.push(format!(
                    "nodes {} and {} differ in shard {} at index {}",
                    other + 1,
                    node + 1,
                    shard.shard,
                    shard.applied_index
                ));
            }
            if shard.applied_index > shard.commit_index || shard.commit_index > shard.last_index {
                violations.push(format!(
                    "node {} has applied {}, committed {} and logged {} of shard {}",
                    node + 1,
                    shard.applied_index,
                    shard.commit_index,
                    shard.last_index,
                    shard.shard
                ));
            }
        }
        violations
    }
}

/// Polls every node until the run is closed.
pub(crate) async fn observe(
    runtime: Runtime,
    addresses: Vec<String>,
    observed: Rc<RefCell<Observed>>,
    scene: Rc<Scene>,
) {
    let mut links: Vec<Option<Link>> = addresses.iter().map(|_| None).collect();
    while !scene.is_closed.get() {
        runtime.sleep(INTERVAL).await;
        for (node, address) in addresses.iter().enumerate() {
            let answer = node_status(&runtime, CLUSTER_NAME, address, &mut links[node], STATUS_TIMEOUT).await;
            if let Some(status) = answer {
                for violation in observed.borrow_mut().take(node, &status) {
                    scene.violation(violation);
                }
            }
        }
    }
}
