//! The clients that race for the addresses, through every path that a write can take.

use std::rc::Rc;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::Error;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::Request;

use super::{Board, CONTESTED, FIXED, KEYS, User};
use crate::scenario::Phase;
use crate::scenario::client::{Client, Failure, put, wrap};

pub(super) const CLIENTS: usize = 4;

/// The clients often send at multiples of this time, so that their writes race.
const PERIOD_MS: u64 = 150;

/// Each key has a private address, which is this number plus its own.
const PRIVATE: u64 = 200;

/// How a write ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Written {
    Applied,
    Violation,
    Failed(Failure),
}

/// How the operations of a write are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Path {
    /// As a batch, whose keys must be in one slice.
    Batch,
    Transaction,
}

pub(super) async fn put_fixed_keys(board: Rc<Board>, mut client: Client) {
    for number in FIXED {
        while put_email(&board, &mut client, number, number).await != Written::Applied {
            client.pause(100, 200).await;
        }
    }
}

pub(super) async fn put_email(board: &Board, client: &mut Client, number: u64, email: u64) -> Written {
    let (key, user) = (board.key(number), User { email: Some(email), write: board.next_write() });
    send(board, client, Path::Batch, &key, user.write, vec![put(&key, user.to_value(), None, None)]).await
}

pub(super) async fn work(board: Rc<Board>, mut client: Client) {
    while client.phase() < Phase::Quiet {
        let rest_ms = PERIOD_MS - client.now().as_millis() as u64 % PERIOD_MS;
        let pause_ms = if client.random().chance(0.7) { rest_ms } else { client.random().below(PERIOD_MS) };
        client.pause(pause_ms, pause_ms + 2).await;
        let number = client.random().below(KEYS);
        match client.random().below(10) {
            0..=3 => assign(&board, &mut client, number).await,
            4 => update(&board, &mut client, number).await,
            5 | 6 => swap(&board, &mut client, number).await,
            7 => touch(&mut client, &board.key(number)).await,
            _ => drop(client.delete(&board.key(number), None).await),
        }
    }
}

/// Gives a key an address, by a put or a patch.
async fn assign(board: &Board, client: &mut Client, number: u64) {
    let ready = board.ready.get();
    let email = match client.random().below(20) {
        0 => Some(client.random().below(CONTESTED)),
        // Most builds should succeed, so duplicates are rare while no index prevents them.
        _ if ready.is_none() => Some(PRIVATE + number),
        1 => None,
        2..=4 => Some(client.random().between(FIXED.start, FIXED.end - 1)),
        _ => Some(client.random().below(CONTESTED)),
    };
    let (key, user) = (board.key(number), User { email, write: board.next_write() });
    let operation = match client.random().below(4) {
        0 => Wire::Patch(v1::OperationPatch { key: key.clone(), patch: user.to_value(), condition: None }),
        1 => put(&key, user.to_value(), Some(client.random().between(20, 600)), None),
        _ => put(&key, user.to_value(), None, None),
    };
    let path = client.pick(&[Path::Batch, Path::Batch, Path::Transaction]);
    let written = send(board, client, path, &key, user.write, vec![operation]).await;
    if written == Written::Applied && ready.is_some() && board.ready.get() == ready {
        client.count("values assigned under a ready index");
        if email.is_some_and(|email| FIXED.contains(&email)) {
            client.violation(format!("{key:?} got {user:?}, whose address a fixed key has"));
        }
    }
}

/// Writes a key's address again, which needs no claim unless the key has lost it meanwhile.
async fn update(board: &Board, client: &mut Client, number: u64) {
    let key = board.key(number);
    let Some((email, version)) = read(board, client, &key).await else { return };
    let user = User { email, write: board.next_write() };
    let condition = v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) };
    let operation = put(&key, user.to_value(), None, client.random().chance(0.5).then_some(condition));
    let path = client.pick(&[Path::Batch, Path::Transaction]);
    let written = send(board, client, path, &key, user.write, vec![operation]).await;
    client.add("updates that kept their value", u64::from(written == Written::Applied && email.is_some()));
}

