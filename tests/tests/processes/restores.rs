//! A restore brings back roles, tokens, settings and indexes as well as keys, but never reuses a version.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes on real files")]

use std::path::Path;

use krita_tests::process::{Cluster, CommandResult, TestDirectory, run};
use serde_json::Value;

const OK: i32 = 0;
const FAILED: i32 = 1;
const USAGE: i32 = 2;
const DENIED: i32 = 4;
const UNHEALTHY: i32 = 10;

/// A cluster with an application: a role, a token, a setting, an index and a key that was written twice.
struct SourceCluster {
    cluster: Cluster,
    directory: TestDirectory,
    app_token: String,
    /// The version that the key had before its last write.
    stale_version: String,
}

impl SourceCluster {
    fn start() -> Self {
        let cluster = empty_cluster();
        cluster.control(1, &["role", "create", "shop", "--read", "app/", "--write", "app/"]).expect(OK);
        let app_token = token(&cluster, &["app", "--role", "shop"]);
        cluster.control(1, &["cluster", "set", "replace_after_ms", "2h"]).expect(OK);
        cluster
            .control(1, &["index", "create", "by_x", "--prefix", "app/", "--field", "x", "--no-wait"])
            .expect(OK);
        let written = cluster.client(1, &["put", "app/balance", "100"]).expect(OK).text();
        let stale_version = written.split_whitespace().last().unwrap().to_owned();
        cluster.client(1, &["put", "app/balance", "0"]).expect(OK);
        Self { cluster, directory: TestDirectory::new("restores"), app_token, stale_version }
    }

    /// Returns the backup's path, and the command's notes.
    fn back_up(&self, token: &str) -> (String, String) {
        let arguments = ["backup", "create", self.directory.path().to_str().unwrap(), "-o", "json"];
        let created = control(&self.cluster, token, &arguments).expect(OK);
        let json: Value = serde_json::from_str(&created.text()).unwrap();
        (json["backup"].as_str().unwrap().to_owned(), created.stderr)
    }

    /// Takes an administrator's backup and stops the cluster, since only one cluster runs at a time.
    fn into_backup(self) -> Backup {
        let (path, _) = self.back_up(self.cluster.token());
        let Self { directory, app_token, stale_version, .. } = self;
        Backup { path, _directory: directory, app_token, stale_version }
    }
}

/// The backup of a [`SourceCluster`] that no longer exists.
struct Backup {
    path: String,
    _directory: TestDirectory,
    app_token: String,
    stale_version: String,
}

impl Backup {
    fn app_reads(&self, cluster: &Cluster) -> CommandResult {
        run(
            &mut cluster.client_command(1, cluster.cluster_name(), &self.app_token, &["get", "app/balance"]),
            &[],
        )
    }
}

fn empty_cluster() -> Cluster {
    Cluster::start_empty(1, 1, 3)
}

fn control(cluster: &Cluster, token: &str, arguments: &[&str]) -> CommandResult {
    run(&mut cluster.control_command(1, token, arguments), &[])
}

fn token(cluster: &Cluster, arguments: &[&str]) -> String {
    cluster.control(1, &[&["token", "create"], arguments].concat()).expect(OK).text().trim().to_owned()
}

#[test]
fn admin_restore_includes_metadata_and_assigns_new_versions() {
    let source = SourceCluster::start().into_backup();
    let (backup, target) = (source.path.clone(), empty_cluster());
    let manifest = std::fs::read_to_string(Path::new(&backup).join("manifest.json")).unwrap();
    assert!(!manifest.contains(&source.app_token), "a backup holds digests, not secrets");
    target.control(1, &["backup", "restore", &backup]).expect(OK);
    assert_eq!(source.app_reads(&target).expect(OK).text().trim(), "0");
    let settings = target.control(1, &["cluster", "settings", "-o", "json"]).expect(OK).json_lines();
    assert!(
        settings.iter().any(|row| row["name"] == "replace_after_ms" && row["value"] == 7_200_000),
        "{settings:?}"
    );
    let index = target.control(1, &["index", "list", "-o", "json"]).expect(OK).json_lines().remove(0);
    assert_eq!([&index["name"], &index["prefix"], &index["field"]], ["by_x", "app/", "x"]);
    assert_eq!(index["state"], "ready", "{index}");
    let found: Value =
        serde_json::from_str(&target.client(1, &["get", "app/balance", "-o", "json"]).text()).unwrap();
    assert!(found["version"].as_u64().unwrap() > source.stale_version.parse::<u64>().unwrap() + 1, "{found}");
}

