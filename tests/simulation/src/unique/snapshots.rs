//! A client that reads all keys at one instant, and looks for duplicates.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use krita_proto::v1;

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
    let ready = board.ready.get();
    let snapshot = client.take_snapshot(PREFIX).await?;
    let is_guarded = ready.is_some() && board.ready.get() == ready;
    let items = client.read_snapshot(&snapshot, PREFIX).await?;
    let mut holders = BTreeMap::new();
    for v1::ScanItem { key, value, .. } in items {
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
