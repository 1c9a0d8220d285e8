//! Edits a running node's configuration file, changing every key that `docs/reference/configuration.md` marks as
//! *running*. Each change must take effect, and the manual must mark no other key.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, run, wait_until};
use krita_tests::rest::{Connection, Rest};
use serde_json::json;

const RELOAD_MAX: Duration = Duration::from_secs(30);
const MIB: u64 = 1 << 20;
const NEW_TOKEN: &str = "krita_another_token_of_the_administrator";
const CONNECTIONS_MAX: usize = 8;

/// Each key, with a value that differs from both the file and the default.
const CHANGED: [(&str, &str); 32] = [
    ("console", "false"),
    ("cors_origins", "https://shop.example"),
    ("tls_cert_path", "other-certs"),
    ("token", NEW_TOKEN),
    ("jwt_issuers", r#"[{issuer: "https://id.example", audience: krita, jwks_file: /dev/null}]"#),
    // More than any machine has, because a lower limit can require a restart.
    ("memory_bytes", "65536GiB"),
    ("memtable_bytes", "1MiB"),
    ("block_cache_bytes", "1MiB"),
    ("value_cache_bytes", "1MiB"),
    ("scrub_bytes_per_second", "1MiB"),
    ("election_timeout_ms", "1000"),
    ("heartbeat_interval_ms", "150"),
    ("evict_when_slow", "false"),
    ("leader_lease", "false"),
    ("leader_lease_ms", "300"),
    ("max_clock_drift_percent", "20"),
    ("request_timeout_ms", "4000"),
    ("snapshot_ttl_ms", "60000"),
    ("connections_max", "1000"),
    ("connections_per_address_max", "8"),
    ("handshakes_per_address_max", "1000"),
    ("log_file", "other.log"),
    ("log_level", "debug"),
    ("audit_file", "audit.log"),
    ("audit_writes", "true"),
    ("audit_reads", "card/"),
    ("audit_file_bytes", "64KiB"),
    ("audit_files", "3"),
    ("trace_endpoint", "http://COLLECTOR"),
    ("trace_headers", "a=b"),
    ("trace_requests_per_second_max", "5"),
    ("trace_keys", "true"),
];

/// An alternative to `token`. A file may set only one of the two.
const OTHER_FORM: &str = "token_sha256";

/// The keys that the manual marks as *running*.
fn marked() -> BTreeSet<String> {
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/configuration.md");
    let manual = fs::read_to_string(manual).expect("the manual is there");
    let key = |line: &str| Some(line.strip_prefix("| `")?.split_once("` *running* |")?.0.to_owned());
    manual.lines().filter_map(key).collect()
}

struct World {
    cluster: Cluster,
    folder: PathBuf,
    /// Its address replaces `COLLECTOR`.
    collector: TcpListener,
}

impl World {
    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.folder.join(name)).unwrap_or_default()
    }

    /// Writes all of [`CHANGED`] to the configuration file.
    fn change(&self) {
        let file = self.folder.join("krita.yaml");
        let text = fs::read_to_string(&file).expect("it is readable");
        let is_changed = |line: &&str| {
            let key = line.split(':').next().unwrap_or_default();
            key == OTHER_FORM || CHANGED.iter().any(|(changed, _)| *changed == key)
        };
        let stays = text.lines().filter(|line| !is_changed(line)).map(str::to_owned);
        let lines = stays.chain(CHANGED.iter().map(|(key, value)| format!("{key}: {value}")));
        let collector = self.collector.local_addr().expect("it is bound").to_string();
        let text = lines.collect::<Vec<_>>().join("\n").replace("COLLECTOR", &collector);
        fs::write(&file, text + "\n").expect("it is writable");
    }
}

fn metric(rest: &Rest, name: &str) -> u64 {
    let metrics = String::from_utf8(rest.get("/metrics").expect(200).body).expect("metrics are text");
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("{name}: {metrics}"))
}

const MEMTABLES: &str = "krita_index_memory_bytes{part=\"memtables\"}";
const VALUES: &str = "krita_value_cache_bytes";
const BLOCKS: &str = "krita_block_cache_bytes";

/// Writes small values to fill the memtables, and large ones that fill the value cache when they are read.
fn fill(rest: &Rest) {
    let put = |kind: char, part: u32, key: u32, length: usize| {
        let (key, value) = (format!("{kind}/{part}/{key}"), "v".repeat(length));
        json!({ "put": { "key": key, "value": value } })
    };
    for part in 0..20 {
        let small = (0..700).map(|key| put('s', part, key, 300));
        let large = (0..5).map(|key| put('l', part, key, 33_000));
        let body = json!({ "operations": small.chain(large).collect::<Vec<_>>() }).to_string();
        rest.call("POST", "/v1/batch", &[("Content-Type", "application/json")], body.as_bytes()).expect(200);
    }
}

