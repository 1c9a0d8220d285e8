//! Marks the data directory once the cluster uses clock versions, so that an older release refuses to open it and
//! says why. Without the mark it would get as far as a checkpoint that it cannot read, and report corruption.

use std::path::Path;

use krita_runtime::Disk;

use crate::identity::{self, Identity};
use crate::machine::command::CLOCK_VERSIONS_SINCE;

/// Owned by the task on core 0 that follows the cluster's state.
#[derive(Default)]
pub(crate) struct DowngradeGuard {
    is_marked: bool,
}

impl DowngradeGuard {
    /// Marks the directory if the cluster's feature version requires it. After an error, the next call tries again.
    pub(crate) async fn follow(&mut self, disk: &impl Disk, directory: &Path, node: &Identity, feature: u32) {
        if self.is_marked || feature < CLOCK_VERSIONS_SINCE {
            return;
        }
        match identity::exclude_older_releases(disk, directory, node).await {
            Ok(()) => self.is_marked = true,
            Err(error) => tracing::debug!(%error, "cannot mark the data directory as upgraded yet"),
        }
    }
}
