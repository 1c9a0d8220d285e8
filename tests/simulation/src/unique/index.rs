//! An administrator who builds and drops the unique index during the faults, and the checks at the end.
//!
//! Each index has a new name, so that a delayed request cannot drop one that the clients rely on.

use std::rc::Rc;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use kritaclient::json::Uniqueness;
use kritaclient::protocol::message::{Request, Response};
use kritaclient::{Error, Path};

use super::writers::{Written, put_email, read};
use super::{Board, CONTESTED, FIXED, KEYS, PREFIX, snapshots};
use crate::scenario::client::Client;
use crate::scenario::{Phase, operator};

/// The numbers of the keys that the final checks create start here.
const PROBES: u64 = 1_000;

/// Builds the index, and sometimes replaces it, until the faults end.
pub(super) async fn work(board: Rc<Board>, mut client: Client) {
    while client.phase() == Phase::Faults {
        if board.ready.get().is_none() {
            advance(&board, &mut client).await;
        } else if client.random().chance(0.02) {
            board.ready.set(None);
            retire(&board, &mut client).await;
        }
        client.pause(20, 200).await;
    }
}

pub(super) async fn finish_build(board: Rc<Board>, mut client: Client) {
    while board.ready.get().is_none() {
        advance(&board, &mut client).await;
        client.pause(50, 100).await;
    }
}

/// Checks that the fixed addresses are taken, and that each contested one is taken only until its key is deleted.
pub(super) async fn check_values(board: Rc<Board>, mut client: Client) {
    while snapshots::check(&board, &mut client).await.is_none() {
        client.pause(100, 200).await;
    }
    for email in FIXED {
        expect(&board, &mut client, PROBES + email, email, Written::Violation).await;
    }
    for number in 0..KEYS {
        while read(&board, &mut client, &board.key(number)).await.is_none() {
            client.pause(100, 200).await;
        }
        delete(&mut client, &board.key(number)).await;
    }
    for email in 0..CONTESTED {
        expect(&board, &mut client, PROBES + email, email, Written::Applied).await;
        expect(&board, &mut client, 2 * PROBES + email, email, Written::Violation).await;
    }
}

async fn expect(board: &Board, client: &mut Client, number: u64, email: u64, expected: Written) {
    loop {
        match put_email(board, client, number, email).await {
            Written::Failed(_) => client.pause(100, 200).await,
            written if written == expected => return,
            written => return client.violation(format!("at the end, a put of {email} ends as {written:?}")),
        }
    }
}

/// Takes the next step towards a ready index.
async fn advance(board: &Board, client: &mut Client) {
    let index = definition(board);
    match find(client, &index).await {
        Some(None) => change(client, Change::CreateIndex(index)).await,
        Some(Some(info)) if info.ready => {
            board.ready.set(Some(board.generation.get()));
            client.count("index builds");
        }
        Some(Some(info)) if info.failed => {
            client.count("builds that found duplicates");
            if info.duplicates.is_empty() {
                client.violation(format!("the build has failed without an example: {info:?}"));
            }
            retire(board, client).await;
            let examples = info.duplicates.into_iter().flat_map(|pair| [pair.key, pair.other_key]);
            for example in examples.filter(|example| (0..KEYS).any(|number| board.key(number) == *example)) {
                delete(client, &example).await;
            }
        }
        Some(Some(_)) | None => {}
    }
}

/// Drops the latest index.
async fn retire(board: &Board, client: &mut Client) {
    let index = definition(board);
    while !matches!(find(client, &index).await, Some(None)) {
        change(client, Change::DropIndex(index.clone())).await;
        client.pause(0, 50).await;
    }
    board.generation.update(|generation| generation + 1);
    client.count("index drops");
}

fn definition(board: &Board) -> v1::MetaIndex {
    let email = Path::new(["email"]).expect("the name is valid");
    let name = format!("by_email_{}", board.generation.get());
    let uniqueness = if board.is_per_tag { Uniqueness::PerTag } else { Uniqueness::Global };
    v1::MetaIndex { name, prefix: PREFIX.into(), ..uniqueness.declare(&[email]) }
}

async fn change(client: &mut Client, change: Change) {
    match operator::send(client, change).await {
        Ok(()) => {}
        // An earlier attempt has dropped the index, or the feature version has not risen yet. The caller checks the
        // listing, and tries again.
        Err(Error::InvalidRequest(_) | Error::ConditionFailed { .. }) => {}
        Err(error) => {
            client.classify(&error);
        }
    }
}

/// Looks up an index. Returns `None` if the request failed, and `Some(None)` if the index does not exist.
async fn find(client: &mut Client, index: &v1::MetaIndex) -> Option<Option<v1::IndexInfo>> {
    let request = Request::ListIndexes(v1::ListIndexes { name: index.name.clone(), timeout_ms: 0 });
    match client.read(1, request).await.ok()? {
        Response::ListIndexes(mut reply) => Some(reply.indexes.pop()),
        other => panic!("unexpected response to a listing of indexes: {other:?}"),
    }
}

async fn delete(client: &mut Client, key: &Bytes) {
    while client.delete(key, None).await.is_err() {
        client.pause(100, 200).await;
    }
}
