//! Scenarios for `kritaclient` with unusual files and pipes. It must lose no data, and must report any work that it
//! skips.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

use krita_tests::process::{command_path, end, run, wait_until};
use serde_json::{Value, json};

use super::{FAILED, OK, USAGE, WAIT_MAX, World, json_of};

/// Duplicate keys usually mean that the user chose the wrong key column.
pub(super) fn import_reports_duplicate_keys(world: &World) {
    let (file, table) = (world.file("customers.csv"), "id,country\n1,twice/DE\n2,twice/FR\n3,twice/DE\n");
    fs::write(&file, table).expect("it is writable");
    let import = ["import", &file, "--key-column", "country"];
    let refused = world.client(&import).expect(FAILED);
    assert!(refused.stderr.contains("line 4: duplicate key \"twice/DE\" (first on line 2)"), "{refused:?}");
    let piped = ["import", "-", "--key-column", "country"];
    world.client_with_input(&piped, table.as_bytes()).expect(FAILED);
    assert_eq!(world.count("twice/"), 0);

    let last = world.client(&[&import[..], &["--last-wins", "-o", "json"]].concat()).expect(OK);
    assert_eq!((json_of(&last)["keys"].as_u64(), world.count("twice/")), (Some(2), 2));
    let lines =
        "{\"key\":\"twice/FR\",\"value\":\"1\"}\n".to_owned() + "{\"key\":\"twice/FR\",\"value\":\"2\"}\n";
    let piped = ["import", "-", "--last-wins", "-o", "json"];
    let refused = world.client_with_input(&piped, lines.as_bytes()).expect(FAILED);
    assert!(refused.stderr.contains("--overwrite"), "{refused:?}");
    world.client(&[&import[..], &["--last-wins"]].concat()).expect(OK);
    let noted =
        world.client_with_input(&[&piped[..], &["--overwrite"]].concat(), lines.as_bytes()).expect(OK);
    assert_eq!(json_of(&noted)["keys"], 1);
    assert!(noted.stderr.contains("one key appears more than once"), "{noted:?}");
    assert_eq!(world.client(&["get", "twice/FR"]).expect(OK).text(), "2");
    let refused = world.client(&[&import[..], &["--last-wins"]].concat()).expect(FAILED);
    assert!(refused.stderr.contains("\"twice/FR\" exists"), "{refused:?}");

    // A repeated key replaces the import's own row, but not what another client has written since.
    let mut import = world.command("kritaclient", &piped);
    let mut import =
        import.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let row =
        |key: u32, value: &str| json!({ "key": format!("raced/{key}"), "value": value }).to_string() + "\n";
    // The last row starts the second chunk.
    let rows: String = (0..=4_096).map(|key| row(key, "first")).collect();
    import.stdin.as_mut().unwrap().write_all(rows.as_bytes()).unwrap();
    wait_until("a chunk is written", WAIT_MAX, || (world.count("raced/") == 4_096).then_some(())).unwrap();
    world.client(&["put", "raced/1", "other"]).expect(OK);
    import.stdin.take().unwrap().write_all((row(0, "last") + &row(1, "last")).as_bytes()).unwrap();
    let refused = import.wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("\"raced/1\" exists"), "{refused:?}");
    assert_eq!(world.client(&["get", "raced/1"]).expect(OK).text(), "other");
    world.client(&["delete", "--prefix", "raced/", "--yes"]).expect(OK);
}

pub(super) fn import_succeeds_when_stderr_is_full(world: &World) {
    let file = world.file("noted.jsonl");
    fs::write(&file, "{\"key\":\"noted\",\"value\":\"1\"}\n{\"key\":\"noted\",\"value\":\"2\"}\n")
        .expect("it is writable");
    let mut import = world.command("kritaclient", &["import", &file, "--last-wins", "--trace"]);
    let full = OpenOptions::new().write(true).open("/dev/full").expect("Linux has it");
    let ended = import.stdin(Stdio::null()).stdout(Stdio::null()).stderr(full).status();
    assert_eq!(ended.expect("the command starts").code(), Some(OK));
    assert_eq!(world.client(&["get", "noted"]).expect(OK).text(), "2");
}

pub(super) fn import_does_not_start_without_a_writable_state_file(world: &World) {
    let file = world.file("unnoted.jsonl");
    fs::write(&file, "{\"key\":\"unnoted\",\"value\":\"\"}\n").expect("it is writable");
    // A directory at this path prevents even root from creating the file.
    let in_the_way = format!("{file}.import-state.new");
    fs::create_dir(&in_the_way).expect("it can be made");
    let refused = world.client(&["import", &file]).expect(FAILED);
    assert!(
        refused.stderr.contains("nothing was imported") && refused.stderr.contains("import - <"),
        "{refused:?}"
    );
    assert_eq!(world.count("unnoted"), 0);
    fs::remove_dir(&in_the_way).expect("it is empty");
    world.client(&["import", &file]).expect(OK);
}

