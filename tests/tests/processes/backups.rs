//! Backups of a cluster under load, and what comes back from them elsewhere.

#![allow(clippy::disallowed_methods, reason = "these tests speak to real processes")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, run, wait_until};
use kritaclient::blocking::Client;
use kritaclient::{Bytes, HashRange, Operation, ScanOptions};
use serde_json::Value;

use crate::snapshots::{ALL_COINS, coins, with_tellers};

const OK: i32 = 0;
const FAILED: i32 = 1;
const DENIED: i32 = 4;
const DAMAGED: i32 = 11;

/// Keys beside the accounts, enough for several pages of a shard.
const FILLING: u32 = 3_000;

fn path(path: &Path) -> &str {
    path.to_str().expect("the test's paths are text")
}

fn backup(cluster: &Cluster, folder: &Path, more: &[&str]) -> (PathBuf, Value) {
    let arguments = [&["backup", "create", path(folder), "-o", "json"], more].concat();
    let made: Value = serde_json::from_str(&cluster.control(1, &arguments).expect(OK).text()).expect("JSON");
    (made["backup"].as_str().expect("its folder").into(), made)
}

fn contents(client: &Client) -> BTreeMap<Bytes, Bytes> {
    let items = client.scan(ScanOptions::default());
    items.map(|item| item.map(|item| (item.key, item.value)).expect("it serves")).collect()
}

fn part_in(folder: &Path) -> PathBuf {
    let entries = fs::read_dir(folder).expect("it is there").map(|entry| entry.expect("it is there").path());
    let mut parts: Vec<PathBuf> = entries.filter(|path| path.to_string_lossy().contains("/shard-")).collect();
    parts.sort();
    parts.pop().expect("a backup has parts")
}

#[test]
fn what_is_backed_up_under_load_comes_back_whole() {
    let (cluster, directory) = (Cluster::start_automatic(3), TestDirectory::new("backups"));
    let client = Client::connect(cluster.client_options()).expect("it serves");
    let folder = directory.path().join("all");
    let filling = |number: u32| (Bytes::from(format!("fill/{number}")), Bytes::from(vec![b'v'; 100]));
    client
        .put_many((0..FILLING).map(filling).collect())
        .into_iter()
        .for_each(|put| assert!(put.is_ok(), "{put:?}"));
    client.put("large", vec![7; 3 << 20]).expect("it serves");

    let (first, second) = with_tellers(&client, |_| {
        let (first, whole) = backup(&cluster, &folder, &[]);
        let removed = (0..FILLING / 3).map(|number| Operation::delete(format!("fill/{number}"))).collect();
        client.batch(removed).into_iter().for_each(|removed| assert!(removed.is_ok(), "{removed:?}"));
        let (second, changes) = backup(&cluster, &folder, &[]);
        assert_eq!(changes["needs"].as_array().map(Vec::len), Some(1), "{changes}");
        let bytes = |made: &Value| made["bytes"].as_u64().expect("a number");
        assert!(bytes(&changes) < bytes(&whole) / 3, "only what has changed: {changes} after {whole}");
        (first, second)
    });
    // Nobody writes any more: it holds exactly what is there.
    client.delete("large").expect("it serves");
    let (third, _) = backup(&cluster, &folder, &[]);
    let (whole, made) = backup(&cluster, &folder, &["--full"]);
    assert_eq!(made["needs"].as_array().map(Vec::len), Some(0), "{made}");
    let now = contents(&client);
    cluster.control(1, &["backup", "verify", path(&folder)]).expect(OK);
    assert_eq!(cluster.control(1, &["backup", "list", path(&folder)]).expect(OK).text().lines().count(), 4);
    drop((client, cluster));

    // Fewer nodes, another number of shards.
    let other = Cluster::start_empty(1, 3, 5);
    let there = Client::connect(other.client_options()).expect("it serves");
    let restore = |backup: &Path, more: &[&str]| {
        other.control(1, &[&["backup", "restore", path(backup)], more].concat())
    };
    restore(&third, &["--dry-run"]).expect(OK);
    assert!(contents(&there).is_empty(), "a dry run changes nothing");
    restore(&third, &[]).expect(OK);
    assert!(contents(&there) == now, "the last one is what was there");
    let refused = restore(&first, &[]).expect(FAILED);
    assert!(refused.stderr.contains("--mix"), "{refused:?}");
    for (earlier, filling) in [(&first, FILLING), (&second, FILLING - FILLING / 3)] {
        there.batch(contents(&there).into_keys().map(Operation::delete).collect());
        restore(earlier, &[]).expect(OK);
        let found = contents(&there);
        assert_eq!(coins(&found), ALL_COINS, "of one moment, though money moved all the time");
        assert_eq!(found.keys().filter(|key| key.starts_with(b"fill/")).count() as u32, filling);
        assert_eq!(found.get("large".as_bytes()).map(Bytes::len), Some(3 << 20));
    }
    let (_, made) = backup(&other, &folder, &[]);
    assert_eq!(made["needs"].as_array().map(Vec::len), Some(0), "another cluster builds on nothing: {made}");

    // One changed byte is found, and nothing that needs it is restored.
    let part = part_in(&first);
    let mut bytes = fs::read(&part).expect("it is there");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&part, bytes).expect("it is writable");
    let damaged = other.control(1, &["backup", "verify", path(&folder)]).expect(DAMAGED).text();
    assert!(damaged.contains(path(&part)), "{damaged}");
    let refused = restore(&third, &["--mix"]).expect(FAILED);
    assert!(refused.stderr.contains("damaged"), "{refused:?}");
    restore(&whole, &["--mix"]).expect(OK);
}