#[test]
fn non_admin_or_mix_restore_skips_metadata_until_an_admin_resumes_it() {
    let source = SourceCluster::start().into_backup();
    let (backup, target) = (source.path.clone(), empty_cluster());
    let writer = token(&target, &["writer", "--read=:all:", "--write=:all:"]);
    for (token, flags) in [(&*writer, &[][..]), (target.token(), &["--mix", "--yes"])] {
        let restored = control(&target, token, &[&["backup", "restore", &backup], flags].concat()).expect(OK);
        assert!(
            restored.stderr.contains("keys only") && !restored.stderr.contains("warning"),
            "{restored:?}"
        );
        source.app_reads(&target).expect(DENIED);
    }
    target.control(1, &["backup", "restore", &backup, "--resume"]).expect(OK);
    source.app_reads(&target).expect(OK);

    target.control(1, &["token", "revoke", "app", "--yes"]).expect(OK);
    let repeated = target.control(1, &["backup", "restore", &backup, "--resume", "--yes"]).expect(OK);
    assert!(repeated.stderr.contains("already finished"), "{repeated:?}");
    // An empty cluster is restored again, which needs consent because the backup does not know of the revocation.
    target.client(1, &["delete", "app/balance"]).expect(OK);
    let asked = target.control(1, &["backup", "restore", &backup, "--resume"]).expect(USAGE);
    assert!(asked.stderr.contains("may have been revoked"), "{asked:?}");
    source.app_reads(&target).expect(DENIED);
}

