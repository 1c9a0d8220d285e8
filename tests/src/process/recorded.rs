//! Clusters that start on the data in `tests/released`.

use std::fs;
use std::process::Command;
use std::sync::PoisonError;

use super::{Cluster, ONE_CLUSTER_AT_A_TIME, START_MAX, TestDirectory, free_ports, run};

impl Cluster {
    /// Starts one node with four empty shards, on old data whose hash tags are off.
    ///
    /// # Panics
    /// If it does not become healthy in time.
    pub fn start_without_hash_tags() -> Self {
        let mut cluster = Self::prepare_empty(1, &[("KRITA_SHARDS", "4")]);
        let archive = crate::source::root().join("tests/released/without_hash_tags.tar.gz");
        let data = cluster.data_directory(1);
        fs::create_dir_all(data).expect("the test's directory is writable");
        run(Command::new("tar").arg("-xzpf").arg(archive).arg("-C").arg(data), &[]).expect(0);
        cluster.start_node(1);
        cluster.await_health(START_MAX);
        cluster
    }

    /// A stopped cluster whose files exist. The test puts the reserved ports into them.
    pub fn adopt(directory: TestDirectory, nodes: u16) -> Self {
        let exclusive = ONE_CLUSTER_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        Self::in_directory(Some(exclusive), directory, nodes, free_ports(nodes), &[])
    }
}
