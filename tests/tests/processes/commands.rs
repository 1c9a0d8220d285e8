//! `kritaclient` and `kritactl` against a real cluster: every command in every format, exit codes, profiles, colour,
//! prompts, and resuming after an interruption.

#![allow(clippy::disallowed_methods, reason = "these tests use real processes")]

mod counters;
mod files;
mod formats;
mod queries;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use krita_tests::process::{
    Cluster, CommandResult, TestDirectory, command_path, free_ports, run, wait_until,
};
use krita_tests::run_scenarios;
use serde_json::{Value, json};

const OK: i32 = 0;
const FAILED: i32 = 1;
const USAGE: i32 = 2;
const ABSENT: i32 = 3;
const DENIED: i32 = 4;
const UNAVAILABLE: i32 = 5;
const UNHEALTHY: i32 = 10;
const CORRUPT: i32 = 11;

/// Enough keys that an import or a delete takes several batches.
const MANY: usize = 12_000;

/// The time limit for every wait.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// A cluster, the folder of its profile, and a folder for files.
struct World {
    cluster: Cluster,
    files: TestDirectory,
}

impl World {
    fn profile(&self) -> PathBuf {
        self.cluster.certificates().parent().expect("the certificates are in the profile").to_owned()
    }

    fn file(&self, name: &str) -> String {
        self.files.path().join(name).display().to_string()
    }

    /// Builds a command that finds the cluster only through its profile.
    fn command(&self, name: &str, arguments: &[&str]) -> Command {
        let mut command = bare(name, arguments);
        command.current_dir(self.files.path()).arg("--profile").arg(self.profile());
        command
    }

    fn client(&self, arguments: &[&str]) -> CommandResult {
        run(&mut self.command("kritaclient", arguments), &[])
    }

    fn client_with_input(&self, arguments: &[&str], input: &[u8]) -> CommandResult {
        run(&mut self.command("kritaclient", arguments), input)
    }

    fn ctl(&self, arguments: &[&str]) -> CommandResult {
        run(&mut self.command("kritactl", arguments), &[])
    }

    /// Counts the keys with a prefix, using `delete --dry-run`.
    fn count(&self, prefix: &str) -> u64 {
        let answer = self.client(&["delete", "--prefix", prefix, "--dry-run", "-o", "json"]).expect(OK);
        json_of(&answer)["keys"].as_u64().expect("it counts")
    }
}

/// Builds a command without the environment variables that select a cluster or control colour.
fn bare(name: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(command_path(name));
    for variable in ["PROFILE", "HOST", "PORT", "CLUSTER_NAME", "TOKEN", "TLS_CERT_PATH"] {
        command.env_remove(format!("KRITA_{variable}"));
    }
    command.env_remove("NO_COLOR").env_remove("CLICOLOR_FORCE").args(arguments);
    command
}

fn json_of(answer: &CommandResult) -> Value {
    serde_json::from_slice(&answer.stdout).unwrap_or_else(|error| panic!("{error}: {answer:?}"))
}

