//! One prefix of a backup is restored into a live cluster, with a token for only that prefix.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use krita_tests::process::{Cluster, CommandResult, TestDirectory, run, wait_until};
use kritaclient::blocking::Client;
use kritaclient::{AddSpread, Bytes, Condition, ScanOptions, WatchOptions, WriteOptions};

const OK: i32 = 0;
const FAILED: i32 = 1;
const USAGE: i32 = 2;
const DENIED: i32 = 4;

const HOUR: Duration = Duration::from_secs(3_600);

/// A cluster with a backup of `acct/a` to `acct/c`, an expiring `acct/d`, and `other`.
struct World {
    client: Client,
    cluster: Cluster,
    directory: TestDirectory,
    /// May read and write only this prefix.
    token: String,
}

impl World {
    fn start(prefix: &str) -> Self {
        let (cluster, directory) = (Cluster::start_empty(1, 1, 2), TestDirectory::new("prefix-restores"));
        let client = Client::connect(cluster.client_options()).unwrap();
        for key in ["acct/a", "acct/b", "acct/c", "other"] {
            client.put(key, "old").unwrap();
        }
        client.put_expiring("acct/d", "old", HOUR).unwrap();
        cluster.control(1, &["backup", "create", directory.path().to_str().unwrap()]).expect(OK);
        let created = cluster.control(1, &["token", "create", "app", "--read", prefix, "--write", prefix]);
        Self { client, cluster, directory, token: created.expect(OK).text().trim().to_owned() }
    }

    fn restore(&self, flags: &[&str]) -> CommandResult {
        let arguments = [&["backup", "restore", self.directory.path().to_str().unwrap()], flags].concat();
        run(&mut self.cluster.control_command(1, &self.token, &arguments), &[])
    }

    fn contents(&self) -> BTreeMap<Bytes, (Bytes, u64)> {
        let items = self.client.scan(ScanOptions::default()).map(Result::unwrap);
        items.map(|item| (item.key, (item.value, item.version))).collect()
    }

    fn value(&self, key: &'static str) -> Option<Bytes> {
        self.client.get(key).unwrap().map(|entry| entry.value)
    }

    fn deadline_ms(&self, key: &'static str) -> Option<u64> {
        Some(self.client.get_record(key).unwrap()?.deadline?.at_ms())
    }
}

