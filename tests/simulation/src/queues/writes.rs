//! Sends operations on jobs as a transaction, and records its outcome as exactly as a client can learn it.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::placement::KeyPlacement;
use krita_proto::queue::for_routing;
use krita_proto::routing::coordinator_key;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::Error;
use kritaclient::protocol::call::CallKind;
use kritaclient::protocol::message::Request;

use super::Board;
use super::history::{Outcome, Write};
use crate::scenario::client::{Client, Failure, put, wrap};

pub(super) const EFFECTS: &str = "effect/";

/// How many calls try to settle a write. The shard may be down for long, or may have forgotten the session.
const SETTLES_MAX: usize = 2;

/// What a transaction contains besides its operations on jobs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Form {
    Standalone,
    WithEffect,
    /// An effect whose condition never holds.
    Aborting,
}

pub(super) fn effect_key(write: usize) -> Bytes {
    format!("{EFFECTS}{write}").into()
}

/// Records that a write starts now, and returns its number.
pub(super) fn begin(board: &Board, client: &Client, form: Form) -> usize {
    let outcome = if form == Form::Aborting { Outcome::NotApplied } else { Outcome::Unknown };
    let (writes, has_effect) = (&mut board.borrow_mut().writes, form != Form::Standalone);
    writes.push(Write { started: client.now(), ended: Duration::MAX, outcome, has_effect });
    writes.len() - 1
}

/// Sends the write that [`begin`] has numbered.
pub(super) async fn commit(
    board: &Board,
    client: &mut Client,
    write: usize,
    form: Form,
    mut operations: Vec<Wire>,
) -> Outcome {
    if form != Form::Standalone {
        let never = v1::Condition { condition: Some(v1::condition::Condition::IfVersion(1)) };
        let effect = put(&effect_key(write), "done".into(), None, (form == Form::Aborting).then_some(never));
        operations.insert(client.pick(&[0, operations.len()]), effect);
    }
    let operations = wrap(operations);
    let (shard, position) = {
        let routed = for_routing(&operations).expect("the operations are valid");
        // Any participant may coordinate.
        let key = coordinator_key(&routed[client.random().index(routed.len())..]).expect("each has a key");
        // So may any other shard. One does for a while, so that its local partition opens and closes.
        let mut keys = (0..100).map(|number| Bytes::from(format!("coordinator/{number}")));
        let other = keys.find(|key| KeyPlacement::HashTag.position(key) > u64::MAX / 4 * 3);
        let is_its_turn = (client.now().as_secs() / 7).is_multiple_of(2) && client.random().chance(0.7);
        let key = other.as_ref().filter(|_| is_its_turn).unwrap_or(key);
        (client.shard_of(key), Some(KeyPlacement::HashTag.position(key)))
    };
    let request = Request::Transact(v1::Transact { shard, position, operations, ..Default::default() });
    let kind = CallKind::Write { condition_is_remembered: true };
    let outcome = match client.worker.lane.run(kind, shard, request).await {
        Ok(_) => Outcome::Applied,
        Err(Error::JobLost { .. }) => Outcome::Lost,
        Err(error) => match (client.classify(&error), form) {
            (Failure::Condition(_) | Failure::Unknown, Form::Aborting) => Outcome::NotApplied,
            (Failure::Unknown, _) => settle(client).await,
            (Failure::NotApplied, _) => Outcome::NotApplied,
            (Failure::Condition(_) | Failure::Add(_), _) => {
                client.violation(format!("write {write} has no condition, but fails with {error}"));
                Outcome::NotApplied
            }
        },
    };
    if (form, outcome) == (Form::Aborting, Outcome::Applied) {
        client.violation(format!("write {write} was applied although its condition cannot hold"));
    }
    if outcome != Outcome::Unknown {
        let record = &mut board.borrow_mut().writes[write];
        (record.outcome, record.ended) = (outcome, client.now());
    }
    outcome
}

async fn settle(client: &mut Client) -> Outcome {
    for _ in 0..SETTLES_MAX {
        if let Ok(is_applied) = client.worker.lane.settle().await {
            client.count("settled writes");
            return if is_applied { Outcome::Applied } else { Outcome::NotApplied };
        }
    }
    Outcome::Unknown
}
