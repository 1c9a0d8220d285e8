//! Finds several clusters where one was meant: nodes that were started without their peers have each formed one,
//! under the same name. Each is healthy, but clients find other data at every node. So a cluster of this node alone
//! does not serve while one of its configured peers belongs to another cluster of that name.
//!
//! The first node of a cluster that has grown may know nobody by its configuration. Started with an empty disk it forms
//! a cluster of its own, where clients would find nothing and leave what they write. The members of the right cluster
//! call it at once, since they know its address; then it ends, and notes why for its next start.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use krita_proto::v1;
use krita_runtime::{Runtime, TaskClass};

use crate::base::failure::NodeFailure;
use crate::cluster::links::NodeLinks;
use crate::core::Core;
use crate::identity::{ClusterRecord, NodeUuid};
use crate::replication::node_removal::REMOVED_FILE;

/// How long a peer has to say to which cluster it belongs. One that is down cannot contradict.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// So long after a node formed a cluster by itself, that may turn out to be a mistake. Later it counts as meant.
pub(crate) const DOUBTFUL: Duration = Duration::from_secs(600);

/// When that was, by the wall clock: a restart makes it no less of a mistake.
const FOUNDED_FILE: &str = "founded-ms";
const FOUNDED_BYTES_MAX: usize = 64;

impl<R: Runtime> Core<R> {
    /// # Errors
    /// There are two clusters, and an operator must say which is the right one.
    pub(crate) async fn refuse_rivals(self: &Rc<Self>, record: &ClusterRecord) -> Result<(), NodeFailure> {
        let config = self.node.config();
        let others: Vec<&String> =
            config.peers.iter().filter(|peer| **peer != config.advertised_address).collect();
        if record.members.len() > 1 || others.is_empty() {
            return Ok(());
        }
        let links = NodeLinks::new(self);
        let deadline = self.runtime.now() + ASK_TIMEOUT;
        let replies = join_all(others.iter().map(|peer| {
            let link = links.link(peer);
            async move { link.request(&v1::Identify {}, deadline).await.ok() }
        }))
        .await;
        links.stop();
        let rival = others.iter().zip(&replies).find(|(_, reply)| is_rival(record, reply.as_ref()));
        rival.map_or(Ok(()), |(peer, _)| {
            Err(NodeFailure(format!(
                "this data directory holds a single-node cluster \"{}\", but peers lists {peer}, which belongs to a \
                 different cluster with the same name: the two were started separately. Keep the cluster whose data \
                 you need, and empty data_directory on the other nodes so that they join it. To run two clusters, \
                 remove {peer} from peers",
                record.cluster_name
            )))
        })
    }

    /// Notes that this node has just formed a cluster by itself, or finds out whether it did so lately.
    pub(crate) async fn recall_founding(&self) {
        let path = self.node.config().data_directory.join(FOUNDED_FILE);
        let now_ms = self.runtime.wall_clock().0;
        if self.first.doubtful_until.get().is_some() {
            let noted = self.runtime.replace_small_file(&path, format!("{now_ms}\n").as_bytes()).await;
            if let Err(error) = noted {
                tracing::warn!(%error, "cannot save the cluster's creation time for the next start");
            }
            return;
        }
        if self.recalled_acquaintances().await.is_some() {
            // Others have joined, though this start may not have learnt it yet: then it was no mistake.
            return;
        }
        let file = self.runtime.read_small_file(&path, FOUNDED_BYTES_MAX).await.unwrap_or_default();
        let founded_ms = std::str::from_utf8(&file).ok().and_then(|text| text.trim().parse::<u64>().ok());
        let age = founded_ms.map(|founded_ms| Duration::from_millis(now_ms.abs_diff(founded_ms)));
        let left = age.and_then(|age| DOUBTFUL.checked_sub(age));
        self.first.doubtful_until.set(left.map(|left| self.runtime.now() + left));
    }

    /// A node that says hello may belong to the cluster that this one has forgotten.
    pub(crate) fn heed_caller(self: &Rc<Self>, caller: &v1::NodeIdentity) {
        let is_doubtful = self.first.doubtful_until.get().is_some_and(|until| self.runtime.now() < until);
        let guard = self.replicas.serving();
        let Some(serving) = guard.as_ref().filter(|_| is_doubtful && !self.first.is_asking.get()) else {
            return;
        };
        let own = &serving.cluster;
        let is_stranger =
            !caller.cluster_id.is_empty() && caller.cluster_id != own.record.cluster_id.to_bytes();
        if !is_stranger || own.others().next().is_some() {
            return;
        }
        self.first.is_asking.set(true);
        let (core, record, caller) = (self.clone(), own.record.clone(), caller.clone());
        self.runtime.spawn(TaskClass::Foreground, "forgotten-cluster", async move {
            let links = NodeLinks::new(&core);
            let deadline = core.runtime.now() + ASK_TIMEOUT;
            let reply = links.link(&caller.advertised_address).request(&v1::Identify {}, deadline).await.ok();
            links.stop();
            if is_rival(&record, reply.as_ref()) && core.is_forgetful(reply.as_ref()) {
                core.end_as_forgetful(&record.cluster_name, &caller).await;
            }
            core.first.is_asking.set(false);
        });
    }

    /// Whether another cluster was founded with a node of this one's name and another data directory. Its address may
    /// have changed since.
    fn is_forgetful(&self, reply: Option<&v1::IdentifyReply>) -> bool {
        let founders = reply.and_then(|reply| reply.record.as_ref()).map(|record| record.members.as_slice());
        founders.unwrap_or_default().iter().any(|founder| {
            founder.node_id == self.node.identity().node_id
                && NodeUuid::from_bytes(&founder.node_uuid) != Some(self.node.identity().node_uuid)
        })
    }

    async fn end_as_forgetful(&self, cluster_name: &str, member: &v1::NodeIdentity) {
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

fn is_rival(own: &ClusterRecord, reply: Option<&v1::IdentifyReply>) -> bool {
    let formed = reply.filter(|reply| reply.formed).and_then(|reply| reply.record.as_ref());
    formed.is_some_and(|other| {
        other.cluster_name == own.cluster_name && other.cluster_id != own.cluster_id.to_bytes()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::ClusterId;

    #[test]
    fn only_another_formed_cluster_of_that_name_is_a_rival() {
        let record = |name: &str, id: u8| ClusterRecord {
            cluster_name: name.to_owned(),
            cluster_id: ClusterId([id; 16]),
            members: Vec::new(),
            shard_count: 1,
            replication_factor: 1,
        };
        let own = record("bank", 1);
        let reply = |record: ClusterRecord, formed| v1::IdentifyReply {
            record: Some((&record).into()),
            formed,
            ..Default::default()
        };
        assert!(is_rival(&own, Some(&reply(record("bank", 2), true))));
        assert!(!is_rival(&own, Some(&reply(record("bank", 2), false))), "it may still join this one");
        assert!(!is_rival(&own, Some(&reply(record("bank", 1), true))));
        assert!(!is_rival(&own, Some(&reply(record("shop", 2), true))));
        assert!(!is_rival(&own, None));
    }
}
