//! Marks the data directory once the cluster uses newer formats, so that an older release refuses to open it and
//! says why. Without the mark it would get as far as a checkpoint that it cannot read, and report corruption.

use std::path::Path;

use krita_node_meta::identity;
use krita_node_meta::identity::{FormatMark, Identity};
use krita_proto::feature::Feature;
use krita_runtime::Runtime;

/// Owned by the task on core 0 that follows the cluster's state.
#[derive(Default)]
pub(crate) struct DowngradeGuard {
    marked: Option<FormatMark>,
}

impl DowngradeGuard {
    /// Marks the directory if the cluster's feature version requires it. After an error, the next call tries again.
    pub(crate) async fn follow(
        &mut self,
        disk: &Runtime,
        directory: &Path,
        node: &Identity,
        feature: u32,
    ) -> Result<(), String> {
        let mark = match feature {
            _ if feature >= Feature::HashTags.version() => FormatMark::HashTags,
            _ if feature >= Feature::Sharding.version() => FormatMark::HashRanges,
            _ if feature >= Feature::Expiry.version() => FormatMark::KeySpaces,
            _ if feature >= Feature::ClockVersions.version() => FormatMark::ClockVersions,
            _ => return Ok(()),
        };
        if self.marked >= Some(mark) {
            return Ok(());
        }
        identity::exclude_older_releases(disk, directory, node, mark)
            .await
            .map_err(|error| error.to_string())?;
        self.marked = Some(mark);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use krita_runtime::sim::{Simulation, SimulationOptions};

    use super::*;

    /// After a restart, a node may see an old feature version again while it replays the log of shard 0.
    #[test]
    fn directory_mark_rises_with_the_feature_version_and_never_falls() {
        let simulation = Simulation::new(1, SimulationOptions::default());
        simulation.block_on(simulation.add_host("node1"), async |runtime| {
            let directory = Path::new("/data");
            runtime.create_directory(directory).await.unwrap();
            for (feature, format) in [(9, 1), (11, 2), (12, 3), (10, 3), (15, 4), (17, 5)] {
                let node =
                    identity::load_or_create_identity(&runtime, directory, &[], "node1").await.unwrap();
                DowngradeGuard::default().follow(&runtime, directory, &node, feature).await.unwrap();
                let file = runtime.read_small_file(&directory.join(identity::IDENTITY_FILE), 4096).await;
                assert_eq!(file.unwrap()[8], format, "at feature version {feature}");
            }
        });
    }
}
