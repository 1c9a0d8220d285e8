//! Detects two clusters with the same name where the operator intended one. Each is healthy, but clients see different
//! data depending on the node that they connect to. Runs on core 0.
//!
//! - Nodes that were started without their peers have each formed a cluster. So a single-node cluster does not start
//!   while one of its configured peers belongs to another cluster of that name.
//! - The founder of a cluster that has grown may have no peers in its configuration. If it loses its disk and is set
//!   up again, it forms a new, empty cluster. The members of the old one know its address and soon connect. So a new
//!   single-node cluster is on probation: if such a member connects, the node shuts down and records the reason for its
//!   next start.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use krita_node_failure::NodeFailure;
use krita_node_metadata::identity::{ClusterRecord, Identity, NodeUuid};
use krita_node_request::{Lifecycle, LocalNode};
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_node_shard::replication::node_removal::REMOVED_FILE;
use krita_proto::v1;
use krita_runtime::{Instant, Runtime, TaskClass, join_all};

use crate::links::NodeLinks;
use crate::member_cache;

/// How long a peer has to identify its cluster. A peer that is down does not prevent a start.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// After this time, a single-node cluster is assumed to be intended.
const PROBATION: Duration = Duration::from_secs(600);

/// The file that holds the wall-clock time of the formation, so that the probation continues after a restart.
const FOUNDED_FILE: &str = "founded-ms";
const FOUNDED_BYTES_MAX: usize = 64;

pub struct DuplicateDetector {
    runtime: Runtime,
    node: Rc<LocalNode>,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    peers: Rc<Peers>,
    probation_until: Cell<Option<Instant>>,
    /// At most one node of another cluster is queried at a time.
    is_querying: Cell<bool>,
}

impl DuplicateDetector {
    pub fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            node: handles.node.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            peers: handles.peers.clone(),
            probation_until: Cell::new(None),
            is_querying: Cell::new(false),
        }
    }

    /// Checks in the background whether a connecting node belongs to the cluster that this node founded before it lost
    /// its disk.
    pub fn check_peer(self: &Rc<Self>, peer: &v1::NodeIdentity) {
        if !self.is_on_probation() || self.is_querying.get() {
            return;
        }
        let Some(own) = self.replicas.cluster() else { return };
        let is_foreign = !peer.cluster_id.is_empty() && peer.cluster_id != own.record.cluster_id.to_bytes();
        if !is_foreign || own.others().next().is_some() {
            return;
        }
        self.is_querying.set(true);
        let (detector, peer) = (self.clone(), peer.clone());
        self.runtime.spawn(TaskClass::Foreground, "check-duplicate", async move {
            let links = NodeLinks::new(&detector.peers, &detector.node);
            let deadline = detector.runtime.now() + IDENTIFY_TIMEOUT;
            let reply = links.link(&peer.advertised_address).request(&v1::Identify {}, deadline).await.ok();
            links.stop();
            if is_duplicate(&own.record, reply.as_ref())
                && was_founded_by(detector.node.identity(), reply.as_ref())
            {
                detector.shut_down(&own.record.cluster_name, &peer).await;
            }
            detector.is_querying.set(false);
        });
    }

    /// Starts the probation period. Called when an empty node starts to form a cluster.
    pub(super) fn start_probation(&self) {
        self.probation_until.set(Some(self.runtime.now() + PROBATION));
    }

    /// Checks a cluster that this node has founded, now or before a restart, and persists or resumes its probation.
    ///
    /// # Errors
    /// There are two clusters, and an operator must choose one.
    pub(super) async fn check_formed(&self, record: &ClusterRecord) -> Result<(), NodeFailure> {
        if record.members.len() == 1 {
            self.check_configured_peers(record).await?;
            match self.probation_until.get() {
                Some(_) => self.persist_probation().await,
                None => self.resume_probation().await,
            }
        }
        Ok(())
    }

    fn is_on_probation(&self) -> bool {
        self.probation_until.get().is_some_and(|until| self.runtime.now() < until)
    }

    async fn check_configured_peers(&self, record: &ClusterRecord) -> Result<(), NodeFailure> {
        let config = self.node.config();
        let others: Vec<&String> =
            config.peers.iter().filter(|peer| **peer != config.advertised_address).collect();
        let links = NodeLinks::new(&self.peers, &self.node);
        let deadline = self.runtime.now() + IDENTIFY_TIMEOUT;
        let replies = join_all(others.iter().map(|peer| {
            let link = links.link(peer);
            async move { link.request(&v1::Identify {}, deadline).await.ok() }
        }))
        .await;
        links.stop();
        let duplicate = others.iter().zip(&replies).find(|(_, reply)| is_duplicate(record, reply.as_ref()));
        duplicate.map_or(Ok(()), |(peer, _)| {
            Err(NodeFailure(format!(
                "this data directory holds a single-node cluster \"{}\", but peers lists {peer}, which belongs to a \
                 different cluster with the same name: the two were started separately. Keep the cluster whose data \
                 you need, and empty data_directory on the other nodes so that they join it. To run two clusters, \
                 remove {peer} from peers",
                record.cluster_name
            )))
        })
    }

    async fn persist_probation(&self) {
        let path = self.node.config().data_directory.join(FOUNDED_FILE);
        let text = format!("{}\n", self.runtime.wall_clock().0);
        if let Err(error) = self.runtime.replace_small_file(&path, text.as_bytes()).await {
            tracing::warn!(%error, "cannot save the cluster's creation time for the next start");
        }
    }

    async fn resume_probation(&self) {
        let directory = &self.node.config().data_directory;
        let now_ms = self.runtime.wall_clock().0;
        if member_cache::load(&self.runtime, directory).await.is_some() {
            // Other nodes have joined, so the cluster is intended.
            return;
        }
        let path = directory.join(FOUNDED_FILE);
        let file = self.runtime.read_small_file(&path, FOUNDED_BYTES_MAX).await.unwrap_or_default();
        let founded_ms = std::str::from_utf8(&file).ok().and_then(|text| text.trim().parse::<u64>().ok());
        let age = founded_ms.map(|founded_ms| Duration::from_millis(now_ms.abs_diff(founded_ms)));
        let remaining = age.and_then(|age| PROBATION.checked_sub(age));
        self.probation_until.set(remaining.map(|remaining| self.runtime.now() + remaining));
    }

    async fn shut_down(&self, cluster_name: &str, member: &v1::NodeIdentity) {
        let (name, address) = (&member.node_id, &member.advertised_address);
        let text = format!(
            "this node belongs to the cluster \"{cluster_name}\" of {name} at {address}, but was started with an empty \
             data directory and no peers, and so formed a separate cluster. Erase this data directory, replace peers \
             with {address} under join, and restart the node. Writes that it accepted meanwhile exist only in this \
             data directory"
        );
        let path = self.node.config().data_directory.join(REMOVED_FILE);
        if let Err(error) = self.runtime.replace_small_file(&path, text.as_bytes()).await {
            tracing::error!(
                %error,
                "cannot record that this node formed a duplicate cluster; it will not know this after a restart"
            );
        }
        self.lifecycle.fail(text);
    }
}

