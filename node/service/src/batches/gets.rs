//! Reads a plain REST or gRPC batch of only gets at one point in time, on the core that received it.
//!
//! The core reads the leaders, and checks their [proofs](krita_proto::marks). If writers keep changing the keys, a
//! transaction reads them from a snapshot. A key that fails in one step keeps its error, and the next step omits it. So
//! an unavailable shard fails only its own keys, and the snapshot reads only the values that have fitted the response.
//!
//! The transaction fails as a whole, for example if one key is in doubt. The core then repeats the steps once, and
//! begins with a plain read, which waits for locks and therefore finds the keys that cannot be read.

use krita_node_failure::Failure;
use krita_node_request::access::Caller;
use krita_node_request::metrics::ReadBy;
use krita_node_request::validated::long_poll::to_milliseconds;
use krita_proto::marks::ATTEMPTS_MAX;
use krita_proto::v1;

use crate::batches::operations::key_of;
use crate::batches::outcomes::Outcomes;
use crate::batches::rounds::{Answers, send_parts};
use crate::chain::Scope;
use crate::deadline::Deadline;
use crate::gateway::Gateway;

/// Stores an outcome for each get. The results show one point in time, unless one of them is stale.
pub(super) async fn read(
    gateway: &Gateway,
    caller: &Caller,
    request: &v1::KeyBatch,
    deadline: Deadline,
    outcomes: &mut Outcomes,
) -> Result<(), Failure> {
    let (clock, ring) = (gateway.runtime(), gateway.ring()?);
    let keys = || request.operations.iter().map(key_of);
    let first = key_of(&request.operations[0]);
    let is_one_part = keys()
        .all(|key| ring.slice_of(key) == ring.slice_of(first) && ring.shard_of(key) == ring.shard_of(first));
    // A step that waits for an unavailable shard or a lock must leave time for the next.
    let quarters = |count: u32| Deadline::within(clock, deadline.left(clock).unwrap_or_default() * count / 4);
    let falls_back = request.consistency() == v1::Consistency::Available || gateway.reads_fall_back();
    for is_repeated in [false, true] {
        let mut positions = Vec::new();
        for number in 0..ATTEMPTS_MAX {
            let answers =
                Answers { prove: number > 0 || !(is_one_part || is_repeated), ..Answers::default() };
            let mut attempt = gateway.marks().borrow().begin(keys().map(|key| ring.shard_of(key)));
            let until = if answers.prove || is_repeated { quarters(3) } else { deadline };
            send_parts(gateway, caller, request, until, outcomes, &answers).await?;
            let proofs = answers.proofs.take();
            // A part is divided if its shard has split. Without proofs, the parts of one request are separate reads.
            if is_one_part && !answers.prove && proofs.len() <= 1 {
                return Ok(());
            }
            proofs.into_iter().for_each(|proof| attempt.observe(proof));
            gateway.marks().borrow_mut().remember(&attempt);
            if outcomes.has_stale() {
                return Ok(());
            }
            if attempt.is_consistent() {
                gateway.count_read(ReadBy::attempt(number));
                return Ok(());
            }
            positions = outcomes.discard_results();
        }
        let gets = positions.iter().map(|position| request.operations[*position].clone()).collect();
        match read_snapshot(gateway, caller, gets, if is_repeated { deadline } else { quarters(2) }).await {
            Ok(results) => {
                outcomes.insert_results(&positions, results, 0);
                break;
            }
            Err(_) if falls_back => {
                gateway.count_fallback_read();
                let stale = v1::KeyBatch { consistency: v1::Consistency::Any.into(), ..request.clone() };
                return send_parts(gateway, caller, &stale, deadline, outcomes, &Answers::default()).await;
            }
            Err(failure) if is_repeated => outcomes.insert_error(&positions, &failure),
            Err(_) => {}
        }
    }
    Ok(())
}

