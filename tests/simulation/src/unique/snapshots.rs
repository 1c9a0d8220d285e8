//! A client that reads all keys at one instant, and looks for duplicates.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_proto::keys::{prefix_end, successor};
use krita_proto::v1;
use kritaclient::core::call::CallKind;
use kritaclient::core::message::{Request, Response};

use super::{Board, PREFIX};
use crate::scenario::Phase;
use crate::scenario::client::Client;

pub(super) async fn work(board: Rc<Board>, mut client: Client) {
    while client.phase() < Phase::Quiet {
        // A snapshot that fails has nothing to check.
        let _ = check(&board, &mut client).await;
        client.pause(20, 250).await;
    }
}

/// Reads a snapshot, and returns the key of each address. Two keys with one address are a violation if the index was
/// ready while the snapshot was taken.
pub(super) async fn check(board: &Board, client: &mut Client) -> Option<BTreeMap<u64, Bytes>> {
    let (ready, shard) =
        (board.ready.get(), client.random().between(1, client.world.shard_count.into()) as u32);
    let (start, end) = (Bytes::from(PREFIX), prefix_end(PREFIX.as_bytes()));
    let request = Request::Moment(v1::Moment { shard, start, end, ..v1::Moment::default() });
    let Response::Moment(snapshot) = client.read(shard, request).await.ok()? else {
        panic!("unexpected response to a snapshot request");
    };
    let is_guarded = ready.is_some() && board.ready.get() == ready;
    let items = scan(client, &snapshot).await;
    for shard in 1..=client.world.shard_count {
        let release = v1::Scan { shard, scan_id: snapshot.scan_id, release: true, ..v1::Scan::default() };
        // If the release fails, the view expires.
        let _ = client.worker.lane.run_within(CallKind::Read, shard, Request::Scan(release), 200).await;
    }
    let mut holders = BTreeMap::new();
    for (key, value) in items? {
        let user = board.read(&value);
        if let Some(other) = user.email.and_then(|email| holders.insert(email, key.clone()))
            && is_guarded
        {
            client
                .violation(format!("in a snapshot, {other:?} has the address of {key:?}, which is {user:?}"));
        }
    }
    client.add("snapshots under a ready index", u64::from(is_guarded));
    Some(holders)
}

async fn scan(client: &mut Client, snapshot: &v1::MomentReply) -> Option<Vec<(Bytes, Bytes)>> {
    let mut items = Vec::new();
    for (shard, (applied_index, held_by)) in (1..).zip(snapshot.applied_index.iter().zip(&snapshot.held_by)) {
        let mut scan = v1::Scan {
            shard,
            start: PREFIX.into(),
            end: prefix_end(PREFIX.as_bytes()),
            scan_id: snapshot.scan_id,
            applied_index: *applied_index,
            held_by: *held_by,
            of_moment: true,
            keep: true,
            ..v1::Scan::default()
        };
        loop {
            let Response::Scan(page) = client.read(shard, Request::Scan(scan.clone())).await.ok()? else {
                panic!("unexpected response to a scan");
            };
            scan.start = page.items.last().map_or(scan.start, |last| successor(&last.key));
            items.extend(page.items.into_iter().map(|item| (item.key, item.value)));
            if !page.more {
                break;
            }
        }
    }
    Some(items)
}
