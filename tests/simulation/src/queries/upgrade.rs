//! The rebuild of the indexes of an earlier release. The function is a test, and panics if it fails.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::feature::Feature;
use krita_proto::v1;
use krita_proto::v1::cluster_change::Change;
use kritaclient::core::message::{Request, Response};
use kritaclient::core::query::Pager;
use kritaclient::{Path, Query};

use crate::hash_tags::Upgraded;
use crate::sharding::scripts::{call, change};
use crate::single_node::{LIMIT, NodeClient};

const PAUSE: Duration = Duration::from_millis(200);

/// As text, the first time sorts first. As an instant, it is the later one.
const EVENTS: [(&str, &str); 2] =
    [("event/a", r#"{"at":"2026-01-01T12:00:00Z"}"#), ("event/b", r#"{"at":"2026-01-01T12:30:00+01:00"}"#)];

/// Two indexes with text terms are rebuilt after an upgrade. Meanwhile they are listed once and as ready, and no
/// ordered query needs a retry.
pub fn old_indexes_are_rebuilt_while_they_serve() {
    let mut cluster = Upgraded::after(7, Feature::CompoundIndexes, async |node| {
        for (key, value) in EVENTS {
            let put = v1::Put { key: key.into(), value: value.into(), ..Default::default() };
            call(node, Request::Put(put)).await.expect("the key is written");
        }
        for field in ["at", "other"] {
            let (name, field) = (format!("by_{field}"), vec![field.to_owned()]);
            let index = v1::MetaIndex { name, prefix: "event/".into(), field, ..Default::default() };
            change(node, Change::CreateIndex(index)).await;
        }
        node.runtime.sleep(Duration::from_secs(3)).await;
        assert_eq!(ordered_keys(node).await, ["event/a", "event/b"]);
    });
    cluster.run(async |node| {
        call(node, ordered_query()).await.expect("all shards serve");
        let mut hidden_max = 0;
        for _ in 0..300 {
            assert_eq!(ordered_keys(node).await.len(), EVENTS.len());
            let listed = call(node, Request::ListIndexes(v1::ListIndexes::default())).await;
            let Ok(Response::ListIndexes(listed)) = listed else { panic!("{listed:?}") };
            assert!(
                listed.indexes.len() == 2 && listed.indexes.iter().all(|index| index.ready),
                "{listed:?}"
            );
            let read = call(node, Request::ClusterRead(v1::ClusterRead::default())).await;
            let Ok(Response::ClusterRead(reply)) = read else { panic!("{read:?}") };
            let state = reply.state.expect("the reply has the state");
            hidden_max = hidden_max.max(state.hidden_indexes.len());
            if state.hidden_indexes.is_empty() && state.indexes.iter().all(|index| index.instant_terms) {
                assert_eq!(hidden_max, 2, "a replaced index stays for a while");
                return assert_eq!(ordered_keys(node).await, ["event/b", "event/a"]);
            }
            node.runtime.sleep(PAUSE).await;
        }
        panic!("the rebuilds do not end");
    });
}

fn ordered_query() -> Request {
    let query = Query::prefix("event/").order_by(Path::new(["at"]).expect("the name is valid"));
    let request = Pager::new(query).request().expect("the query is valid");
    Request::Query(Box::new(request.expect("the query has a first page")))
}

/// Sends the query once.
async fn ordered_keys(node: &mut NodeClient) -> Vec<Bytes> {
    match node.link.call(&node.runtime, &ordered_query(), LIMIT).await {
        Ok(Response::Query(reply)) => reply.items.into_iter().map(|item| item.key).collect(),
        other => panic!("unexpected response: {other:?}"),
    }
}