/// Starts a split or merge as soon as the cluster accepts it, and waits for its job.
fn reshard(client: &Client, start: impl Fn() -> kritaclient::Result<u64>) {
    const JOB_DONE: u32 = 3;
    let limit = Duration::from_secs(60);
    let job = wait_until("the job starts", limit, || start().ok()).unwrap();
    let is_done = || {
        let jobs = client.read_cluster(true).ok()?.jobs;
        jobs.iter().any(|found| found.job == job && found.state == JOB_DONE).then_some(())
    };
    wait_until("the job is done", limit, is_done).unwrap();
}

#[test]
fn backups_scans_and_snapshots_span_splits_and_merges() {
    if std::env::var("KRITA_LONG").as_deref() != Ok("1") {
        return;
    }
    let (cluster, directory) = (Cluster::start_empty(1, 1, 3), TestDirectory::new("backups-resharded"));
    let connect = |cluster: &Cluster| Client::connect(cluster.client_options()).expect("it serves");
    let (client, stale, folder) = (connect(&cluster), connect(&cluster), directory.path().join("all"));
    let fill = |client: &Client, count: u32, value: u8| {
        let pairs = (0..count).map(|number| (format!("fill/{number}").into(), vec![value; 100].into()));
        client.put_many(pairs.collect()).into_iter().for_each(|put| assert!(put.is_ok(), "{put:?}"));
    };
    let keys_of =
        |scan: kritaclient::blocking::Scan| -> Vec<Bytes> { scan.map(|item| item.unwrap().key).collect() };
    fill(&stale, FILLING, b'a');
    let keys = keys_of(client.scan(ScanOptions::prefix("fill/")));
    let (_, full) = backup(&cluster, &folder, &[]);
    let snapshot = client.snapshot().unwrap();
    let mut scan = client.scan(ScanOptions::prefix("fill/"));
    assert_eq!(scan.next().unwrap().unwrap().key, keys[0]);

    let last = with_tellers(&client, |_| {
        reshard(&client, || client.merge_shard(1, Some(2)));
        cluster.control(1, &["cluster", "set", "client_level_min", "2"]).expect(OK);
        backup(&cluster, &folder, &[]);
        let inside_slice_2 = HashRange::of_slice(2, 2).first();
        reshard(&client, || client.split_shard(2, Some(inside_slice_2)));
        fill(&stale, 100, b'b');
        let (last, changes) = backup(&cluster, &folder, &[]);
        assert!(changes["bytes"].as_u64().unwrap() < full["bytes"].as_u64().unwrap() / 3, "{changes}");
        last
    });
    assert_eq!(client.shards().unwrap().iter().map(|shard| shard.number).collect::<Vec<_>>(), [2, 4, 3]);
    assert!(keys_of(scan) == keys[1..], "the open scan continues");
    assert!(
        keys_of(snapshot.scan(ScanOptions::prefix("fill/"))) == keys,
        "the snapshot outlives the changes"
    );
    assert_eq!(snapshot.get("fill/0").unwrap().unwrap().value[0], b'a');
    let mut expected = contents(&client);
    drop((snapshot, client, stale, cluster));

    let other = Cluster::start_empty(1, 1, 2);
    other.control(1, &["backup", "restore", path(&last)]).expect(OK);
    let mut found = contents(&connect(&other));
    assert_eq!(coins(&found), ALL_COINS);
    [&mut found, &mut expected].into_iter().for_each(|keys| keys.retain(|key, _| key.starts_with(b"fill/")));
    assert!(found == expected);
}