/// Clusters with the same name are distinguished by ID, even with a token that cannot read the cluster's state.
pub(super) fn resume_is_rejected_on_another_cluster(world: &World) {
    let token = world.ctl(&["token", "create", "mover", "--read=:all:", "--write=:all:"]).expect(OK).text();
    let (file, part) = (world.file("moved.jsonl"), world.file("moved.jsonl.part"));
    let header = world.client(&["export", "-", "--prefix", "moved/"]).expect(OK).text();
    let mut header: Value = serde_json::from_str(header.lines().next().expect("a first line")).expect("JSON");
    let name = header["cluster_name"].clone();
    header["cluster_id"] = "00".into();
    fs::write(&part, format!("{header}\n")).expect("it is writable");
    let export = ["export", &file, "--prefix", "moved/", "--resume", "--token", token.trim()];
    let refused = world.client(&export).expect(FAILED);
    assert!(refused.stderr.contains("of another cluster"), "{refused:?}");

    let lines = ["{\"key\":\"moved/1\",\"value\":\"\"}\n", "{\"key\":\"moved/2\",\"value\":\"\"}\n"];
    fs::write(&file, lines.concat()).expect("it is writable");
    let (bytes, offset) = (lines.concat().len(), lines[0].len());
    let mut state =
        json!({ "cluster_name": name, "cluster_id": "00", "bytes": bytes, "offset": offset, "keys": 1 });
    let state_file = format!("{file}.import-state");
    fs::write(&state_file, state.to_string()).expect("it is writable");
    let import = ["import", &file, "--resume", "--token", token.trim()];
    let refused = world.client(&import).expect(FAILED);
    assert!(refused.stderr.contains("the cluster changed"), "{refused:?}");
    assert_eq!(world.count("moved/"), 0);
    // A state file from the previous release has only the cluster's name.
    state.as_object_mut().expect("it is an object").remove("cluster_id");
    fs::write(&state_file, state.to_string()).expect("it is writable");
    let resumed = world.client(&import).expect(OK);
    assert!(resumed.stderr.contains("has no cluster ID"), "{resumed:?}");
    assert_eq!(world.count("moved/"), 1, "the first was put before");

    // With --last-wins, only the file's own values are replaced, including one from beyond the saved offset.
    let lines = [(1, "a"), (2, "a"), (2, "b"), (1, "b")]
        .map(|(key, value)| format!("{}\n", json!({ "key": format!("moved/{key}"), "value": value })));
    fs::write(&file, lines.concat()).expect("it is writable");
    let (bytes, offset) = (lines.concat().len(), lines[0].len());
    let state =
        json!({ "cluster_name": name, "bytes": bytes, "offset": offset, "keys": 1, "last_wins": true });
    fs::write(&state_file, state.to_string()).expect("it is writable");
    let import = ["import", &file, "--resume", "--last-wins"];
    world.client(&["put", "moved/1", "a"]).expect(OK);
    world.client(&["put", "moved/2", "another's"]).expect(OK);
    let refused = world.client(&import).expect(FAILED);
    assert!(refused.stderr.contains("\"moved/2\" exists"), "{refused:?}");
    world.client(&["put", "moved/2", "a"]).expect(OK);
    world.client(&import).expect(OK);
    assert_eq!(world.client(&["get", "moved/2"]).expect(OK).text(), "b");
}

pub(super) fn concurrent_exports_to_one_file_are_rejected(world: &World) {
    let file = world.file("nightly");
    let part = format!("{file}.part");
    fs::write(&part, "last night's").expect("it is writable");
    let running = File::open(&part).expect("it exists");
    running.lock().expect("the file is not locked");
    for how in [&["--restart"][..], &["--resume"], &["--restart", "--csv"], &[]] {
        let refused = world.client(&[&["export", &file][..], how].concat()).expect(FAILED);
        assert!(refused.stderr.contains("another export is writing"), "{how:?}: {refused:?}");
        assert_eq!(fs::read(&part).expect("it exists"), b"last night's", "{how:?}");
    }
    drop(running);
    fs::write(&part, "{").expect("it is writable");
    let refused = world.client(&["export", &file, "--csv"]).expect(FAILED);
    assert!(refused.stderr.contains("continue with --resume and without --csv"), "{refused:?}");
    world.client(&["export", &file, "--prefix", "fruit-", "--restart"]).expect(OK);
}

