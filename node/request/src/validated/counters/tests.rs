//! Tests of the choice of cells, and of what a request may name.

use std::time::Duration;

use krita_node_metadata::Rights;
use krita_node_security::auth::TokenDigest;
use krita_proto::error::ErrorCode;
use krita_proto::ring::slice_at;

use super::*;
use crate::access::Authorizer;
use crate::access::testing::state_with_tokens;
use crate::validated::{ShardOperation, ShardRequest};

fn tagged(slice_count: u32) -> ShardRing {
    ShardRing::plain(slice_count).with_placement(KeyPlacement::HashTag)
}

fn add(name: &'static str) -> v1::Transact {
    let spread_adds = vec![v1::OperationAddSpread { key: name.into(), delta: 1, ttl_ms: None }];
    let request_id = Some(v1::RequestId { session: 1, sequence: 1, ..Default::default() });
    let operations = vec![v1::Operation::default()];
    v1::Transact { shard: 1, operations, spread_adds, request_id, ..Default::default() }
}

fn total(name: &'static str, to: Option<&'static str>) -> v1::Transact {
    let total = Some(v1::CounterTotal { key: name.into(), move_to: to.map(Bytes::from) });
    v1::Transact { shard: 1, total, ..Default::default() }
}

fn request(message: &v1::Transact, ring: &ShardRing) -> Result<ShardRequest, Failure> {
    ShardRequest::of_node(message.clone(), ring, Duration::from_secs(1))
}

/// Returns the cell of a request's only add, and the request's digest.
fn cell(message: &v1::Transact, ring: &ShardRing) -> (Bytes, u32) {
    let ShardOperation::Transact(transaction) = request(message, ring).unwrap().operation else {
        unreachable!("it is a transaction")
    };
    (transaction.operations[0].1.key.clone(), transaction.request.digest)
}

#[test]
fn cell_is_on_the_coordinator_unless_the_name_has_a_tag() {
    let ring = tagged(7);
    for shard in 1..=7 {
        let (key, _) = cell(&v1::Transact { shard, ..add("fees") }, &ring);
        assert_eq!(slice_at(ring.position(&key), 7), shard);
        assert_eq!(cell(&v1::Transact { shard, ..add("fees/{ann}") }, &ring).0, "fees/{ann}{~0}");
    }
}

#[test]
fn split_changes_the_cell_but_not_the_digest() {
    let first = SpreadTag(0).position();
    let message = v1::Transact { position: Some(first + 1), ..add("fees") };
    let with_starts = |starts: &[u64]| {
        let starts = starts.iter().copied().zip((1..).map(ShardNumber)).collect();
        cell(&message, &ShardRing::new(1, starts).unwrap().with_placement(KeyPlacement::HashTag))
    };
    let (whole, split) = (with_starts(&[0]), with_starts(&[0, first + 1]));
    assert!(whole.0 != split.0 && whole.1 == split.1, "{whole:?} and {split:?}");
    // A shard of one position has no tag.
    assert_eq!(with_starts(&[0, first + 1, first + 2]), whole);
}

#[test]
fn single_cell_gets_no_ttl_of_its_own() {
    use v1::expiry::Expiry::{AtMs, TtlMs};
    let accepted = |key: &'static str| {
        let put = |expiry| {
            let expiry = Some(v1::Expiry { expiry: Some(expiry) });
            Kind::PutExpiring(v1::OperationPutExpiring { key: key.into(), expiry, ..Default::default() })
        };
        let ttl_ms = Some(60_000);
        [
            put(AtMs(1)),
            put(TtlMs(60_000)),
            Kind::Touch(v1::OperationTouch { key: key.into(), ttl_ms, ..Default::default() }),
            Kind::Add(v1::OperationAdd { key: key.into(), ttl_ms, ..Default::default() }),
            Kind::Add(v1::OperationAdd { key: key.into(), ..Default::default() }),
        ]
        .map(|kind| crate::validated::batch_operation(v1::Operation { operation: Some(kind) }).is_ok())
    };
    assert_eq!(accepted("fees{~7}"), [true, false, false, false, false]);
    assert_eq!(accepted("fees{~"), [true, false, false, true, true]);
    assert_eq!(accepted("mail/{~7}"), [true; 5]);
}

#[test]
fn invalid_requests_are_rejected() {
    let with = |operation: Option<Kind>| {
        let mut message = add("fees");
        message.operations.push(v1::Operation { operation });
        message
    };
    let mut twice = with(None);
    twice.spread_adds.extend(add("fees").spread_adds);
    let delete = Kind::Delete(v1::OperationDelete { key: "fees{~9}".into(), condition: None });
    for (message, ring) in [
        (add("fees"), ShardRing::plain(1)),
        (add("fees{"), tagged(1)),
        (twice, tagged(1)),
        (with(None), tagged(1)),
        (with(Some(delete)), tagged(1)),
        (total("fees", Some("fees{~0}")), tagged(1)),
        // A node of an earlier release sees these two, because it skips the new fields.
        (v1::Transact { spread_adds: Vec::new(), ..add("fees") }, tagged(1)),
        (v1::Transact { total: None, ..total("fees", None) }, tagged(1)),
    ] {
        let code = request(&message, &ring).err().map(|failure| failure.code);
        assert_eq!(code, Some(ErrorCode::InvalidArgument), "{message:?}");
    }
}

#[test]
fn permission_must_cover_all_cells_and_a_move_reads_them() {
    let authorizer = Authorizer::new(Some(TokenDigest::of("admin")), || 0);
    authorizer.follow(&state_with_tokens(&[
        ("reader", "shop/", Rights::READ),
        ("writer", "shop/", Rights::WRITE),
        ("both", "shop/", Rights::READ.and(Rights::WRITE)),
        ("cell", "shop/fees{~0}", Rights::READ.and(Rights::WRITE)),
    ]));
    let allowed = |message: v1::Transact| {
        let is_allowed = |token: &&str| {
            let caller = authorizer.authenticate(token).unwrap();
            authorizer.authorize(&caller, &mut request(&message, &tagged(1)).unwrap()).is_ok()
        };
        ["reader", "writer", "both", "cell"].into_iter().filter(is_allowed).collect::<Vec<_>>()
    };
    assert_eq!(allowed(add("shop/fees")), ["writer", "both"]);
    assert_eq!(allowed(total("shop/fees", None)), ["reader", "both"]);
    assert_eq!(allowed(total("shop/fees", Some("shop/account"))), ["both"]);
    assert_eq!(allowed(total("shop/fees", Some("bank/account"))), [""; 0]);
}