#[test]
fn restore_with_a_failed_unique_index_stays_unfinished_until_it_is_abandoned_or_repaired() {
    let source = SourceCluster::start();
    for key in ["user/1", "user/2"] {
        source.cluster.client(1, &["put", key, r#"{"email": "a"}"#]).expect(OK);
    }
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    source
        .cluster
        .control(1, &words("index create email --prefix user/ --field email --unique"))
        .expect(FAILED);
    let status = source.cluster.control(1, &["status"]).expect(UNHEALTHY);
    assert!(status.text().contains("unique index email: failed"), "{status:?}");
    let (source, target) = (source.into_backup(), empty_cluster());
    let early = token(&target, &["early", "--read=:all:", "--write=:all:"]);
    let early_reads = || {
        run(
            &mut target.client_command(1, target.cluster_name(), &early, &words("get user/1 --timeout 1s")),
            &[],
        )
    };
    let restore = |flags: &[&str]| target.control(1, &[&["backup", "restore", &source.path], flags].concat());

    assert!(restore(&[]).expect(FAILED).stderr.contains("--allow-incomplete"));
    let status = target.control(1, &["status"]);
    assert!(status.code != Some(OK) && status.text().contains("build the indexes"), "{status:?}");
    assert!(early_reads().stderr.contains("being restored"));
    source.app_reads(&target).expect(DENIED);
    let backup = target.control(1, &["backup", "create", &format!("{}-partial", source.path)]);
    assert!(backup.expect(FAILED).stderr.contains("unfinished"));

    target.control(1, &words("backup abandon-restore")).expect(USAGE);
    target.control(1, &words("backup abandon-restore --yes")).expect(OK);
    early_reads().expect(OK);
    assert!(restore(&["--resume"]).expect(FAILED).stderr.contains("no interrupted restore"));

    target.client(1, &["delete", "--prefix", ":all:", "--yes"]).expect(OK);
    target.control(1, &words("index drop email --yes")).expect(OK);
    restore(&[]).expect(FAILED);
    target.client(1, &words("delete user/2")).expect(OK);
    target.control(1, &words("index drop email --yes")).expect(OK);
    assert!(restore(&["--resume"]).expect(FAILED).stderr.contains(r#""user/2" was changed or deleted"#));
    restore(&["--resume", "--allow-incomplete"]).expect(OK);
    source.app_reads(&target).expect(OK);
    assert!(target.client(1, &["put", "user/2", r#"{"email": "a"}"#]).stderr.contains("UNIQUE_VIOLATION"));
}

#[test]
fn resume_does_not_undo_writes_or_deletes_in_a_live_cluster() {
    let is_refused = |cluster: &Cluster, backup: &str, change: &[&str]| {
        cluster.client(1, change).expect(OK);
        let before = cluster.client(1, &["scan"]).expect(OK).text();
        let refused = cluster.control(1, &["backup", "restore", backup, "--resume", "--yes"]).expect(FAILED);
        assert!(refused.stderr.contains("no interrupted restore"), "{refused:?}");
        assert_eq!(cluster.client(1, &["scan"]).expect(OK).text(), before);
    };
    let source = SourceCluster::start();
    is_refused(&source.cluster, &source.back_up(source.cluster.token()).0, &["put", "app/balance", "5"]);
    let (source, target) = (source.into_backup(), empty_cluster());
    target.control(1, &["backup", "restore", &source.path]).expect(OK);
    for change in [&["put", "other", "1"][..], &["delete", "app/balance"], &["put", "app/balance", "7"]] {
        is_refused(&target, &source.path, change);
    }
}

#[test]
fn resume_completes_only_the_interrupted_state_and_replaces_no_value() {
    let source = SourceCluster::start();
    let (older, _) = source.back_up(source.cluster.token());
    source.cluster.client(1, &["put", "app/balance", "5"]).expect(OK);
    let (source, target) = (source.into_backup(), empty_cluster());
    // This token fails at the first restored key.
    let limited = token(&target, &["limited", "--read=:all:", "--write=~restore/"]);
    control(&target, &limited, &["backup", "restore", &source.path]).expect(DENIED);
    let resume = |backup: &str| target.control(1, &["backup", "restore", backup, "--resume"]);
    assert!(resume(&older).expect(FAILED).stderr.contains("another state"));

    // A client of release 0.4.0 can write while the restore is unfinished.
    let mut options = target.client_options();
    options.unguarded = true;
    let old_client = kritaclient::blocking::Client::connect(options).unwrap();
    old_client.put("app/balance", "7").unwrap();
    assert!(resume(&source.path).expect(FAILED).stderr.contains("app/balance"));
    assert_eq!(old_client.get("app/balance").unwrap().unwrap().value, "7");
    old_client.delete("app/balance").unwrap();
    resume(&source.path).expect(OK);
    assert_eq!(source.app_reads(&target).expect(OK).text().trim(), "5");
    assert_eq!(target.client(1, &["list-keys"]).expect(OK).text().trim(), "app/balance");
}

#[test]
fn non_admin_backup_omits_metadata_but_updates_the_last_backup_time() {
    let source = SourceCluster::start();
    let client = kritaclient::blocking::Client::connect(source.cluster.client_options()).unwrap();
    assert_eq!(client.read_cluster(true).unwrap().last_backup_ms, 0);
    let (backup, notes) = source.back_up(&token(&source.cluster, &["nightly", "--read=:all:", "--monitor"]));
    assert!(notes.contains("no roles, tokens or settings"), "{notes}");
    let manifest = std::fs::read_to_string(Path::new(&backup).join("manifest.json")).unwrap();
    assert!(!manifest.contains("digest"), "{manifest}");
    let state = client.read_cluster(true).unwrap();
    assert!(
        state.last_backup_ms > 0 && state.tokens.iter().all(|token| token.digest.is_empty()),
        "{state:?}"
    );
}

#[test]
fn advancing_versions_far_into_the_future_requires_admin_permission() {
    let cluster = empty_cluster();
    let mut options = cluster.client_options();
    options.token = token(&cluster, &["writer", "--read=:all:", "--write=:all:"]);
    let secret = options.token.clone();
    let writer = kritaclient::blocking::Client::connect(options).unwrap();
    let advance = kritaclient::v1::cluster_change::Change::AdvanceVersions;
    let far_ahead = 4_000_000_000_000_000;
    writer.change_cluster(advance(1)).unwrap();
    assert!(matches!(writer.change_cluster(advance(far_ahead)), Err(kritaclient::Error::Denied(_))));

    // The writer therefore cannot keep the versions of such a backup from being repeated.
    // The admin is unguarded, because it reads while the restore is unfinished.
    let mut options = cluster.client_options();
    options.unguarded = true;
    let admin = kritaclient::blocking::Client::connect(options).unwrap();
    admin.change_cluster(advance(far_ahead)).unwrap();
    cluster.client(1, &["put", "key", "1"]).expect(OK);
    let directory = TestDirectory::new("restores");
    let location = directory.path().to_str().unwrap();
    cluster.control(1, &["backup", "create", location]).expect(OK);
    cluster.client(1, &["delete", "key"]).expect(OK);
    let restore =
        |flags: &[&str]| control(&cluster, &secret, &[&["backup", "restore", location], flags].concat());
    let refused = restore(&[]).expect(FAILED);
    assert!(refused.stderr.contains("may get versions"), "{refused:?}");
    assert!(admin.get("key").unwrap().is_none());
    let accepted = restore(&["--resume", "--allow-incomplete"]).expect(OK);
    assert!(accepted.stderr.contains("may get versions"), "{accepted:?}");
    assert_eq!(admin.get("key").unwrap().unwrap().value, "1");
}

#[test]
fn backup_permission_allows_a_full_backup_and_no_change() {
    let source = SourceCluster::start();
    source.cluster.control(1, &["role", "create", "backups", "--backup"]).expect(OK);
    let secret = token(&source.cluster, &["nightly", "--role", "backups"]);
    let (backup, _) = source.back_up(&secret);
    for command in [
        "backup continuous --disable",
        "token create other --backup",
        "token rotate app",
        "cluster set replace_after_ms 1h",
    ] {
        control(&source.cluster, &secret, &command.split(' ').collect::<Vec<_>>()).expect(DENIED);
    }
    let mut put =
        source.cluster.client_command(1, source.cluster.cluster_name(), &secret, &["put", "a", "1"]);
    run(&mut put, &[]).expect(DENIED);
    drop(source.cluster);

    let target = empty_cluster();
    target.control(1, &["backup", "restore", &backup]).expect(OK);
    assert!(control(&target, &secret, &["role", "list"]).expect(OK).text().contains("backups  backup\n"));
}
