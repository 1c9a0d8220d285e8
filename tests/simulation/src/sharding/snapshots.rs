//! Snapshots whose views are pinned in replicas that are then removed. The public function is a test, and panics if it
//! fails.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::v1;
use kritaclient::Query;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::protocol::query::Pager;

use super::resharder::{has_shard, pause};
use super::scripted::{self, SLICES, Scripted, release_snapshot, take_snapshot};
use crate::placement::shard_of;

const KEYS: usize = 24;

/// An open snapshot, and the byte that fills its values.
type Open = (v1::MomentReply, u8);

/// Two snapshots stay readable through a replica move, a split and a chain of merges. After each merge, the emptied
/// shard changes its leader and is removed. Releasing the snapshots deletes the retained replicas.
pub fn snapshots_outlive_their_replicas() {
    scripted::run(4, |cluster| {
        let mut open = vec![write_and_open(cluster, b'a')];
        cluster.move_replica(3, &open[0].0.held_by[2..]);
        check(cluster, &open, "a replica move");
        merge_and_remove(cluster, 1, 2);
        check(cluster, &open, "a merge");

        open.push(write_and_open(cluster, b'b'));
        let new = cluster.split(2);
        write(cluster, b'c');
        for shard in [2, 3] {
            merge_and_remove(cluster, shard, new);
            check(cluster, &open, "a chain of merges");
        }

        let deleted = cluster.run.event_log.counts().dropped;
        for (snapshot, _) in open {
            cluster.call(async move |lane| release_snapshot(lane, &snapshot).await);
        }
        cluster.pass(Duration::from_secs(1));
        assert!(cluster.run.event_log.counts().dropped >= deleted + 3, "each of the three shards had a view");
    });
}

/// Merges a shard into its neighbor, and moves its leadership until it is removed. An emptied shard is removed once its
/// leader has no pinned views.
fn merge_and_remove(cluster: &mut Scripted, shard: u32, neighbour: u32) {
    cluster.merge(shard, neighbour);
    for node in cluster.nodes().repeat(3) {
        cluster.lead(shard, node);
        cluster.pass(Duration::from_millis(1_500));
        if !cluster.call(async move |lane| has_shard(lane, shard).await) {
            return cluster.pass(Duration::from_millis(500));
        }
    }
    panic!("shard {shard} is not removed");
}

fn write_and_open(cluster: &mut Scripted, filler: u8) -> Open {
    write(cluster, filler);
    (cluster.call(take_snapshot), filler)
}

/// Writes values that consist of `filler`. Half of them are large enough to be stored in the log.
pub(super) fn write(cluster: &mut Scripted, filler: u8) {
    cluster.call(async move |lane| {
        for number in 0..KEYS {
            let (key, value) =
                (Bytes::from(format!("k{number}")), vec![filler; [8, 2_000][number % 2]].into());
            let (slice, kind) = (shard_of(&key, SLICES), CallKind::Write { condition_is_remembered: true });
            let put = Request::Put(v1::Put { key, value, ..Default::default() });
            while lane.run(kind, slice, put.clone()).await.is_err() {
                pause(lane).await;
            }
        }
    });
}

/// Scans and counts each snapshot.
pub(super) fn check(cluster: &mut Scripted, open: &[Open], event: &'static str) {
    cluster.pass(Duration::from_millis(500));
    for (snapshot, filler) in open.iter().cloned() {
        let (values, count) = cluster.call(async move |lane| {
            let mut values = Vec::new();
            for (shard, (&applied_index, &held_by)) in
                (1..).zip(snapshot.applied_index.iter().zip(&snapshot.held_by))
            {
                let scan = v1::Scan {
                    shard,
                    scan_id: snapshot.scan_id,
                    applied_index,
                    held_by,
                    ..Default::default()
                };
                let scan = Request::Scan(v1::Scan { of_moment: true, keep: true, items_max: 100, ..scan });
                match lane.run(CallKind::Read, shard, scan).await {
                    Ok(Response::Scan(page)) => {
                        values.extend(page.items.into_iter().map(|item| item.value[0]))
                    }
                    other => panic!("cannot scan slice {shard} after {event}: {other:?}"),
                }
            }
            let mut pager = Pager::counting(Query::prefix("k")).on_snapshot(snapshot);
            while let Some(query) = pager.request().expect("the query is valid") {
                match lane.run(CallKind::Read, 1, Request::Query(Box::new(query))).await {
                    Ok(Response::Query(reply)) => drop(pager.received(*reply).expect("the page is valid")),
                    other => panic!("cannot count after {event}: {other:?}"),
                }
            }
            (values, pager.count())
        });
        assert_eq!((values, count), (vec![filler; KEYS], KEYS as u64), "after {event}");
    }
}