/// Whether the peer belongs to a different, formed cluster with the same name.
fn is_duplicate(own: &ClusterRecord, reply: Option<&v1::IdentifyReply>) -> bool {
    let formed = reply.filter(|reply| reply.formed).and_then(|reply| reply.record.as_ref());
    formed.is_some_and(|other| {
        other.cluster_name == own.cluster_name && other.cluster_id != own.cluster_id.to_bytes()
    })
}

/// Whether a founder of the peer's cluster had this node's name and a different data directory. Addresses are not
/// compared, because they can change.
pub(super) fn was_founded_by(node: &Identity, reply: Option<&v1::IdentifyReply>) -> bool {
    let founders = reply.and_then(|reply| reply.record.as_ref()).map(|record| record.members.as_slice());
    founders.unwrap_or_default().iter().any(|founder| {
        founder.node_id == node.node_id && NodeUuid::from_bytes(&founder.node_uuid) != Some(node.node_uuid)
    })
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::identity::ClusterId;
    use krita_node_metadata::testing::{record, uuid};

    use super::*;
    use crate::tests::run;

    #[test]
    fn only_another_formed_cluster_with_the_same_name_is_a_duplicate() {
        let record = |name: &str, id: u8| ClusterRecord {
            cluster_name: name.to_owned(),
            cluster_id: ClusterId([id; 16]),
            members: Vec::new(),
            shard_count: 1,
            auto_shards: None,
            founder_cores: Vec::new(),
            start_feature: None,
            placement: krita_proto::placement::KeyPlacement::WholeKey,
            replication_factor: 1,
        };
        let own = record("bank", 1);
        let reply = |record: ClusterRecord, formed| v1::IdentifyReply {
            record: Some((&record).into()),
            formed,
            ..Default::default()
        };
        assert!(is_duplicate(&own, Some(&reply(record("bank", 2), true))));
        assert!(!is_duplicate(&own, Some(&reply(record("bank", 2), false))), "it may still join this one");
        assert!(!is_duplicate(&own, Some(&reply(record("bank", 1), true))));
        assert!(!is_duplicate(&own, Some(&reply(record("shop", 2), true))));
        assert!(!is_duplicate(&own, None));
    }

    #[test]
    fn a_founder_is_recognized_by_its_name_and_a_different_data_directory() {
        let reply = v1::IdentifyReply { record: Some((&record(3, 8, 3)).into()), ..Default::default() };
        let matches = |name: &str, node_uuid| {
            was_founded_by(&Identity { node_id: name.to_owned(), node_uuid }, Some(&reply))
        };
        assert!(matches("n1", uuid(9)));
        assert!(!matches("n1", uuid(1)) && !matches("n9", uuid(9)));
    }

    #[test]
    fn the_probation_continues_after_a_restart_until_it_expires() {
        run(async |fixture| {
            let record = fixture.cluster(1).record.clone();
            let founder = DuplicateDetector::new(&fixture.handles());
            founder.start_probation();
            founder.check_formed(&record).await.unwrap();
            fixture.pass_seconds(PROBATION.as_secs() - 10).await;
            let restarted = DuplicateDetector::new(&fixture.handles());
            restarted.check_formed(&record).await.unwrap();
            assert!(restarted.is_on_probation());
            fixture.pass_seconds(20).await;
            assert!(!restarted.is_on_probation());
        });
    }
}
