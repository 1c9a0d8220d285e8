//! Reads the cluster's events from the nodes' local copies.

use krita_proto::v1;

use super::{Client, HEALTH_TIMEOUT};
use crate::error::Result;

/// The cluster's events, as one node knows them.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Events {
    /// The events, oldest first.
    pub list: v1::EventList,
    /// The node whose copy this is.
    pub node_id: String,
    /// Whether that node follows a leader of shard 0. If not, the newest events may be missing.
    pub is_current: bool,
}

impl Client {
    /// Returns the cluster's events whose id is above `after`; 0 selects all. It needs no quorum: if no node has a
    /// current copy, it returns the most recent one. Requires the monitor permission. Prefixes are omitted unless the
    /// token may read all keys.
    pub async fn events(&self, after: u64) -> Result<Events> {
        self.cluster.events(after, self.node_timeout(HEALTH_TIMEOUT), self.default_timeout()).await
    }
}