#[test]
fn cli_scenarios_pass_on_a_three_node_cluster() {
    let mut world = World { cluster: Cluster::start(3), files: TestDirectory::new("commands") };
    for number in 1..=3 {
        world.client(&["put", &format!("fruit-{number}"), &format!("value {number}")]).expect(OK);
    }
    run_scenarios! {
        conditions_and_values(&world);
        dry_runs_change_nothing(&world);
        files::export_and_import_keep_deadlines(&world);
        counters::add_prints_the_sum(&world);
        counters::rejected_add_changes_nothing(&world);
        counters::batch_returns_requested_sums(&world);
        counters::atomic_batch_applies_all_adds_or_none(&world);
        queries::query_filters_selects_and_pages(&world);
        queries::index_orders_a_query_until_it_is_dropped(&world);
        queries::import_names_the_key_that_violates_a_unique_index(&world);
        queries::range_is_reversed_counted_and_deleted(&world);
        queries::patch_keeps_other_fields_exact(&world);
        trace_prints_the_timing_of_a_call(&world);
        export_and_import_round_trip(&world);
        csv_round_trips_and_escapes_formulas(&world);
        interrupted_import_resumes(&world);
        interrupted_delete_can_be_repeated(&world);
        files::import_reports_duplicate_keys(&world);
        files::import_succeeds_when_stderr_is_full(&world);
        files::import_does_not_start_without_a_writable_state_file(&world);
        files::resume_is_rejected_on_another_cluster(&world);
        files::concurrent_exports_to_one_file_are_rejected(&world);
        files::export_keeps_links_and_modes_and_rejects_devices(&world);
        files::shell_script_rejects_commands_that_read_stdin(&world);
        files::shell_prompts_when_only_stdout_is_redirected(&world);
        files::closed_stdout_does_not_hide_skipped_or_failed_work(&world);
        confirmation_requires_a_terminal_or_yes(&world);
        failures_have_the_documented_exit_codes(&world);
        shell_runs_a_script_until_the_first_error(&world);
        input_encodings_are_detected(&world);
        invalid_environment_variables_are_handled(&world);
        colour_follows_the_terminal_and_environment(&world);
        formats::every_client_command_has_every_format(&world);
        formats::every_control_command_has_every_format(&world);
        doctor_runs_every_check(&world);
        formats::jobs_are_listed_and_cancelled_in_every_format(&world);
        formats::leadership_commands_have_every_format(&world);
        invalid_cluster_changes_are_rejected(&world);
        health_commands_report_a_lost_node(&mut world);
    }
}

fn trace_prints_the_timing_of_a_call(world: &World) {
    let put = world.client(&["put", "traced", "v", "--trace"]).expect(OK);
    for part in ["Put: ", "to node ", ": queue ", ", flush ", ", replicate "] {
        assert!(put.stderr.contains(part), "no {part:?} in {}", put.stderr);
    }
    let got = world.client(&["get", "traced", "--trace"]).expect(OK);
    assert_eq!(got.text(), "v", "the trace is not on stdout");
    assert!(got.stderr.contains("Get: ") && got.stderr.contains(", core "), "{}", got.stderr);
    assert_eq!(world.client(&["get", "traced"]).expect(OK).stderr, "");
}

fn conditions_and_values(world: &World) {
    world.client(&["put", "lock", "mine", "--if-absent"]).expect(OK);
    let taken = world.client(&["put", "lock", "yours", "--if-absent"]).expect(FAILED);
    assert!(taken.stderr.contains("CONDITION_FAILED"), "{}", taken.stderr);
    let entry = json_of(&world.client(&["get", "lock", "-o", "json"]).expect(OK));
    let version = entry["version"].to_string();
    assert_eq!(entry["value"], "mine");
    world.client(&["get", "lock", "--if-version", &version]).expect(OK);
    world.client(&["get", "lock", "--if-version", "1000000"]).expect(FAILED);
    world.client(&["put", "lock", "ours", "--if-version", &version]).expect(OK);
    world.client(&["put", "lock", "theirs", "--if-value", "mine"]).expect(FAILED);
    world.client(&["delete", "lock", "--if-value", "ours"]).expect(OK);
    world.client(&["get", "lock"]).expect(ABSENT);
    let bytes: Vec<u8> = (0..=255).collect();
    fs::write(world.file("bytes"), &bytes).expect("it is writable");
    world.client(&["put", "from-file", "--file", &world.file("bytes")]).expect(OK);
    world.client_with_input(&["put", "from-stdin", "-"], &bytes).expect(OK);
    for key in ["from-file", "from-stdin"] {
        assert_eq!(world.client(&["get", key, "-o", "raw"]).expect(OK).stdout, bytes);
    }
    let batch =
        "{\"op\":\"put\",\"key_base64\":\"/w==\",\"value\":\"odd\"}\n{\"op\":\"get\",\"key\":\"fruit-1\"}\n";
    let answer = world.client_with_input(&["batch", "-o", "json"], batch.as_bytes()).expect(OK).text();
    let got: Value = serde_json::from_str(answer.lines().last().expect("two results")).expect("it is JSON");
    assert_eq!(got["value"], "value 1");
    assert_eq!(world.client(&["get", "/w==", "--base64"]).expect(OK).text(), "odd");
    world.client(&["delete", "/w==", "--base64"]).expect(OK);
    let page = world.client(&["list-keys", "fruit-", "--start-after", "fruit-1", "--limit", "1"]).expect(OK);
    assert_eq!(page.text(), "fruit-2");
    let both = world.client(&["scan", "fruit-", "--end", "fruit-3"]).expect(OK);
    assert_eq!(both.text(), "fruit-1\tvalue 1\nfruit-2\tvalue 2");
}

