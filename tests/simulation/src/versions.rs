//! Versions as clients see them: after a transaction, after a restore, and in scans.

use std::time::Duration;

use krita_proto::v1;
use kritaclient::protocol::message::{Request, Response};

use super::single_node::{LIMIT, NodeClient};
use super::wrong_clock::{SHARDS, SingleNode, key, put, transact};

const HOUR_MS: i64 = 3_600_000;

/// Uses a new connection, because a client's version floor would raise the versions of all shards.
async fn call(node: &mut NodeClient, request: Request) -> Response {
    node.link = node.another_link().await;
    let response = node.link.call(&node.runtime, &request, LIMIT).await;
    response.unwrap_or_else(|error| panic!("{request:?} failed: {error:?}"))
}

/// The version of each shard's key.
async fn versions(node: &mut NodeClient) -> Vec<u64> {
    let mut versions = Vec::new();
    for shard in 1..=SHARDS {
        match call(node, Request::Get(v1::Get { key: key(shard), ..v1::Get::default() })).await {
            Response::Get(reply) => versions.push(reply.version),
            other => panic!("unexpected response {other:?}"),
        }
    }
    versions
}

/// Writes a shard's key, and returns its new version.
async fn write(node: &mut NodeClient, shard: u32) -> u64 {
    match call(node, Request::Put(v1::Put { key: key(shard), ..v1::Put::default() })).await {
        Response::Write(reply) => reply.version,
        other => panic!("unexpected response {other:?}"),
    }
}

fn put_everywhere() -> Request {
    transact(1, (1..=SHARDS).map(put))
}

/// One participant's log time is an hour ahead of the coordinator's, and the node is killed at successive points of the
/// commit protocol.
///
/// # Panics
/// Unless all keys of a transaction get the same version, which is above their previous ones.
pub fn a_transaction_commits_at_one_version(seed: u64) {
    let cluster = SingleNode::begin(seed, 0);
    // An unfinished transaction would write to all logs while the clock is fast, so this only starts the shards.
    cluster.run_script(|_, _| async {});
    cluster.set_clock(HOUR_MS);
    let mut previous = cluster.run_on_shard(SHARDS, |mut node| async move { write(&mut node, SHARDS).await });
    cluster.set_clock(-HOUR_MS);
    let first = cluster.run_script(move |mut node, _| async move {
        for shard in 1..SHARDS {
            let lag_ms = previous.saturating_sub(write(&mut node, shard).await) / 1_000;
            assert!(lag_ms > HOUR_MS as u64 / 2, "the log time of shard {shard} is only {lag_ms} ms behind");
        }
        call(&mut node, put_everywhere()).await;
        versions(&mut node).await
    });
    assert!(
        first.iter().all(|version| *version == first[0] && *version > previous),
        "{first:?} after {previous}"
    );
    let mut commits = 0;
    previous = first[0];
    for pause in (1..=20).map(|number| Duration::from_micros(500 * number)) {
        cluster.run_script(move |mut node, runtime| async move {
            node.link.send_without_reading(&[put_everywhere()]).await;
            runtime.sleep(pause).await;
        });
        cluster.set_clock(0);
        let found = cluster.run_script(|mut node, _| async move { versions(&mut node).await });
        assert!(
            found.iter().all(|version| *version == found[0] && *version >= previous),
            "{pause:?}: {found:?}"
        );
        commits += u32::from(found[0] > previous);
        previous = found[0];
    }
    assert!(commits > 0, "the node was always killed before the decision");
}

/// A restore advances the versions beyond the clock.
///
/// # Panics
/// Unless every shard's later versions are higher still, also after a restart.
pub fn advanced_versions_survive_a_restart(seed: u64) {
    let cluster = SingleNode::begin(seed, 0);
    let floor = cluster.run_script(|mut node, runtime| async move {
        let floor = (runtime.wall_clock().0 + HOUR_MS as u64) * 1_000;
        let change = Some(v1::cluster_change::Change::AdvanceVersions(floor));
        call(&mut node, Request::ClusterChange(v1::ClusterChange { change, ..Default::default() })).await;
        floor
    });
    cluster.set_clock(0);
    let found = cluster.run_script(|mut node, _| async move {
        for shard in 1..=SHARDS {
            write(&mut node, shard).await;
        }
        versions(&mut node).await
    });
    assert!(found.iter().all(|version| *version > floor), "{found:?} after {floor}");
}

/// Checks that a page's `applied_index` is at least the version of every key in the page, and below the version of
/// every later write. Incremental copies rely on this.
///
/// # Panics
/// If the check fails.
pub fn a_page_separates_earlier_from_later_versions(seed: u64) {
    let cluster = SingleNode::begin(seed, 0);
    cluster.run_script(|mut node, _| async move { call(&mut node, put_everywhere()).await });
    cluster.set_clock(0);
    cluster.run_script(|mut node, _| async move {
        let mut page = async |values_since| {
            let scan = v1::Scan { shard: 2, values_since, ..v1::Scan::default() };
            let page = call(&mut node, Request::Scan(scan)).await;
            if values_since != 0 {
                call(&mut node, put_everywhere()).await;
            }
            match page {
                Response::Scan(page) => page,
                other => panic!("unexpected response {other:?}"),
            }
        };
        let since = page(0).await.applied_index;
        let (unchanged, changed) = (page(since).await.items.remove(0), page(since).await.items.remove(0));
        assert!(unchanged.omitted && unchanged.checksum.is_some(), "{unchanged:?} at {since}");
        assert!(!changed.omitted && changed.version > since, "{changed:?} after {since}");
    });
}
