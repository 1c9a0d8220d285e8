//! Lists, splits and merges shards.

use krita_proto::error::ErrorCode;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;

use super::Client;
use crate::error::{Error, Result};
use crate::protocol::call::CallKind;
use crate::protocol::topology::Shard;

impl Client {
    /// Returns the shards that own keys, in the order of the ring. They change when shards split or merge, and their
    /// numbers have gaps.
    pub async fn shards(&self) -> Result<Vec<Shard>> {
        self.cluster.with_topology(&mut self.call(CallKind::Read, None), |_| ()).await?;
        let status = self.cluster_status().await?;
        Shard::all_in(&status).map_err(|error| Error::new(ErrorCode::NotReady, error.to_string()))
    }

    /// For `kritactl shard drop-lost`; see `ShardOrder.drop_lost` in the protocol.
    #[doc(hidden)]
    pub async fn drop_lost(&self, shard: u32, digest: u64) -> Result<v1::ShardView> {
        let command = v1::ShardOrder { shard, drop_lost: Some(digest), ..Default::default() };
        self.cluster.send_shard_command(command).await
    }

    /// Starts a job that splits a shard, and returns the job's number. The part of the hash range that starts at
    /// `position` moves to a new shard. By default the range is split near its middle. Requires admin permission
    /// on all keys.
    ///
    /// # Errors
    /// Those of [`Client::change_cluster`].
    pub async fn split_shard(&self, shard: u32, position: Option<u64>) -> Result<u64> {
        Ok(self.change_cluster(Change::Split(v1::ClusterSplit { shard, position })).await?.job)
    }

    /// Starts a job that moves a shard's hash range to an adjacent shard and then removes the emptied shard. Returns
    /// the job's number. By default the range moves to the neighbour with the smaller range. Requires admin permission
    /// on all keys.
    ///
    /// # Errors
    /// Those of [`Client::change_cluster`].
    pub async fn merge_shard(&self, shard: u32, neighbour: Option<u32>) -> Result<u64> {
        let merge = v1::ClusterMerge { shard, neighbour: neighbour.unwrap_or(0) };
        Ok(self.change_cluster(Change::Merge(merge)).await?.job)
    }
}
