//! Takes a node out of service after the cluster has removed or retired it. Each core has its own copy of this state.
//!
//! Such a node may still be running, or restart with its old data. It must not lead, vote or answer requests: other
//! nodes hold its shards now, and two removed nodes could be a majority of an old group. So it stops its replicas,
//! reports the current members, and records the removal for its next start.
//!
//! The node learns of its removal from a peer's handshake (`HelloReply.removed`), or by asking when shard 0 has had no
//! leader for a while. It acts only once it has received metadata that confirms the removal.

use std::cell::OnceCell;
use std::io;
use std::rc::Rc;

use krita_node_failure::{Failure, NodeFailure};
use krita_node_request::LocalNode;
use krita_node_request::topology::cluster::Cluster;
use krita_runtime::{Runtime, TaskClass};

use crate::handles::ReplicaSet;

/// The file in the data directory that says why the directory must no longer be used.
pub const REMOVED_FILE: &str = "removed";

const REMOVED_FILE_BYTES_MAX: usize = 64 << 10;

/// The most members that the removal message lists.
const MEMBERS_LISTED_MAX: usize = 16;

/// Whether the cluster has removed this node.
pub struct NodeRemoval {
    runtime: Runtime,
    node: Rc<LocalNode>,
    replicas: Rc<ReplicaSet>,
    /// The removal message, which is set once the node is removed.
    reason: OnceCell<String>,
}

impl NodeRemoval {
    pub fn new(runtime: Runtime, node: Rc<LocalNode>, replicas: Rc<ReplicaSet>) -> Self {
        Self { runtime, node, replicas, reason: OnceCell::new() }
    }

    /// Whether the node was removed while this process was running.
    pub fn is_removed(&self) -> bool {
        self.reason.get().is_some()
    }

    /// The error for all data requests, if the node was removed.
    pub fn failure(&self) -> Option<Failure> {
        self.reason.get().cloned().map(Failure::not_ready)
    }

    /// Stops all replicas permanently if the core's metadata says that this node was removed.
    pub fn check(&self) {
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        if self.is_removed() || !serving.cluster.state.has_left(self.node.identity().node_uuid) {
            return;
        }
        let reason = self.reason.get_or_init(|| describe(&serving.cluster)).clone();
        tracing::error!("{reason}");
        for replica in serving.replicas.values_mut() {
            replica.fail_all(&Failure::not_ready(reason.clone()));
            replica.stop(reason.clone());
        }
        drop(guard);
        self.replicas.mark_node_removed();
        self.replicas.set_status(reason.clone(), Vec::new());
        if self.node.is_first_core() {
            let (runtime, path) =
                (self.runtime.clone(), self.node.config().data_directory.join(REMOVED_FILE));
            self.runtime.spawn(TaskClass::Foreground, "note-removal", async move {
                if let Err(error) = runtime.replace_small_file(&path, reason.as_bytes()).await {
                    tracing::error!(
                        %error,
                        "cannot record that this node was removed from the cluster: do not start it again"
                    );
                }
            });
        }
    }

    /// Reads and logs the reason that an earlier process recorded. If there is one, no log may be opened.
    pub async fn recorded_reason(&self) -> Result<Option<String>, NodeFailure> {
        let path = self.node.config().data_directory.join(REMOVED_FILE);
        let reason = match self.runtime.read_small_file(&path, REMOVED_FILE_BYTES_MAX).await {
            Ok(reason) => String::from_utf8_lossy(&reason).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(NodeFailure(format!("cannot read {}: {error}", path.display()))),
        };
        tracing::error!("{reason}");
        self.replicas.mark_node_removed();
        Ok(Some(reason))
    }
}

fn describe(cluster: &Cluster) -> String {
    let others = cluster
        .others()
        .take(MEMBERS_LISTED_MAX)
        .map(|member| format!("{} at {}", member.node_id, member.address));
    format!(
        "removed: this node is no longer a member of the cluster {}, which has {}; erase this data directory to join \
         again as a new node",
        cluster.record.cluster_name,
        others.collect::<Vec<_>>().join(", "),
    )
}
