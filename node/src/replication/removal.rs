//! A node that was removed or retired may still run, or start again with its old data. It must not lead, vote or
//! answer: others hold its shards now, and two such nodes could be a majority of an old group. So it says that it was
//! removed, names the members, and notes that for its next start.
//!
//! It learns of it from whoever it connects to (`HelloReply.removed`), or when it hears no leader of shard 0 for a
//! while and asks; the cluster's state that it is given then says it for certain.

use std::io;
use std::rc::Rc;

use krita_runtime::{Runtime, TaskClass};

use crate::base::failure::{Failure, NodeFailure};
use crate::core::Core;
use crate::peers::cluster::Cluster;

/// The file in the data directory that says why it must not be used any more.
pub(crate) const REMOVED_FILE: &str = "removed";

/// Longest such text, in bytes.
const TEXT_BYTES_MAX: usize = 64 << 10;

/// Members that are named.
const MEMBERS_NAMED: usize = 16;

fn text_of(cluster: &Cluster) -> String {
    let others = cluster
        .others()
        .take(MEMBERS_NAMED)
        .map(|member| format!("{} at {}", member.node_id, member.address));
    format!(
        "removed: this node is no longer a member of the cluster {}, which has {}; erase this data directory to join \
         again as a new node",
        cluster.record.cluster_name,
        others.collect::<Vec<_>>().join(", "),
    )
}

impl<R: Runtime> Core<R> {
    /// Whether the cluster has removed this node, as far as is known here.
    pub(crate) fn is_removed(&self) -> bool {
        self.removal.borrow().is_some()
    }

    /// The error for all requests on data, if this node was removed.
    pub(crate) fn removed(&self) -> Option<Failure> {
        self.removal.borrow().clone().map(Failure::not_ready)
    }

    /// Looks whether a newer state of the cluster is one without this node; then its replicas stop for good.
    pub(crate) fn heed_removal(self: &Rc<Self>) {
        let mut guard = self.replicas.serving_mut();
        let Some(serving) = guard.as_mut() else { return };
        if self.is_removed() || !serving.cluster.state.has_left(self.node.identity().node_uuid) {
            return;
        }
        let text = text_of(&serving.cluster);
        tracing::error!("{text}");
        for replica in serving.replicas.values_mut() {
            replica.fail_all(&Failure::not_ready(text.clone()));
            replica.stop(text.clone());
        }
        drop(guard);
        *self.removal.borrow_mut() = Some(text.clone());
        self.replicas.set_status(text.clone(), Vec::new());
        if self.node.is_first_core() {
            let core = self.clone();
            self.runtime.spawn(TaskClass::Foreground, "note-removal", async move {
                let path = core.node.config().data_directory.join(REMOVED_FILE);
                if let Err(error) = core.runtime.replace_small_file(&path, text.as_bytes()).await {
                    tracing::error!(
                        %error,
                        "cannot record that this node was removed from the cluster: do not start it again"
                    );
                }
            });
        }
    }

    /// At a start: whether the directory is that of a removed node. Then nothing of it is opened.
    pub(crate) async fn was_removed(self: &Rc<Self>) -> Result<bool, NodeFailure> {
        let path = self.node.config().data_directory.join(REMOVED_FILE);
        let text = match self.runtime.read_small_file(&path, TEXT_BYTES_MAX).await {
            Ok(text) => String::from_utf8_lossy(&text).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(NodeFailure(format!("cannot read {}: {error}", path.display()))),
        };
        tracing::error!("{text}");
        self.publish_forming(text, Vec::new());
        Ok(true)
    }
}
