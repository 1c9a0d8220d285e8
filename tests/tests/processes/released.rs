//! The data directories of earlier releases open with every key, version and value intact, also after a restart.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes on real files")]

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use krita_tests::process::{
    CommandResult, TestDirectory, allow_forming, await_closed, command_path, end, free_ports, run, wait_until,
};
use krita_tests::s3::{BUCKET, S3Server};
use krita_tests::source::root;
use serde_json::{Value, json};

/// The time limit for a node to start.
const START_MAX: Duration = Duration::from_secs(60);

/// The releases whose data has a role, a token, a setting, a feed and an index.
const WITH_METADATA: [&str; 5] = ["e307288", "c25210a", "0ab8f97", "59a6f54", WITH_CLAIMS];

/// The releases whose data also has queued jobs, and orders with a unique index, a compound index and a quota.
const WITH_ORDERS: [&str; 4] = ["c25210a", "0ab8f97", "59a6f54", WITH_CLAIMS];

/// The releases whose data also has a scheduled job, and cards that are unique per hash tag.
const WITH_CARDS: [&str; 3] = ["0ab8f97", "59a6f54", WITH_CLAIMS];

/// The releases whose data also has a token with the `create` permission. They have an encrypted directory too.
const WITH_LEDGER: [&str; 2] = ["59a6f54", WITH_CLAIMS];

/// The release whose data also has a spread counter, an index per hash tag, and the queue `plain` with claimed jobs.
const WITH_CLAIMS: &str = "5c571e2";

/// A running node. Dropping it kills the process.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        end(&mut self.0);
    }
}

/// Starts `kritad` in a prepared directory, and waits until it serves.
fn start(folder: &Path, port: u16) -> Node {
    await_closed(port);
    let log = fs::File::create(folder.join("test.log")).expect("it is writable");
    let errors = log.try_clone().expect("a file can be shared");
    let mut command = Command::new(command_path("kritad"));
    command.current_dir(folder).env("KRITA_PORT", port.to_string()).stdin(Stdio::null());
    let node = Node(command.stdout(log).stderr(errors).spawn().expect("kritad starts"));
    let answered = wait_until("the node serves", START_MAX, || {
        (client(folder, port, &["get", "no such key"]).code == Some(3)).then_some(())
    });
    if let Err(error) = answered {
        panic!("{error}: {}", fs::read_to_string(folder.join("test.log")).unwrap_or_default());
    }
    node
}

fn command(program: &str, folder: &Path, port: u16, arguments: &[&str]) -> Command {
    let mut command = Command::new(command_path(program));
    command.current_dir(folder).args(["--host", "localhost", "--port", &port.to_string()]).args(arguments);
    command
}

fn client(folder: &Path, port: u16, arguments: &[&str]) -> CommandResult {
    run(&mut command("kritaclient", folder, port, arguments), &[])
}

/// Exports all [stable](is_stable) keys, in the line format that `tests/released/README.md` describes.
fn exported(folder: &Path, port: u16) -> Vec<String> {
    let items = client(folder, port, &["export", "-"]).expect(0).json_lines();
    items
        .iter()
        .filter(|item| item.get("version").is_some())
        .map(line_of)
        .filter(|it| is_stable(it))
        .collect()
}

/// False for the keys of the queue `plain`, which change when its claims lapse. [`check_claims`] compares its jobs.
fn is_stable(line: &str) -> bool {
    // "plain/{" in hexadecimal.
    !line.contains("706c61696e2f7b")
}

pub(crate) fn line_of(item: &Value) -> String {
    let bytes = |name: &str| match item[name].as_str() {
        Some(text) => text.as_bytes().to_vec(),
        None => {
            let base64 = item[format!("{name}_base64")].as_str().expect("text or base64");
            BASE64_STANDARD.decode(base64).expect("base64")
        }
    };
    let (key, value) = (bytes("key"), bytes("value"));
    let key: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    let deadline = item.get("krita_expires_at_ms").map_or_else(String::new, |ms| format!(" {ms}"));
    format!("{key} {} {} {:08x}{deadline}", item["version"], value.len(), crc32fast::hash(&value))
}

