//! Reads and sets where leaders should be, for `kritactl`.

use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use krita_proto::v1::cluster_trial::Change as Trial;

use super::Client;
use crate::error::Result;
use crate::protocol::message::{Request, Response};

impl Client {
    /// Returns `leader_zones` and the round trips between nodes.
    #[doc(hidden)]
    pub async fn zone_report(&self) -> Result<Option<v1::ZoneReport>> {
        let request = Request::ClusterRead(v1::ClusterRead { without_shards: true, ..Default::default() });
        match self.cluster.read_from_any_node(request, self.default_timeout()).await? {
            Response::ClusterRead(reply) => Ok(reply.zones),
            other => Err(super::unexpected(&other)),
        }
    }

    /// Sets `leader_zones`, or only validates it. Returns whether it has changed.
    #[doc(hidden)]
    pub async fn set_leader_zones(&self, zones: v1::LeaderZones, dry_run: bool) -> Result<bool> {
        let change = match dry_run {
            true => Change::Trial(v1::ClusterTrial { change: Some(Trial::LeaderZones(zones)) }),
            false => Change::LeaderZones(zones),
        };
        Ok(self.cluster.change_cluster(change, self.default_timeout()).await?.changed)
    }
}
