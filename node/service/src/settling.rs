//! Settles a write that came over HTTP: a single-key write or an atomic batch. The client names any one of its keys,
//! and need not know which shard coordinated it.
//!
//! Only the coordinator records the outcome of an atomic batch. By default, the session id determines the coordinator.
//! If the request id has `coordinate_by_key`, a key determines it, but the id does not say which key. The result "not
//! applied" is then certain only after every slice has confirmed it. Such a batch is anchored at the first position of
//! its slice, or at its hash tag if it is inside one and has no jobs or spread adds.
//!
//! A plain batch records the writes of a slice at the first key that it writes there. The client may name another, so
//! "not applied" is certain only after every shard that owns a part of the slice has confirmed it. If the batch
//! has failed there, its writes may have been sent again alone, so the result is that of the named key's write.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_node_request::validated::check_key;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::SliceNumber;
use krita_proto::v1;

use crate::batches::anchors::Anchor;
use crate::batches::coordinator::{atomic_id, session_slice};
use crate::batches::divided::settling::{find_record, follow_marker};
use crate::batches::rounds::fingerprint_of_id;
use crate::deadline::Deadline;
use crate::gateway::Gateway;
use crate::idempotency::for_one_write;

/// Returns whether an atomic batch with an anchor was applied. Only the anchor's shard has a record of it.
pub async fn settle_anchored(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::Settle,
    anchor: &Anchor,
) -> Result<v1::SettleReply, Failure> {
    let request_id = request.request_id.map(atomic_id);
    gateway.execute(caller, &v1::Settle { position: Some(anchor.position()), request_id, ..request }).await
}

/// Returns whether a write was applied; if not, it never will be. The request names a key of the write.
/// `atomic` says whether the write was an atomic batch, and is `None` if the client did not say.
pub async fn settle(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::Settle,
    atomic: Option<bool>,
    limit: Option<Duration>,
) -> Result<v1::SettleReply, Failure> {
    check_key(&request.key)?;
    // A client knows only real shards, which do not locate a session.
    let request = v1::Settle { shard: 0, position: None, divide: false, ..request };
    let (id, slice_count) = (request.request_id.unwrap_or_default(), gateway.slice_count()?);
    if id.session == 0 || atomic == Some(false) {
        return settle_plain(gateway, caller, &request, limit).await;
    }
    let deadline = gateway.deadline(request.timeout_ms, limit);
    let of_batch = v1::Settle { request_id: Some(atomic_id(id)), ..request.clone() };
    if atomic == Some(true) {
        return settle_atomic(gateway, caller, &of_batch, slice_count, deadline).await;
    }
    let single = settle_plain(gateway, caller, &request, limit).await;
    if is_conclusive(&single) {
        return single;
    }
    match settle_atomic(gateway, caller, &of_batch, slice_count, deadline).await {
        Ok(batch) if batch.applied => Ok(batch),
        Ok(_) => single,
        Err(failure) if is_unknown(&failure) && single.is_ok() => Err(Failure::unknown_outcome(
            "cannot determine the outcome: a single-key write with this id was not applied and never will be, but an \
             atomic batch may have been applied and its record expired. Pass atomic=false or atomic=true",
        )),
        Err(failure) => Err(failure),
    }
}

/// Settles a write that is not an atomic batch.
async fn settle_plain(
    gateway: &Gateway,
    caller: &Caller,
    request: &v1::Settle,
    limit: Option<Duration>,
) -> Result<v1::SettleReply, Failure> {
    let deadline = gateway.deadline(request.timeout_ms, limit);
    let mut at_anchor = gateway.execute_within(caller, request, limit).await;
    if !is_conclusive(&at_anchor) && !at_anchor.as_ref().is_ok_and(has_record) {
        at_anchor = Box::pin(search_slice(gateway, request, at_anchor, deadline)).await;
    }
    let at_anchor = at_anchor?;
    if !at_anchor.failed {
        return Box::pin(follow_marker(gateway, request, at_anchor)).await;
    }
    // This also keeps a delayed copy of the batch from applying the key's write.
    let separated =
        caller.with_idempotency(fingerprint_of_id(gateway, caller, request.request_id.unwrap_or_default()));
    let (caller, left) = (for_one_write(&separated, &request.key), deadline.left(gateway.runtime())?);
    let of_write = v1::Settle { request_id: None, ..request.clone() };
    Box::pin(gateway.execute_within(&caller, &of_write, Some(left))).await
}