/// Exchanges the addresses of two keys atomically. It has no conditions, so only the index protects it.
async fn swap(board: &Board, client: &mut Client, number: u64) {
    let (first, second) =
        (board.key(number), board.key((number + client.random().between(1, KEYS - 1)) % KEYS));
    let Some((first_email, _)) = read(board, client, &first).await else { return };
    let Some((second_email, _)) = read(board, client, &second).await else { return };
    let (write, is_one_slice) = (board.next_write(), client.shard_of(&first) == client.shard_of(&second));
    let operations = vec![
        put(&first, User { email: second_email, write }.to_value(), None, None),
        put(&second, User { email: first_email, write }.to_value(), None, None),
    ];
    // A batch is rejected if both keys still have their addresses.
    let path = if is_one_slice && client.random().chance(0.3) { Path::Batch } else { Path::Transaction };
    let written = send(board, client, path, &first, write, operations).await;
    let is_exchange = first_email.is_some() && second_email.is_some() && board.ready.get().is_some();
    client.add("swaps", u64::from(written == Written::Applied && is_exchange));
}

/// Changes a key's TTL, which must not revive a key that has expired.
async fn touch(client: &mut Client, key: &Bytes) {
    let ttl_ms = client.random().chance(0.5).then(|| client.random().between(20, 600));
    let touch = v1::OperationTouch { key: key.clone(), ttl_ms, persist: ttl_ms.is_none(), condition: None };
    // The outcome does not matter.
    let _ = match client.random().chance(0.5) {
        true => client.apply(key, Wire::Touch(touch)).await.map(drop),
        false => client.transact(vec![Wire::Touch(touch)]).await,
    };
}

/// Returns a key's address and version; `None` if the read fails.
pub(super) async fn read(board: &Board, client: &mut Client, key: &Bytes) -> Option<(Option<u64>, u64)> {
    let (ready, earlier) = (board.ready.get(), board.held_at.borrow().clone());
    let reply = client.get(key).await.ok()?;
    let email = if reply.version == 0 { None } else { board.read(&reply.value).email };
    // A key that has taken an address must have a later version than the key that had it before.
    if let Some(address) = ready.filter(|_| board.ready.get() == ready).zip(email) {
        if let Some(before) = earlier.get(&address).filter(|before| **before > reply.version) {
            client.violation(format!(
                "{key:?} has {email:?} at {}, but another key had it at {before}",
                reply.version
            ));
        }
        board.held_at.borrow_mut().insert(address, reply.version);
    }
    Some((email, reply.version))
}

/// Sends the operations of write number `write`, whose first key is `key`.
async fn send(
    board: &Board,
    client: &mut Client,
    path: Path,
    key: &Bytes,
    write: u64,
    operations: Vec<Wire>,
) -> Written {
    let (mut shard, mut operations) = (client.shard_of(key), wrap(operations));
    if board.is_per_tag && path == Path::Transaction && write.is_multiple_of(2) {
        // The tag's shard is then usually a participant.
        let other = format!("other/{write}").into();
        operations.extend(wrap([put(&other, Bytes::new(), None, None)]));
        shard = client.shard_of(&other);
    }
    let request = match path {
        Path::Batch => Request::Batch(v1::Batch { shard, operations, ..Default::default() }),
        Path::Transaction => Request::Transact(v1::Transact { shard, operations, ..Default::default() }),
    };
    let kind = CallKind::Write { condition_is_remembered: true };
    let written = match client.worker.lane.run(kind, shard, request).await {
        Ok(_) => Written::Applied,
        Err(Error::UniqueViolation { .. }) => Written::Violation,
        Err(error) => Written::Failed(client.classify(&error)),
    };
    client.add("violations", u64::from(written == Written::Violation));
    if !matches!(written, Written::Applied | Written::Failed(Failure::Unknown)) {
        board.rejected.borrow_mut().insert(write);
    }
    written
}
