//! Backups of a cluster under load, restored into another cluster.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, run, signal, wait_until};
use krita_tests::rest::Rest;
use krita_tests::tellers::{ALL_COINS, WAIT_MAX, coins, with_tellers};
use kritaclient::blocking::Client;
use kritaclient::{Bytes, HashRange, Operation, ScanOptions};
use serde_json::Value;

const OK: i32 = 0;
const FAILED: i32 = 1;
const DENIED: i32 = 4;
const CORRUPT: i32 = 11;

/// The number of keys besides the accounts, enough for several pages per shard.
const FILLER_KEYS: u32 = 3_000;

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
    items.map(|item| item.map(|item| (item.key, item.value)).expect("the cluster is available")).collect()
}

fn part_in(folder: &Path) -> PathBuf {
    let entries = fs::read_dir(folder).expect("it exists").map(|entry| entry.expect("it exists").path());
    let mut parts: Vec<PathBuf> = entries.filter(|path| path.to_string_lossy().contains("/shard-")).collect();
    parts.sort();
    parts.pop().expect("a backup has parts")
}

#[test]
fn backups_taken_under_load_restore_consistently() {
    let (cluster, directory) = (Cluster::start_automatic(3), TestDirectory::new("backups"));
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let folder = directory.path().join("all");
    let filling = |number: u32| (Bytes::from(format!("fill/{number}")), Bytes::from(vec![b'v'; 100]));
    client
        .put_many((0..FILLER_KEYS).map(filling).collect())
        .into_iter()
        .for_each(|put| assert!(put.is_ok(), "{put:?}"));
    client.put("large", vec![7; 3 << 20]).expect("the cluster is available");

    let (first, second) = with_tellers(&client, |_| {
        let (first, whole) = backup(&cluster, &folder, &[]);
        let removed =
            (0..FILLER_KEYS / 3).map(|number| Operation::delete(format!("fill/{number}"))).collect();
        client.batch(removed).into_iter().for_each(|removed| assert!(removed.is_ok(), "{removed:?}"));
        let (second, changes) = backup(&cluster, &folder, &[]);
        assert_eq!(changes["needs"].as_array().map(Vec::len), Some(1), "{changes}");
        let bytes = |made: &Value| made["bytes"].as_u64().expect("a number");
        assert!(bytes(&changes) < bytes(&whole) / 3, "only what has changed: {changes} after {whole}");
        (first, second)
    });
    // The writers have stopped, so this backup must equal the cluster's contents.
    client.delete("large").expect("the cluster is available");
    let (third, _) = backup(&cluster, &folder, &[]);
    let (whole, made) = backup(&cluster, &folder, &["--full"]);
    assert_eq!(made["needs"].as_array().map(Vec::len), Some(0), "{made}");
    let now = contents(&client);
    cluster.control(1, &["backup", "verify", path(&folder)]).expect(OK);
    assert_eq!(cluster.control(1, &["backup", "list", path(&folder)]).expect(OK).text().lines().count(), 4);
    drop((client, cluster));

    // Restore into a cluster with fewer nodes and a different number of shards.
    let other = Cluster::start_empty(1, 3, 5);
    let there = Client::connect(other.client_options()).expect("the cluster is available");
    let restore = |backup: &Path, more: &[&str]| {
        other.control(1, &[&["backup", "restore", path(backup)], more].concat())
    };
    restore(&third, &["--dry-run"]).expect(OK);
    assert!(contents(&there).is_empty(), "a dry run changes nothing");
    restore(&third, &[]).expect(OK);
    assert!(contents(&there) == now, "the last backup equals the source");
    let refused = restore(&first, &[]).expect(FAILED);
    assert!(refused.stderr.contains("--mix"), "{refused:?}");
    for (earlier, filling) in [(&first, FILLER_KEYS), (&second, FILLER_KEYS - FILLER_KEYS / 3)] {
        there.batch(contents(&there).into_keys().map(Operation::delete).collect());
        restore(earlier, &[]).expect(OK);
        let found = contents(&there);
        assert_eq!(coins(&found), ALL_COINS, "the backup is consistent despite concurrent transfers");
        assert_eq!(found.keys().filter(|key| key.starts_with(b"fill/")).count() as u32, filling);
        assert_eq!(found.get("large".as_bytes()).map(Bytes::len), Some(3 << 20));
    }
    let (_, made) = backup(&other, &folder, &[]);
    assert_eq!(
        made["needs"].as_array().map(Vec::len),
        Some(0),
        "another cluster's first backup is full: {made}"
    );

    // A flipped bit is detected, and a backup that depends on the corrupt file is not restored.
    let part = part_in(&first);
    let mut bytes = fs::read(&part).expect("it exists");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&part, bytes).expect("it is writable");
    let damaged = other.control(1, &["backup", "verify", path(&folder)]).expect(CORRUPT).text();
    assert!(damaged.contains(path(&part)), "{damaged}");
    let refused = restore(&third, &["--mix", "--yes"]).expect(FAILED);
    assert!(refused.stderr.contains("damaged"), "{refused:?}");
    restore(&whole, &["--mix", "--yes"]).expect(OK);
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
#[ignore = "long suite"]
fn long_backups_scans_and_snapshots_stay_correct_across_splits_and_merges() {
    let (cluster, directory) = (Cluster::start_empty(1, 1, 3), TestDirectory::new("backups-resharded"));
    let connect =
        |cluster: &Cluster| Client::connect(cluster.client_options()).expect("the cluster is available");
    let (client, stale, folder) = (connect(&cluster), connect(&cluster), directory.path().join("all"));
    let fill = |client: &Client, count: u32, value: u8| {
        let pairs = (0..count).map(|number| (format!("fill/{number}").into(), vec![value; 100].into()));
        client.put_many(pairs.collect()).into_iter().for_each(|put| assert!(put.is_ok(), "{put:?}"));
    };
    let keys_of =
        |scan: kritaclient::blocking::Scan| -> Vec<Bytes> { scan.map(|item| item.unwrap().key).collect() };
    fill(&stale, FILLER_KEYS, b'a');
    let keys = keys_of(client.scan(ScanOptions::prefix("fill/")));
    let (_, full) = backup(&cluster, &folder, &[]);
    let snapshot = client.snapshot().unwrap();
    let mut scan = client.scan(ScanOptions::prefix("fill/"));
    assert_eq!(scan.next().unwrap().unwrap().key, keys[0]);

    let last = with_tellers(&client, |_| {
        reshard(&client, || client.merge_shard(1, Some(2)));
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
fn backup_commands_follow_symlinks_and_detect_missing_files() {
    let (cluster, directory) = (Cluster::start_empty(1, 1, 3), TestDirectory::new("backups-copied"));
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let folder = directory.path().join("all");
    client.put("key", "first").expect("the cluster is available");
    let (first, _) = backup(&cluster, &folder, &[]);
    client.put("key", "second").expect("the cluster is available");
    let (second, made) = backup(&cluster, &folder, &[]);
    assert_eq!(made["needs"].as_array().map(Vec::len), Some(1), "{made}");

    let control = |arguments: &[&str]| cluster.control(1, arguments);
    let linked = directory.path().join("latest");
    symlink(&second, &linked).expect("a link can be made");
    client.put("key", "third").expect("the cluster is available");
    control(&["backup", "restore", path(&linked), "--mix", "--yes"]).expect(OK);
    assert_eq!(client.get("key").expect("the cluster is available").expect("it exists").value, "second");
    // If a backup was moved and replaced by a symlink, its base backups are looked up next to the symlink.
    let moved = directory.path().join("moved");
    fs::rename(&second, &moved).expect("it can be moved");
    symlink(&moved, &second).expect("a link can be made");
    control(&["backup", "restore", path(&second), "--mix", "--yes"]).expect(OK);
    control(&["backup", "verify", path(&second)]).expect(OK);
    control(&["backup", "verify", path(&folder)]).expect(OK);

    for lost in ["manifest.json", "SHA256SUMS"] {
        fs::remove_file(first.join(lost)).expect("it was there");
        let name = first.file_name().and_then(|name| name.to_str()).expect("a name");
        for named in [&folder, &first] {
            let found = control(&["backup", "verify", path(named)]).expect(CORRUPT).text();
            let is_reported = |line: &str| line.starts_with(name) && line.contains("manifest.json");
            assert!(found.lines().any(is_reported), "{found}");
        }
        let listed = control(&["backup", "list", path(&folder), "-o", "json"]).expect(OK).json_lines();
        assert!(listed.iter().any(|row| row["backup"] == name && row["state"] == "unreadable"), "{listed:?}");
    }
    // An unreadable directory is an error, not an empty one. This link points to itself.
    let closed = directory.path().join("closed");
    fs::create_dir(&closed).expect("a folder can be made");
    symlink("old", closed.join("old")).expect("a link can be made");
    for command in ["list", "verify"] {
        let refused = control(&["backup", command, path(&closed)]).expect(FAILED);
        assert!(refused.stderr.contains(path(&closed.join("old"))), "{refused:?}");
    }
}

#[test]
fn interrupted_full_backup_explains_how_to_resume() {
    let (cluster, directory) = (Cluster::start_empty(1, 1, 3), TestDirectory::new("backups-interrupted"));
    let folder = directory.path().join("all");
    let watcher = cluster.control(1, &["token", "create", "watcher", "--monitor"]).expect(OK).text();
    let create = ["backup", "create", path(&folder)];
    let full = [&create[..], &["--full"]].concat();
    // The token may read the cluster's state but no keys, so the backup fails after it has started.
    let interrupted = run(&mut cluster.control_command(1, watcher.trim(), &full), &[]).expect(DENIED);
    assert!(interrupted.stderr.contains("the same command without --full to resume"), "{interrupted:?}");
    let list =
        || cluster.control(1, &["backup", "list", path(&folder), "-o", "json"]).expect(OK).json_lines();
    let listed = list();
    assert!(listed.iter().any(|row| row["state"] == "unfinished"), "{listed:?}");

    let again = run(&mut cluster.control_command(1, watcher.trim(), &full), &[]).expect(DENIED);
    assert!(again.stderr.contains("--full starts from scratch"), "{again:?}");
    let resumed = cluster.control(1, &create).expect(OK);
    assert!(resumed.stderr.contains("resuming"), "{resumed:?}");
    let listed = list();
    let is_full = |row: &Value| row["needs"].as_array().is_some_and(Vec::is_empty);
    assert!(matches!(&listed[..], [row] if row["state"] == "complete" && is_full(row)), "{listed:?}");

    // A backup dated in the future sorts after all newer ones, so the command warns about it.
    fs::create_dir(folder.join("2999-01-01T00-00-00Z")).expect("a folder can be made");
    let warned = cluster.control(1, &create).expect(OK);
    assert!(warned.stderr.contains("2999") && warned.stderr.contains("a clock was wrong"), "{warned:?}");
}

/// Makes a backup in a new folder. Reads keep a snapshot alive, so this suspends the command after its first page,
/// until the snapshot has expired.
fn suspended_backup(cluster: &Cluster, folder: &Path) -> (PathBuf, Value) {
    let rest = Rest::of(cluster, 1);
    let arguments = ["backup", "create", path(folder), "-o", "json"];
    let mut command = cluster.control_command(1, cluster.token(), &arguments);
    let child = command.stdout(Stdio::piped()).spawn().expect("kritactl starts");
    let started = wait_until("the backup has a part", WAIT_MAX, || {
        let drafts = fs::read_dir(folder).ok()?.flatten();
        let mut files = drafts.filter_map(|draft| fs::read_dir(draft.path()).ok()).flatten().flatten();
        files.find(|file| file.file_name().to_string_lossy().starts_with("shard-"))
    });
    signal("STOP", &child.id().to_string());
    let expired = wait_until("the snapshot has expired", WAIT_MAX, || {
        let metrics = rest.get("/metrics").body;
        String::from_utf8_lossy(&metrics).contains("\nkrita_scan_views 0\n").then_some(())
    });
    signal("CONT", &child.id().to_string());
    let output = child.wait_with_output().expect("kritactl ends");
    assert!(output.status.success(), "{output:?}");
    started.and(expired).unwrap();
    let made: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    (made["backup"].as_str().expect("its folder").into(), made)
}

#[test]
fn backup_stays_consistent_and_preserves_ttls_if_its_snapshots_expire() {
    let cluster = Cluster::start_empty_with(1, 3, 4, &[("KRITA_SNAPSHOT_TTL_MS", "1000")]);
    let client = Client::connect(cluster.client_options()).expect("the cluster is available");
    let directory = TestDirectory::new("long-backup");
    let hour = Duration::from_secs(3_600);
    client.put_expiring("session", "ann", hour).expect("the cluster is available");
    client.add("visits", 5).expect("the cluster is available");
    let held = client.lock("leader", hour).expect("it is free");
    let uses_change_log = |backup: &PathBuf| {
        let mut files = fs::read_dir(backup).expect("it exists");
        files.any(|file| file.expect("it exists").file_name().to_string_lossy().contains("-after-"))
    };
    // Double the data in each round until a backup is suspended before its last page.
    let grow_and_back_up = |round: u32| {
        let filling = |number| (Bytes::from(format!("fill/{round}/{number}")), Bytes::from(vec![b'v'; 100]));
        let puts = client.put_many((0..40_000 << round).map(filling).collect());
        puts.into_iter().for_each(|put| assert!(put.is_ok(), "{put:?}"));
        with_tellers(&client, |_| suspended_backup(&cluster, &directory.path().join(round.to_string())))
    };
    let (long, made) =
        (0..6).map(grow_and_back_up).find(|(long, _)| uses_change_log(long)).expect("one is slow");

    let deadline = |client: &Client| {
        Some(client.get_record("session").expect("the cluster is available")?.deadline?.at_ms())
    };
    let original = deadline(&client).expect("it expires");
    drop((held, client, cluster));

    let other = Cluster::start_empty(1, 3, 3);
    other.control(1, &["backup", "restore", path(&long)]).expect(OK);
    let there = Client::connect(other.client_options()).expect("the cluster is available");
    let restored = contents(&there);
    assert_eq!((coins(&restored), Some(restored.len() as u64)), (ALL_COINS, made["keys"].as_u64()));
    assert_eq!(deadline(&there), Some(original));
    assert!(!restored.contains_key(&b"leader"[..]), "a lease is not restored");
    assert_eq!(there.add("visits", 1).expect("it is a counter"), 6);
}

#[test]
fn backups_restore_between_clusters_with_and_without_hash_tags() {
    let directory = TestDirectory::new("placements");
    let (mut expected, mut previous) = (BTreeMap::<Bytes, Bytes>::new(), None::<(PathBuf, String)>);
    // Only one cluster can run at a time, so each restores the backup of the one before it.
    for (tag, has_tags) in [("ann", false), ("bob", true), ("eve", false)] {
        let cluster =
            if has_tags { Cluster::start_empty(1, 1, 4) } else { Cluster::start_without_hash_tags() };
        let client = Client::connect(cluster.client_options()).expect("it is available");
        assert_eq!(client.cluster_status().unwrap().hash_tags, has_tags);
        if let Some((made, prefix)) = previous {
            cluster.control(1, &["backup", "restore", path(&made), "--mix", "--yes"]).expect(OK);
            // A scan of all keys would also find a key on the wrong shard, but these reads would not.
            for (key, value) in &expected {
                assert_eq!(client.get(key.clone()).unwrap().map(|entry| entry.value).as_ref(), Some(value));
            }
            assert_eq!(client.scan(ScanOptions::prefix(prefix)).map(Result::unwrap).count(), 20);
            assert_eq!(contents(&client), expected);
        }
        let prefix = format!("order/{{{tag}}}/");
        let pair = |number: u32| (Bytes::from(format!("{prefix}{number}")), Bytes::from(number.to_string()));
        let pairs: Vec<_> = (0..20).map(pair).collect();
        expected.extend(pairs.clone());
        assert!(client.put_many(pairs).iter().all(Result::is_ok));
        previous = Some((backup(&cluster, &directory.path().join(tag), &[]).0, prefix));
    }
}
