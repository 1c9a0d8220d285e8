//! An operator who moves replicas and leaders and drains nodes during the faults, without waiting for the changes to
//! finish.

use krita_node::meta::Setting;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use kritaclient::Error;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::Request;

use super::Phase;
use super::client::Client;
use crate::sharding::owning_shards;

/// Sends random changes until the faults end, and then recommissions the drained node.
pub(crate) async fn work(mut client: Client, node_count: usize) {
    let nodes: Vec<u32> = (1..).take(node_count).collect();
    let mut drained = None;
    if let Some(value) = client.world.history_retain_ms {
        let setting = v1::ClusterSetting { setting: Setting::HistoryRetainMs.number(), value };
        // If the change fails, the run keeps the default setting.
        let _ = send(&mut client, Change::Setting(setting)).await;
    }
    while client.phase() == Phase::Faults {
        client.pause(100, 1_500).await;
        let shards = owning_shards(&mut client.worker.lane).await;
        let shard = client.pick(&shards);
        let (node, to_node) = (client.pick(&nodes), client.pick(&nodes));
        let (event, change) = match client.random().below(8) {
            0 => match drained {
                Some(node) => ("recommissions", Change::CallBack(node)),
                None => ("drains", Change::Drain(*drained.insert(node))),
            },
            1..=4 if node_count > 3 => {
                ("replica moves", Change::Move(v1::ClusterMove { shard, from_node: node, to_node }))
            }
            _ => ("leader transfers", Change::Lead(v1::ClusterLead { shard, node })),
        };
        // Many of the changes are impossible, and the cluster rejects them.
        if send(&mut client, change).await.is_ok() {
            client.count(event);
        }
    }
    let Some(node) = drained else { return };
    while let Err(Error::Unavailable(_) | Error::UnknownOutcome(_)) =
        send(&mut client, Change::CallBack(node)).await
    {}
}

/// Sends one change of the cluster's metadata.
pub(crate) async fn send(client: &mut Client, change: Change) -> Result<(), Error> {
    tracing::info!(?change, "operator");
    let request = Request::ClusterChange(v1::ClusterChange { change: Some(change), ..Default::default() });
    client.worker.lane.run(CallKind::Read, 1, request).await.map(drop)
}
