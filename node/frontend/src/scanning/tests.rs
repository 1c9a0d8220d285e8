//! How many pages a scan of many shards requests at once, and of which size.

use std::pin::pin;

use futures_util::FutureExt as _;

use super::*;
use crate::testing::{TestServer, run};

const SHARDS: usize = 32;
const PAGE: PageSize = PageSize { items_max: 10, bytes_max: usize::MAX };

fn scanner(server: &TestServer) -> Scanner {
    server.backend.set_ring(Some(ShardRing::plain(SHARDS as u32)));
    let range = ScanRange {
        start: Bytes::new(),
        end: Bytes::new(),
        keys_only: false,
        timeout_ms: 0,
        consistency: v1::Consistency::Linearizable,
        scan: ScanIdentity { id: 7, is_resumed: false, retains_views: false },
        limit: PAGE.items_max,
    };
    Scanner::new(&Rc::new(server.gateway()), server.admin(), range).unwrap()
}

fn byte_limits(server: &TestServer) -> Vec<usize> {
    server.backend.messages::<v1::Scan>().iter().map(|scan| scan.bytes_max as usize).collect()
}

#[test]
fn all_shards_are_read_at_once_within_the_memory_limit() {
    run("", async |server| {
        server.load_newest_metadata();
        let mut scanner = scanner(&server);
        assert!(pin!(scanner.next_page(PAGE)).now_or_never().is_none());
        assert_eq!(byte_limits(&server), [BYTES_MAX / SHARDS; SHARDS]);
    });
}

#[test]
fn item_above_the_byte_limit_is_read_again_without_the_limit() {
    run("", async |server| {
        server.load_newest_metadata();
        server.backend.respond(&v1::ScanReply { more: true, ..Default::default() });
        (1..SHARDS).for_each(|_| server.backend.respond(&v1::ScanReply::default()));
        let items = vec![v1::ScanItem { key: "large".into(), ..Default::default() }];
        server.backend.respond(&v1::ScanReply { items: items.clone(), ..Default::default() });
        let page = scanner(&server).next_page(PAGE).await.unwrap();
        assert_eq!((page.items, page.more), (items, false));
        assert_eq!(byte_limits(&server)[SHARDS - 1..], [BYTES_MAX / SHARDS, 0]);
    });
}
