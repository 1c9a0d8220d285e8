//! The handlers of the reports that combine all members. `krita_node_service::monitoring` collects their data.

use std::rc::Rc;

use bytes::Bytes;
use krita_node_machine::versions::VERSION_MAX;
use krita_node_metadata::Rights;
use krita_node_service::gateway::Gateway;
use krita_node_service::monitoring::{may_stop, metrics, overview, survey};
use krita_proto::events::{EVENTS_MAX, EventFilter, parse_kind};
use krita_proto::v1;

use super::bodies::activity::Activity;
use super::bodies::events::ClusterEvents;
use super::bodies::monitoring::{MayStop, RecentMetrics, ShardReports};
use super::bodies::overview::ClusterOverview;
use super::changes::number_of;
use super::error::RestError;
use super::{Call, RestResult, response};

pub(super) async fn cluster_overview(gateway: &Rc<Gateway>) -> RestResult {
    let (overview, name) = (overview(gateway).await, &gateway.node().config().cluster_name);
    Ok(response::ok(&ClusterOverview::new(name, &overview)))
}

pub(super) async fn shards(gateway: &Gateway) -> RestResult {
    let cluster = gateway.cluster()?;
    let survey = survey(gateway, cluster.members(), with_shards()).await;
    Ok(response::ok(&ShardReports::new(&cluster, survey)))
}

pub(super) fn events(call: &Call<'_>) -> RestResult {
    let cluster = call.gateway.cluster()?;
    let sees_keys = call.gateway.chain().may_everywhere(&call.caller, Rights::READ);
    let query = &call.query;
    let kinds = query.text("kind")?.into_iter().flat_map(|kinds| kinds.split(','));
    let kinds = kinds.filter(|kind| !kind.is_empty());
    let node = query.text("node")?;
    if node.is_some_and(|node| !(1..=128).contains(&node.len())) {
        return Err(RestError::invalid("node must be 1 to 128 bytes"));
    }
    let filter = EventFilter {
        after: query.number("after", 0, VERSION_MAX)?,
        before: query.number("before", 0, VERSION_MAX)?,
        since_ms: query.number("since_ms", 0, VERSION_MAX)?,
        until_ms: query.number("until_ms", 0, VERSION_MAX)?,
        kinds: kinds.map(parse_kind).collect::<Result<_, _>>().map_err(RestError::invalid)?,
        node: node.map(str::to_owned),
        shard: query.number("shard", 0, u32::MAX)?,
        job: query.number("job", 1, u32::MAX)?.map(u64::from),
        warnings: query.switch("warnings")?,
    };
    let limit = query.number("limit", 1, EVENTS_MAX)?.unwrap_or(EVENTS_MAX);
    Ok(response::ok(&ClusterEvents::new(&cluster.state, &filter, limit, sees_keys)))
}

pub(super) async fn metrics(call: &Call<'_>) -> RestResult {
    let cluster = call.gateway.cluster()?;
    let since_ms = call.query.number("since_ms", 0, VERSION_MAX)?.unwrap_or(0);
    let only =
        call.query.text("node")?.map(|named| number_of(&cluster.state.to_summary(), named)).transpose()?;
    let collected = metrics::collect(call.gateway, &cluster, only, since_ms).await;
    Ok(response::ok(&RecentMetrics::new(collected)))
}

pub(super) async fn may_stop(call: &Call<'_>) -> RestResult {
    let cluster = call.gateway.cluster()?;
    let named = call.named()?;
    let node_number = number_of(&cluster.state.to_summary(), &named)?;
    let node_id =
        cluster.members().find(|member| member.number == node_number).map_or(named, |it| it.node_id);
    let (shards, missing_nodes, restart_problem) =
        may_stop::check(call.gateway, &cluster, node_number).await?;
    let may_stop = shards.is_empty() && restart_problem.is_none();
    let body = MayStop { node_id, node_number, may_stop, shards, missing_nodes, restart_problem };
    Ok(response::ok(&body))
}

pub(super) async fn activity(call: &Call<'_>) -> RestResult {
    let cluster = call.gateway.cluster()?;
    let survey = survey(call.gateway, cluster.members(), with_shards()).await;
    // A truncated key is a prefix of the real key, so a caller that may read the prefix may also read the key.
    let may_read = |key: &Bytes| call.gateway.chain().may_read(&call.caller, key);
    Ok(response::ok(&Activity::new(&survey, cluster.ring(), may_read)))
}