#[test]
fn data_directories_of_earlier_releases_open_without_data_loss() {
    let folder = root().join("tests/released");
    let releases =
        fs::read_dir(folder).expect("it exists").map(|entry| entry.expect("it can be listed").path());
    let mut tried = 0;
    for release in releases.filter(|path| path.is_dir()) {
        let commit = release.file_name().unwrap().to_str().unwrap();
        let encrypted = WITH_LEDGER.contains(&commit).then_some("encrypted");
        for state in ["clean", "killed"].into_iter().chain(encrypted) {
            let (directory, port) = (TestDirectory::new(&format!("released-{state}")), free_ports(1));
            unpack(&release.join(format!("{state}.tar.gz")), directory.path());
            let wanted = expected_keys(commit, state);
            for time in ["first", "second"] {
                // Each round ends with a kill, to check that the data which the first start wrote also opens.
                let _node = start(directory.path(), port);
                let found = exported(directory.path(), port);
                if WITH_METADATA.contains(&commit) {
                    check_metadata(directory.path(), port);
                }
                if WITH_ORDERS.contains(&commit) && time == "second" {
                    let jobs = listed(directory.path(), port, "job", &["kind", "state"]);
                    assert_eq!(jobs, json!([["split", "done"], ["merge", "done"]]));
                    check_orders(commit, directory.path(), port);
                }
                let differing = wanted.lines().zip(&found).find(|(wanted, found)| wanted != found);
                assert_eq!(differing, None, "{} {state}, {time} start", release.display());
                assert_eq!(
                    found.len(),
                    wanted.lines().count(),
                    "{} {state}, {time} start",
                    release.display()
                );
            }
            tried += 1;
        }
    }
    assert!(tried >= 16, "there is data to open");
}

#[test]
fn master_key_of_an_earlier_release_rotates_without_a_restart() {
    let (directory, port) = (TestDirectory::new("released-key"), free_ports(1));
    let (folder, new_key) = (directory.path(), "5a".repeat(32));
    unpack(&root().join("tests/released/59a6f54/encrypted.tar.gz"), folder);
    let node = start(folder, port);
    let fingerprint = || {
        let status = control(folder, port, &["status", "-o", "json"]).json();
        status["members"][0]["encryption"]["keys"][0]["fingerprint"].as_str().map(str::to_owned)
    };
    let old = wait_until("the node reports its key", START_MAX, fingerprint).unwrap();
    let file = folder.join("master.key");
    fs::write(&file, format!("{new_key}\n{}", fs::read_to_string(&file).unwrap())).unwrap();
    wait_until("the node uses the new key", START_MAX, || fingerprint().filter(|it| *it != old)).unwrap();

    drop(node);
    fs::write(&file, new_key).unwrap();
    let _node = start(folder, port);
    assert_eq!(exported(folder, port), Vec::from_iter(expected_keys("59a6f54", "encrypted").lines()));
}

/// Reads a release's `STATE.txt`. gzip looks for `STATE.txt.gz` if that is missing, and copies plain text unchanged.
fn expected_keys(commit: &str, state: &str) -> String {
    let path = root().join(format!("tests/released/{commit}/{state}.txt"));
    let text =
        run(Command::new("gzip").args(["--decompress", "--stdout", "--force"]).arg(path), &[]).expect(0);
    Vec::from_iter(text.text().lines().filter(|it| is_stable(it))).join("\n")
}

pub(crate) fn unpack(archive: &Path, into: &Path) {
    run(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(into), &[]).expect(0);
}

fn control(folder: &Path, port: u16, arguments: &[&str]) -> CommandResult {
    run(&mut command("kritactl", folder, port, arguments), &[])
}

/// A line of `clean.txt` without its version, which a restore replaces.
fn without_version(line: &str) -> String {
    line.split(' ')
        .enumerate()
        .filter(|(column, _)| *column != 1)
        .map(|(_, field)| format!("{field} "))
        .collect()
}

/// Returns some fields of each row of `kritactl NOUN list`.
fn listed(folder: &Path, port: u16, noun: &str, fields: &[&str]) -> Value {
    let rows = control(folder, port, &[noun, "list", "-o", "json"]).expect(0).json_lines();
    rows.iter().map(|row| fields.iter().map(|field| row[field].clone()).collect::<Value>()).collect()
}

/// Uses the role, token, setting, feed and index in the data of [`WITH_METADATA`].
fn check_metadata(folder: &Path, port: u16) {
    let token = fs::read_to_string(folder.join("reader.token")).expect("it exists");
    client(folder, port, &["--token", token.trim(), "get", "account:00001"]).expect(0);
    client(folder, port, &["--token", token.trim(), "get", "session"]).expect(4);
    // A restored index is built again, and an ordered query waits for that.
    let by_index = ["query", "account:", "--order-by", "note", "--limit", "1", "--keys-only"];
    assert_eq!(client(folder, port, &by_index).expect(0).text(), "account:00000");
    assert_eq!(listed(folder, port, "feed", &["prefix", "retain_ms"]), json!([["account:", 86_400_000]]));
}