#[test]
fn a_link_suffices_and_what_a_copy_has_lost_is_found() {
    let (cluster, directory) = (Cluster::start_empty(1, 1, 3), TestDirectory::new("backups-copied"));
    let client = Client::connect(cluster.client_options()).expect("it serves");
    let folder = directory.path().join("all");
    client.put("key", "first").expect("it serves");
    let (first, _) = backup(&cluster, &folder, &[]);
    client.put("key", "second").expect("it serves");
    let (second, made) = backup(&cluster, &folder, &[]);
    assert_eq!(made["needs"].as_array().map(Vec::len), Some(1), "{made}");

    let control = |arguments: &[&str]| cluster.control(1, arguments);
    let linked = directory.path().join("latest");
    symlink(&second, &linked).expect("a link can be made");
    client.put("key", "third").expect("it serves");
    control(&["backup", "restore", path(&linked), "--mix"]).expect(OK);
    assert_eq!(client.get("key").expect("it serves").expect("it is there").value, "second");
    // One that was moved, with a link in its place, needs what is beside the link.
    let moved = directory.path().join("moved");
    fs::rename(&second, &moved).expect("it can be moved");
    symlink(&moved, &second).expect("a link can be made");
    control(&["backup", "restore", path(&second), "--mix"]).expect(OK);
    control(&["backup", "verify", path(&second)]).expect(OK);
    control(&["backup", "verify", path(&folder)]).expect(OK);

    for lost in ["manifest.json", "SHA256SUMS"] {
        fs::remove_file(first.join(lost)).expect("it was there");
        let name = first.file_name().and_then(|name| name.to_str()).expect("a name");
        for named in [&folder, &first] {
            let found = control(&["backup", "verify", path(named)]).expect(DAMAGED).text();
            let is_told = |line: &str| line.starts_with(name) && line.contains("manifest.json");
            assert!(found.lines().any(is_told), "{found}");
        }
        let listed = control(&["backup", "list", path(&folder)]).expect(OK).text();
        assert!(listed.contains(&format!("{name}  unreadable")), "{listed}");
    }
    // A folder that cannot be looked into is no empty one; this link leads to itself.
    let closed = directory.path().join("closed");
    fs::create_dir(&closed).expect("a folder can be made");
    symlink("old", closed.join("old")).expect("a link can be made");
    for command in ["list", "verify"] {
        let refused = control(&["backup", command, path(&closed)]).expect(FAILED);
        assert!(refused.stderr.contains(path(&closed.join("old"))), "{refused:?}");
    }
}

