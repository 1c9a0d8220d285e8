//! What an empty node does if it may not form a cluster: it has probably lost its volume, so it looks for the cluster
//! that it belonged to, and accepts an operator's command meanwhile.
//!
//! It does not answer `Identify` during the search. Peers that still have a grant therefore cannot propose a record,
//! which would keep them from joining if the old cluster returns.

use std::rc::Rc;

use krita_proto::v1;
use krita_runtime::{TaskClass, join_all};

use super::forming::{REQUEST_TIMEOUT, ROUND_INTERVAL};
use super::{Bootstrap, LOG_EVERY_ROUNDS, Plan};
use crate::duplicates::was_founded_by;
use crate::host::Startup;
use crate::links::NodeLinks;

impl Bootstrap {
    /// Waits for a command, and joins a cluster that turns up before it.
    pub(super) fn search_for_cluster(self: &Rc<Self>, host: impl Startup + 'static) {
        let state = format!(
            "waiting for its cluster: the data directory {} has no data, and a node forms a cluster only at its first \
             start after `kritad init`. If a volume is missing, mount it and restart the node, or start the other \
             members. To form a new, empty cluster, run `kritactl cluster create`",
            self.node.config().data_directory.display()
        );
        self.await_command(state.clone());
        let bootstrap = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "search-cluster", async move {
            let links = NodeLinks::new(&bootstrap.peers, &bootstrap.node);
            for round in 0_u32.. {
                let formed = bootstrap.formed_peers(&links).await;
                // Nothing is awaited between this check and the change of phase, so no command intervenes.
                if !bootstrap.is_awaiting_command() || bootstrap.lifecycle.is_stopping() {
                    break;
                }
                let members = bootstrap.members_to_join(formed);
                if !members.is_empty() {
                    bootstrap.join_existing_cluster(&members);
                    bootstrap.spawn(Plan::Join(members), host);
                    break;
                }
                if round % LOG_EVERY_ROUNDS == 0 {
                    tracing::warn!("{state}");
                }
                bootstrap.runtime.sleep(ROUND_INTERVAL).await;
            }
            links.stop();
        });
    }

    /// The nodes that are members of this node's former cluster: the configured peers with a cluster of its name, and a
    /// node that has connected if this node founded its cluster. Only a founder may lack `peers` and `join`; any other
    /// node has merely taken over a member's address.
    async fn formed_peers(&self, links: &NodeLinks) -> Vec<String> {
        let (config, deadline) = (self.node.config(), self.runtime.now() + REQUEST_TIMEOUT);
        let ask = async |address: &String| {
            let reply = links.link(address).request(&v1::Identify {}, deadline).await.ok()?;
            let has_cluster = reply.formed && reply.record.as_ref()?.cluster_name == config.cluster_name;
            let is_related = config.other_nodes().any(|peer| peer == address)
                || was_founded_by(self.node.identity(), Some(&reply));
            (has_cluster && is_related).then(|| address.clone())
        };
        let connected = self.connected_member.borrow().clone();
        join_all(config.other_nodes().chain(&connected).map(&ask)).await.into_iter().flatten().collect()
    }
}
