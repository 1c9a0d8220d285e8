//! The audit log of a real node: denied requests, administrative changes and, if enabled, writes.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, run, wait_until};
use krita_tests::rest::Rest;
use serde_json::Value;

const WRITTEN_WITHIN: Duration = Duration::from_secs(20);

struct World {
    cluster: Cluster,
    file: PathBuf,
}

impl World {
    fn start() -> Self {
        let directory = TestDirectory::new("audit");
        let file = directory.path().join("audit.log");
        let settings = [("KRITA_AUDIT_FILE", file.to_str().expect("it is UTF-8"))];
        Self { cluster: Cluster::start_in(directory, 1, &settings), file }
    }

    /// Omits a last line that the node is still writing.
    fn text(&self) -> String {
        let text = fs::read_to_string(&self.file).expect("the node has made it");
        text.split_inclusive('\n').filter(|line| line.ends_with('\n')).collect()
    }

    /// Returns the caller, front end, operation, key or details, and outcome of each request.
    fn records(&self) -> Vec<String> {
        let text = self.text();
        let of_line = |line: &str| {
            let record: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"));
            assert!(record["address"].as_str().is_some_and(|from| from.starts_with("127.0.0.1:")), "{line}");
            assert!(record["time"].as_str().is_some_and(|time| time.ends_with('Z')), "{line}");
            assert_eq!(record["reason"].is_string(), record["outcome"] != "OK", "{line}");
            let field = |name: &str| record[name].as_str().unwrap_or("-").to_owned();
            let about = if record["key"].is_string() { field("key") } else { field("details") };
            [field("who"), field("door"), field("what"), about, field("outcome")].join(" | ")
        };
        text.lines().filter(|line| !line.contains(r#""door":"internal""#)).map(of_line).collect()
    }

    fn await_record(&self, wanted: &str) {
        let seen = wait_until("the record is written", WRITTEN_WITHIN, || {
            self.records().iter().any(|record| record == wanted).then_some(())
        });
        seen.unwrap_or_else(|error| panic!("{wanted}: {error}: {}", self.text()));
    }

    fn client(&self, token: &str, arguments: &[&str]) -> Option<i32> {
        run(&mut self.cluster.client_command(1, self.cluster.cluster_name(), token, arguments), &[]).code
    }
}

#[test]
fn audit_log_records_denials_admin_changes_and_writes() {
    let world = World::start();
    let secret = denials_and_admin_changes_are_audited(&world);
    writes_are_audited_once_enabled(&world);
    reads_of_a_prefix_are_audited(&world);
    write_is_audited_after_its_client_disconnects(&world);
    records_are_numbered_and_include_the_configuration(&world);
    // The node's own records name the test's directory, which may contain any digits.
    let text = world.text().replace(world.file.to_str().expect("it is UTF-8"), "");
    // Remove client ports first, because a port may contain the digits of the value that must stay hidden.
    let text = text.replace("127.0.0.1:4711", "").replace("4711\",\"door", "");
    for hidden in [world.cluster.token(), &secret, "krita_wrong", "4711"] {
        assert!(!text.contains(hidden), "{hidden}: {text}");
    }
    let mode = fs::metadata(&world.file).expect("it exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let metrics = Rest::of(&world.cluster, 1).get("/metrics").expect(200).body;
    let metrics = String::from_utf8(metrics).expect("metrics are text");
    assert!(metrics.contains("\nkrita_audit_records_dropped_total 0\n"), "{metrics}");
}

fn denials_and_admin_changes_are_audited(world: &World) -> String {
    let rest = Rest::of(&world.cluster, 1);
    assert_eq!(world.client(world.cluster.token(), &["put", "shop/a", "4711"]), Some(0));
    world.cluster.control(1, &["cluster", "set", "balance", "0"]).expect(0);
    let made = world.cluster.control(1, &["token", "create", "till", "--write", "shop/"]).expect(0);
    let secret = made.text().trim().to_owned();
    assert_eq!(world.client(&secret, &["get", "shop/a"]), Some(4));
    assert_eq!(world.client("krita_wrong", &["get", "shop/a"]), Some(4));
    let till = rest.with_token(&secret);
    till.put("/v1/kv/bank/a", &[], b"4711").expect(403);
    till.get("/v1/scan?prefix=shop/").expect(403);
    till.get("/metrics").expect(403);
    till.call("POST", "/v1/cluster/rebalance", &[], b"").expect(403);
    rest.with_token("krita_wrong").get("/v1/kv/shop/a?token=krita_wrong").expect(401);
    rest.call("DELETE", "/v1/tokens/till", &[], b"").expect(200);
    // Requests to public endpoints are not audited.
    rest.with_token("").get("/livez").expect(200);
    world.await_record("admin | http | token revoke | till | OK");
    let wanted = [
        "admin | native | cluster set | balance 0 | OK",
        "admin | native | token create | till, write \"shop/\" | OK",
        "token:till | native | get | shop/a | PERMISSION_DENIED",
        "token:till | http | put | bank/a | PERMISSION_DENIED",
        "token:till | http | scan | shop/ | PERMISSION_DENIED",
        "token:till | http | GET /metrics | - | PERMISSION_DENIED",
        "token:till | http | cluster rebalance | - | PERMISSION_DENIED",
        "unknown | http | GET /v1/kv/shop/a | - | UNAUTHENTICATED",
        "admin | http | token revoke | till | OK",
    ];
    let records = world.records();
    let (connects, others): (Vec<_>, Vec<_>) =
        records.iter().partition(|record| record.contains(" | connect | "));
    assert_eq!(others, wanted);
    assert!(
        !connects.is_empty() && connects.iter().all(|record| record.ends_with("UNAUTHENTICATED")),
        "{connects:?}"
    );
    secret
}

fn writes_are_audited_once_enabled(world: &World) {
    let folder = world.cluster.certificates().parent().expect("it has a parent").join("node1/krita.yaml");
    let text = fs::read_to_string(&folder).expect("it is readable");
    fs::write(&folder, format!("{text}audit_writes: true\naudit_reads: [card/]\n")).expect("it is writable");
    let admin = world.cluster.token();
    let counts = wait_until("the setting takes effect", WRITTEN_WITHIN, || {
        assert_eq!(world.client(admin, &["put", "shop/b", "4711"]), Some(0));
        world.text().contains("shop/b").then_some(())
    });
    counts.unwrap_or_else(|error| panic!("{error}"));
    let forged = "x\"}\n{\"who\":\"forged\"}";
    assert_eq!(world.client(admin, &["put", forged, "4711"]), Some(0));
    let rest = Rest::of(&world.cluster, 1);
    rest.call("DELETE", "/v1/kv/shop/b", &[], b"").expect(200);
    rest.get("/v1/kv/shop/a").expect(200);
    world.await_record("admin | http | delete | shop/b | OK");
    let records = world.records();
    assert!(records.contains(&format!("admin | native | put | {forged} | OK")), "{records:?}");
    assert!(!records.iter().any(|record| record.contains("http | get")), "{records:?}");
}

fn reads_of_a_prefix_are_audited(world: &World) {
    let rest = Rest::of(&world.cluster, 1);
    rest.put("/v1/kv/card/1", &[], b"4711").expect(200);
    assert_eq!(world.client(world.cluster.token(), &["get", "card/1"]), Some(0));
    world.await_record("admin | native | get | card/1 | OK");
    rest.get("/v1/kv/card/1").expect(200);
    world.await_record("admin | http | get | card/1 | OK");
    rest.get("/v1/scan?prefix=car").expect(200);
    world.await_record("admin | http | scan | car | OK");
}

fn records_are_numbered_and_include_the_configuration(world: &World) {
    let text = world.text();
    assert!(text.lines().next().is_some_and(|line| line.contains(r#""what":"start""#)), "{text}");
    assert!(text.contains("changed audit_writes, audit_reads;"), "{text}");
    for (number, line) in (1..).zip(text.lines()) {
        assert!(line.ends_with(&format!(r#","sequence":{number}}}"#)), "{text}");
    }
}

/// A write is applied even if its client does not wait for the response.
fn write_is_audited_after_its_client_disconnects(world: &World) {
    let rest = Rest::of(&world.cluster, 1);
    for number in 0..20 {
        let request = format!(
            "PUT /v1/kv/left/{number} HTTP/1.1\r\nHost: krita\r\nContent-Length: 1\r\n\
             Authorization: Bearer {}\r\n\r\nx",
            rest.token()
        );
        let sent = rest.connect().and_then(|mut connection| connection.send(request.as_bytes()));
        sent.expect("the node listens");
    }
    let audited = wait_until("every write is audited", WRITTEN_WITHIN, || {
        let found = rest.get("/v1/scan?prefix=left/&keys_only=true").expect(200).json();
        let (found, text) = (found["items"].as_array().expect("items").clone(), world.text());
        let is_audited = |item: &Value| text.contains(&format!("\"key\":{}", item["key"]));
        (!found.is_empty() && found.iter().all(is_audited)).then_some(())
    });
    audited.unwrap_or_else(|error| panic!("{error}: {}", world.text()));
}
