//! Watches and waits against fake nodes that replay scripted pages.

use std::time::Duration;

use krita_proto::v1;
use kritaclient::{ChangeKind, Error, ErrorCode, Pause, WatchOptions};

use crate::fake::{Fake, Fault, refusal};

/// A page of puts. Each change's cursor is its key.
fn page(keys: &[&'static str], cursor: &str) -> v1::WatchReply {
    let change = |key: &&'static str| v1::Change {
        kind: v1::ChangeKind::Put.into(),
        key: (*key).into(),
        cursor: (*key).to_owned(),
        ..Default::default()
    };
    v1::WatchReply {
        changes: keys.iter().map(change).collect(),
        cursor: cursor.to_owned(),
        ..Default::default()
    }
}

async fn cluster_with(pages: impl IntoIterator<Item = v1::WatchReply>) -> Fake {
    let cluster = Fake::start(3, 4).await;
    cluster.world().forwards = true;
    cluster.world().pages.extend(pages);
    cluster
}

/// The cursor of each request that a node has served; empty if it had none.
fn cursors(cluster: &Fake) -> Vec<String> {
    let cursor = |watch: &v1::Watch| match &watch.from {
        Some(v1::watch::From::Cursor(cursor)) => cursor.clone(),
        Some(_) | None => String::new(),
    };
    cluster.world().watches.iter().map(cursor).collect()
}

#[tokio::test]
async fn watch_resumes_on_another_node_with_its_cursor() {
    let mut cluster = cluster_with([page(&[], "start"), page(&["a"], "one"), page(&["b"], "two")]).await;
    let mut watch = cluster.client().await.watch(WatchOptions::prefix("")).await.unwrap();
    assert_eq!(watch.cursor(), Some("start"));
    assert_eq!(watch.next().await.unwrap().unwrap().key, "a");
    cluster.kill(1).await;
    assert_eq!(watch.next().await.unwrap().unwrap().key, "b");
    assert_eq!(cursors(&cluster), ["", "start", "one"]);
}

#[tokio::test]
async fn watch_cursor_never_skips_an_unreturned_change() {
    let cluster = cluster_with([page(&["a", "b", "c"], "one"), page(&[], "idle")]).await;
    let mut watch = cluster.client().await.watch(WatchOptions::prefix("").initial()).await.unwrap();
    assert_eq!(watch.cursor(), None);
    watch.next().await.unwrap().unwrap();
    assert_eq!(watch.cursor(), Some("a"));
    assert_eq!(watch.next_page().await.unwrap().changes.len(), 2);
    assert_eq!(watch.cursor(), Some("one"));
    assert_eq!(watch.next_page().await.unwrap().changes, []);
    assert_eq!(watch.cursor(), Some("idle"));
}

#[tokio::test]
async fn page_and_its_cursor_end_at_a_transaction_boundary() {
    let mut pages = [page(&["a"], "1"), page(&["b", "c"], "2"), page(&[], "c"), page(&["d"], "3")];
    for page in &mut pages {
        page.resolved_version = 1;
        for change in &mut page.changes {
            (change.version, change.ends_transaction) = (2, change.key == "b" || change.key == "d");
        }
    }
    pages[2].unavailable_shards = vec![2];
    let cluster = cluster_with(pages).await;
    let mut watch = cluster.client().await.watch(WatchOptions::prefix("").after_version(1)).await.unwrap();
    for expected in [(2, "b"), (0, "b"), (2, "3")] {
        let page = watch.next_page().await.unwrap();
        assert_eq!((page.changes.len(), page.cursor.as_str()), expected);
    }
    assert_eq!(cursors(&cluster), ["", "a", "c", "c"]);
}

#[tokio::test]
async fn cancelled_wait_loses_no_change() {
    let cluster = cluster_with([page(&[], "start"), page(&["a"], "one")]).await;
    let mut watch = cluster.client().await.watch(WatchOptions::prefix("")).await.unwrap();
    tokio::select! {
        biased;
        change = watch.next() => panic!("no node has run yet: {change:?}"),
        () = std::future::ready(()) => {}
    }
    assert_eq!(watch.next().await.unwrap().unwrap().key, "a");
}

#[tokio::test]
async fn outage_pauses_the_watch_without_ending_it() {
    let paused = v1::WatchReply { unavailable_shards: vec![2], ..page(&[], "start") };
    let cluster = cluster_with([paused, page(&["a"], "one")]).await;
    let client = cluster.client().await;
    let mut watch = client.watch(WatchOptions::prefix("")).await.unwrap();
    assert_eq!(watch.next_page().await.unwrap().pause, Some(Pause::Shards(vec![2])));
    cluster.world().faults.push_back(Fault::Refuse(refusal(ErrorCode::ResourceExhausted)));
    let page = watch.next_page().await.unwrap();
    assert!(matches!(page.pause, Some(Pause::Nodes(_))) && page.cursor == "start", "{page:?}");
    assert_eq!(watch.next().await.unwrap().unwrap().key, "a");
    assert_eq!(watch.pause(), None);
}

#[tokio::test]
async fn lost_history_ends_the_watch() {
    let cluster = cluster_with([page(&[], "start"), page(&["a"], "one")]).await;
    let mut watch = cluster.client().await.watch(WatchOptions::prefix("")).await.unwrap();
    cluster.world().faults.push_back(Fault::Refuse(refusal(ErrorCode::HistoryGone)));
    assert!(matches!(watch.next().await, Some(Err(Error::HistoryGone(_)))));
    assert!(watch.next().await.is_none());
    assert!(matches!(watch.next_page().await, Err(Error::HistoryGone(_))));
}

#[tokio::test]
async fn omitted_value_does_not_look_like_a_delete() {
    let mut first = page(&["large", "deleted", "empty"], "one");
    first.changes[0].value_omitted = true;
    first.changes[1].set_kind(v1::ChangeKind::Delete);
    let cluster = cluster_with([first]).await;
    let mut watch = cluster.client().await.watch(WatchOptions::prefix("").after("start")).await.unwrap();
    let changes = watch.next_page().await.unwrap().changes;
    assert!(changes[0].kind == ChangeKind::Put && changes[0].value().is_err());
    assert_eq!(changes[1].value(), Ok(None));
    assert_eq!(changes[2].value(), Ok(Some(&"".into())));
}

#[tokio::test]
async fn empty_range_is_rejected_without_a_request() {
    let cluster = cluster_with([]).await;
    let client = cluster.client().await;
    for options in [WatchOptions::range("b", "a"), WatchOptions::key("")] {
        assert!(matches!(client.watch(options).await, Err(Error::InvalidRequest(_))));
    }
    assert_eq!(cluster.world().requests, []);
}

#[tokio::test]
async fn wait_repeats_its_long_poll_until_the_key_changes() {
    let cluster = cluster_with([]).await;
    let client = cluster.client().await;
    assert_eq!(client.wait("k", 0, Duration::ZERO).await, Ok(None));
    // A fake node does not hold a long poll, so the client keeps repeating it.
    let (record, written) = tokio::join!(biased; client.wait("k", 0, Duration::MAX), client.put("k", "v"));
    assert_eq!(record.unwrap().unwrap().version, written.unwrap().version);
}