fn dry_runs_change_nothing(world: &World) {
    world.client(&["put", "never", "x", "--dry-run"]).expect(OK);
    world.client(&["put", "fruit-1", "x", "--if-absent", "--dry-run"]).expect(FAILED);
    world.client(&["delete", "fruit-1", "--dry-run"]).expect(OK);
    let batch = b"{\"op\":\"put\",\"key\":\"never\",\"value\":\"x\"}\n";
    world.client_with_input(&["batch", "--dry-run"], batch).expect(OK);
    let line = b"{\"key\":\"never\",\"value\":\"x\"}\n";
    let piped = world.client_with_input(&["import", "-", "--dry-run"], line).expect(OK);
    assert!(piped.stderr.contains("existing keys were not checked"), "{}", piped.stderr);
    let file = world.file("dry.csv");
    fs::write(&file, "key,value\nnever,x\nfruit-1,x\n").expect("it is writable");
    let refused = world.client(&["import", &file, "--dry-run"]).expect(FAILED);
    assert!(refused.stderr.contains("\"fruit-1\" exists"), "{}", refused.stderr);
    world.client(&["import", &file, "--dry-run", "--overwrite"]).expect(OK);
    world.ctl(&["scrub", "--all", "--dry-run"]).expect(OK);
    world.client(&["get", "never"]).expect(ABSENT);
    assert_eq!(world.client(&["get", "fruit-1"]).expect(OK).text(), "value 1");
}

/// Returns an export's lines without their versions, because an import assigns new ones.
fn pairs(path: &str) -> Vec<Value> {
    let text = fs::read_to_string(path).expect("an export is text");
    let pairs = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("each line is JSON"));
    let pairs = pairs.map(|mut pair| {
        pair.as_object_mut().expect("each line is an object").remove("version");
        pair
    });
    pairs.collect()
}