/// Whether the shard had an outcome for the write before it was settled.
fn has_record(reply: &v1::SettleReply) -> bool {
    reply.applied || reply.failed || reply.divided
}

/// Looks for the record of a write on every shard of its slice. `outcome` is the response for the request's own key,
/// which has authorized the client.
async fn search_slice(
    gateway: &Gateway,
    request: &v1::Settle,
    mut outcome: Result<v1::SettleReply, Failure>,
    deadline: Deadline,
) -> Result<v1::SettleReply, Failure> {
    let ring = gateway.ring()?;
    let slice = ring.slice_of(&request.key);
    let parts: Vec<_> = ring.parts(slice.range(ring.slice_count())).map(|(_, part)| part).collect();
    for part in parts {
        // This node's ring may be outdated. A shard's range is contiguous, so it owns a part if it serves both ends.
        let mut owners = Vec::new();
        for position in [part.first(), part.last()] {
            let request = v1::Settle { shard: slice.0, position: Some(position), ..request.clone() };
            let left = deadline.left(gateway.runtime())?;
            match gateway.execute_within(&Caller::Node, &request, Some(left)).await {
                Ok(reply) if has_record(&reply) => return Ok(reply),
                Ok(reply) => owners.push(reply.served_by.map(|served_by| served_by.shard_number)),
                Err(failure) if is_unknown(&failure) => outcome = Err(failure),
                Err(failure) => return Err(failure),
            }
        }
        if matches!(owners[..], [first, last] if first != last) {
            return Err(Failure::unavailable("a hash range has moved to another shard; retry"));
        }
    }
    outcome
}

/// Settles an atomic batch. Asks the two likely coordinators first, and all other shards only if neither of them
/// applied the batch.
async fn settle_atomic(
    gateway: &Gateway,
    caller: &Caller,
    request: &v1::Settle,
    slice_count: u32,
    deadline: Deadline,
) -> Result<v1::SettleReply, Failure> {
    let settle_at = async |caller: &Caller, position: u64| {
        let (shard, left) = (SliceNumber::at(position, slice_count).0, deadline.left(gateway.runtime())?);
        let request = v1::Settle { shard, position: Some(position), ..request.clone() };
        gateway.execute_within(caller, &request, Some(left)).await
    };
    let (id, ring) = (request.request_id.unwrap_or_default(), gateway.ring()?);
    let anchor_of = |slice: SliceNumber| slice.range(slice_count).first();
    let of_tag = ring.placement().position_of_tag([&request.key[..]], []).filter(|_| id.coordinate_by_key);
    let first = of_tag.unwrap_or_else(|| anchor_of(session_slice(&id, slice_count)));
    let mut outcome = settle_at(caller, first).await;
    if is_conclusive(&outcome) || !id.coordinate_by_key {
        return outcome;
    }
    let of_key = anchor_of(ring.slice_of(&request.key));
    let anchors = SliceNumber::all(slice_count).map(anchor_of).filter(|anchor| *anchor != first);
    let (likely, others): (Vec<u64>, Vec<u64>) = anchors.partition(|anchor| *anchor == of_key);
    for anchors in [likely, others] {
        // The first request has already authorized and audited the client, so the remaining ones are sent as the node.
        let settles = anchors.into_iter().map(|anchor| settle_at(&Caller::Node, anchor));
        outcome = find_record(settles, outcome).await;
        if outcome.as_ref().is_ok_and(|reply| reply.applied) {
            break;
        }
    }
    outcome
}

