//! Marks the data directory once the cluster uses newer formats, so that an older release refuses to open it and
//! says why. Without the mark it would get as far as a checkpoint that it cannot read, and report corruption.

use std::path::Path;

use krita_node_metadata::identity;
use krita_node_metadata::identity::{FormatMark, Identity};
use krita_proto::feature::FEATURE_PREVIOUS;
use krita_runtime::Runtime;

/// Owned by the task on core 0 that follows the cluster's state.
#[derive(Default)]
pub(crate) struct DowngradeGuard {
    is_marked: bool,
}

impl DowngradeGuard {
    /// Marks the directory once the cluster has ruled out a rollback. After an error, the next call tries again.
    pub(crate) async fn follow(
        &mut self,
        disk: &Runtime,
        directory: &Path,
        node: &Identity,
        feature: u32,
    ) -> Result<(), String> {
        if self.is_marked || feature < FEATURE_PREVIOUS {
            return Ok(());
        }
        identity::exclude_older_releases(disk, directory, node, FormatMark::HashTags)
            .await
            .map_err(|error| error.to_string())?;
        self.is_marked = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use krita_runtime::sim::{Simulation, SimulationOptions};

    use super::*;

    /// After a restart, a node may see an old feature version again while it replays the log of shard 0.
    #[test]
    fn directory_is_marked_only_when_no_old_node_remains_and_stays_marked() {
        let simulation = Simulation::new(1, SimulationOptions::default());
        simulation.block_on(simulation.add_host("node1"), async |runtime| {
            let directory = Path::new("/data");
            runtime.create_directory(directory).await.unwrap();
            for (feature, format) in [(FEATURE_PREVIOUS - 1, 1), (FEATURE_PREVIOUS, 5), (10, 5)] {
                let found = identity::find_identity(&runtime, directory, &[], "node1").await.unwrap();
                let node = identity::repair_or_create(&runtime, directory, found, "node1").await.unwrap();
                DowngradeGuard::default().follow(&runtime, directory, &node, feature).await.unwrap();
                let file = runtime.read_small_file(&directory.join(identity::IDENTITY_FILE), 4096).await;
                assert_eq!(file.unwrap()[8], format, "at feature version {feature}");
            }
        });
    }
}