fn export_and_import_round_trip(world: &World) {
    // Include binary data, line feeds, terminal escapes, JSON fragments and an empty value.
    let odd = ["YmluL/8=", "YmluLwA=", "YmluLwo=", "YmluLxtbMzFt", "YmluL3sia2V5Ijox"];
    let mut lines: Vec<String> =
        odd.iter().map(|key| json!({"key_base64": key, "value_base64": "AP8K/w=="}).to_string()).collect();
    lines.push(json!({"key": "bin/empty", "value": ""}).to_string());
    lines.push(json!({"key": "bin/large", "value": "\u{1}\n\"".repeat(300_000)}).to_string());
    world.client_with_input(&["import", "-"], (lines.join("\n") + "\n").as_bytes()).expect(OK);
    let (first, second) = (world.file("first.jsonl"), world.file("second.jsonl"));
    let answer = world.client(&["export", &first, "--prefix", "bin/", "-o", "json"]).expect(OK);
    assert_eq!(json_of(&answer)["keys"], lines.len());
    world.client(&["export", &first, "--prefix", "bin/"]).expect(FAILED);
    let piped = world.client(&["export", "-", "--prefix", "bin/"]).expect(OK);
    assert!(piped.stdout == fs::read(&first).expect("it was written"), "both ways write the same");
    world.client(&["delete", "--prefix", "bin/", "--yes"]).expect(OK);
    assert_eq!(world.count("bin/"), 0);
    // A truncated export is rejected without importing anything.
    let whole = fs::read(&first).expect("it was written");
    fs::write(world.file("cut.jsonl"), &whole[..whole.len() / 2]).expect("it is writable");
    let cut = world.client(&["import", &world.file("cut.jsonl")]).expect(FAILED);
    assert!(cut.stderr.contains("nothing was imported"), "{}", cut.stderr);
    assert_eq!(world.count("bin/"), 0);
    world.client(&["import", &first]).expect(OK);
    world.client(&["export", &second, "--prefix", "bin/"]).expect(OK);
    assert!(pairs(&first) == pairs(&second), "what comes back is what was exported");
    // An export that was interrupted in the middle of a line can be resumed, and produces the same file.
    let whole = fs::read(&second).expect("it was written");
    let third = world.file("third.jsonl");
    let half = whole.iter().position(|byte| *byte == b'\n').expect("it has lines") + 20;
    let interrupt = || fs::write(format!("{third}.part"), &whole[..half]).expect("it is writable");
    interrupt();
    world.client(&["export", &third, "--prefix", "bin/"]).expect(FAILED);
    world.client(&["export", &third, "--prefix", "other/", "--resume"]).expect(FAILED);
    for how in [&[][..], &["--no-snapshot"]] {
        interrupt();
        world.client(&[&["export", &third, "--prefix", "bin/", "--resume"][..], how].concat()).expect(OK);
        assert!(fs::read(&third).expect("it was written") == whole, "the whole is the same");
    }
}

/// Imports a spreadsheet, exports it and imports it again. No exported cell may be a formula.
fn csv_round_trips_and_escapes_formulas(world: &World) {
    let sheet = "\u{feff}Account;Balance;Note\r\nsheet/ann;-5;=1+1\r\nsheet/bob;7;\"a \"\"b\"\"; c\"\r\n";
    let wide: Vec<u8> = sheet.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [sheet.as_bytes(), &wide] {
        fs::write(world.file("accounts.csv"), bytes).expect("it is writable");
        let refused = world.client(&["import", &world.file("accounts.csv")]).expect(FAILED);
        assert!(refused.stderr.contains("only Account, Balance, Note"), "{}", refused.stderr);
        let note = ["--key-column", "Account", "--value-column", "Note"];
        world.client(&[&["import", &world.file("accounts.csv")][..], &note].concat()).expect(OK);
        assert_eq!(world.client(&["get", "sheet/ann"]).expect(OK).text().trim_end(), "=1+1");
        assert_eq!(world.client(&["get", "sheet/bob"]).expect(OK).text().trim_end(), "a \"b\"; c");
        let table = world.file("out.csv");
        world.client(&["export", &table, "--csv", "--restart", "--prefix", "sheet/"]).expect(OK);
        let text = fs::read_to_string(&table).expect("it was written");
        assert!(text.starts_with("\u{feff}key,value,version\r\nsheet/ann,'=1+1,"), "{text}");
        world.client(&["delete", "--prefix", "sheet/", "--yes"]).expect(OK);
        world.client(&["import", &table]).expect(OK);
        assert_eq!(world.client(&["get", "sheet/ann"]).expect(OK).text().trim_end(), "=1+1");
        world.client(&["delete", "--prefix", "sheet/", "--yes"]).expect(OK);
    }
    world.client(&["export", &world.file("none.csv"), "--csv", "--prefix", "bin/"]).expect(FAILED);
    assert!(!std::path::Path::new(&world.file("none.csv")).exists(), "a failed export leaves no file");
}

fn many_lines(prefix: &str) -> String {
    (0..MANY).map(|number| format!("{{\"key\":\"{prefix}{number:06}\",\"value\":\"{number}\"}}\n")).collect()
}

