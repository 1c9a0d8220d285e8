//! A copy of the cluster metadata on disk, with which a node finds the other members after a restart. Core 0 owns it.
//!
//! A restarted node may have applied nothing yet and so know only the founders, and its configuration may name only
//! those. If the founders never return, the other members could not find each other without this file.

use std::path::Path;
use std::sync::Arc;

use krita_node_metadata::{Feed, META_BYTES_MAX, MetaState};
use krita_node_request::topology::cluster::Cluster;
use krita_runtime::Runtime;

/// The name of the file in the data directory. It holds a CRC-32, then the encoded state.
pub const FILE: &str = "members";
const CHECKSUM_BYTES: usize = 4;

/// The numbers and addresses of the other members.
type Members = Vec<(u32, String)>;

/// Rewrites the file whenever the members or the feeds change. Creates none while all others are founders.
#[derive(Default)]
pub(super) struct MemberCache {
    /// The members at the previous update.
    seen: Members,
    written: Option<Members>,
    /// The prefix of a deleted feed can be erased data, so it must leave the file.
    written_feeds: Vec<Feed>,
}

impl MemberCache {
    /// Saves the metadata once two updates in a row have seen the same members, because a new leader may not have
    /// applied its whole log yet. After an error, the next update tries again.
    pub(super) async fn update(
        &mut self,
        disk: &Runtime,
        directory: &Path,
        cluster: &Cluster,
    ) -> std::io::Result<()> {
        let others: Members = cluster.others().map(|member| (member.number, member.address)).collect();
        let is_founder = |(number, address): &(u32, String)| {
            let mut founders = cluster.record.members.iter();
            founders.any(|founder| (founder.number, &founder.address) == (*number, address))
        };
        let is_stable = self.seen == others;
        self.seen.clone_from(&others);
        if !is_stable
            || (self.written.as_ref() == Some(&others) && cluster.state.feeds() == self.written_feeds)
        {
            return Ok(());
        }
        if others.iter().all(is_founder) {
            let file = disk.read_small_file(&directory.join(FILE), CHECKSUM_BYTES + META_BYTES_MAX).await;
            if file.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
                self.mark_written(others, cluster);
                return Ok(());
            }
            // This node may not have applied the joins yet.
            let applied = cluster.state.applied_index();
            if load(disk, directory).await.is_some_and(|saved| saved.applied_index() > applied) {
                return Ok(());
            }
        }
        // An erasure does not rewrite this file.
        let mut state = MetaState::clone(&cluster.state);
        state.erase_deleted_prefixes();
        let state = state.encode();
        let file = [&crc32fast::hash(&state).to_le_bytes()[..], &state].concat();
        disk.replace_small_file(&directory.join(FILE), &file).await.inspect_err(|error| {
            tracing::warn!(
                %error,
                "cannot save the member list; this node may not find the other members after a restart"
            );
        })?;
        self.mark_written(others, cluster);
        Ok(())
    }

    fn mark_written(&mut self, others: Members, cluster: &Cluster) {
        self.written = Some(others);
        self.written_feeds = cluster.state.feeds().to_vec();
    }
}

/// Reads the saved metadata. A corrupt file is treated as missing.
pub(crate) async fn load(disk: &Runtime, directory: &Path) -> Option<Arc<MetaState>> {
    let file = disk.read_small_file(&directory.join(FILE), CHECKSUM_BYTES + META_BYTES_MAX).await.ok()?;
    let (checksum, state) = file.split_at_checked(CHECKSUM_BYTES)?;
    let is_intact = crc32fast::hash(state).to_le_bytes() == checksum;
    MetaState::decode(state).ok().filter(|_| is_intact).map(Arc::new)
}
