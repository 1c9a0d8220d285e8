//! Versions as clients see them: after a transaction, after a restore, and in scans.

use std::time::Duration;

use krita_proto::v1;
use krita_runtime::Clock;
use kritaclient::core::message::{Request, Response};

use super::alone::{Alone, LIMIT};
use super::wrong_clock::{SHARDS, Scene, key, put, transact};

const HOUR_MS: i64 = 3_600_000;

async fn call(alone: &mut Alone, request: Request) -> Response {
    let response = alone.link.call(&alone.runtime, &request, LIMIT).await;
    response.unwrap_or_else(|error| panic!("{request:?} failed: {error:?}"))
}

/// The version of each shard's key.
async fn versions(alone: &mut Alone) -> Vec<u64> {
    let mut versions = Vec::new();
    for shard in 1..=SHARDS {
        match call(alone, Request::Get(v1::Get { key: key(shard), ..v1::Get::default() })).await {
            Response::Get(reply) => versions.push(reply.version),
            other => panic!("unexpected response {other:?}"),
        }
    }
    versions
}

fn put_everywhere() -> Request {
    transact(1, (1..=SHARDS).map(put))
}

/// One participant's log time is an hour ahead of the coordinator's, and the node is killed at one point of the
/// protocol after another. All keys of a transaction get the same version, which is above their previous ones.
///
/// # Panics
/// If they do not.
pub fn a_transaction_commits_at_one_version(seed: u64) {
    let scene = Scene::begin(seed, 0);
    scene.ask(|mut alone, _| async move { call(&mut alone, put_everywhere()).await });
    scene.set_clock(HOUR_MS);
    let mut previous = scene.ask_shard(SHARDS, |mut alone| async move {
        match call(&mut alone, Request::Put(v1::Put { key: key(SHARDS), ..v1::Put::default() })).await {
            Response::Write(reply) => reply.version,
            other => panic!("unexpected response {other:?}"),
        }
    });
    scene.set_clock(-HOUR_MS);
    let first = scene.ask(|mut alone, _| async move {
        call(&mut alone, put_everywhere()).await;
        versions(&mut alone).await
    });
    assert!(
        first.iter().all(|version| *version == first[0] && *version > previous),
        "{first:?} after {previous}"
    );
    let mut commits = 0;
    previous = first[0];
    for pause in (1..=20).map(|number| Duration::from_micros(500 * number)) {
        scene.ask(move |mut alone, runtime| async move {
            alone.link.only_send(&[put_everywhere()]).await;
            runtime.sleep(pause).await;
        });
        scene.set_clock(0);
        let found = scene.ask(|mut alone, _| async move { versions(&mut alone).await });
        assert!(
            found.iter().all(|version| *version == found[0] && *version >= previous),
            "{pause:?}: {found:?}"
        );
        commits += u32::from(found[0] > previous);
        previous = found[0];
    }
    assert!(commits > 0, "the node was always killed before the decision");
}

/// A restore advances the versions beyond the clock. Every shard stays above them, also after a restart.
///
/// # Panics
/// If one does not.
pub fn advanced_versions_survive_a_restart(seed: u64) {
    let scene = Scene::begin(seed, 0);
    let floor = scene.ask(|mut alone, runtime| async move {
        let floor = (runtime.wall_clock().0 + HOUR_MS as u64) * 1_000;
        let change = Some(v1::cluster_change::Change::AdvanceVersions(floor));
        call(&mut alone, Request::ClusterChange(v1::ClusterChange { change, timeout_ms: 0 })).await;
        floor
    });
    scene.set_clock(0);
    let found = scene.ask(|mut alone, _| async move {
        for shard in 1..=SHARDS {
            call(&mut alone, Request::Put(v1::Put { key: key(shard), ..v1::Put::default() })).await;
        }
        versions(&mut alone).await
    });
    assert!(found.iter().all(|version| *version > floor), "{found:?} after {floor}");
}

/// Incremental copies rely on this: a page's `applied_index` is at least the version of every key in it, and below
/// the version of every later write.
///
/// # Panics
/// If it is not.
pub fn a_page_separates_earlier_from_later_versions(seed: u64) {
    let scene = Scene::begin(seed, 0);
    scene.ask(|mut alone, _| async move { call(&mut alone, put_everywhere()).await });
    scene.set_clock(0);
    scene.ask(|mut alone, _| async move {
        let mut page = async |values_since| {
            let scan = v1::Scan { shard: 2, values_since, ..v1::Scan::default() };
            let page = call(&mut alone, Request::Scan(scan)).await;
            if values_since != 0 {
                call(&mut alone, put_everywhere()).await;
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