/// Starts a command, and kills it (SIGKILL) as soon as `seen` returns true. Returns whether it was still running.
fn interrupted(mut command: Command, what: &str, mut seen: impl FnMut() -> bool) -> bool {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().expect("the command starts");
    let mut has_ended = || !matches!(child.try_wait(), Ok(None));
    let waited = wait_until(what, WAIT_MAX, || (seen() || has_ended()).then_some(()));
    let was_running = matches!(child.try_wait(), Ok(None));
    // The command may already have exited.
    let _ = child.kill();
    child.wait().expect("a child can be waited for");
    waited.unwrap_or_else(|error| panic!("{error}"));
    was_running
}

fn interrupted_import_resumes(world: &World) {
    let file = world.file("many.jsonl");
    fs::write(&file, many_lines("many/")).expect("it is writable");
    let state = format!("{file}.import-state");
    let was_running =
        interrupted(world.command("kritaclient", &["import", &file]), "a batch is imported", || {
            fs::read_to_string(&state).is_ok_and(|state| !state.contains("\"keys\":0,"))
        });
    println!("import killed while running: {was_running}; {} keys of {MANY} are there", world.count("many/"));
    if was_running {
        world.client(&["import", &file]).expect(FAILED);
        let answer = world.client(&["import", &file, "--resume", "-o", "json"]).expect(OK);
        assert_eq!(json_of(&answer)["keys"], MANY);
    }
    assert!(!Path::new(&state).exists(), "an import that is done leaves nothing behind");
    assert_eq!(world.count("many/"), MANY as u64);
}

fn interrupted_delete_can_be_repeated(world: &World) {
    world.client(&["put", "many0", "a neighbour"]).expect(OK);
    let delete = ["delete", "--prefix", "many/", "--yes"];
    let was_running = interrupted(world.command("kritaclient", &delete), "the first keys are gone", || {
        world.client(&["get", "many/000000"]).code == Some(ABSENT)
    });
    // Write to every shard, so that the deletes already sent have been applied before counting.
    world.client_with_input(&["import", "-"], many_lines("behind/").as_bytes()).expect(OK);
    let left = world.count("many/");
    println!("delete killed while running: {was_running}; {left} of {MANY} keys are left");
    assert!(left < MANY as u64);
    let answer = world.client(&["delete", "--prefix", "many/", "--yes", "-o", "json"]).expect(OK);
    assert_eq!(json_of(&answer)["keys"].as_u64(), Some(left));
    assert_eq!(world.count("many/"), 0);
    assert_eq!(world.client(&["get", "many0"]).expect(OK).text(), "a neighbour");
}

fn confirmation_requires_a_terminal_or_yes(world: &World) {
    let refused = world.client(&["delete", "--prefix", "fruit-"]).expect(USAGE);
    assert!(refused.stderr.contains("--yes"), "{}", refused.stderr);
    let yes = world.client_with_input(&["delete", "--prefix", "fruit-"], b"y\n").expect(USAGE);
    assert!(yes.stdout.is_empty(), "a pipe cannot confirm: {yes:?}");
    for line in
        [&["cluster", "set", "read_fallback", "on"][..], &["backup", "prune", "backups", "--keep", "1d"]]
    {
        assert!(world.ctl(line).expect(USAGE).stderr.contains("--yes"), "{line:?}");
    }
    assert_eq!(world.count("fruit-"), 3);
}