#[test]
fn a_full_backup_that_was_broken_off_says_how_to_go_on() {
    let (cluster, directory) = (Cluster::start_empty(1, 1, 3), TestDirectory::new("backups-broken-off"));
    let folder = directory.path().join("all");
    let watcher = cluster.control(1, &["token", "create", "watcher", "--monitor"]).expect(OK).text();
    let create = ["backup", "create", path(&folder)];
    let full = [&create[..], &["--full"]].concat();
    // It may see how the cluster is, and not its keys.
    let broken_off = run(&mut cluster.control_command(1, watcher.trim(), &full), &[]).expect(DENIED);
    assert!(broken_off.stderr.contains("the same command without --full to resume"), "{broken_off:?}");
    let listed = cluster.control(1, &["backup", "list", path(&folder)]).expect(OK).text();
    assert!(listed.contains("unfinished: the next backup resumes it"), "{listed}");

    let again = run(&mut cluster.control_command(1, watcher.trim(), &full), &[]).expect(DENIED);
    assert!(again.stderr.contains("--full starts from scratch"), "{again:?}");
    let gone_on = cluster.control(1, &create).expect(OK);
    assert!(gone_on.stderr.contains("resuming"), "{gone_on:?}");
    let listed = cluster.control(1, &["backup", "list", path(&folder)]).expect(OK).text();
    assert!(listed.lines().count() == 1 && listed.contains("whole"), "{listed}");

    // One that was made while a clock was wrong hides all later ones from whoever goes by names.
    fs::create_dir(folder.join("2999-01-01T00-00-00Z")).expect("a folder can be made");
    let told = cluster.control(1, &create).expect(OK);
    assert!(told.stderr.contains("2999") && told.stderr.contains("a clock was wrong"), "{told:?}");
}

#[test]
fn a_backup_that_outlives_its_snapshots_is_consistent_and_keeps_deadlines() {
    let cluster = Cluster::start_empty_with(1, 3, 4, &[("KRITA_SNAPSHOT_TTL_MS", "1000")]);
    let client = Client::connect(cluster.client_options()).expect("it serves");
    let directory = TestDirectory::new("long-backup");
    let hour = Duration::from_secs(3_600);
    client.put_expiring("session", "ann", hour).expect("it serves");
    client.add("visits", 5).expect("it serves");
    let held = client.lock("leader", hour).expect("it is free");
    let uses_change_log = |backup: &PathBuf| {
        let mut files = fs::read_dir(backup).expect("it is there");
        files.any(|file| file.expect("it is there").file_name().to_string_lossy().contains("-after-"))
    };
    // How much data outlasts a snapshot depends on the machine.
    let grow_and_back_up = |round: u32| {
        let filling = |number| (Bytes::from(format!("fill/{round}/{number}")), Bytes::from(vec![b'v'; 100]));
        let puts = client.put_many((0..40_000 << round).map(filling).collect());
        puts.into_iter().for_each(|put| assert!(put.is_ok(), "{put:?}"));
        with_tellers(&client, |_| backup(&cluster, directory.path(), &["--full"]))
    };
    let (long, made) =
        (0..6).map(grow_and_back_up).find(|(long, _)| uses_change_log(long)).expect("one is slow");

    let deadline =
        |client: &Client| Some(client.get_record("session").expect("it serves")?.deadline?.at_ms());
    let original = deadline(&client).expect("it expires");
    drop((held, client, cluster));

    let other = Cluster::start_empty(1, 3, 3);
    other.control(1, &["backup", "restore", path(&long)]).expect(OK);
    let there = Client::connect(other.client_options()).expect("it serves");
    let restored = contents(&there);
    assert_eq!((coins(&restored), Some(restored.len() as u64)), (ALL_COINS, made["keys"].as_u64()));
    assert_eq!(deadline(&there), Some(original));
    assert!(!restored.contains_key(&b"leader"[..]), "a lease is not restored");
    assert_eq!(there.add("visits", 1).expect("it is a counter"), 6);
}