/// Returns a status request that also asks for the shards, the slow requests and the hot keys.
fn with_shards() -> v1::NodeStatus {
    v1::NodeStatus { shards: true, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use krita_node_service::testing::{ADMIN_TOKEN, LOG_TIME_MS, MONITOR_TOKEN, READER_TOKEN, TestServer};
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::run;

    async fn get(server: &TestServer, path: &str, token: &str) -> Value {
        let response = server.http(&format!("GET {path}"), token).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
    }

    #[test]
    fn reports_require_the_monitor_permission() {
        run("", async |server| {
            for report in [
                "cluster/overview",
                "cluster/events",
                "cluster/metrics",
                "cluster/shards",
                "cluster/activity",
                "nodes/1/may-stop",
            ] {
                let response = server.http(&format!("GET /v1/{report}"), READER_TOKEN).await;
                assert!(response.starts_with("HTTP/1.1 403"), "{report}: {response}");
            }
        });
    }

    #[test]
    fn reading_local_settings_requires_the_monitor_permission_but_no_quorum() {
        run("", async |server| {
            server.form_cluster(3);
            let path = "/v1/cluster/settings?local=true";
            assert_eq!(get(&server, path, MONITOR_TOKEN).await["settings"][0]["value"], 3);
            assert!(server.http(&format!("GET {path}"), READER_TOKEN).await.starts_with("HTTP/1.1 403"));
            assert_eq!(server.backend.executed(), []);
        });
    }

    #[test]
    fn overview_describes_a_node_that_is_still_forming() {
        run("", async |server| {
            server
                .backend
                .respond(&v1::NodeStatusReply { state: "forming".to_owned(), ..Default::default() });
            let overview = get(&server, "/v1/cluster/overview", ADMIN_TOKEN).await;
            assert_eq!(overview["health"]["summary"], "node1 is not serving yet: forming.");
            assert_eq!(overview["metadata"], json!({ "current": false, "age_ms": null }));
        });
    }

    #[test]
    fn activity_omits_keys_that_the_caller_may_not_read() {
        run("", async |server| {
            server.form_cluster(1);
            let status = v1::NodeStatusReply {
                slow_requests: vec![v1::SlowRequest { key: "secret".into(), ..Default::default() }],
                hot_keys: vec![v1::HotKey { key: "secret".into(), per_second: 5 }],
                ..Default::default()
            };
            for (token, shown) in [(ADMIN_TOKEN, 2), (MONITOR_TOKEN, 0)] {
                server.backend.respond(&status);
                let activity = get(&server, "/v1/cluster/activity", token).await;
                assert_eq!(activity["slow_requests"].as_array().unwrap().len(), 1);
                assert_eq!(activity.to_string().matches("key_base64").count(), shown, "{activity}");
                assert_eq!(activity["keys_hidden"], shown == 0);
            }
        });
    }

    #[test]
    fn metrics_list_missing_members_and_omit_the_incomplete_interval() {
        run("", async |server| {
            server.form_cluster(2);
            let interval = |at_ms| v1::MetricsInterval { at_ms, reads: 12, ..Default::default() };
            let metrics = [LOG_TIME_MS - 5_000, LOG_TIME_MS].map(interval).to_vec();
            server.backend.respond(&v1::NodeStatusReply {
                metrics,
                uptime_ms: LOG_TIME_MS,
                ..Default::default()
            });
            server.backend.respond(&v1::NodeStatusReply::default());
            let body = get(&server, "/v1/cluster/metrics", MONITOR_TOKEN).await;
            assert_eq!((&body["missing_nodes"], &body["at_ms"]), (&json!(["node2"]), &json!([995_000])));
            assert_eq!((&body["reads_per_second"], &body["read_p99_us"]), (&json!([2.4]), &json!([null])));
        });
    }

    #[test]
    fn leaderless_shard_reports_the_size_from_a_follower() {
        run("", async |server| {
            server.form_cluster(1);
            let follower = v1::ShardStatus { shard: 1, data_bytes: 9, ..Default::default() };
            let leader = v1::ShardStatus { shard: 2, leader_node: 1, copies_wanted: 1, ..Default::default() };
            server
                .backend
                .respond(&v1::NodeStatusReply { shards: vec![follower, leader], ..Default::default() });
            let shards = &get(&server, "/v1/cluster/shards", MONITOR_TOKEN).await["shards"];
            assert_eq!((&shards[0]["leader_node"], &shards[0]["bytes"]), (&json!(null), &json!(9)));
            assert_eq!((&shards[1]["leader_node"], &shards[1]["copies_wanted"]), (&json!(1), &json!(1)));
        });
    }

    #[test]
    fn whoami_shows_effective_permissions() {
        run("", async |server| {
            let reader = get(&server, "/v1/whoami", READER_TOKEN).await;
            assert_eq!((&reader["name"], &reader["may_monitor"]), (&json!("reader"), &json!(false)));
            assert_eq!(
                reader["grants"],
                json!([{ "prefix": "shop/", "prefix_base64": "c2hvcC8=", "rights": ["read"] }])
            );
            let admin = get(&server, "/v1/whoami", ADMIN_TOKEN).await;
            assert_eq!(admin["grants"][0]["rights"], json!(["read", "write", "admin", "monitor"]));
            let anonymous = server.http_without_token("GET /v1/whoami").await;
            assert!(
                anonymous.contains(r#""kind":"anonymous""#) && !anonymous.contains("node1"),
                "{anonymous}"
            );
            assert!(server.http("GET /v1/whoami", "wrong").await.starts_with("HTTP/1.1 401"));
        });
    }
}