fn failures_have_the_documented_exit_codes(world: &World) {
    let unused_port = free_ports(1).to_string();
    for (arguments, code, word) in [
        (&["get", "absent"][..], ABSENT, "absent"),
        (&["get", "fruit-1", "--token", "wrong"], DENIED, "KRITA_TOKEN"),
        (&["health-check", "--all", "--token", "wrong"], DENIED, "KRITA_TOKEN"),
        (&["get", "fruit-1", "--cluster-name", "other"], FAILED, "--cluster-name"),
        (&["get", "fruit-1", "--insecure"], FAILED, "pass the cluster's ca.crt"),
        (
            &["get", "fruit-1", "--host", "127.0.0.1", "--port", &unused_port, "--timeout", "1s"],
            UNAVAILABLE,
            "retry",
        ),
        (&["get", "fruit-1", "--profile", "nowhere"], USAGE, "nowhere"),
        (&["get", "not base64", "--base64"], USAGE, "base64"),
        (&["put", "a", "--file", "nowhere"], FAILED, "nowhere"),
        (&["import", "nowhere"], FAILED, "nowhere"),
        (&["import", "-", "--resume"], USAGE, "stdin"),
        (&["export", "-", "--resume"], USAGE, "stdout"),
    ] {
        // `--profile` may be given only once, so omit the default profile if the case has its own.
        let mut command = match arguments.contains(&"--profile") {
            true => bare("kritaclient", arguments),
            false => world.command("kritaclient", arguments),
        };
        let answer = run(command.current_dir(world.files.path()), &[]).expect(code);
        assert!(answer.stdout.is_empty(), "{answer:?}");
        assert!(answer.stderr.contains(word), "{arguments:?}: {}", answer.stderr);
        assert_eq!(answer.stderr.lines().count(), 1, "the error is one line: {}", answer.stderr);
    }
    let wrong = world.client(&["list-kyes"]).expect(USAGE);
    assert!(wrong.stderr.contains("'list-keys'"), "it suggests the command: {}", wrong.stderr);
    let wrong = world.client(&["list-keys", "--limti", "3"]).expect(USAGE);
    assert!(wrong.stderr.contains("'--limit'"), "{}", wrong.stderr);
}

fn shell_runs_a_script_until_the_first_error(world: &World) {
    let lines = "put shell-key 'a b'\n# a comment\n\nget shell-key -o json\nget absent\nput never x\n";
    let answer = world.client_with_input(&["shell"], lines.as_bytes()).expect(ABSENT);
    let text = answer.text();
    let got: Value = serde_json::from_str(text.lines().last().expect("two results")).expect("it is JSON");
    assert_eq!(got["value"], "a b");
    world.client(&["get", "never"]).expect(ABSENT);
    let wrong = world.client_with_input(&["shell"], b"get fruit-1\nput\n").expect(USAGE);
    assert!(wrong.stderr.contains("line 2"), "{}", wrong.stderr);
}

/// `shell` and `batch` accept the same encodings and line endings as `import`, which has its own test.
fn input_encodings_are_detected(world: &World) {
    let wide =
        |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let lines = "put saved 'a b'\r\nget saved\r\n";
    let answer = world.client_with_input(&["shell"], &wide(lines)).expect(OK);
    assert_eq!(answer.text().lines().last(), Some("a b"));
    let table = "op;key;value\r\nput;saved;x;\r\nget;fruit-1;\r\n".replace("x;", "\"x;\"");
    let list = "[{\"op\":\"put\",\"key\":\"saved\",\"value\":\"x;\"}]";
    for operations in [wide(&table), wide(list), list.into()] {
        world.client_with_input(&["batch"], &operations).expect(OK);
        assert_eq!(world.client(&["get", "saved", "-o", "raw"]).expect(OK).stdout, b"x;");
        world.client(&["delete", "saved"]).expect(OK);
    }
    for command in [&["shell"][..], &["batch"], &["import", "-"]] {
        for (input, reason) in [(&b"put saved M\xfcller\n"[..], "Windows-1252"), (b"\x1f\x8b\x08\0", "zcat")]
        {
            let refused = world.client_with_input(command, input).expect(FAILED);
            assert!(refused.stderr.contains(reason), "{command:?}: {}", refused.stderr);
        }
    }
    // A value is stored as raw bytes, without decoding.
    fs::write(world.file("value"), wide("a\r\n")).expect("it is writable");
    world.client(&["put", "saved", "--file", &world.file("value")]).expect(OK);
    assert_eq!(world.client(&["get", "saved", "-o", "raw"]).expect(OK).stdout, wide("a\r\n"));
    world.client(&["delete", "saved"]).expect(OK);
}

