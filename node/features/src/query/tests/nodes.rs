//! The requests that a page sends to a node, and the page that the node merges from its shards.

use super::*;

impl Fixture {
    /// Reads a page. Also returns the shards of each request that has reached the node.
    async fn page_and_requests(&self, query: v1::Query) -> (v1::QueryReply, Vec<Vec<u32>>) {
        let page = self.page(&query).await.unwrap();
        (page, self.network.node_requests.take())
    }

    async fn read_node(&self, request: v1::QueryNode) -> Result<v1::QueryNodeReply, Failure> {
        self.network.send_to_node(1, request, None, SECOND).await
    }
}

fn both_shards(query: v1::Query) -> v1::QueryNode {
    v1::QueryNode {
        query: Some(v1::Query { timeout_ms: 1_000, ..query }),
        parts: SHARDS.map(|shard| v1::QueryPosition { shard, ..Default::default() }).to_vec(),
        items_max: 10,
        bytes_max: 10_000,
        examined_max: 1_000,
        ..Default::default()
    }
}

#[test]
fn page_takes_one_request_although_its_shards_need_several_rounds() {
    run(async |fixture| {
        fixture.fill(1_000, |number| format!(r#"{{"a": {}}}"#, number % 200)).await;
        let (page, requests) =
            fixture.page_and_requests(v1::Query { items_max: 4, ..filtered("a = 8") }).await;
        assert_eq!(keys_of(&page.items), ["d/00008", "d/00208", "d/00408", "d/00608"]);
        assert_eq!(requests, [[1, 2]]);
        let (page, requests) = fixture.page_and_requests(counted(all())).await;
        assert_eq!((page.count, &page.cursor[..], requests), (1_000, "", vec![vec![1, 2]]));
    });
}

#[test]
fn failed_shard_is_retried_without_the_others_of_its_node() {
    run(async |fixture| {
        fixture.fill(6, |_| String::new()).await;
        // The request to the node and that to its first core succeed, and the one to its second core fails.
        fixture.network.faults.replace([false, false, true].into());
        let (page, requests) = fixture.page_and_requests(counted(all())).await;
        assert_eq!((page.count, requests), (6, vec![vec![1, 2], vec![2]]));
    });
}

#[test]
fn node_returns_no_more_than_its_limits_for_all_shards_together() {
    run(async |fixture| {
        fixture.fill(40, |number| "v".repeat(if number == 12 { 20_000 } else { 1 })).await;
        let first = fixture.read_node(both_shards(all())).await.unwrap().page.unwrap();
        assert_eq!((first.items.len(), &first.examined_to[..]), (10, &b"d/00009"[..]));
        let rest = v1::QueryNode { after: first.examined_to, ..both_shards(all()) };
        let rest = fixture.read_node(rest).await.unwrap().page.unwrap();
        let items: Vec<_> = rest.items.iter().map(|item| (item.value.len(), item.omitted)).collect();
        assert_eq!((items, rest.examined_to), (vec![(1, false), (1, false), (0, true)], "d/00012".into()));
    });
}

#[test]
fn node_stops_searching_at_its_work_limit() {
    run(async |fixture| {
        fixture.fill(1_000, |_| "{}".into()).await;
        let request = v1::QueryNode { examined_max: 64, ..both_shards(filtered("a = 1")) };
        let page = fixture.read_node(request).await.unwrap().page.unwrap();
        assert_eq!((page.examined, page.examined_to), (128, "d/00126".into()));
    });
}

#[test]
fn invalid_request_for_a_node_is_rejected() {
    run(async |fixture| {
        for request in [
            v1::QueryNode { query: None, ..both_shards(all()) },
            v1::QueryNode { parts: Vec::new(), ..both_shards(all()) },
            v1::QueryNode { after: "b".into(), until: "a".into(), ..both_shards(all()) },
        ] {
            assert_eq!(code(fixture.read_node(request).await), Some(ErrorCode::InvalidArgument));
        }
    });
}

#[test]
fn single_shard_of_the_coordinators_core_is_read_directly_with_the_same_result() {
    run(async |fixture| {
        fixture.create_instant_index("d/", "a, b").await;
        fixture.fill(600, |number| format!(r#"{{"a": {}, "b": {number}}}"#, number % 75)).await;
        // The count takes several slices, so it moves to a task of its own.
        for query in [ordered("b", filtered("a = 1")), counted(filtered("b > 7"))] {
            fixture.network.is_local.set(false);
            let (expected, _) = fixture.page_and_requests(query.clone()).await;
            fixture.network.is_local.set(true);
            // Shard 2 fails once, and is then read alone.
            fixture.network.faults.replace([false, false, true].into());
            let (page, requests) = fixture.page_and_requests(query).await;
            assert_eq!((page.items, page.count), (expected.items, expected.count));
            assert_eq!(requests, [[1, 2]]);
        }
    });
}
