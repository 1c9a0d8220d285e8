//! An operator's requests: status, scrubs, splits and merges. Each function retries until it succeeds.

use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use kritaclient::protocol::message::{Request, Response};

use super::client::Client;
use crate::sharding::{owning_shards, read_state, send};
use crate::single_node::{LIMIT, NodeClient};

pub(super) async fn await_feature(client: &mut Client, version: u32) {
    while read_state(&mut client.lane).await.feature < version {
        client.back_off(format!("the feature version is below {version}")).await;
    }
}

/// Repeats a split or a merge until there are this many shards, because corruption may abort a transfer.
pub(super) async fn reshard(client: &mut Client, change: Change, shards: usize) {
    while owning_shards(&mut client.lane).await.len() != shards {
        send(&mut client.lane, change.clone()).await;
        client.back_off(format!("{change:?} has not finished")).await;
    }
}

/// Waits until the status names a lost range of shard 1, and then drops its keys as `kritactl` does.
pub(super) async fn drop_lost(client: &Client) {
    while !statuses(client).await.iter().flat_map(|it| &it.problems).any(|it| it.contains("keys from \"doc/"))
    {
        client.back_off("no status names the lost range".to_owned()).await;
    }
    let runtime = &client.lane.runtime;
    let request = |digest: u64| {
        Request::ShardOrder(v1::ShardOrder { shard: 1, drop_lost: Some(digest), ..Default::default() })
    };
    let mut has_tried = false;
    for address in client.live.iter().cycle() {
        let mut node = NodeClient::reach(runtime, address).await.expect("the node runs");
        // The drop may find more bad blocks, so each attempt needs a new listing.
        let digest = match node.link.call(runtime, &request(0), LIMIT).await {
            Ok(Response::ShardView(view)) if view.lost_digest != 0 => view.lost_digest,
            Ok(Response::ShardView(_)) if has_tried => return,
            other => {
                client.back_off(format!("{other:?}")).await;
                continue;
            }
        };
        has_tried = true;
        match node.link.call(runtime, &request(digest), LIMIT).await {
            Ok(Response::ShardView(_)) => return,
            other => client.back_off(format!("{other:?}")).await,
        }
    }
}

/// The statuses of the live nodes.
pub(super) async fn statuses(client: &Client) -> Vec<v1::NodeStatusReply> {
    let mut statuses = Vec::new();
    for address in &client.live {
        let request = Request::NodeStatus(v1::NodeStatus { shards: true, ..Default::default() });
        match client.call_node(address, request).await {
            Response::NodeStatus(status) => statuses.push(*status),
            other => panic!("unexpected response to a status request: {other:?}"),
        }
    }
    statuses
}

/// The position of shard 1's leader among the live nodes.
pub(super) async fn leader(client: &Client) -> usize {
    let leads =
        |status: &v1::NodeStatusReply| status.shards.iter().any(|it| it.shard == 1 && it.role == "leader");
    loop {
        if let Some(position) = statuses(client).await.iter().position(leads) {
            return position;
        }
        client.back_off("shard 1 has no leader".to_owned()).await;
    }
}

/// The number of corruptions that the nodes have found since they started.
pub(super) fn reports(statuses: &[v1::NodeStatusReply]) -> u64 {
    statuses.iter().filter_map(|status| status.storage.as_ref()).map(|storage| storage.damages).sum()
}

pub(super) async fn start_scrub(client: &Client, addresses: &[String]) {
    for address in addresses {
        client.call_node(address, Request::Scrub(v1::Scrub {})).await;
    }
    client.pause().await;
}

/// Scrubs the live nodes, and returns their statuses afterwards.
pub(super) async fn scrub(client: &Client) -> Vec<v1::NodeStatusReply> {
    start_scrub(client, &client.live).await;
    let is_done = |storage: &v1::StorageStatus| storage.scrub_passes > 0 && storage.logs_scrubbing == 0;
    loop {
        let statuses = statuses(client).await;
        if statuses.iter().all(|status| status.storage.as_ref().is_some_and(is_done)) {
            return statuses;
        }
        client.back_off("a scrub has not finished".to_owned()).await;
    }
}