/// Kubernetes sets `KRITA_PORT` to a URL, and users mistype variables.
fn invalid_environment_variables_are_handled(world: &World) {
    let with_port = |port: &str, arguments: &[&str]| {
        run(
            world
                .command("kritaclient", &[&["get", "fruit-1"][..], arguments].concat())
                .env("KRITA_PORT", port),
            &[],
        )
    };
    let linked = with_port("tcp://10.0.0.1:8080", &[]).expect(OK);
    assert!(linked.stderr.contains("comes from Kubernetes"), "{}", linked.stderr);
    let wrong = with_port("many", &[]).expect(USAGE);
    assert!(wrong.stderr.contains("KRITA_PORT is \"many\""), "{}", wrong.stderr);
    let address = format!("localhost:{}", world.cluster.port(2));
    with_port("many", &["--host", &address]).expect(OK);
    with_port("many", &["--port", &world.cluster.port(2).to_string()]).expect(OK);
    // An empty variable does not fall back to the profile's token.
    let mut without_token = world.command("kritaclient", &["get", "fruit-1"]);
    run(without_token.env("KRITA_TOKEN", ""), &[]).expect(USAGE);
}

/// Repeats a health command until it succeeds, because a leader may be changing.
fn healthy(command: &mut Command) -> CommandResult {
    let answer = wait_until("the cluster is healthy", WAIT_MAX, || {
        Some(run(command, &[])).filter(|it| it.code == Some(OK))
    });
    answer.unwrap_or_else(|error| panic!("{command:?}: {error}"))
}

fn colour_follows_the_terminal_and_environment(world: &World) {
    let coloured = |variables: &[(&str, &str)]| {
        let mut command = world.command("kritaclient", &["health-check", "--all"]);
        command.envs(variables.iter().copied());
        healthy(&mut command).stdout.contains(&0x1b)
    };
    assert!(!coloured(&[]), "a pipe is no terminal");
    assert!(coloured(&[("CLICOLOR_FORCE", "1")]));
    assert!(!coloured(&[("CLICOLOR_FORCE", "1"), ("NO_COLOR", "1")]));
}

fn invalid_cluster_changes_are_rejected(world: &World) {
    for (arguments, code, word) in [
        (&["node", "drain", "node3"][..], USAGE, "--yes"),
        (&["node", "decommission", "node3"], USAGE, "--yes"),
        (&["node", "drain", "missing", "--yes"], FAILED, "the nodes are node1, node2, node3"),
        (&["node", "drain", "missing", "--dry-run"], FAILED, "unknown node missing"),
        (&["node", "decommission", "node3", "--dry-run"], FAILED, "needs 3 replicas"),
        (&["node", "retire", "node3", "--yes"], FAILED, "node3: it is still running"),
        (&["node", "call-back", "9"], FAILED, "unknown node 9"),
        (&["job", "show", "99"], FAILED, "job 99 not found"),
        (&["job", "cancel", "99"], FAILED, "job 99 is not running"),
        (&["shard", "transfer-leader", "99999", "--to", "node1"], FAILED, "no such shard"),
        (&["shard", "move", "1", "--from", "node1"], USAGE, "--yes"),
        (&["shard", "move", "1", "--from", "node1", "--to", "node1"], FAILED, "two different nodes"),
        (&["shard", "move", "1", "--from", "node1", "--to", "node2"], FAILED, "has a replica of shard 1"),
    ] {
        let answer = world.ctl(arguments).expect(code);
        assert!(answer.stdout.is_empty() && answer.stderr.contains(word), "{arguments:?}: {answer:?}");
    }
}

