//! The rate of a token on a real cluster, through the native protocol, REST and gRPC.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::time::{Duration, Instant};

use krita_proto::v1;
use krita_tests::calls::status_of;
use krita_tests::process::{Cluster, run, wait_until};
use krita_tests::rest::{Rest, await_token};
use kritaclient::ErrorCode;
use kritaclient::blocking::Client;

const LIMIT: Duration = Duration::from_secs(30);
const RESOURCE_EXHAUSTED: u32 = 8;

#[test]
fn every_front_end_enforces_the_rate_of_a_token() {
    let cluster = Cluster::start_automatic(3);
    let admin = Rest::of(&cluster, 1);
    let json = [("content-type", "application/json")];
    let secret_of = |arguments: &[&str]| {
        let secret = cluster.control(1, arguments).expect(0).text().trim().to_owned();
        await_token(&cluster, &secret);
        secret
    };
    secret_of(&["token", "create", "shop", "--read=:all:", "--write=:all:", "--rate", "2"]);
    let secret = secret_of(&["token", "rotate", "shop"]);
    let client = Client::connect(cluster.client_options().token(&secret)).unwrap();
    let lock = client.lock("leader", Duration::from_secs(20)).unwrap();

    // This put leaves a debt of a minute, which the other nodes learn from their next report.
    client.put("large", vec![0; 1 << 20]).unwrap();
    for node in cluster.numbers() {
        let rest = Rest::of(&cluster, node).with_token(&secret);
        let rejected = wait_until("the node knows the debt", LIMIT, || {
            let response = rest.connect().unwrap().call("GET", "/v1/kv/a", &[], b"").unwrap();
            (response.header("retry-after")?.parse::<u32>().unwrap() > 20).then_some(response)
        });
        assert_eq!(rejected.unwrap().expect(429).json()["error"]["name"], "RATE_LIMITED");
        let get = v1::Get { key: "a".into(), ..Default::default() };
        assert_eq!(status_of(&rest, "/krita.v1.Krita/Get", &get), RESOURCE_EXHAUSTED);
    }
    // This message is rejected by its size, before it can be found to be invalid.
    let large = v1::Put { value: vec![0; 1 << 20].into(), ..Default::default() };
    let rest = Rest::of(&cluster, 1).with_token(&secret);
    assert_eq!(status_of(&rest, "/krita.v1.Krita/SendJobs", &large), RESOURCE_EXHAUSTED);
    let error = client.put("a", "1").unwrap_err();
    assert_eq!(error.code(), ErrorCode::RateLimited);
    assert!(error.detail().retry_after > Some(Duration::from_secs(10)), "{error:?}");
    let command = run(&mut cluster.client_command(2, cluster.cluster_name(), &secret, &["get", "a"]), &[]);
    let stderr = command.expect(5).stderr.clone();
    assert!(stderr.contains("RATE_LIMITED") && stderr.contains("retry in "), "{stderr}");
    assert_eq!(lock.release(), Ok(true));

    let is_reported = || {
        client.get("a").unwrap_err();
        (admin.get("/v1/rates").json()["rates"][0]["rejected_per_second"].as_u64() > Some(0)).then_some(())
    };
    wait_until("the rejections are reported", LIMIT, is_reported).unwrap();
    assert!(cluster.control(2, &["rate", "list"]).expect(0).text().contains(" of 2 units/s"));
    let metrics = String::from_utf8(admin.get("/metrics").body).unwrap();
    assert!(metrics.contains("krita_token_rate_limit{token=\"shop\"} 2\n"), "{metrics}");

    // With a higher rate, the client waits as long as it is told to. These puts cost more than 1,500 units.
    admin.put("/v1/tokens/shop/rate", &json, br#"{"rate":0}"#).expect(400);
    admin.put("/v1/tokens/shop/rate", &json, br#"{"rate":500}"#).expect(200);
    wait_until("the new rate applies", LIMIT, || client.get("a").ok()).unwrap();
    let began = Instant::now();
    for _ in 0..60 {
        client.put("a", vec![0; 100 << 10]).unwrap();
    }
    assert!(began.elapsed() > Duration::from_secs(1));

    cluster.control(3, &["rate", "set", "shop", "7"]).expect(0);
    assert_eq!(admin.get("/v1/tokens").json()["tokens"][0]["rate"], 7);
    cluster.control(3, &["rate", "delete", "shop"]).expect(0);
    assert_eq!(admin.get("/v1/rates").json()["rates"], serde_json::json!([]));
}
