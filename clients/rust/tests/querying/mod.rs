//! Queries, range deletes and patches against fake nodes that replay scripted pages.

use krita_proto::frame::FrameKind;
use krita_proto::v1;
use kritaclient::{Error, ErrorCode, Json, Patch, Query};

use crate::fake::{Fake, Fault, refusal};

fn page(items: &[(&'static str, &'static str)], cursor: &str) -> v1::QueryReply {
    let item = |(key, value): &(&'static str, &'static str)| v1::ScanItem {
        key: (*key).into(),
        value: (*value).into(),
        ..Default::default()
    };
    v1::QueryReply {
        items: items.iter().map(item).collect(),
        cursor: cursor.to_owned(),
        ..Default::default()
    }
}

async fn cluster_with(pages: impl IntoIterator<Item = v1::QueryReply>) -> Fake {
    let cluster = Fake::start(3, 4).await;
    cluster.world().forwards = true;
    cluster.world().query_pages.extend(pages);
    cluster
}

fn cursors(cluster: &Fake) -> Vec<String> {
    cluster.world().queries.iter().map(|query| query.cursor.clone()).collect()
}

#[tokio::test]
async fn query_resumes_on_another_node_and_skips_empty_pages() {
    let mut cluster =
        cluster_with([page(&[("a", "")], "one"), page(&[], "two"), page(&[("b", "")], "")]).await;
    let mut results = cluster.client().await.query(Query::default());
    assert_eq!(results.next().await.unwrap().unwrap().key, "a");
    cluster.kill(1).await;
    assert_eq!(results.next().await.unwrap().unwrap().key, "b");
    assert_eq!(results.next().await, None);
    assert_eq!(cursors(&cluster), ["", "one", "two"]);
}

#[tokio::test]
async fn query_cursor_never_skips_an_unreturned_item() {
    let cluster = cluster_with([page(&[("a", ""), ("b", "")], "two")]).await;
    let mut results = cluster.client().await.query(Query::default().after("one"));
    results.next().await.unwrap().unwrap();
    assert_eq!(results.cursor(), Some("one"));
    results.next().await.unwrap().unwrap();
    assert_eq!(results.cursor(), Some("two"));
    cluster.world().always = Some(Fault::Refuse(refusal(ErrorCode::PermissionDenied)));
    assert!(matches!(results.next().await, Some(Err(Error::Denied(_)))));
    assert_eq!((results.next().await, results.cursor()), (None, Some("two")));
}

#[tokio::test]
async fn query_page_combines_several_short_replies() {
    let cluster =
        cluster_with([page(&[("a", "")], "one"), page(&[], "two"), page(&[("b", "")], "three")]).await;
    let page = cluster.client().await.query_page(Query::default().limit(2)).await.unwrap();
    assert_eq!((page.items.len(), page.cursor.as_deref()), (2, Some("three")));
}

#[tokio::test]
async fn query_that_stops_early_releases_its_snapshot() {
    let snapshot = v1::MomentReply { applied_index: vec![1; 4], held_by: vec![1; 4], ..Default::default() };
    let first = v1::QueryReply { snapshot: Some(snapshot), ..page(&[("a", "")], "one") };
    let cluster = cluster_with([first.clone(), page(&[("b", "")], ""), first]).await;
    let client = cluster.client().await;
    for (items, releases) in [(2, 0), (1, 4)] {
        let mut results = client.query(Query::default());
        for _ in 0..items {
            results.next().await.unwrap().unwrap();
        }
        drop(results);
        client.wait_for_releases().await;
        assert_eq!(cluster.world().releases, releases, "the node closes the snapshot with the last page");
    }
}

#[tokio::test]
async fn count_starts_again_if_its_snapshot_has_ended() {
    let cluster = cluster_with([v1::QueryReply { count: 3, ..page(&[], "") }]).await;
    cluster.world().faults.push_back(Fault::Refuse(refusal(ErrorCode::SnapshotEnded)));
    assert_eq!(cluster.client().await.count(Query::default()).await, Ok(3));
}

#[tokio::test]
async fn typed_query_continues_after_a_value_of_another_type() {
    let cluster = cluster_with([page(&[("n/a", "x"), ("n/b", "2")], "")]).await;
    let mut numbers = cluster.client().await.typed("n/", Json::<u8>::new()).query(Query::default());
    assert!(matches!(numbers.next().await, Some(Err(Error::Codec(_)))));
    let item = numbers.next().await.unwrap().unwrap();
    assert_eq!((&item.key[..], item.value), (&b"b"[..], 2));
    assert_eq!(cluster.world().queries[0].prefix, "n/");
}

#[tokio::test]
async fn old_cluster_gets_no_request_but_a_retirement_until_its_version_rises() {
    let cluster = cluster_with([page(&[], "")]).await;
    cluster.world().feature_version = 22;
    let client = cluster.client().await;
    assert_eq!(client.cluster_status().await.unwrap().feature_version, 22);
    let hasty = client.with_timeout(std::time::Duration::from_millis(50));
    let errors = [hasty.put("a", "1").await.unwrap_err(), hasty.revoke_token("t").await.unwrap_err()];
    assert_eq!(errors.map(|error| error.code()), [ErrorCode::NotReady; 2]);
    assert!(cluster.world().requests.is_empty());
    client.change_cluster(v1::cluster_change::Change::Retire(2)).await.unwrap();

    // The count begins with the map of a node that is still replaying its log.
    cluster.world().feature_version = 23;
    assert_eq!(client.count(Query::default()).await, Ok(0));
}

#[tokio::test]
async fn invalid_query_returns_the_error_of_the_node() {
    let cluster = cluster_with([]).await;
    cluster.world().faults.push_back(Fault::Refuse(refusal(ErrorCode::InvalidArgument)));
    let error = cluster.client().await.count(Query::default()).await.unwrap_err();
    assert_eq!(error.to_string(), "INVALID_ARGUMENT: by script");
}

#[tokio::test]
async fn failed_patch_names_its_key_and_position() {
    let cluster = Fake::start(1, 1).await;
    let client = cluster.client().await;
    // The batch fails as a whole, and then each patch fails alone.
    let refuse = |operation| Fault::Refuse(v1::Error { operation, ..refusal(ErrorCode::NotJson) });
    cluster.world().faults.extend([1, 0, 0].map(refuse));
    let mut results =
        client.run_batch(vec![Patch::new("a", "{}").into(), Patch::new("b", "{}").into()]).await;
    let error = results.remove(1).unwrap_err();
    assert!(matches!(&error, Error::PatchFailed { key, operation: 1, .. } if key == "b"), "{error:?}");
    assert!(matches!(client.patch("a", "{").await, Err(Error::InvalidRequest(_))));
    assert_eq!(cluster.world().requests, [(1, FrameKind::Batch); 3], "a malformed patch is never sent");
}
