//! The requests of gRPC and REST for spread counters. Each is a transaction.

use std::time::Duration;

use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_proto::counter;
use krita_proto::error::ErrorCode;
use krita_proto::v1;
use prost::Message as _;

use crate::batches;
use crate::batches::coordinator::{Circumstances, atomic_id, choose};
use crate::gateway::Gateway;

/// Adds to a spread counter. `limit` is the time limit of the transport.
pub async fn add_spread(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::KeyAddSpread,
    limit: Option<Duration>,
) -> Result<v1::KeyAddSpreadReply, Failure> {
    let v1::KeyAddSpread { key, delta, ttl_ms, request_id, timeout_ms } = request;
    let batch = v1::KeyBatch {
        operations: vec![v1::Operation::default()],
        spread_adds: vec![v1::OperationAddSpread { key, delta, ttl_ms }],
        atomic: true,
        request_id,
        timeout_ms,
        ..Default::default()
    };
    batches::batch(gateway, caller, batch, limit).await.map(|_| v1::KeyAddSpreadReply {})
}

/// Reads the total of a spread counter.
pub async fn get_total(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::KeyGetTotal,
    limit: Option<Duration>,
) -> Result<v1::KeyGetTotalReply, Failure> {
    let total = v1::CounterTotal { key: request.key, move_to: None };
    let (total, mut rest) = execute(gateway, caller, total, None, request.timeout_ms, limit).await?;
    let check = rest.pop().and_then(|result| v1::OperationCheckRange::decode(result.value).ok());
    Ok(v1::KeyGetTotalReply { total, check_range: Some(check.ok_or_else(missing_result)?) })
}

/// Moves the total of a spread counter to another key.
pub async fn move_total(
    gateway: &Gateway,
    caller: &Caller,
    request: v1::KeyMoveTotal,
    limit: Option<Duration>,
) -> Result<v1::KeyMoveTotalReply, Failure> {
    let v1::KeyMoveTotal { key, to, request_id, timeout_ms } = request;
    let total = v1::CounterTotal { key, move_to: Some(to) };
    let request_id = request_id.filter(|id| id.session != 0).map(atomic_id);
    let (moved, _) = execute(gateway, caller, total, request_id, timeout_ms, limit).await?;
    Ok(v1::KeyMoveTotalReply { moved })
}

/// Returns the total, and the results that follow it.
async fn execute(
    gateway: &Gateway,
    caller: &Caller,
    total: v1::CounterTotal,
    request_id: Option<v1::RequestId>,
    timeout_ms: u32,
    limit: Option<Duration>,
) -> Result<(i64, Vec<v1::OperationResult>), Failure> {
    let (ring, circumstances) = (gateway.ring()?, Circumstances::of(gateway, caller));
    let mut request = v1::Transact { request_id, timeout_ms, total: Some(total), ..Default::default() };
    (request.shard, request.position) =
        choose(&request, &circumstances, &ring, || gateway.runtime().random_u64())?;
    let mut results = gateway.execute_within(caller, &request, limit).await?.results.into_iter();
    let total = results.next().and_then(|result| counter::parse(&result.value)).ok_or_else(missing_result)?;
    Ok((total, results.collect()))
}

fn missing_result() -> Failure {
    Failure::new(ErrorCode::Internal, "the coordinator's response does not contain the total")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use krita_proto::placement::KeyPlacement;
    use krita_proto::queue::PARTITIONS;
    use krita_proto::sharding::{ShardRing, SliceNumber};
    use krita_proto::v1::operation::Operation as Kind;

    use super::*;
    use crate::settling::settle;
    use crate::testing::{TestServer, run};

    fn id(session: u64) -> Option<v1::RequestId> {
        Some(v1::RequestId { session, sequence: 1, coordinate_by_key: true, ..Default::default() })
    }

    /// Adds to the counter `fees` in a batch with one other operation, and returns the transaction's anchor.
    async fn anchor_with(server: &TestServer, session: u64, other: Kind) -> u64 {
        server.load_newest_metadata();
        server.backend.set_ring(Some(ShardRing::plain(64).with_placement(KeyPlacement::HashTag)));
        server.backend.respond(&v1::TransactReply::default());
        let batch = v1::KeyBatch {
            operations: vec![v1::Operation::default(), v1::Operation { operation: Some(other) }],
            spread_adds: vec![v1::OperationAddSpread { key: "fees".into(), delta: 1, ttl_ms: None }],
            atomic: true,
            request_id: id(session),
            ..Default::default()
        };
        batches::batch(&server.gateway(), &server.admin(), batch, None).await.unwrap();
        let sent = server.backend.messages::<v1::Transact>().pop().unwrap();
        sent.position.unwrap_or_else(|| SliceNumber(sent.shard).range(64).first())
    }

    #[test]
    fn batches_of_spread_adds_and_sends_use_more_shards_than_a_queue_has_partitions() {
        run("", async |server| {
            let send = Kind::Send(v1::OperationSend { queue: "mail".into(), ..Default::default() });
            let mut anchors = BTreeSet::new();
            for session in 1..=32 {
                let anchor = anchor_with(&server, session, send.clone()).await;
                assert_eq!(anchor_with(&server, session, send.clone()).await, anchor);
                anchors.insert(anchor);
            }
            assert!(anchors.len() > PARTITIONS as usize, "{anchors:?}");
        });
    }

    #[test]
    fn settle_by_the_name_of_a_counter_reaches_the_anchor() {
        run("", async |server| {
            let put = Kind::Put(v1::OperationPut { key: "order/{ann}".into(), ..Default::default() });
            let anchor = anchor_with(&server, 1, put).await;
            (0..64).for_each(|_| server.backend.respond(&v1::SettleReply::default()));
            let request = v1::Settle { key: "fees".into(), request_id: id(1), ..Default::default() };
            settle(&server.gateway(), &server.admin(), request, Some(true), None).await.unwrap();
            assert!(server.backend.messages::<v1::Settle>().iter().any(|it| it.position == Some(anchor)));
        });
    }
}