fn doctor_runs_every_check(world: &World) {
    let doctor = healthy(&mut world.command("kritactl", &["doctor", "-o", "yaml"]));
    let checks: Vec<Value> = serde_saphyr::from_str(&doctor.text()).expect("YAML");
    for name in [
        "kernel",
        "io_uring",
        "memlock",
        "open files",
        "memory",
        "disk",
        "encryption",
        "clock",
        "certificates",
        "token",
        "pinning",
        "peer",
    ] {
        let found: Vec<&Value> = checks.iter().filter(|check| check["check"] == name).collect();
        assert!(!found.is_empty(), "doctor looks at {name}");
    }
    assert_eq!(checks.iter().filter(|check| check["check"] == "peer").count(), 3);
    let strict = world.ctl(&["doctor", "--security"]).expect(UNHEALTHY).text();
    for (verdict, name, found) in [("ok", "tls", "enabled"), ("bad", "audit reads", "off on")] {
        assert!(strict.contains(&format!("{verdict:7}  {name:13}  {found}")), "{strict}");
    }
}

/// The profile lists all nodes, so the commands still work when the first one is down.
fn health_commands_report_a_lost_node(world: &mut World) {
    world.cluster.kill(1);
    let served = wait_until("the others serve", WAIT_MAX, || {
        (world.client(&["get", "fruit-1"]).code == Some(OK)).then_some(())
    });
    served.unwrap_or_else(|error| panic!("{error}"));
    let health = json_of(&world.client(&["health-check", "--all", "-o", "json"]).expect(UNHEALTHY));
    let members = health["members"].as_array().expect("a list").clone();
    assert_eq!(members.len(), 3, "a node that is not reached is in the list");
    assert_eq!(members[0]["state"], "unreachable");
    let nodes = world.ctl(&["node", "list"]).expect(UNHEALTHY).text();
    assert_eq!(nodes.lines().filter(|line| line.contains("unreachable")).count(), 1, "{nodes}");
    // A health check of a single node also reports the lost node.
    let one = format!("localhost:{}", world.cluster.port(2));
    let missed = wait_until("node2 misses node1", WAIT_MAX, || {
        let answer = world.client(&["health-check", "--host", &one]);
        answer.text().contains("cannot talk to node1").then_some(answer)
    });
    missed.unwrap_or_else(|error| panic!("{error}")).expect(UNHEALTHY);
    let doctor = world.ctl(&["doctor"]).expect(UNHEALTHY).text();
    let gone = world.cluster.address(1);
    assert!(doctor.lines().any(|line| line.starts_with("bad") && line.contains(&gone)), "{doctor}");
    // With all nodes down, the command lists them as unreachable instead of failing to connect.
    world.cluster.kill(2);
    world.cluster.kill(3);
    let health = json_of(&world.client(&["health-check", "--all", "-o", "json"]).expect(UNHEALTHY));
    assert_eq!(health["members"].as_array().map(Vec::len), Some(3));
}

#[test]
fn help_and_completions_work_without_a_cluster() {
    for (program, commands) in [
        ("kritaclient", &["put", "get", "delete", "list-keys", "scan", "batch", "export", "import"][..]),
        ("kritactl", &["status", "doctor", "verify", "scrub"]),
    ] {
        let help = run(&mut bare(program, &["--help"]), &[]).expect(OK).text();
        assert!(help.contains("Exit codes") && help.contains("Examples"), "{help}");
        for command in commands {
            let help = run(&mut bare(program, &[command, "--help"]), &[]).expect(OK).text();
            assert!(help.contains(&format!("  {program} {command}")), "an example: {help}");
        }
        for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
            let script = run(&mut bare(program, &["completions", shell]), &[]).expect(OK).text();
            assert!(script.contains(program) && script.contains(commands[0]), "{shell}");
        }
    }
    let empty = TestDirectory::new("empty");
    let answer = run(bare("kritaclient", &["get", "a"]).current_dir(empty.path()), &[]).expect(FAILED);
    assert!(
        answer.stderr.contains("certificates") && answer.stderr.lines().count() == 1,
        "{}",
        answer.stderr
    );
}