fn read(rest: &Rest, kind: &str, keys: impl Iterator<Item = u32> + Clone) {
    let mut connection = rest.connect().expect("the node listens");
    for (part, key) in (0..20).flat_map(|part| keys.clone().map(move |key| (part, key))) {
        let answer = connection.call("GET", &format!("/v1/kv/{kind}/{part}/{key}"), &[], b"");
        assert_eq!(answer.expect("the node answers").status, 200);
    }
}

#[test]
fn every_reloadable_setting_applies_without_a_restart() {
    let changed: BTreeSet<String> = CHANGED.iter().map(|(key, _)| (*key).to_owned()).collect();
    let mut marked = marked();
    assert!(marked.remove(OTHER_FORM));
    // These need a node that encrypts, so `safeguards` changes them.
    assert!(marked.remove("encryption_key_file") && marked.remove("encryption_key_command"));
    assert_eq!(marked, changed, "the manual and this test differ");

    // Clear the variable, so that the file sets the certificate path.
    let directory = TestDirectory::new("running");
    let folder = directory.path().join("node1");
    let cluster = Cluster::start_in(directory, 1, &[("KRITA_TLS_CERT_PATH", "")]);
    let world =
        World { cluster, folder, collector: TcpListener::bind("127.0.0.1:0").expect("a port is free") };
    let other = world.folder.join("other-certs");
    fs::create_dir(&other).expect("the test's directory is writable");
    for name in ["ca.crt", "node.crt", "node.key"] {
        fs::copy(world.cluster.certificates().join(name), other.join(name)).expect("they are copied");
    }
    let old = Rest::of(&world.cluster, 1);
    fill(&old);
    read(&old, "l", 0..5);
    for name in [MEMTABLES, VALUES] {
        assert!(metric(&old, name) > MIB + MIB / 8, "{name} is {}", metric(&old, name));
    }
    world.change();

    let rest = old.with_token(NEW_TOKEN);
    let accepted = wait_until("the new token is accepted", RELOAD_MAX, || {
        (rest.get("/v1/kv/s/1/1").status == 200).then_some(())
    });
    accepted.unwrap_or_else(|error| panic!("{error}: {}", world.log("kritad.log")));
    let forgotten = wait_until("the old token is rejected", RELOAD_MAX, || {
        (old.get("/v1/kv/s/1/1").status == 401).then_some(())
    });
    forgotten.unwrap_or_else(|error| panic!("{error}: {}", world.log("kritad.log")));
    let logged = wait_until("the reload is logged", RELOAD_MAX, || {
        let log = world.log("other.log");
        log.lines().find(|line| line.contains("configuration reloaded")).map(str::to_owned)
    });
    let logged = logged.unwrap_or_else(|error| panic!("{error}: {}", world.log("other.log")));
    for (key, _) in CHANGED {
        let name = if key == "token" { OTHER_FORM } else { key };
        assert!(logged.contains(name), "{name}: {logged}");
    }
    assert_eq!(rest.get("/ui").status, 404, "the console is off");
    let from_page = rest.call("DELETE", "/v1/kv/none", &[("Origin", "https://shop.example")], b"");
    assert_eq!(from_page.status, 200, "the origin is allowed");
    memory_shrinks_to_the_new_limits(&rest);
    let mut get = world.cluster.client_command(1, world.cluster.cluster_name(), NEW_TOKEN, &["get", "s/1/1"]);
    run(&mut get, &[]).expect(0);
    let debug = wait_until("the end of that connection is logged", RELOAD_MAX, || {
        world.log("other.log").contains("DEBUG").then_some(())
    });
    debug.unwrap_or_else(|error| panic!("{error}: {}", world.log("other.log")));
    writes_are_audited(&world, &rest);
    connection_limit_applies(&rest);
}

fn memory_shrinks_to_the_new_limits(rest: &Rest) {
    let small = wait_until("the memory is given back", RELOAD_MAX, || {
        [MEMTABLES, VALUES].iter().all(|name| metric(rest, name) <= MIB).then_some(())
    });
    small.unwrap_or_else(|error| panic!("{error}: {} {}", metric(rest, MEMTABLES), metric(rest, VALUES)));
    // Read a few keys from each block.
    read(rest, "s", (0..700).step_by(7));
    let blocks = metric(rest, BLOCKS);
    assert!((1..=MIB).contains(&blocks), "{blocks} bytes of blocks");
}

/// Checks that writes are audited, and that the audit log rotates.
fn writes_are_audited(world: &World, rest: &Rest) {
    fill(rest);
    let third = wait_until("there are three files", RELOAD_MAX, || {
        world.log("audit.log.2").contains("\"s/").then_some(())
    });
    third.unwrap_or_else(|error| panic!("{error}"));
    assert!(!world.folder.join("audit.log.3").exists());
}

fn connection_limit_applies(rest: &Rest) {
    let statuses = (0..=CONNECTIONS_MAX).map(|_| {
        let mut connection = rest.connect().expect("the node listens");
        let status = connection.call("GET", "/v1/kv/s/1/1", &[], b"").expect("the node answers").status;
        (status, connection)
    });
    let held: Vec<(u16, Connection)> = statuses.collect();
    assert!(held.iter().any(|(status, _)| *status == 429), "all are let in");
}
