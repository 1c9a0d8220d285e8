//! Writes whose keys the leader claims, on a real replica. Its shard stores all claims, so a write that must claim its
//! key first is one that the fake core reports as obstructed.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::join_all;
use krita_node_api::access::testing::state_with_tokens;
use krita_node_api::request::{Action, ShardOperation, ShardRequest};
use krita_node_meta::testing::apply;
use krita_node_meta::{Command, MetaState, Version};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardRing;
use krita_runtime::sim::SimRuntime;
use prost::Message as _;

use super::*;
use crate::expiry::tests::{Fixture, SHARD, TIMEOUT, operation, run};
use crate::writes::batch_parts::KeyGuard;
use crate::writes::idempotency::tests::{receipt, records};

#[derive(Clone)]
struct FakeCore {
    fixture: Rc<Fixture>,
    records: Rc<IdempotencyRecords<SimRuntime>>,
    is_obstructed: bool,
    /// The number of receipts in each request for claims.
    sent: Rc<RefCell<Vec<usize>>>,
}

impl FakeCore {
    fn new(fixture: Rc<Fixture>) -> Self {
        Self { records: records(&fixture), fixture, is_obstructed: false, sent: Rc::default() }
    }

    /// Puts keys concurrently. Each has the number of its idempotency key, and its digest. Returns the versions and the
    /// number of log entries.
    async fn put(&self, puts: &[(&'static str, usize, u64)]) -> (Vec<Result<u64, ErrorCode>>, u64) {
        let applied = || self.fixture.replica(|replica| replica.applied().0);
        let (before, deadline) = (applied(), self.fixture.stamp().now + TIMEOUT);
        let puts = puts.iter().map(|&(key, number, digest)| async move {
            let write = Write {
                operations: vec![operation(key, Action::Put("1".into()))],
                request_id: v1::RequestId::default(),
                is_batch: false,
                transaction: 0,
                receipt: Some(Box::new(receipt(number, digest, 60_000))),
            };
            let (responder, reply) = self.fixture.responder();
            self.records.claim_and_write(self, SHARD, write, deadline, responder).await;
            reply
                .result::<v1::WriteReply>()
                .await
                .map(|reply| reply.version)
                .map_err(|error| error.error_code())
        });
        (join_all(puts).await, applied() - before)
    }

    fn change_metadata(&self, change: impl FnOnce(&mut MetaState)) {
        let mut state = MetaState::clone(&state_with_tokens(&[]));
        change(&mut state);
        self.fixture.context.meta.set(state.into());
    }
}

impl Writes for FakeCore {
    fn is_unobstructed(&self, _: ShardNumber, _: &Write) -> bool {
        !self.is_obstructed
    }

    async fn hold_keys(&self, _: ShardNumber, _: &mut Write, _: Instant) -> Result<KeyGuard, Failure> {
        unreachable!("only the parts of a batch hold their keys")
    }

    fn execute_alone(&self, _: ShardNumber, write: Write, deadline: Instant, responder: Responder) {
        let stamp = self.fixture.stamp();
        self.fixture.replica(|replica| replica.proposer().propose(stamp, write, deadline, responder));
    }
}

impl ClaimRouter for FakeCore {
    fn shard_for_shared_claim(&self, _: u64) -> Option<ShardNumber> {
        Some(SHARD)
    }

    async fn send_claims(&self, body: Bytes) -> Result<Bytes, Failure> {
        let request = ShardRequest::decode(FrameKind::Batch, &body, false, &ShardRing::plain(1), TIMEOUT);
        let ShardOperation::Claim(receipts) = request.unwrap()?.operation else { panic!("not a claim") };
        self.sent.borrow_mut().push(receipts.len());
        let reply = self.records.serve_claims(SHARD, &receipts, self.fixture.stamp().now + TIMEOUT).await?;
        Ok(reply.encode_to_vec().into())
    }
}

const REUSED: Result<u64, ErrorCode> = Err(ErrorCode::InvalidArgument);

#[test]
fn write_and_its_claim_take_one_entry_and_a_retry_takes_none() {
    run(async |fixture| {
        let core = FakeCore::new(fixture);
        let (first, entries) = core.put(&[("a", 1, 1)]).await;
        assert!(first[0].is_ok() && entries == 1 && core.sent.borrow().is_empty(), "{first:?} {entries}");
        assert_eq!(
            core.put(&[("a", 1, 1), ("a", 1, 2), ("b", 1, 3)]).await,
            (vec![first[0], REUSED, REUSED], 0)
        );
        let counted = [Claim::New, Claim::Repeated, Claim::Reused]
            .map(|it| core.records.metrics.idempotency.claims(it));
        assert_eq!(counted, [1, 1, 2]);
    });
}

#[test]
fn concurrent_writes_that_carry_the_same_claim_exclude_each_other() {
    run(async |fixture| {
        let (results, _) = FakeCore::new(fixture).put(&[("a", 1, 1), ("b", 1, 2), ("a", 1, 1)]).await;
        assert!(results[0].is_ok());
        assert_eq!(results[1..], [REUSED, results[0]]);
    });
}

#[test]
fn concurrent_claims_share_one_request_and_one_entry() {
    run(async |fixture| {
        let core = FakeCore { is_obstructed: true, ..FakeCore::new(fixture) };
        let puts: Vec<_> = (0..20).map(|number| ("a", number, 1)).collect();
        let (results, entries) = core.put(&puts).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        assert_eq!((entries, core.sent.take()), (1 + 20, vec![20]));
    });
}

#[test]
fn key_that_a_shared_entry_does_not_claim_is_claimed_alone() {
    run(async |fixture| {
        let core = FakeCore { is_obstructed: true, ..FakeCore::new(fixture) };
        core.put(&[("a", 1, 1)]).await;
        let (results, _) = core.put(&[("b", 1, 2), ("c", 2, 1), ("d", 3, 1), ("e", 3, 2)]).await;
        assert!(results[0] == REUSED && results[1].is_ok(), "{results:?}");
        assert!(results[2..].contains(&REUSED) && results[2..].iter().any(Result::is_ok), "{results:?}");
        assert_eq!(core.sent.take(), [1, 4, 1, 1]);
    });
}

#[test]
fn concurrent_writes_do_not_claim_keys_beyond_the_limit() {
    run(async |fixture| {
        let core = FakeCore::new(fixture);
        let limit =
            Command::SetSetting { setting: Setting::IdempotencyRecordsMax, value: 3, expected: Version(0) };
        core.change_metadata(|state| assert!(apply(state, &limit).is_ok()));
        let (results, _) = core.put(&[("a", 1, 1), ("b", 2, 1), ("c", 3, 1), ("d", 4, 1)]).await;
        let rejected = results.iter().filter(|result| **result == Err(ErrorCode::ResourceExhausted));
        assert_eq!(rejected.count(), 2, "the first write has two records: {results:?}");
    });
}

#[test]
fn write_does_not_carry_its_claim_before_the_cluster_supports_that() {
    run(async |fixture| {
        let core = FakeCore::new(fixture);
        core.change_metadata(|state| state.feature = Feature::LeaderClaims.version() - 1);
        assert_eq!(core.put(&[("a", 1, 1)]).await.1, 2);
    });
}