/// Whether one shard's response ends the search: the write was applied, or the request has failed.
fn is_conclusive(result: &Result<v1::SettleReply, Failure>) -> bool {
    result.as_ref().map_or_else(|failure| !is_unknown(failure), |reply| reply.applied)
}

fn is_unknown(failure: &Failure) -> bool {
    failure.code == ErrorCode::UnknownOutcome
}

#[cfg(test)]
mod tests {
    use krita_proto::placement::KeyPlacement;
    use krita_proto::ring::slice_of;
    use krita_proto::sharding::{ShardNumber, ShardRing};

    use super::*;
    use crate::testing::{SHARD_COUNT, TestServer, key_on, run};

    const ID: v1::RequestId = v1::RequestId {
        session: 7,
        sequence: 1,
        lowest_unacknowledged: 1,
        register_until_ms: 9,
        coordinate_by_key: true,
        separable: false,
    };

    /// Settles an atomic batch against scripted shard responses. Each response says whether the shard applied the
    /// batch, or is an error.
    async fn settle_with(
        server: &TestServer,
        responses: &[Result<bool, ErrorCode>],
    ) -> Result<bool, ErrorCode> {
        for response in responses {
            match *response {
                Ok(applied) => server.backend.respond(&v1::SettleReply { applied, ..Default::default() }),
                Err(code) => server.backend.respond(&Failure::new(code, "").to_wire()),
            }
        }
        let key = key_on(session_slice(&atomic_id(ID), SHARD_COUNT).0 % SHARD_COUNT + 1);
        let request = v1::Settle { key, request_id: Some(ID), ..Default::default() };
        let result = settle(&server.gateway(), &server.admin(), request, Some(true), None).await;
        assert_eq!(server.backend.executed().len(), responses.len());
        result.map(|reply| reply.applied).map_err(|failure| failure.code)
    }

    /// Settles a plain batch on the first slice, which two shards share. Each response has the shard that serves it and
    /// whether that applied the batch.
    async fn settle_divided(
        server: &TestServer,
        responses: &[Result<(u32, bool), ErrorCode>],
    ) -> Result<bool, ErrorCode> {
        let starts = vec![(0, ShardNumber(1)), (100, ShardNumber(2))];
        server.backend.set_ring(ShardRing::new(SHARD_COUNT, starts));
        for response in responses {
            match *response {
                Ok((shard, applied)) => {
                    let served_by = Some(v1::ServedBy { shard_number: shard, ..Default::default() });
                    server.backend.respond(&v1::SettleReply { applied, served_by, ..Default::default() });
                }
                Err(code) => server.backend.respond(&Failure::new(code, "").to_wire()),
            }
        }
        let request = v1::Settle { key: key_on(1), request_id: Some(ID), ..Default::default() };
        let result = settle(&server.gateway(), &server.admin(), request, Some(false), None).await;
        assert_eq!(server.backend.executed().len(), responses.len());
        result.map(|reply| reply.applied).map_err(|failure| failure.code)
    }

    #[test]
    fn plain_batch_is_not_applied_only_if_every_shard_of_its_slice_confirms_that() {
        let (unknown, no) = (ErrorCode::UnknownOutcome, |shard: u32| Ok((shard, false)));
        let cases = [
            (vec![no(2), Ok((1, true))], Ok(true)),
            (vec![Err(unknown), Ok((1, true))], Ok(true)),
            (vec![no(2), no(1), no(1), no(2), no(2)], Ok(false)),
            (vec![no(2), Err(unknown), Err(unknown), no(2), no(2)], Err(unknown)),
            (vec![no(2), no(1), no(3)], Err(ErrorCode::Unavailable)),
        ];
        for (responses, expected) in cases {
            run("", async move |server| assert_eq!(settle_divided(&server, &responses).await, expected));
        }
    }

