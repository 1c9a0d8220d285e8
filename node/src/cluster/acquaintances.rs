//! Who the other members are, for the next start. A node that starts again may have applied nothing yet and so know the
//! founders alone, and its configuration may name only those. If they never come back, the others would never find each
//! other, however many they are. So each notes the cluster's state whenever members that are no founders change.

use std::sync::Arc;

use krita_runtime::Runtime;

use crate::core::Core;
use crate::meta::{META_BYTES_MAX, MetaState};

/// In the data directory: a CRC-32, and the state.
const FILE: &str = "members";
const CHECKSUM_BYTES: usize = 4;

/// Numbers and addresses of the other members.
type Others = Vec<(u32, String)>;

/// What core 0 has noted.
#[derive(Default)]
pub(crate) struct Noted {
    /// At the last look.
    seen: Others,
    written: Others,
}

impl<R: Runtime> Core<R> {
    /// Notes who the others are, once that has stayed the same from one look to the next: a leader that was just
    /// elected has not applied everything yet.
    pub(crate) async fn note_acquaintances(&self, noted: &mut Noted) {
        let Some((others, state)) = self.acquaintances() else { return };
        let is_settled = noted.seen == others;
        noted.seen.clone_from(&others);
        if !is_settled || others == noted.written {
            return;
        }
        let state = state.encode();
        let file = [&crc32fast::hash(&state).to_le_bytes()[..], &state].concat();
        let path = self.node.config().data_directory.join(FILE);
        match self.runtime.replace_small_file(&path, &file).await {
            Ok(()) => noted.written = others,
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot save the member list; this node may not find the other members after a restart"
                )
            }
        }
    }

    /// `None` if the cluster's record names them all.
    fn acquaintances(&self) -> Option<(Others, Arc<MetaState>)> {
        let guard = self.replicas.serving();
        let cluster = &guard.as_ref()?.cluster;
        let is_founder = |(number, address): &(u32, String)| {
            cluster
                .record
                .members
                .iter()
                .any(|founder| (founder.number, &founder.address) == (*number, address))
        };
        let others: Others = cluster.others().map(|member| (member.number, member.address)).collect();
        let has_others = others.iter().any(|other| !is_founder(other));
        has_others.then(|| (others, cluster.state.clone()))
    }

    /// What was noted, maybe in an earlier life. A file that says nothing is as good as none.
    pub(crate) async fn recalled_acquaintances(&self) -> Option<Arc<MetaState>> {
        let path = self.node.config().data_directory.join(FILE);
        let file = self.runtime.read_small_file(&path, CHECKSUM_BYTES + META_BYTES_MAX).await.ok()?;
        let (checksum, state) = file.split_at_checked(CHECKSUM_BYTES)?;
        let is_whole = crc32fast::hash(state).to_le_bytes() == checksum;
        MetaState::decode(state).ok().filter(|_| is_whole).map(Arc::new)
    }
}