async fn read_snapshot(
    gateway: &Gateway,
    caller: &Caller,
    operations: Vec<v1::Operation>,
    deadline: Deadline,
) -> Result<Vec<v1::OperationResult>, Failure> {
    let (ring, left) = (gateway.ring()?, deadline.left(gateway.runtime())?);
    let Some(first) = operations.first().map(key_of) else { return Ok(Vec::new()) };
    // The shard of this key has just answered, so it can coordinate.
    let (shard, position) = (ring.slice_of(first).0, Some(ring.position(first)));
    let timeout_ms = to_milliseconds(left).max(1);
    let request =
        v1::Transact { shard, position, operations, timeout_ms, from_snapshot: true, ..Default::default() };
    Ok(gateway.execute_part(caller, &request, Some(left), Scope::Part).await?.results)
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;
    use krita_proto::frame::FrameKind;
    use krita_proto::v1::key_outcome::Outcome;

    use super::*;
    use crate::batches::batch;
    use crate::testing::{TestServer, key_on, run};

    fn gets(slices: &[u32], consistency: v1::Consistency) -> v1::KeyBatch {
        let get = |slice: &u32| {
            let get = v1::OperationGet { key: key_on(*slice), shared: false };
            v1::Operation { operation: Some(v1::operation::Operation::Get(get)) }
        };
        let operations = slices.iter().map(get).collect();
        v1::KeyBatch { operations, consistency: consistency.into(), ..Default::default() }
    }

    fn result(version: u64) -> v1::OperationResult {
        v1::OperationResult { version, ..Default::default() }
    }

    /// Scripts the answers of shards 1 and 2, whose keys were last written by the entry `index`.
    fn answer(server: &TestServer, index: u64) {
        for shard in [1, 2] {
            let proof =
                v1::ReadProof { shard, term: 1, applied_index: index, changed_at: index, unsettled: false };
            let (results, proof) = (vec![result(index)], Some(proof));
            server.backend.respond(&v1::BatchReply { results, proof, ..Default::default() });
        }
    }

    fn versions(reply: v1::KeyBatchReply) -> Vec<Option<u64>> {
        let version = |outcome: Outcome| {
            if let Outcome::Result(result) = outcome { Some(result.version) } else { None }
        };
        reply.outcomes.into_iter().map(|it| it.outcome.and_then(version)).collect()
    }

    #[test]
    fn changing_keys_are_read_from_a_snapshot_without_the_keys_that_have_failed() {
        run("", async |server| {
            answer(&server, 1);
            server.backend.respond(&Failure::new(ErrorCode::Corruption, "").to_wire());
            answer(&server, 2);
            server.backend.respond(&v1::TransactReply { results: vec![result(3); 2], ..Default::default() });
            let request = gets(&[1, 2, 3], v1::Consistency::Linearizable);
            let reply = batch(&server.gateway(), &server.admin(), request, None).await.unwrap();
            assert_eq!(versions(reply), [Some(3), Some(3), None]);
            let [sent] = &server.backend.messages::<v1::Transact>()[..] else { panic!("not one request") };
            assert!(sent.from_snapshot && sent.operations.len() == 2);
        });
    }

    #[test]
    fn key_that_fails_the_snapshot_does_not_fail_the_keys_of_other_shards() {
        run("", async |server| {
            let unreadable = Failure::new(ErrorCode::Corruption, "").to_wire();
            [1, 2].into_iter().for_each(|index| answer(&server, index));
            server.backend.respond(&unreadable);
            // The plain read, and the attempt without the second key.
            server.backend.respond(&v1::BatchReply { results: vec![result(3)], ..Default::default() });
            server.backend.respond(&unreadable);
            let proof = Some(v1::ReadProof { shard: 1, term: 1, applied_index: 4, ..Default::default() });
            server.backend.respond(&v1::BatchReply { results: vec![result(4)], proof, ..Default::default() });
            let request = gets(&[1, 2], v1::Consistency::Linearizable);
            let reply = batch(&server.gateway(), &server.admin(), request, None).await.unwrap();
            assert_eq!(versions(reply), [Some(4), None]);
        });
    }

    #[test]
    fn unchanged_keys_take_one_attempt_and_per_key_needs_no_proof() {
        run("", async |server| {
            let gateway = server.gateway();
            [1, 1, 1, 2].into_iter().for_each(|index| answer(&server, index));
            let (default, per_key) = (v1::Consistency::Linearizable, v1::Consistency::PerKey);
            for (consistency, version, requests) in [(default, 1, 4), (default, 1, 6), (per_key, 2, 8)] {
                let reply = batch(&gateway, &server.admin(), gets(&[1, 2], consistency), None).await.unwrap();
                assert_eq!(versions(reply), [Some(version); 2]);
                assert_eq!(server.backend.executed(), vec![FrameKind::Batch; requests]);
            }
            assert!(!server.backend.messages::<v1::Batch>()[7].prove);
        });
    }
}