    #[test]
    fn settle_queries_only_the_shard_of_the_session_by_default() {
        run("", async |server| {
            server.backend.respond(&v1::SettleReply::default());
            let request_id = Some(v1::RequestId { coordinate_by_key: false, ..ID });
            let request = v1::Settle { key: key_on(1), request_id, ..Default::default() };
            let reply = settle(&server.gateway(), &server.admin(), request, Some(true), None).await;
            assert_eq!((reply.unwrap().applied, server.backend.executed().len()), (false, 1));
        });
    }

    #[test]
    fn settle_stops_searching_if_the_shard_of_the_key_applied_the_batch() {
        run("", async |server| {
            assert_eq!(settle_with(&server, &[Ok(false), Ok(true)]).await, Ok(true));
            let second = server.backend.messages::<v1::Settle>().remove(1);
            assert_eq!(second.shard, slice_of(&second.key, SHARD_COUNT));
        });
    }

    #[test]
    fn settle_finds_an_applied_batch_on_any_shard() {
        run("", async |server| {
            let responses = [Err(ErrorCode::UnknownOutcome), Ok(false), Err(ErrorCode::Overloaded), Ok(true)];
            assert_eq!(settle_with(&server, &responses).await, Ok(true));
        });
    }

    #[test]
    fn settle_queries_every_shard_before_reporting_not_applied_and_is_audited_once() {
        run("", async |server| {
            assert_eq!(settle_with(&server, &[Ok(false); 4]).await, Ok(false));
            assert_eq!(server.records.take(), ["admin native settle OK"]);
        });
    }

    #[test]
    fn one_failed_shard_prevents_a_not_applied_result() {
        run("", async |server| {
            let responses =
                [Ok(false), Err(ErrorCode::Overloaded), Err(ErrorCode::UnknownOutcome), Ok(false)];
            assert_eq!(settle_with(&server, &responses).await, Err(ErrorCode::Overloaded));
        });
    }

    #[test]
    fn batch_inside_a_tag_is_coordinated_and_settled_at_the_position_of_the_tag() {
        run("", async |server| {
            server.load_newest_metadata();
            let ring = ShardRing::plain(SHARD_COUNT).with_placement(KeyPlacement::HashTag);
            let position = Some(ring.position(b"{ann}"));
            server.backend.set_ring(Some(ring));
            let (gateway, admin) = (server.gateway(), server.admin());
            let delete = |key: &'static str| {
                let delete = v1::OperationDelete { key: key.into(), condition: None };
                v1::Operation { operation: Some(v1::operation::Operation::Delete(delete)) }
            };
            for (other_key, coordinate_by_key) in [("b/{ann}", true), ("b/{bob}", true), ("b/{ann}", false)] {
                server.backend.respond(&v1::TransactReply::default());
                let operations = vec![delete("a/{ann}"), delete(other_key)];
                let request_id = Some(v1::RequestId { coordinate_by_key, ..ID });
                let batch = v1::KeyBatch { operations, atomic: true, request_id, ..Default::default() };
                crate::batches::batch(&gateway, &admin, batch, None).await.unwrap();
            }
            let sent = server.backend.messages::<v1::Transact>();
            assert_eq!(sent.iter().map(|sent| sent.position).collect::<Vec<_>>(), [position, None, None]);
        });
        run("", async |server| {
            let ring = ShardRing::plain(SHARD_COUNT).with_placement(KeyPlacement::HashTag);
            let position = Some(ring.position(b"{ann}"));
            server.backend.set_ring(Some(ring));
            server.backend.respond(&v1::SettleReply { applied: true, ..Default::default() });
            let request = v1::Settle { key: "b/{ann}".into(), request_id: Some(ID), ..Default::default() };
            let reply = settle(&server.gateway(), &server.admin(), request, Some(true), None).await;
            let sent = server.backend.messages::<v1::Settle>();
            assert_eq!((reply.unwrap().applied, sent.len(), sent[0].position), (true, 1, position));
        });
    }
}
