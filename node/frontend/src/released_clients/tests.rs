//! Tests of which requests are translated and divided, and of merged pages.

use std::rc::Rc;

use krita_node_api::access::testing::encode;
use krita_node_api::rejection::was_divided;
use krita_proto::frame::{FrameKind, FrameMessage};
use krita_proto::placement::KeyPlacement;
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

use super::reads::MergedPage;
use super::{ReleasedClient, Translator};
use crate::testing::{LOG_TIME_MS, SHARD_COUNT, run};

fn tagged_ring() -> ShardRing {
    ShardRing::plain(SHARD_COUNT).with_placement(KeyPlacement::HashTag)
}

fn is_intercepted<M: FrameMessage>(client: ReleasedClient, ring: &ShardRing, request: &M) -> bool {
    client.intercept(ring, M::KIND, &encode(request)).is_some()
}

#[test]
fn only_requests_that_the_client_may_misroute_are_translated() {
    let put = |key: &'static str| v1::Put { key: key.into(), ..Default::default() };
    let divided = ShardRing::new(1, vec![(0, ShardNumber(1)), (9, ShardNumber(2))]).unwrap();
    let scan = v1::Scan { shard: 1, ..Default::default() };
    for client in [ReleasedClient::Slices, ReleasedClient::HashRanges] {
        assert!(is_intercepted(client, &tagged_ring(), &put("cart/{ann}")));
        assert!(!is_intercepted(client, &tagged_ring(), &put("cart/ann")));
        assert!(!is_intercepted(client, &tagged_ring(), &scan));
        assert!(!is_intercepted(client, &ShardRing::plain(4), &put("cart/{ann}")));
        assert_eq!(is_intercepted(client, &divided, &scan), client == ReleasedClient::Slices);
    }
}

#[test]
fn batch_on_one_shard_is_divided_only_if_an_earlier_attempt_was() {
    run("", async |server| {
        server.backend.set_ring(ShardRing::new(1, vec![(0, ShardNumber(1)), (9, ShardNumber(2))]));
        let delete = |key: &'static str| v1::Operation {
            operation: Some(Kind::Delete(v1::OperationDelete { key: key.into(), condition: None })),
        };
        let register_until_ms = LOG_TIME_MS + 20_000;
        let id = v1::RequestId { session: 7, sequence: 1, register_until_ms, ..Default::default() };
        let operations = vec![delete("a"), delete("b")];
        let batch = v1::Batch { shard: 1, operations, request_id: Some(id), ..Default::default() };
        let reply = |count| v1::BatchReply { results: vec![Default::default(); count], ..Default::default() };
        let (translator, caller) = (Translator::new(Rc::new(server.gateway())), server.admin());

        server.backend.respond(&reply(2));
        assert_eq!(translator.write(&caller, batch.clone()).await.unwrap().results.len(), 2);
        assert_eq!(server.backend.executed(), [FrameKind::Batch]);
        assert_eq!(server.backend.messages::<v1::Batch>()[0].request_id, Some(id));

        server.backend.respond(&was_divided().to_wire());
        server.backend.respond(&v1::SettleReply { divided: true, ..Default::default() });
        (0..2).for_each(|_| server.backend.respond(&reply(1)));
        assert_eq!(translator.write(&caller, batch).await.unwrap().results.len(), 2);
        assert_eq!(server.backend.executed()[2..], [FrameKind::Settle, FrameKind::Batch, FrameKind::Batch]);
    });
}

#[test]
fn large_value_has_a_merged_page_of_its_own() {
    let page = |key: &'static str, bytes| {
        let item = v1::ScanItem { key: key.into(), value: vec![0; bytes].into(), ..Default::default() };
        v1::ScanReply { items: vec![item], ..Default::default() }
    };
    for sizes in [[1, PAGE_BYTES_MAX], [PAGE_BYTES_MAX, 1]] {
        let empty = MergedPage::new(&v1::Scan::default());
        let merged = empty.with(page("a", sizes[0])).with(page("b", sizes[1])).finish();
        assert_eq!((merged.items.len(), merged.more), (1, true));
    }
}

#[test]
fn merged_page_ends_where_a_shard_has_unread_keys() {
    let merge = |items_max, pages: &[(&[&'static str], bool)]| {
        let item = |key: &&'static str| v1::ScanItem { key: (*key).into(), ..Default::default() };
        let page = |(keys, more): &(&[&'static str], bool)| v1::ScanReply {
            items: keys.iter().map(item).collect(),
            more: *more,
            ..Default::default()
        };
        let empty = MergedPage::new(&v1::Scan { items_max, ..Default::default() });
        let merged = pages.iter().map(page).fold(empty, MergedPage::with).finish();
        let keys: Vec<u8> = merged.items.iter().map(|item| item.key[0]).collect();
        (String::from_utf8(keys).unwrap(), merged.more)
    };
    assert_eq!(merge(9, &[(&["a", "d"], false), (&["b", "c"], false)]), ("abcd".into(), false));
    assert_eq!(merge(9, &[(&["a", "d"], false), (&["b", "c"], true)]), ("abc".into(), true));
    assert_eq!(merge(2, &[(&["a", "d"], false), (&["b", "c"], false)]), ("ab".into(), true));
    assert_eq!(merge(9, &[(&["a"], false), (&[], true)]), (String::new(), true));
}