#[test]
fn restore_in_place_asks_first_and_writes_only_the_differences() {
    let world = World::start("acct/");
    let (client, deadline_ms) = (&world.client, world.deadline_ms("acct/d"));
    client.delete("acct/b").unwrap();
    client.persist("acct/d").unwrap();
    for key in ["acct/c", "acct/e", "other"] {
        client.put(key, "new").unwrap();
    }
    let lock = client.lock("acct/lock", Duration::from_secs(60)).unwrap();
    let before = world.contents();
    let mut watch = client.watch(WatchOptions::prefix("acct/")).unwrap();
    watch.next_page().unwrap();

    let counts = "1 created, 2 overwritten, 1 deleted, 1 unchanged, 1 leases left alone";
    assert!(world.restore(&["--prefix", "acct/", "--dry-run"]).expect(OK).text().contains(counts));
    let unconfirmed = world.restore(&["--prefix", "acct/"]).expect(USAGE);
    assert!(unconfirmed.stderr.contains(counts) && unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    world.restore(&["--prefix", "other", "--yes"]).expect(DENIED);
    world.restore(&["--prefix", "acct/typo", "--yes"]).expect(FAILED);
    world.restore(&["--prefix", "acct/", "--yes", "--at", "2026-12-26 14:03:00"]).expect(USAGE);
    let outside = world.restore(&["--prefix", "acct/", "--yes", "--at", "1h ago"]).expect(FAILED);
    assert_eq!(world.contents(), before);

    let nearest = outside.stderr.split_once("possible time is ").unwrap().1.split(';').next().unwrap();
    assert!(
        world.restore(&["--prefix", "acct/", "--yes", "--at", nearest]).expect(OK).text().contains(counts)
    );
    let after = world.contents();
    assert_eq!(
        ["acct/b", "acct/c", "acct/e"].map(|key| world.value(key)),
        [Some("old".into()), Some("old".into()), None]
    );
    assert_eq!(world.deadline_ms("acct/d"), deadline_ms);
    for key in ["acct/a", "acct/lock", "other"].map(str::as_bytes) {
        assert_eq!(after[key], before[key]);
    }
    assert!(after["acct/c".as_bytes()].1 > before["acct/c".as_bytes()].1);

    assert!(world.restore(&["--prefix", "acct/"]).expect(OK).text().contains("0 deleted, 4 unchanged"));
    client.put("acct/end", "").unwrap();
    let mut seen: Vec<Bytes> =
        watch.map(|change| change.unwrap().key).take_while(|key| key != "acct/end").collect();
    seen.sort();
    assert_eq!(seen, ["acct/b", "acct/c", "acct/d", "acct/e"]);
    assert!(lock.release().unwrap());
}

#[test]
fn restore_into_a_new_prefix_checks_everything_before_it_writes() {
    let world = World::start("copy/");
    let into = |prefix: &str, flags: &[&str]| {
        world.restore(&[&["--prefix", "acct/", "--into", prefix], flags].concat())
    };
    let before = world.contents();
    assert!(into(&format!("copy/{}", "x".repeat(4_091)), &[]).expect(FAILED).stderr.contains("4097 bytes"));
    let files =
        fs::read_dir(world.directory.path()).unwrap().flatten().flat_map(|it| fs::read_dir(it.path()));
    let part =
        files.flatten().flatten().find(|it| it.file_name().to_string_lossy().starts_with("shard-")).unwrap();
    let intact = fs::read(part.path()).unwrap();
    fs::write(part.path(), [&intact[..intact.len() - 1], b"X"].concat()).unwrap();
    assert!(into("copy/", &[]).stderr.contains("nothing was restored"));
    fs::write(part.path(), intact).unwrap();
    assert_eq!(world.contents(), before);

    assert!(into("copy/", &[]).expect(OK).text().contains("4 created"));
    assert_eq!(
        (world.value("copy/a"), world.deadline_ms("copy/d")),
        (Some("old".into()), world.deadline_ms("acct/d"))
    );
    // An interrupted restore leaves some of the keys.
    world.client.delete("copy/b").unwrap();
    assert!(into("copy/", &[]).expect(FAILED).stderr.contains("--resume"));
    assert!(into("copy/", &["--resume"]).expect(OK).text().contains("1 created"));

    for key in ["copy/a", "copy/z"] {
        world.client.put(key, "new").unwrap();
    }
    assert!(into("copy/", &["--resume"]).expect(FAILED).stderr.contains("2 keys"));
    into("copy/", &["--mix", "--yes"]).expect(OK);
    assert_eq!(["copy/a", "copy/z"].map(|key| world.value(key).unwrap()), ["old", "new"]);
    copies_replace_all_cells_of_a_spread_counter(&world);
}

fn copies_replace_all_cells_of_a_spread_counter(world: &World) {
    let (World { client, cluster, .. }, exports) = (world, TestDirectory::new("counter-exports"));
    let (backups, export) = (world.directory.path().to_str().unwrap(), exports.path().join("fees.jsonl"));
    let export = export.to_str().unwrap();
    client.add_spread_with(AddSpread::new("copy/fees", 4).ttl(HOUR)).unwrap();
    client.add_spread("copy/fees", 6).unwrap();
    let deadline_ms = world.deadline_ms("copy/fees{~").unwrap();
    cluster.control(1, &["backup", "create", backups]).expect(OK);
    cluster.client(1, &["export", export, "--prefix", "copy/fees"]).expect(OK);
    let copies: [&dyn Fn() -> CommandResult; 4] = [
        &|| cluster.client(1, &["import", export, "--overwrite"]),
        &|| cluster.control(1, &["backup", "restore", backups, "--mix", "--yes"]),
        &|| world.restore(&["--prefix", "copy/", "--mix", "--yes"]),
        &|| world.restore(&["--prefix", "copy/", "--yes"]),
    ];
    for copy in copies {
        client.move_total("copy/fees", "paid").unwrap();
        client.put("copy/fees{~999}", "7").unwrap();
        copy().expect(OK);
        assert_eq!(client.get_total("copy/fees").unwrap(), 10);
        assert_eq!(world.deadline_ms("copy/fees{~"), Some(deadline_ms));
    }
    client.put("copy/fees{~999}", "7").unwrap();
    let divided = world.restore(&["--prefix", "copy/fees{~9", "--yes"]).expect(FAILED);
    assert!(divided.stderr.contains("only some cells"), "{divided:?}");
}

#[test]
fn repeated_restore_ends_the_pause_of_a_queue_even_if_no_key_differs() {
    let world = World::start("mail/");
    let queue = world.client.queue("mail");
    queue.send_json("hello").unwrap();
    assert_eq!(queue.info().unwrap().counts.unwrap().ready, 1);
    world.cluster.control(1, &["backup", "create", world.directory.path().to_str().unwrap()]).expect(OK);
    let restore = ["backup", "restore", world.directory.path().to_str().unwrap()];
    let copy = |flags: &[&str]| world.cluster.control(1, &[&restore[..], flags].concat());
    for flags in [&["--mix"][..], &["--prefix", "mail/", "--mix"], &["--prefix", "mail/", "--into", "copy/"]]
    {
        assert!(copy(flags).expect(FAILED).stderr.contains("--skip-queues"), "{flags:?}");
    }
    assert!(copy(&["--mix", "--skip-queues", "--yes"]).expect(OK).text().contains("restored 5 keys"));
    let pause = world.contents().keys().find_map(|key| krita_proto::queue_restore::pause_key(key)).unwrap();
    // Only a tool may write the key that an interrupted restore leaves.
    let mut options = world.cluster.client_options();
    options.unguarded = true;
    let tool = Client::connect(options).unwrap();
    tool.put(pause.clone(), "").unwrap();
    world.restore(&["--prefix", "mail/", "--yes"]).expect(OK);
    assert!(!world.contents().contains_key(&pause));

    tool.put(pause.clone(), "").unwrap();
    assert_eq!(queue.purge(kritaclient::v1::PurgeScope::Jobs).unwrap(), 1);
    world.restore(&["--prefix", "mail/", "--yes"]).expect(OK);
    assert!(world.contents().contains_key(&krita_proto::queue_restore::restored_key(&pause).unwrap()));
    let mut receiver = queue.receive(kritaclient::ReceiveOptions::default());
    assert_eq!(receiver.next_batch(10, Duration::from_secs(10)).unwrap().len(), 1);
}

#[test]
fn tenant_over_its_quota_restores_keys_that_have_grown() {
    let world = World::start("acct/");
    for key in ["acct/a", "acct/b", "acct/c", "acct/junk"] {
        world.client.put(key, vec![0; 1_000]).unwrap();
    }
    world.cluster.control(1, &["quota", "set", "acct/", "2KiB"]).expect(OK);
    let is_measured = || (world.client.storage_quotas().unwrap()[0].used_bytes > 4_000).then_some(());
    wait_until("the quota is exceeded", Duration::from_secs(60), is_measured).unwrap();
    let version = world.client.get_record("acct/a").unwrap().unwrap().version;
    let put = |bytes, version| {
        let options = WriteOptions { condition: Condition::IfVersion(version), timeout: None };
        world.client.put_with("acct/a", vec![0; bytes], options)
    };
    for rejected in [put(1_000, version), put(999, version + 1)] {
        assert!(matches!(rejected, Err(kritaclient::Error::QuotaExceeded(_))), "{rejected:?}");
    }
    put(999, version).unwrap();
    let restored = world.restore(&["--prefix", "acct/", "--yes"]).expect(OK);
    assert!(restored.text().contains("0 created, 3 overwritten, 1 deleted, 1 unchanged"), "{restored:?}");
    assert!(world.contents().values().map(|(value, _)| value).eq(["old"; 5]));
}
