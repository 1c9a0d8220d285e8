//! Scenarios that run every command in every output format.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use krita_tests::process::{run, wait_until};
use serde_json::{Value, json};

use super::{CORRUPT, FAILED, OK, WAIT_MAX, World, bare, json_of};
use crate::certificates::COMMANDS as CERTIFICATES;
use crate::formats::{FORMATS, assert_format};

/// A command's man page name, arguments, stdin and expected exit code.
type Row<'a> = (&'static str, Vec<&'a str>, &'a [u8], i32);

/// Runs each command in each format, and checks the output format and the exit code.
fn in_every_format(world: &World, program: &str, rows: &[Row<'_>]) {
    for (name, arguments, input, code) in rows {
        let run_in = |format: &str| {
            let arguments = [arguments, &["-o", format][..]].concat();
            let answer = run(&mut world.command(program, &arguments), input);
            assert!(!answer.stdout.contains(&0x1b), "{name} -o {format}: colour in a pipe");
            assert_format(name, format, &answer);
            answer.code
        };
        // A leader change can briefly affect the reported state of the cluster.
        let mut codes = FORMATS.map(|_| None);
        let ended = wait_until("each format has the right exit code", WAIT_MAX, || {
            codes = FORMATS.map(run_in);
            codes.iter().all(|it| *it == Some(*code)).then_some(())
        });
        ended.unwrap_or_else(|error| panic!("{name}: {error}: {codes:?} instead of {code}"));
    }
}

/// Asserts that the rows and `others` cover every command that has a man page.
fn assert_all_commands_are_covered(world: &World, program: &str, rows: &[&[Row<'_>]], others: &[&str]) {
    run(&mut bare(program, &["manual", &world.file("manual")]), &[]).expect(OK);
    let pages = fs::read_dir(world.file("manual")).expect("the manual was written");
    let names = pages.map(|page| page.expect("it can be listed").file_name().to_string_lossy().into_owned());
    let names: BTreeSet<String> = names
        .filter_map(|name| Some(name.strip_prefix(&format!("{program}-"))?.strip_suffix(".1")?.to_owned()))
        // Skip the commands that only group subcommands.
        .filter(|name| {
            ![
                "backup", "cert", "cluster", "config", "debug", "feed", "index", "job", "node", "queue",
                "quota", "rate", "role", "shard", "standby", "token",
            ]
            .contains(&name.as_str())
        })
        .collect();
    let tried = rows.iter().flat_map(|rows| rows.iter()).map(|row| row.0).chain(others.iter().copied());
    let tried: BTreeSet<String> = tried.map(str::to_owned).collect();
    assert_eq!(names, tried, "each command is tried in each format");
}

pub(super) fn every_client_command_has_every_format(world: &World) {
    let (export, manual) = (world.file("format.jsonl"), world.file("pages"));
    world.client(&["export", &export, "--prefix", "fruit-"]).expect(OK);
    let batch = b"{\"op\":\"get\",\"key\":\"fruit-1\"}\n{\"op\":\"get\",\"key\":\"absent\"}\n";
    let rows: [Row<'_>; 22] = [
        ("add", vec!["add", "format-count", "1"], b"", OK),
        ("add-spread", vec!["add-spread", "format-fees", "1"], b"", OK),
        ("get-total", vec!["get-total", "format-fees"], b"", OK),
        ("move-total", vec!["move-total", "format-fees", "format-count"], b"", OK),
        ("put", vec!["put", "format", "v"], b"", OK),
        ("get", vec!["get", "format"], b"", OK),
        ("touch", vec!["touch", "format", "--ttl", "1h"], b"", OK),
        ("wait", vec!["wait", "format"], b"", OK),
        ("watch", vec!["watch", "fruit-", "--initial", "--limit", "2"], b"", OK),
        ("delete", vec!["delete", "format-gone"], b"", OK),
        ("list-keys", vec!["list-keys", "fruit-"], b"", OK),
        ("scan", vec!["scan", "fruit-"], b"", OK),
        ("patch", vec!["patch", "format-json", r#"{"a": {"b": 1.10}}"#, "--create"], b"", OK),
        ("query", vec!["query", "format-json", "--where", "a.b > 1", "--select", "a.b"], b"", OK),
        ("batch", vec!["batch"], batch, OK),
        ("export", vec!["export", &export, "--prefix", "fruit-", "--restart"], b"", OK),
        ("import", vec!["import", &export], b"", OK),
        ("health-check", vec!["health-check", "--all"], b"", OK),
        ("shell", vec!["shell"], b"get fruit-1\n", OK),
        ("proto", vec!["proto", "proto"], b"", OK),
        ("completions", vec!["completions", "bash"], b"", OK),
        ("manual", vec!["manual", &manual], b"", OK),
    ];
    let queues: [Row<'_>; 9] = [
        ("queue-send", vec!["queue", "send", "format", "job"], b"", OK),
        ("queue-list", vec!["queue", "list"], b"", OK),
        ("queue-show", vec!["queue", "show", "format"], b"", OK),
        ("queue-peek", vec!["queue", "peek", "format"], b"", OK),
        ("queue-receive", vec!["queue", "receive", "format"], b"", OK),
        ("queue-configure", vec!["queue", "configure", "format", "--max-attempts", "3"], b"", OK),
        ("queue-redrive", vec!["queue", "redrive", "format"], b"", OK),
        ("queue-purge", vec!["queue", "purge", "format", "--yes"], b"", OK),
        ("queue-delete", vec!["queue", "delete", "format", "--yes"], b"", OK),
    ];
    // `lock` and `queue work` only print the output of the command that they run, and have tests of their own.
    let others = [
        "lock",
        "queue-work",
        "queue-get",
        "queue-reschedule",
        "queue-cancel",
        "queue-ack",
        "queue-nack",
        "queue-extend",
    ];
    assert_all_commands_are_covered(world, "kritaclient", &[&rows, &queues], &others);
    in_every_format(world, "kritaclient", &rows);
    in_every_format(world, "kritaclient", &queues);
    update_jobs_in_every_format(world);
    let listed = |format| world.client(&["list-keys", "fruit-", "-o", format]).expect(OK);
    assert_eq!(listed("raw").stdout, b"fruit-1\0fruit-2\0fruit-3\0");
    let json: Vec<Value> =
        listed("json").text().lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let yaml: Vec<Value> = serde_saphyr::from_str(&listed("yaml").text()).expect("YAML");
    assert_eq!(json, yaml);
    assert_eq!(listed("table").text().lines().count(), 4);
}

/// Each of these commands needs a job that has just been sent or received.
fn update_jobs_in_every_format(world: &World) {
    for format in FORMATS {
        let sent = json_of(&world.client(&["queue", "send", "updates", "job", "-o", "json"]).expect(OK));
        let id = sent["id"].as_str().expect("a sent job has an id");
        for (command, options) in [("get", &[][..]), ("reschedule", &["--delay", "1h"]), ("cancel", &[])] {
            let arguments = [&["queue", command, "updates", id, "-o", format], options].concat();
            assert_format(command, format, &world.client(&arguments).expect(OK));
        }
        for (command, options) in
            [("ack", &[][..]), ("nack", &["--dead-letter"]), ("extend", &["--visibility", "1h"])]
        {
            world.client(&["queue", "send", "updates", "job"]).expect(OK);
            let job = json_of(&world.client(&["queue", "receive", "updates", "-o", "json"]).expect(OK));
            let receipt = job["receipt"].as_str().expect("a received job has a receipt");
            let arguments = [&["queue", command, "updates", receipt, "-o", format], options].concat();
            assert_format(command, format, &world.client(&arguments).expect(OK));
        }
    }
    world.client(&["queue", "delete", "updates", "--yes"]).expect(OK);
}

pub(super) fn every_control_command_has_every_format(world: &World) {
    let log = world.cluster.data_directory(1).join("log-000");
    let file = |prefix: &str| {
        let names = fs::read_dir(&log).expect("the node has a log");
        let names = names.map(|name| name.expect("it can be listed").path());
        let mut names: Vec<PathBuf> = names
            .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix)))
            .collect();
        names.sort();
        names.first().unwrap_or(&log.join(prefix)).display().to_string()
    };
    // Use files that the running node has finished writing, because a concurrent write can look like corruption.
    let (manifest, segment) = (file("manifest-"), file("segment-"));
    let (log, manual) = (log.display().to_string(), world.file("pages"));
    // Without `--force`, these fail in every format because the node is running. `inspector.rs` tests their output.
    for arguments in
        [["debug", "log", &log], ["debug", "segment", &segment], ["debug", "manifest", &manifest]]
    {
        for format in FORMATS {
            let answer = world.ctl(&[&arguments[..], &["-o", format]].concat()).expect(FAILED);
            assert!(answer.stderr.contains("--force"), "{answer:?}");
        }
    }
    world.ctl(&["role", "create", "listed", "--read", "a"]).expect(OK);
    world.ctl(&["token", "create", "listed", "--role", "listed"]).expect(OK);
    let config = world.profile().join("node1/krita.yaml").display().to_string();
    let backups = world.file("backups");
    let backup = json_of(&world.ctl(&["backup", "create", &backups, "-o", "json"]).expect(OK));
    let backup = backup["backup"].as_str().expect("its folder").to_owned();
    let rows: [Row<'_>; 73] = [
        ("locks", vec!["locks"], b"", OK),
        ("status", vec!["status"], b"", OK),
        ("doctor", vec!["doctor"], b"", OK),
        ("events", vec!["events"], b"", OK),
        ("slow", vec!["slow"], b"", OK),
        ("top", vec!["top"], b"", OK),
        ("node-list", vec!["node", "list"], b"", OK),
        ("node-status", vec!["node", "status"], b"", OK),
        ("node-may-stop", vec!["node", "may-stop", "node3"], b"", OK),
        ("node-drain", vec!["node", "drain", "node3", "--dry-run"], b"", OK),
        // These dry runs fail as the real commands would: three replicas need three nodes, and node2 is still running.
        ("node-decommission", vec!["node", "decommission", "3", "--dry-run"], b"", FAILED),
        ("node-retire", vec!["node", "retire", "node2", "--dry-run"], b"", FAILED),
        // The remaining two nodes are a majority, so there is nothing to recover.
        ("shard-recover", vec!["shard", "recover", "--lost", "node3"], b"", OK),
        ("cluster-rebalance", vec!["cluster", "rebalance", "--dry-run"], b"", OK),
        ("cluster-status", vec!["cluster", "status"], b"", OK),
        ("cluster-destroy", vec!["cluster", "destroy", "--dry-run"], b"", OK),
        ("cluster-shrink", vec!["cluster", "shrink", "--keep", "node1,node2,node3", "--dry-run"], b"", OK),
        ("cluster-settings", vec!["cluster", "settings"], b"", OK),
        ("cluster-set", vec!["cluster", "set", "moves_max", "8", "--dry-run"], b"", OK),
        ("shard-drop-lost", vec!["shard", "drop-lost", "1"], b"", OK),
        ("shard-list", vec!["shard", "list"], b"", OK),
        ("shard-show", vec!["shard", "show", "1"], b"", OK),
        ("shard-split", vec!["shard", "split", "9999", "--dry-run"], b"", FAILED),
        ("shard-merge", vec!["shard", "merge", "1", "--dry-run"], b"", OK),
        // This fails because all three nodes already have a replica.
        ("shard-move", vec!["shard", "move", "1", "--from", "node1", "--to", "node2"], b"", FAILED),
        ("verify", vec!["verify", "--shard", "1"], b"", OK),
        ("scrub", vec!["scrub", "--dry-run"], b"", OK),
        ("debug-log", vec!["debug", "log", &log, "--force"], b"", OK),
        ("debug-segment", vec!["debug", "segment", &segment, "--force"], b"", OK),
        ("debug-manifest", vec!["debug", "manifest", &manifest, "--force"], b"", OK),
        // A manifest is neither a run nor a checkpoint.
        ("debug-run", vec!["debug", "run", &manifest, "--force"], b"", CORRUPT),
        ("debug-checkpoint", vec!["debug", "checkpoint", &manifest, "--force"], b"", CORRUPT),
        ("completions", vec!["completions", "zsh"], b"", OK),
        ("manual", vec!["manual", &manual], b"", OK),
        ("config-check", vec!["config", "check", &config], b"", OK),
        ("config-status", vec!["config", "status"], b"", OK),
        ("backup-create", vec!["backup", "create", &backups], b"", OK),
        ("backup-list", vec!["backup", "list", &backups], b"", OK),
        ("backup-verify", vec!["backup", "verify", &backups], b"", OK),
        (
            "backup-restore",
            vec!["backup", "restore", &backup, "--mix", "--skip-queues", "--dry-run"],
            b"",
            OK,
        ),
        ("backup-abandon-restore", vec!["backup", "abandon-restore"], b"", OK),
        ("backup-prune", vec!["backup", "prune", &backups, "--keep", "30d", "--yes"], b"", OK),
        // Only this form ends by itself; see `continuous_backup.rs`.
        ("backup-continuous", vec!["backup", "continuous", "--disable"], b"", OK),
        ("standby-status", vec!["standby", "status"], b"", OK),
        // A primary with keys neither follows nor changes its mode here; see `recovery/standby.rs`.
        ("standby-follow", vec!["standby", "follow", &backups], b"", FAILED),
        ("standby-promote", vec!["standby", "promote", "--accept-data-loss"], b"", FAILED),
        ("standby-demote", vec!["standby", "demote", "--undo", "--yes"], b"", OK),
        ("standby-verify", vec!["standby", "verify"], b"", FAILED),
        ("standby-repair", vec!["standby", "repair"], b"", FAILED),
        ("quota-set", vec!["quota", "set", "limited/", "1MiB"], b"", OK),
        ("quota-list", vec!["quota", "list"], b"", OK),
        ("quota-delete", vec!["quota", "delete", "nothing", "--yes"], b"", FAILED),
        ("rate-set", vec!["rate", "set", "listed", "1000"], b"", OK),
        ("rate-list", vec!["rate", "list"], b"", OK),
        ("rate-delete", vec!["rate", "delete", "listed"], b"", OK),
        ("feed-create", vec!["feed", "create", "fed/", "--retain", "2h"], b"", OK),
        ("feed-update", vec!["feed", "update", "fed/", "--retain", "3h"], b"", OK),
        ("feed-list", vec!["feed", "list"], b"", OK),
        ("feed-delete", vec!["feed", "delete", "nothing", "--yes"], b"", FAILED),
        ("index-create", vec!["index", "create", "formats", "--prefix", "format", "--field", "a.b"], b"", OK),
        ("index-list", vec!["index", "list"], b"", OK),
        ("index-show", vec!["index", "show", "formats"], b"", OK),
        ("index-drop", vec!["index", "drop", "formats", "--dry-run"], b"", OK),
        ("role-list", vec!["role", "list"], b"", OK),
        ("token-list", vec!["token", "list"], b"", OK),
        // These fail because the role and the token do not exist.
        ("role-show", vec!["role", "show", "nothing"], b"", FAILED),
        ("role-grant", vec!["role", "grant", "nothing", "--read", "a"], b"", FAILED),
        ("role-revoke", vec!["role", "revoke", "nothing", "--read", "a"], b"", FAILED),
        ("role-delete", vec!["role", "delete", "nothing", "--yes"], b"", FAILED),
        ("token-rotate", vec!["token", "rotate", "nothing"], b"", FAILED),
        ("token-revoke", vec!["token", "revoke", "nothing", "--yes"], b"", FAILED),
        // Creating an identical role again succeeds.
        ("role-create", vec!["role", "create", "reader", "--read", "a"], b"", OK),
        // Recommissioning an active node changes nothing.
        ("node-recommission", vec!["node", "recommission", "node3"], b"", OK),
    ];
    // `by_hand.rs` tests the commands for fresh nodes, and `rights.rs` tests `token create`, which cannot be repeated.
    // `ui` runs until it is interrupted; see `rest/console.rs`.
    let elsewhere = ["job-cancel", "cluster-create", "node-join", "token-create", "compact", "ui"];
    // `support-bundle` does not overwrite its file; see `support_bundle.rs`.
    let elsewhere = [&elsewhere[..], &["support-bundle"], &CERTIFICATES.map(|it| it.0)].concat();
    assert_all_commands_are_covered(world, "kritactl", &[&rows, &leadership_rows()], &elsewhere);
    in_every_format(world, "kritactl", &rows);
}

fn leadership_rows() -> [Row<'static>; 3] {
    [
        ("job-list", vec!["job", "list"], b"", OK),
        ("job-show", vec!["job", "show", "1"], b"", OK),
        ("shard-transfer-leader", vec!["shard", "transfer-leader", "1", "--to", "node2"], b"", OK),
    ]
}

/// Moves a leader, so it runs after the scenarios that expect a stable cluster.
pub(super) fn leadership_commands_have_every_format(world: &World) {
    in_every_format(world, "kritactl", &leadership_rows());
}

pub(super) fn jobs_are_listed_and_cancelled_in_every_format(world: &World) {
    let listed = |format| world.ctl(&["job", "list", "-o", format]).expect(OK).text();
    assert_eq!(["text", "table", "json", "yaml"].map(listed), ["no jobs", "", "", "[]"]);
    for (number, format) in (1..).zip(FORMATS) {
        // No other node can take the replicas, so the job never ends by itself.
        let drain =
            json_of(&world.ctl(&["node", "drain", "node3", "--yes", "--no-wait", "-o", "json"]).expect(OK));
        assert_eq!((&drain["changed"], &drain["job"]), (&json!(true), &json!(number)));
        let job = json_of(&world.ctl(&["job", "show", &number.to_string(), "-o", "json"]).expect(OK));
        assert_eq!(
            (&job["kind"], &job["node"], &job["state"]),
            (&json!("drain"), &json!("node3"), &json!("running"))
        );
        let cancelled = world.ctl(&["job", "cancel", &number.to_string(), "-o", format]).expect(OK);
        assert_format("job-cancel", format, &cancelled);
        let again = world.ctl(&["job", "cancel", &number.to_string(), "-o", format]).expect(FAILED);
        assert!(again.stderr.contains("is not running"), "{again:?}");
    }
    let jobs = listed("json");
    let jobs: Vec<Value> = jobs.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert_eq!(jobs.len(), FORMATS.len());
    assert!(jobs.iter().all(|job| job["state"] == "cancelled"), "{jobs:?}");
}
