//! Feeds over REST: their life cycle, their permissions, and that they record without a watcher.

use krita_tests::process::{Cluster, wait_until};
use krita_tests::rest::{Rest, await_token};
use kritaclient::WatchOptions;
use kritaclient::blocking::Client;
use serde_json::json;

use super::contention::post;
use super::{WAIT_MAX, assert_error};

#[test]
fn prefix_admin_can_manage_only_the_feeds_under_that_prefix() {
    let cluster = Cluster::start_empty(1, 3, 2);
    let admin = Rest::of(&cluster, 1);
    let put = |node: &Rest, prefix: &str, retain_ms: u64| {
        let body = json!({ "retain_ms": retain_ms }).to_string();
        node.put(
            &format!("/v1/feeds?prefix={prefix}"),
            &[("Content-Type", "application/json")],
            body.as_bytes(),
        )
    };
    put(&admin, "other/", 60_000).expect(200);
    let grants = json!({ "grants": [{ "prefix": "pay/", "rights": ["admin"] }] });
    let secret = post(&admin, "/v1/tokens/payments", &grants).expect(200).json()["secret"].clone();
    let secret = secret.as_str().expect("a secret");
    await_token(&cluster, secret);
    let tenant = admin.with_token(secret);

    assert_error(&put(&tenant, "pa", 60_000), 403, "PERMISSION_DENIED");
    assert_error(&put(&tenant, "pay/", 1), 400, "INVALID_ARGUMENT");
    put(&tenant, "pay/", 60_000).expect(200);
    put(&tenant, "pay/", 90_000).expect(200);
    let feed = json!({ "prefix": "pay/", "prefix_base64": "cGF5Lw==", "retain_ms": 90_000 });
    assert_eq!(tenant.get("/v1/feeds").expect(200).json(), json!({ "feeds": [feed] }));

    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let recorded = wait_until("the feed is recorded", WAIT_MAX, || {
        let shards = client.node_status(&cluster.address(1)).ok()?.shards;
        shards.iter().all(|shard| shard.shard == 0 || shard.recordings == 2).then_some(())
    });
    recorded.unwrap_or_else(|error| panic!("{error}"));
    let first = client.put("pay/1", "5").expect("the cluster is available").version;
    client.put("pay/1", "6").expect("the cluster is available");
    let mut watch = client.watch(WatchOptions::key("pay/1").after_version(first)).expect("it was recorded");
    let change = watch.next().expect("a watch does not end").expect("the cluster is available");
    assert_eq!(change.value().expect("it is small"), Some(&"6".into()));

    let delete = |prefix: &str| tenant.call("DELETE", &format!("/v1/feeds?prefix={prefix}"), &[], b"").status;
    assert_eq!(["other/", "pay/", "pay/"].map(delete), [404, 200, 404]);
}
