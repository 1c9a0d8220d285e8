//! Lists the shards and their hash ranges.

use krita_proto::error::ErrorCode;

use super::Client;
use crate::core::call::CallKind;
use crate::core::topology::Shard;
use crate::error::{Error, Result};

impl Client {
    /// Returns the shards that own keys, in the order of the ring. They change when shards split or merge, and their
    /// numbers have gaps.
    pub async fn shards(&self) -> Result<Vec<Shard>> {
        self.cluster.with_topology(&mut self.call(CallKind::Read, None), |_| ()).await?;
        let status = self.cluster.fetch_status().await?;
        Shard::all_in(&status).map_err(|error| Error::new(ErrorCode::NotReady, error.to_string()))
    }
}
