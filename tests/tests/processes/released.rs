//! The data directories of earlier releases open with every key, version and value intact, also after a restart.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes on real files")]

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use krita_tests::process::{CommandResult, TestDirectory, command_path, end, free_ports, run, wait_until};
use krita_tests::s3::{BUCKET, S3Server};
use krita_tests::source::root;
use serde_json::{Value, json};

/// The time limit for a node to start.
const START_MAX: Duration = Duration::from_secs(60);

/// The release whose data has a role, a token, a setting, a feed and an index.
const WITH_METADATA: &str = "e307288";

/// Starts `kritad` in a prepared directory, and waits until it serves.
fn start(folder: &Path, port: u16) -> Child {
    let log = fs::File::create(folder.join("test.log")).expect("it is writable");
    let errors = log.try_clone().expect("a file can be shared");
    let mut command = Command::new(command_path("kritad"));
    command.current_dir(folder).env("KRITA_PORT", port.to_string()).stdin(Stdio::null());
    let mut node = command.stdout(log).stderr(errors).spawn().expect("kritad starts");
    let answered = wait_until("the node serves", START_MAX, || {
        (client(folder, port, &["get", "no such key"]).status.code() == Some(3)).then_some(())
    });
    if let Err(error) = answered {
        end(&mut node);
        panic!("{error}: {}", fs::read_to_string(folder.join("test.log")).unwrap_or_default());
    }
    node
}

fn command(program: &str, folder: &Path, port: u16, arguments: &[&str]) -> Command {
    let mut command = Command::new(command_path(program));
    command.current_dir(folder).args(["--host", "localhost", "--port", &port.to_string()]).args(arguments);
    command
}

fn client(folder: &Path, port: u16, arguments: &[&str]) -> std::process::Output {
    command("kritaclient", folder, port, arguments).output().expect("kritaclient runs")
}

/// Exports all keys, in the line format that `tests/released/README.md` describes.
fn exported(folder: &Path, port: u16) -> Vec<String> {
    let answer = client(folder, port, &["export", "-"]);
    assert!(answer.status.success(), "{}", String::from_utf8_lossy(&answer.stderr));
    let text = String::from_utf8(answer.stdout).expect("an export is text");
    let items = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("each line is JSON"));
    items.filter(|item| item.get("version").is_some()).map(|item| line_of(&item)).collect()
}

fn line_of(item: &Value) -> String {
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
        for state in ["clean", "killed"] {
            let (directory, port) = (TestDirectory::new(&format!("released-{state}")), free_ports(1));
            unpack(&release.join(format!("{state}.tar.gz")), directory.path());
            let wanted = fs::read_to_string(release.join(format!("{state}.txt"))).expect("it exists");
            for time in ["first", "second"] {
                let mut node = start(directory.path(), port);
                let found = exported(directory.path(), port);
                let metadata = release.ends_with(WITH_METADATA).then(|| metadata(directory.path(), port));
                // Kill the node, to check that the data which the first start wrote also opens.
                end(&mut node);
                metadata.into_iter().for_each(check_metadata);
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
    assert!(tried >= 6, "there is data to open");
}

fn unpack(archive: &Path, into: &Path) {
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

/// Runs commands that use the role, token, setting, feed and index in the data of [`WITH_METADATA`].
fn metadata(folder: &Path, port: u16) -> [CommandResult; 5] {
    let token = fs::read_to_string(folder.join("reader.token")).expect("it exists");
    let run_client = |arguments: &[&str]| run(&mut command("kritaclient", folder, port, arguments), &[]);
    // A restored index is built again, and an ordered query waits for that.
    let by_index = ["query", "account:", "--order-by", "note", "--limit", "1", "--keys-only"];
    [
        run_client(&["--token", token.trim(), "get", "account:00001"]),
        run_client(&["--token", token.trim(), "get", "session"]),
        run_client(&by_index),
        control(folder, port, &["feed", "list", "-o", "json"]),
        control(folder, port, &["cluster", "settings", "-o", "json"]),
    ]
}

fn check_metadata([permitted, denied, by_index, feeds, settings]: [CommandResult; 5]) {
    permitted.expect(0);
    denied.expect(4);
    assert_eq!(by_index.expect(0).text(), "account:00000");
    let rows = |answer: CommandResult| -> Vec<Value> {
        answer.expect(0).text().lines().map(|line| serde_json::from_str(line).expect(line)).collect()
    };
    let feeds: Vec<_> = rows(feeds).into_iter().map(|it| json!([it["prefix"], it["retain_ms"]])).collect();
    assert_eq!(feeds, [json!(["account:", 86_400_000])]);
    let level = rows(settings).into_iter().find(|it| it["name"] == "client_level_min");
    assert_eq!(level.expect("it is listed")["value"], 2);
}

#[test]
fn format_1_backups_can_be_extended_incrementally_and_restored() {
    continue_and_restore("68267a6", "backups/2026-12-25T21-43-16Z");
}

#[test]
fn format_3_backups_can_be_extended_incrementally_and_restored() {
    continue_and_restore(WITH_METADATA, "backups/2026-12-26T23-00-40Z");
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
    let mut node = start(folder, port);
    let created: Vec<_> =
        locations.iter().map(|at| control(&["backup", "create", at, "-o", "json"])).collect();
    end(&mut node);
    for (location, created) in locations.iter().zip(created) {
        let created = created.expect(0).json();
        assert_eq!(
            (&created["bytes"], created["needs"].as_array().map(Vec::len)),
            (&0.into(), Some(2)),
            "{created}"
        );
        control(&["backup", "verify", location]).expect(0);
    }

    let wanted = fs::read_to_string(release.join("clean.txt")).expect("it exists");
    let wanted: Vec<String> = wanted.lines().map(without_version).collect();
    for backup in std::iter::once(last_backup).chain(locations) {
        fs::remove_dir_all(folder.join("krita-data")).expect("it exists");
        let mut node = start(folder, port);
        let restored = control(&["backup", "restore", backup]);
        let found: Vec<String> = exported(folder, port).iter().map(|line| without_version(line)).collect();
        let metadata = (commit == WITH_METADATA).then(|| metadata(folder, port));
        end(&mut node);
        restored.expect(0);
        metadata.into_iter().for_each(check_metadata);
        assert!(found == wanted, "{backup} restores {} keys of {}", found.len(), wanted.len());
    }
}
