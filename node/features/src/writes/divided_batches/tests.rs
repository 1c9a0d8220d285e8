//! Batches on a real replica of shard 1, which owns the first half of the only slice. The router is a fake.

use std::cell::RefCell;

use bytes::Bytes;
use krita_node_machine::command::fingerprint::Fingerprint;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::transfer::{TransferAction, TransferId, TransferStep};
use krita_node_request::message::Message;
use krita_node_request::rejection::is_divided;
use krita_proto::error::ErrorCode;
use krita_proto::routing::ring_position;
use krita_proto::sharding::ShardRing;
use krita_proto::v1::operation::Operation as Kind;

use super::*;
use crate::expiry::testing::{Fixture, SHARD, TIMEOUT, operation};
use crate::writes::idempotency::tests::fingerprint;
use crate::writes::testing::stages;

/// Records each request, and fails it.
#[derive(Default)]
struct FakeRouter {
    transactions: RefCell<Vec<Request>>,
    redispatched: RefCell<Vec<ShardRequest>>,
}

impl Router for FakeRouter {
    async fn transact(&self, request: Request) -> Result<(), Failure> {
        self.transactions.borrow_mut().push(request);
        Err(Failure::deadline())
    }

    fn redispatch(&self, request: ShardRequest, responder: Responder) {
        self.redispatched.borrow_mut().push(request);
        responder.fail(&Failure::deadline());
    }
}

/// Returns a key in one quarter of the ring. The quarters are numbered from 1.
fn key_in(quarter: u32) -> Bytes {
    let mut keys = (0..1000).map(|number| Bytes::from(format!("k{number}")));
    keys.find(|key| HashRange::of_slice(quarter, 4).contains(ring_position(key))).unwrap()
}

fn put(quarter: u32) -> Kind {
    Kind::Put(v1::OperationPut { key: key_in(quarter), ..Default::default() })
}

fn delete(quarter: u32) -> Kind {
    Kind::Delete(v1::OperationDelete { key: key_in(quarter), condition: None })
}

fn batch(kinds: [Kind; 2], fingerprint: Option<Fingerprint>) -> ShardRequest {
    let operations = kinds.map(|kind| v1::Operation { operation: Some(kind) }).to_vec();
    let request = Request::new(Caller::Node, v1::Batch { shard: 1, operations, ..Default::default() });
    let request =
        ShardRequest::validate(&request.with_fingerprint(fingerprint), &ShardRing::plain(1), TIMEOUT);
    ShardRequest { spans_shards: true, ..request.unwrap().unwrap() }
}

async fn own(fixture: &Fixture, id: u64, range: HashRange) {
    let action = TransferAction::Reset(Some(range));
    let step = TransferStep { id: TransferId(id), shard: SHARD, slice_count: 2, action };
    fixture.step(Vec::new(), Step::Transfer(step)).await;
}

fn run(test: impl AsyncFnOnce(Rc<Fixture>) + 'static) {
    crate::expiry::testing::run(async move |fixture| {
        own(&fixture, 1, HashRange::of_slice(1, 2)).await;
        test(fixture).await;
    });
}

async fn execute(
    fixture: &Fixture,
    router: &FakeRouter,
    request: ShardRequest,
) -> Result<v1::BatchReply, Failure> {
    let batches = DividedBatches::new(&fixture.context.handles(), stages(fixture));
    let (responder, pending) = fixture.responder();
    batches.execute(router, request, fixture.stamp().now + TIMEOUT, responder).await;
    pending.result().await.map_err(Failure::from_wire)
}

#[test]
fn puts_run_as_a_transaction_with_the_same_fingerprint_and_anchor() {
    run(async |fixture| {
        let (router, fingerprint) = (FakeRouter::default(), Some(fingerprint(1, 1, 60_000)));
        execute(&fixture, &router, batch([put(2), put(3)], fingerprint)).await.unwrap_err();
        let Request { header, message } = router.transactions.take().remove(0);
        let Message::Transact(transact) = message else { panic!("not a transaction") };
        assert_eq!(header.fingerprint(), fingerprint);
        assert_eq!(transact.position, Some(HashRange::of_key(&key_in(2)).first()));
    });
}

#[test]
fn cross_shard_batch_without_an_id_fails_with_range_moved() {
    run(async |fixture| {
        fixture.write(operation(key_in(1), Action::Put("1".into()))).await;
        let failure = execute(&fixture, &FakeRouter::default(), batch([delete(1), put(3)], None)).await;
        assert_eq!(failure.unwrap_err().code, ErrorCode::RangeMoved);
        assert!(fixture.write(operation(key_in(1), Action::Delete)).await.existed);
    });
}

#[test]
fn plain_shard_does_not_bind_the_keys_of_another_slice() {
    crate::expiry::testing::run(async |fixture| {
        let router = FakeRouter::default();
        let failure = execute(&fixture, &router, batch([delete(1), delete(3)], None)).await.unwrap_err();
        assert_eq!((failure.code, router.redispatched.take().len()), (ErrorCode::RangeMoved, 0));
    });
}

#[test]
fn shard_ownership_takes_precedence_over_the_map() {
    run(async |fixture| {
        let router = FakeRouter::default();
        execute(&fixture, &router, batch([put(1), put(2)], None)).await.unwrap_err();
        assert!(!router.redispatched.take().remove(0).spans_shards);
        let failure = execute(&fixture, &router, batch([put(3), put(1)], None)).await.unwrap_err();
        assert!(failure.is_redirect());
    });
}

#[test]
fn batch_recorded_as_divided_is_not_applied_even_after_a_merge() {
    run(async |fixture| {
        let request = batch([put(1), delete(3)], Some(fingerprint(1, 1, 60_000)));
        assert!(is_divided(&execute(&fixture, &FakeRouter::default(), request.clone()).await.unwrap_err()));
        own(&fixture, 2, HashRange::ALL).await;
        let ShardOperation::Write(write) = request.operation else { panic!("not a batch") };
        let delayed = fixture.propose(write);
        assert!(is_divided(&Failure::from_wire(delayed.result::<v1::BatchReply>().await.unwrap_err())));
    });
}

#[test]
fn batch_with_a_separable_id_fails_for_good_even_after_a_merge() {
    run(async |fixture| {
        let mut request = batch([put(1), delete(3)], None);
        let ShardOperation::Write(write) = &mut request.operation else { panic!("not a batch") };
        let register_until_ms = fixture.now_ms() + 10_000;
        write.request_id = v1::RequestId {
            session: 7,
            sequence: 1,
            register_until_ms,
            separable: true,
            ..Default::default()
        };
        let write = write.clone();
        let failure = execute(&fixture, &FakeRouter::default(), request).await.unwrap_err();
        assert_eq!(failure.code, ErrorCode::ConditionFailed);
        own(&fixture, 2, HashRange::ALL).await;
        let delayed = fixture.propose(write).result::<v1::BatchReply>().await;
        assert_eq!(Failure::from_wire(delayed.unwrap_err()).code, ErrorCode::ConditionFailed);
    });
}

#[test]
fn batch_with_a_get_on_another_shard_is_not_recorded_as_divided() {
    run(async |fixture| {
        let get = Kind::Get(v1::OperationGet { key: key_in(3), shared: false });
        let request = batch([put(1), get], Some(fingerprint(1, 1, 60_000)));
        let failure = execute(&fixture, &FakeRouter::default(), request).await.unwrap_err();
        assert!(failure.code == ErrorCode::RangeMoved && !is_divided(&failure));
    });
}
