//! Tests of which requests are translated, and of merged pages.

use krita_node_api::access::testing::encode;
use krita_proto::frame::FrameMessage;
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::{ShardNumber, ShardRing};
use krita_proto::v1;

use super::ReleasedClient;
use super::reads::MergedPage;
use crate::testing::SHARD_COUNT;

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