/// Uses the indexes, the quota and the queue in the data of [`WITH_ORDERS`]. This changes the data.
fn check_orders(commit: &str, folder: &Path, port: u16) {
    let await_list = |noun: &str, fields: &[&str], wanted: Value| {
        let list = || listed(folder, port, noun, fields);
        wait_until("the list is complete", START_MAX, || (list() == wanted).then_some(()))
            .unwrap_or_else(|error| panic!("{error}: {} is not {wanted}", list()));
    };
    await_list("quota", &["prefix", "limit_bytes", "used_bytes"], json!([["order/", 1 << 30, 225_384]]));
    let mut indexes = json!([[["note"], "ready"], [["number"], "ready"], [["status", "number"], "ready"]]);
    if WITH_CARDS.contains(&commit) {
        indexes.as_array_mut().unwrap().insert(0, json!([["name"], "ready"]));
    }
    if commit == WITH_CLAIMS {
        indexes.as_array_mut().unwrap().push(json!([["status"], "ready"]));
        check_claims(folder, port);
    }
    await_list("index", &["fields", "state"], indexes);
    if WITH_CARDS.contains(&commit) {
        check_cards(folder, port);
    }
    if WITH_LEDGER.contains(&commit) {
        check_ledger(folder, port);
    }
    let duplicate = client(folder, port, &["put", "order/new", r#"{"number":105}"#]).expect(1);
    assert!(duplicate.stderr.contains("UNIQUE_VIOLATION"), "{}", duplicate.stderr);
    client(folder, port, &["delete", "order/{u0}/105"]).expect(0);
    client(folder, port, &["put", "order/new", r#"{"number":105}"#]).expect(0);
    // Both jobs are in one group, so the second is stored as blocked until the first is acknowledged.
    let receive = ["queue", "receive", "mail", "--ack", "--limit", "2", "--wait", "60s", "-o", "json"];
    let jobs = client(folder, port, &receive).expect(0).json_lines();
    assert_eq!(jobs.iter().map(|job| &job["value"]).collect::<Vec<_>>(), ["first", "second"]);
}

/// Uses the index and the scheduled job in the data of [`WITH_CARDS`]. This changes the data.
fn check_cards(folder: &Path, port: u16) {
    let duplicate = client(folder, port, &["put", "card/{ann}/2", r#"{"name":"work"}"#]).expect(1);
    assert!(duplicate.stderr.contains("UNIQUE_VIOLATION"), "{}", duplicate.stderr);
    client(folder, port, &["put", "card/{bob}/1", r#"{"name":"work"}"#]).expect(0);
    let peek = ["queue", "peek", "reminders", "--state", "delayed", "-o", "json"];
    let jobs = client(folder, port, &peek).expect(0).json_lines();
    assert_eq!(jobs.iter().map(|job| &job["value"]).collect::<Vec<_>>(), ["later"]);
    client(folder, port, &["queue", "cancel", "reminders", jobs[0]["id"].as_str().unwrap()]).expect(0);
    assert!(client(folder, port, &peek).expect(0).json_lines().is_empty());
}

/// Uses the token in the data of [`WITH_LEDGER`], with a new secret. This changes the data.
fn check_ledger(folder: &Path, port: u16) {
    let rotated = control(folder, port, &["token", "rotate", "ledger", "-o", "json"]).expect(0).json();
    let put = ["--token", rotated["secret"].as_str().expect("it has a secret"), "put", "ledger/new", "1"];
    client(folder, port, &[&put[..], &["--if-version", "0"]].concat()).expect(0);
    client(folder, port, &put).expect(4);
}

/// Reads the counter and the jobs in the data of [`WITH_CLAIMS`].
fn check_claims(folder: &Path, port: u16) {
    assert_eq!(client(folder, port, &["get-total", "fees"]).expect(0).text(), "210");
    let peek = |state: &str| {
        client(folder, port, &["queue", "peek", "plain", "--state", state, "-o", "json"])
            .expect(0)
            .json_lines()
    };
    // A job whose claim lapses moves between these states.
    let has_all_jobs = || {
        let jobs = ["in-flight", "delayed", "ready"].into_iter().flat_map(peek);
        let mut numbers: Vec<u32> = jobs.map(|job| job["value"].as_str().unwrap().parse().unwrap()).collect();
        numbers.sort_unstable();
        numbers.into_iter().eq(1..=30).then_some(())
    };
    wait_until("the queue has each job once", START_MAX, has_all_jobs).unwrap();
}

#[test]
fn format_1_backups_can_be_extended_incrementally_and_restored() {
    continue_and_restore("68267a6", "backups/2026-12-25T21-43-16Z");
}

#[test]
fn format_3_backups_can_be_extended_incrementally_and_restored() {
    continue_and_restore("e307288", "backups/2026-12-26T23-00-40Z");
}

#[test]
fn backups_with_jobs_a_unique_index_and_a_quota_can_be_extended_and_restored() {
    continue_and_restore("c25210a", "backups/2026-12-28T18-23-00Z");
}

#[test]
fn backups_with_a_scheduled_job_and_a_per_tag_index_can_be_extended_and_restored() {
    continue_and_restore("0ab8f97", "backups/2026-12-31T02-35-49Z");
}

#[test]
fn backups_with_the_create_permission_can_be_extended_and_restored() {
    continue_and_restore("59a6f54", "backups/2027-01-04T17-29-46Z");
}

#[test]
fn backups_with_claimed_jobs_and_a_spread_counter_can_be_extended_and_restored() {
    continue_and_restore(WITH_CLAIMS, "backups/2027-01-09T20-22-49Z");
}

#[test]
fn archives_restore_the_times_before_and_after_their_changes() {
    restore_archive("c25210a", "2026-12-28T18:22:55Z");
    restore_archive("0ab8f97", "2026-12-31T02:35:44Z");
    restore_archive("59a6f54", "2027-01-04T17:29:41Z");
    restore_archive(WITH_CLAIMS, "2027-01-09T20:22:44Z");
}

fn restore_archive(commit: &str, before_changes: &str) {
    let release = root().join("tests/released").join(commit);
    let (directory, port) = (TestDirectory::new("released-archive"), free_ports(1));
    let folder = directory.path();
    unpack(&release.join("clean.tar.gz"), folder);
    unpack(&release.join("archive.tar.gz"), folder);
    control(folder, port, &["backup", "verify", "archive"]).expect(0);

    let node = start_empty(folder, port);
    control(folder, port, &["backup", "restore", "archive", "--at", before_changes]).expect(0);
    // The archived changes delete the first key, and create the second.
    client(folder, port, &["get", "account:03999"]).expect(0);
    client(folder, port, &["get", "ann"]).expect(3);
    drop(node);

    let _node = start_empty(folder, port);
    control(folder, port, &["backup", "restore", "archive"]).expect(0);
    check_restored(commit, folder, port);
}

/// Verifies the release's chain of two backups, extends it with an incremental backup, and restores it. Does
/// the same with a copy of the chain in a bucket.
fn continue_and_restore(commit: &str, last_backup: &str) {
    let release = root().join("tests/released").join(commit);
    let (directory, port) = (TestDirectory::new("released-backups"), free_ports(1));
    let folder = directory.path();
    unpack(&release.join("clean.tar.gz"), folder);
    unpack(&release.join("backups.tar.gz"), folder);
    let (server, url) = (S3Server::start(), format!("s3://{BUCKET}/copy"));
    let mut locations = vec!["backups"];
    if let Some(server) = &server {
        server.upload(&folder.join("backups"), "copy");
        locations.push(&url);
    }
    let control = |arguments: &[&str]| {
        let mut command = command("kritactl", folder, port, arguments);
        server.iter().for_each(|server| _ = server.configure(&mut command));
        run(&mut command, &[])
    };
    let node = start(folder, port);
    let created: Vec<_> =
        locations.iter().map(|at| control(&["backup", "create", at, "-o", "json"])).collect();
    drop(node);
    for (location, created) in locations.iter().zip(created) {
        let created = created.expect(0).json();
        // Each backup has its own copy of the idempotency records, until they expire.
        let record_bytes = if WITH_CARDS.contains(&commit) { 275 } else { 0 };
        // No key has changed, except those of jobs whose claims have lapsed.
        let bytes_max = record_bytes + if commit == WITH_CLAIMS { 4_096 } else { 0 };
        assert!(created["bytes"].as_u64().is_some_and(|bytes| bytes <= bytes_max), "{created}");
        assert_eq!(created["needs"].as_array().map(Vec::len), Some(2), "{created}");
        control(&["backup", "verify", location]).expect(0);
    }

    for backup in std::iter::once(last_backup).chain(locations) {
        let _node = start_empty(folder, port);
        control(&["backup", "restore", backup]).expect(0);
        check_restored(commit, folder, port);
    }
}

/// Starts a new cluster. It does not wait for the feature version: a restore must work as the first request.
fn start_empty(folder: &Path, port: u16) -> Node {
    fs::remove_dir_all(folder.join("krita-data")).expect("it exists");
    allow_forming(folder);
    start(folder, port)
}

/// Asserts that the node has the keys of the release's `clean.txt`, and its metadata.
fn check_restored(commit: &str, folder: &Path, port: u16) {
    let wanted: Vec<String> = expected_keys(commit, "clean").lines().map(without_version).collect();
    let found: Vec<String> = exported(folder, port).iter().map(|line| without_version(line)).collect();
    assert_eq!(wanted.iter().zip(&found).find(|(wanted, found)| wanted != found), None);
    assert_eq!(found.len(), wanted.len());
    if WITH_METADATA.contains(&commit) {
        check_metadata(folder, port);
    }
    if WITH_ORDERS.contains(&commit) {
        check_orders(commit, folder, port);
    }
}