pub(super) fn export_keeps_links_and_modes_and_rejects_devices(world: &World) {
    let (file, link, device) = (world.file("replaced"), world.file("latest"), world.file("device"));
    fs::write(&file, "old").expect("it is writable");
    fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("it is ours");
    symlink(&file, &link).expect("a link can be made");
    symlink("/dev/null", &device).expect("a link can be made");
    for how in [&["--restart"][..], &["--restart", "--csv"]] {
        world.client(&[&["export", &link, "--prefix", "fruit-"][..], how].concat()).expect(OK);
        assert!(fs::read_to_string(&file).expect("it is text").contains("fruit-1"));
        assert!(Path::new(&link).is_symlink());
        let mode = fs::metadata(&file).expect("it exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "the file stays private");
        let refused = world.client(&[&["export", &device][..], how].concat()).expect(FAILED);
        assert!(refused.stderr.contains("not a regular file: "), "{refused:?}");
    }
}

pub(super) fn shell_script_rejects_commands_that_read_stdin(world: &World) {
    for line in ["put itself -", "put itself --file /dev/stdin", "batch", "import -"] {
        let script = format!("get fruit-1\n{line}\nput itself x\n");
        let refused = world.client_with_input(&["shell"], script.as_bytes()).expect(USAGE);
        assert!(
            refused.stderr.contains("line 2") && refused.stderr.contains("specify a file"),
            "{refused:?}"
        );
    }
    assert_eq!(world.count("itself"), 0);
}

/// If stdout is a file but stdin is a terminal, a command can still prompt for confirmation.
pub(super) fn shell_prompts_when_only_stdout_is_redirected(world: &World) {
    let mut shell = Command::new("script");
    shell.args(["-qec", "$KRITA shell > typed.out", "/dev/null"]).current_dir(world.files.path());
    shell.env("KRITA", command_path("kritaclient")).env("KRITA_PROFILE", world.profile());
    run(&mut shell, b"put typed/1 x\nput typed/2 x\ndelete --prefix typed/\ny\n").expect(OK);
    let printed = fs::read_to_string(world.file("typed.out")).expect("it was written");
    assert!(printed.ends_with("deleted 2 keys\n"), "{printed}");
}

/// Runs a command with a closed stdout. Returns its exit code and stderr.
fn closed_stdout(world: &World, command: &str, input: &str) -> (Option<i32>, String) {
    let (input_file, errors) = (world.file("input"), world.file("errors"));
    fs::write(&input_file, input).expect("it is writable");
    let (reader, writer) = io::pipe().expect("a pipe can be made");
    drop(reader);
    let mut command = world.command("kritaclient", &[command]);
    command.stdin(File::open(&input_file).expect("it was written")).stdout(writer);
    let mut child =
        command.stderr(File::create(&errors).expect("it is writable")).spawn().expect("the command starts");
    let ended = wait_until("the command ends", WAIT_MAX, || child.try_wait().ok().flatten());
    end(&mut child);
    (ended.expect("it ends").code(), fs::read_to_string(&errors).expect("it was written"))
}

pub(super) fn closed_stdout_does_not_hide_skipped_or_failed_work(world: &World) {
    let (code, printed) = closed_stdout(
        world,
        "shell",
        "put closed_stdout/1 x\n\n# more\nput closed_stdout/2 x\nput closed_stdout/3 x\n",
    );
    assert_eq!((code, world.count("closed_stdout/")), (Some(FAILED), 1), "{printed}");
    assert!(printed.contains("line 4 and all later lines were not run"), "{printed}");
    // A closed stdout is not an error if every command was run.
    assert_eq!(closed_stdout(world, "shell", "put closed_stdout/1 x\n\nexit\n"), (Some(OK), String::new()));

    // Produce more output than the buffer holds.
    let large: Vec<String> = (1..=4).map(|number| format!("closed_stdout/large/{number}")).collect();
    let value = "x".repeat(100_000);
    for key in &large {
        world.client_with_input(&["put", key, "-"], value.as_bytes()).expect(OK);
    }
    let gets: String = large.iter().map(|key| format!("{{\"op\":\"get\",\"key\":\"{key}\"}}\n")).collect();
    let taken = "{\"op\":\"put\",\"key\":\"fruit-1\",\"value\":\"\",\"if_absent\":true}\n";
    let (code, printed) = closed_stdout(world, "batch", &(gets + taken));
    assert_eq!(code, Some(FAILED), "the last operation has failed: {printed}");
}

pub(super) fn export_and_import_keep_deadlines(world: &World) {
    world.client(&["put", "timed/session", "ann", "--ttl", "1h"]).expect(OK);
    world.client(&["put", "timed/user", "ann"]).expect(OK);
    let deadlines = || {
        let export = world.client(&["export", "-", "--prefix", "timed/"]).expect(OK).text();
        let lines = export.lines().map(|line| serde_json::from_str::<Value>(line).expect("it is JSON"));
        let keys = lines.filter(|line| line["key"].is_string());
        keys.map(|line| line["krita_expires_at_ms"].as_u64()).collect::<Vec<_>>()
    };
    let before = deadlines();
    assert!(matches!(before[..], [Some(_), None]), "{before:?}");
    for format in [&[][..], &["--csv"]] {
        let export = world.client(&[&["export", "-", "--prefix", "timed/"], format].concat()).expect(OK);
        world.client(&["delete", "--prefix", "timed/", "--yes"]).expect(OK);
        let imported = world.client_with_input(&["import", "-"], &export.stdout).expect(OK);
        assert_eq!((deadlines(), imported.stderr.as_str()), (before.clone(), ""), "{format:?}");
    }
}
