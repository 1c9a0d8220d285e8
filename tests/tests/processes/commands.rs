//! `kritaclient` and `kritactl` against a real cluster: every command in every format, exit codes, profiles, colour,
//! prompts, and that what is interrupted goes on.

#![allow(clippy::disallowed_methods, reason = "these tests speak to real processes")]

mod counters;
mod files;
mod formats;
mod queries;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use krita_tests::process::{Answer, Cluster, TestDirectory, command_path, free_ports, run, wait_until};
use krita_tests::run_scenarios;
use serde_json::{Value, json};

const OK: i32 = 0;
const FAILED: i32 = 1;
const USAGE: i32 = 2;
const ABSENT: i32 = 3;
const DENIED: i32 = 4;
const UNAVAILABLE: i32 = 5;
const UNHEALTHY: i32 = 10;
const DAMAGED: i32 = 11;

/// Keys enough that removing or importing them takes several pieces.
const MANY: usize = 12_000;

/// How long anything may take here.
const PATIENCE: Duration = Duration::from_secs(30);

/// A cluster, the folder of its profile, and a folder for files.
struct World {
    cluster: Cluster,
    files: TestDirectory,
}

impl World {
    fn profile(&self) -> PathBuf {
        self.cluster.certificates().parent().expect("certificates stand in the profile").to_owned()
    }

    fn file(&self, name: &str) -> String {
        self.files.path().join(name).display().to_string()
    }

    /// A command that knows the cluster by its profile alone.
    fn command(&self, name: &str, arguments: &[&str]) -> Command {
        let mut command = bare(name, arguments);
        command.current_dir(self.files.path()).arg("--profile").arg(self.profile());
        command
    }

    fn client(&self, arguments: &[&str]) -> Answer {
        run(&mut self.command("kritaclient", arguments), &[])
    }

    fn client_with_input(&self, arguments: &[&str], input: &[u8]) -> Answer {
        run(&mut self.command("kritaclient", arguments), input)
    }

    fn ctl(&self, arguments: &[&str]) -> Answer {
        run(&mut self.command("kritactl", arguments), &[])
    }

    /// How many keys begin like this, as `delete --dry-run` counts them.
    fn count(&self, prefix: &str) -> u64 {
        let answer = self.client(&["delete", "--prefix", prefix, "--dry-run", "-o", "json"]).expect(OK);
        json_of(&answer)["keys"].as_u64().expect("it counts")
    }
}

/// A command in an environment that says nothing of clusters and colours.
fn bare(name: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(command_path(name));
    for variable in ["PROFILE", "HOST", "PORT", "CLUSTER_NAME", "TOKEN", "TLS_CERT_PATH"] {
        command.env_remove(format!("KRITA_{variable}"));
    }
    command.env_remove("NO_COLOR").env_remove("CLICOLOR_FORCE").args(arguments);
    command
}

fn json_of(answer: &Answer) -> Value {
    serde_json::from_slice(&answer.stdout).unwrap_or_else(|error| panic!("{error}: {answer:?}"))
}

#[test]
fn commands_do_what_they_say_on_a_cluster() {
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
        queries::range_is_reversed_counted_and_deleted(&world);
        queries::patch_keeps_other_fields_exact(&world);
        a_call_tells_where_its_time_went(&world);
        what_is_exported_is_imported(&world);
        a_table_comes_in_and_goes_out(&world);
        an_interrupted_import_goes_on(&world);
        an_interrupted_delete_goes_on(&world);
        files::rows_with_one_key_are_not_lost(&world);
        files::a_note_that_cannot_be_written_is_all_that_is_lost(&world);
        files::an_import_that_cannot_note_how_far_it_is_does_not_begin(&world);
        files::nothing_goes_on_in_another_cluster(&world);
        files::two_exports_do_not_write_one_file(&world);
        files::an_export_replaces_a_file_and_nothing_else(&world);
        files::a_script_in_the_shell_does_not_wait_for_itself(&world);
        files::a_shell_that_prints_to_a_file_asks_the_person(&world);
        files::what_was_not_run_is_said_where_nobody_reads(&world);
        nobody_is_asked_where_nobody_is(&world);
        exit_codes_follow_the_table(&world);
        the_shell_runs_lines(&world);
        input_is_read_as_it_was_saved(&world);
        variables_do_no_harm(&world);
        colour_is_for_terminals(&world);
        formats::every_client_command_has_every_format(&world);
        formats::every_control_command_has_every_format(&world);
        doctor_looks_at_everything(&world);
        formats::jobs_are_listed_and_cancelled_in_every_format(&world);
        formats::leadership_commands_have_every_format(&world);
        changes_that_cannot_be_are_refused(&world);
        a_lost_node_is_told_of(&mut world);
    }
}

fn a_call_tells_where_its_time_went(world: &World) {
    let put = world.client(&["put", "traced", "v", "--trace"]).expect(OK);
    for part in ["Put: ", "to node ", ": queue ", ", flush ", ", replicate "] {
        assert!(put.stderr.contains(part), "no {part:?} in {}", put.stderr);
    }
    let got = world.client(&["get", "traced", "--trace"]).expect(OK);
    assert_eq!(got.text(), "v", "the timeline goes elsewhere");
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
    world.client_with_input(&["import", "-", "--dry-run"], line).expect(OK);
    world.ctl(&["scrub", "--all", "--dry-run"]).expect(OK);
    world.client(&["get", "never"]).expect(ABSENT);
    assert_eq!(world.client(&["get", "fruit-1"]).expect(OK).text(), "value 1");
}

/// An export's pairs, without versions, which an import gives anew.
fn pairs(path: &str) -> Vec<Value> {
    let text = fs::read_to_string(path).expect("an export is text");
    let pairs = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("each line is JSON"));
    let pairs = pairs.map(|mut pair| {
        pair.as_object_mut().expect("each line is an object").remove("version");
        pair
    });
    pairs.collect()
}

fn what_is_exported_is_imported(world: &World) {
    // Keys and values that are no text, that look like lines, that steer terminals, that are empty.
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
    // Cut off, it is refused whole.
    let whole = fs::read(&first).expect("it was written");
    fs::write(world.file("cut.jsonl"), &whole[..whole.len() / 2]).expect("it is writable");
    let cut = world.client(&["import", &world.file("cut.jsonl")]).expect(FAILED);
    assert!(cut.stderr.contains("nothing was imported"), "{}", cut.stderr);
    assert_eq!(world.count("bin/"), 0);
    world.client(&["import", &first]).expect(OK);
    world.client(&["export", &second, "--prefix", "bin/"]).expect(OK);
    assert!(pairs(&first) == pairs(&second), "what comes back is what was exported");
    // An export that was interrupted in the middle of a line goes on to the same end.
    let whole = fs::read(&second).expect("it was written");
    let third = world.file("third.jsonl");
    let half = whole.iter().position(|byte| *byte == b'\n').expect("it has lines") + 20;
    fs::write(format!("{third}.part"), &whole[..half]).expect("it is writable");
    world.client(&["export", &third, "--prefix", "bin/"]).expect(FAILED);
    world.client(&["export", &third, "--prefix", "other/", "--resume"]).expect(FAILED);
    world.client(&["export", &third, "--prefix", "bin/", "--resume"]).expect(OK);
    assert!(fs::read(&third).expect("it was written") == whole, "the whole is the same");
}

/// A sheet of accounts comes in, goes out and comes in again, and no text becomes a formula.
fn a_table_comes_in_and_goes_out(world: &World) {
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
    assert!(!std::path::Path::new(&world.file("none.csv")).exists(), "nothing is half a table");
}

fn many_lines(prefix: &str) -> String {
    (0..MANY).map(|number| format!("{{\"key\":\"{prefix}{number:06}\",\"value\":\"{number}\"}}\n")).collect()
}

/// Starts a command, and kills it (SIGKILL) as soon as something is seen. True if it was still running then.
fn interrupted(mut command: Command, what: &str, mut seen: impl FnMut() -> bool) -> bool {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = command.spawn().expect("the command starts");
    let mut has_ended = || !matches!(child.try_wait(), Ok(None));
    let waited = wait_until(what, PATIENCE, || (seen() || has_ended()).then_some(()));
    let was_running = matches!(child.try_wait(), Ok(None));
    // It may have ended by itself.
    let _ = child.kill();
    child.wait().expect("a child can be waited for");
    waited.unwrap_or_else(|error| panic!("{error}"));
    was_running
}

fn an_interrupted_import_goes_on(world: &World) {
    let file = world.file("many.jsonl");
    fs::write(&file, many_lines("many/")).expect("it is writable");
    let state = format!("{file}.import-state");
    let was_running = interrupted(world.command("kritaclient", &["import", &file]), "a piece is put", || {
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

fn an_interrupted_delete_goes_on(world: &World) {
    world.client(&["put", "many0", "a neighbour"]).expect(OK);
    let delete = ["delete", "--prefix", "many/", "--yes"];
    let was_running = interrupted(world.command("kritaclient", &delete), "the first keys are gone", || {
        world.client(&["get", "many/000000"]).code == Some(ABSENT)
    });
    // Whatever it had sent is done by the time that these are written, on every shard.
    world.client_with_input(&["import", "-"], many_lines("behind/").as_bytes()).expect(OK);
    let left = world.count("many/");
    println!("delete killed while running: {was_running}; {left} of {MANY} keys are left");
    assert!(left < MANY as u64);
    let answer = world.client(&["delete", "--prefix", "many/", "--yes", "-o", "json"]).expect(OK);
    assert_eq!(json_of(&answer)["keys"].as_u64(), Some(left));
    assert_eq!(world.count("many/"), 0);
    assert_eq!(world.client(&["get", "many0"]).expect(OK).text(), "a neighbour");
}

fn nobody_is_asked_where_nobody_is(world: &World) {
    let refused = world.client(&["delete", "--prefix", "fruit-"]).expect(USAGE);
    assert!(refused.stderr.contains("--yes"), "{}", refused.stderr);
    let yes = world.client_with_input(&["delete", "--prefix", "fruit-"], b"y\n").expect(USAGE);
    assert!(yes.stdout.is_empty(), "an answer from a pipe is no answer: {yes:?}");
    assert_eq!(world.count("fruit-"), 3);
}

fn exit_codes_follow_the_table(world: &World) {
    let nobody = free_ports(1).to_string();
    for (arguments, code, word) in [
        (&["get", "absent"][..], ABSENT, "absent"),
        (&["get", "fruit-1", "--token", "wrong"], DENIED, "KRITA_TOKEN"),
        (&["health-check", "--all", "--token", "wrong"], DENIED, "KRITA_TOKEN"),
        (&["get", "fruit-1", "--cluster-name", "other"], FAILED, "--cluster-name"),
        (&["get", "fruit-1", "--insecure"], FAILED, "pass the cluster's ca.crt"),
        (
            &["get", "fruit-1", "--host", "127.0.0.1", "--port", &nobody, "--timeout", "1s"],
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
        // The flags that are typed last win over the harness' own profile, where they may be given once only.
        let mut command = match arguments.contains(&"--profile") {
            true => bare("kritaclient", arguments),
            false => world.command("kritaclient", arguments),
        };
        let answer = run(command.current_dir(world.files.path()), &[]).expect(code);
        assert!(answer.stdout.is_empty(), "{answer:?}");
        assert!(answer.stderr.contains(word), "{arguments:?}: {}", answer.stderr);
        assert_eq!(answer.stderr.lines().count(), 1, "one line says it: {}", answer.stderr);
    }
    let wrong = world.client(&["list-kyes"]).expect(USAGE);
    assert!(wrong.stderr.contains("'list-keys'"), "what was meant is said: {}", wrong.stderr);
    let wrong = world.client(&["list-keys", "--limti", "3"]).expect(USAGE);
    assert!(wrong.stderr.contains("'--limit'"), "{}", wrong.stderr);
}

fn the_shell_runs_lines(world: &World) {
    let lines = "put shell-key 'a b'\n# a comment\n\nget shell-key -o json\nget absent\nput never x\n";
    let answer = world.client_with_input(&["shell"], lines.as_bytes()).expect(ABSENT);
    let text = answer.text();
    let got: Value = serde_json::from_str(text.lines().last().expect("two results")).expect("it is JSON");
    assert_eq!(got["value"], "a b");
    world.client(&["get", "never"]).expect(ABSENT);
    let wrong = world.client_with_input(&["shell"], b"get fruit-1\nput\n").expect(USAGE);
    assert!(wrong.stderr.contains("line 2"), "{}", wrong.stderr);
}

/// `import` has its own test; what goes into the others may come from the same programs.
fn input_is_read_as_it_was_saved(world: &World) {
    let wide =
        |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let lines = "put saved 'a b'\r\nget saved\r\n";
    for lines in [wide(lines), lines.replace("\r\n", "\r").into_bytes()] {
        let answer = world.client_with_input(&["shell"], &lines).expect(OK);
        assert_eq!(answer.text().lines().last(), Some("a b"));
    }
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
    // A value is bytes, whatever they look like.
    fs::write(world.file("value"), wide("a\r\n")).expect("it is writable");
    world.client(&["put", "saved", "--file", &world.file("value")]).expect(OK);
    assert_eq!(world.client(&["get", "saved", "-o", "raw"]).expect(OK).stdout, wide("a\r\n"));
    world.client(&["delete", "saved"]).expect(OK);
}

/// Kubernetes sets some variables, and people mistype others.
fn variables_do_no_harm(world: &World) {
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
    // An empty token is none: the profile's own is not sent in its place.
    let mut without_token = world.command("kritaclient", &["get", "fruit-1"]);
    run(without_token.env("KRITA_TOKEN", ""), &[]).expect(DENIED);
}

/// What a look at the cluster says once all is well: a shard may just be led by another node.
fn healthy(look: &mut Command) -> Answer {
    let answer =
        wait_until("all is well", PATIENCE, || Some(run(look, &[])).filter(|it| it.code == Some(OK)));
    answer.unwrap_or_else(|error| panic!("{look:?}: {error}"))
}

fn colour_is_for_terminals(world: &World) {
    let coloured = |variables: &[(&str, &str)]| {
        let mut command = world.command("kritaclient", &["health-check", "--all"]);
        command.envs(variables.iter().copied());
        healthy(&mut command).stdout.contains(&0x1b)
    };
    assert!(!coloured(&[]), "a pipe is no terminal");
    assert!(coloured(&[("CLICOLOR_FORCE", "1")]));
    assert!(!coloured(&[("CLICOLOR_FORCE", "1"), ("NO_COLOR", "1")]));
}

fn changes_that_cannot_be_are_refused(world: &World) {
    for (arguments, code, word) in [
        (&["node", "drain", "node3"][..], USAGE, "--yes"),
        (&["node", "decommission", "node3"], USAGE, "--yes"),
        (&["node", "drain", "nobody", "--yes"], FAILED, "the nodes are node1, node2, node3"),
        (&["node", "drain", "nobody", "--dry-run"], FAILED, "unknown node nobody"),
        (&["node", "decommission", "node3", "--dry-run"], FAILED, "needs 3 replicas"),
        (&["node", "retire", "node3", "--yes"], FAILED, "node3: it is still running"),
        (&["node", "call-back", "9"], FAILED, "unknown node 9"),
        (&["job", "show", "99"], FAILED, "job 99 not found"),
        (&["job", "cancel", "99"], FAILED, "job 99 is not running"),
        (&["shard", "transfer-leader", "99999", "--to", "node1"], FAILED, "no such shard"),
        (&["shard", "move", "1", "--from", "node1", "--to", "node1"], FAILED, "two different nodes"),
        (&["shard", "move", "1", "--from", "node1", "--to", "node2"], FAILED, "has a replica of shard 1"),
    ] {
        let answer = world.ctl(arguments).expect(code);
        assert!(answer.stdout.is_empty() && answer.stderr.contains(word), "{arguments:?}: {answer:?}");
    }
}

fn doctor_looks_at_everything(world: &World) {
    let doctor = healthy(&mut world.command("kritactl", &["doctor", "-o", "yaml"]));
    let checks: Vec<Value> = serde_saphyr::from_str(&doctor.text()).expect("YAML");
    for name in
        ["kernel", "io_uring", "memlock", "open files", "disk", "clock", "certificates", "token", "peer"]
    {
        let found: Vec<&Value> = checks.iter().filter(|check| check["check"] == name).collect();
        assert!(!found.is_empty(), "doctor looks at {name}");
    }
    assert_eq!(checks.iter().filter(|check| check["check"] == "peer").count(), 3);
}

/// The profile names all nodes, so that losing the first is no loss of the way.
fn a_lost_node_is_told_of(world: &mut World) {
    world.cluster.kill(1);
    let served = wait_until("the others serve", PATIENCE, || {
        (world.client(&["get", "fruit-1"]).code == Some(OK)).then_some(())
    });
    served.unwrap_or_else(|error| panic!("{error}"));
    let health = json_of(&world.client(&["health-check", "--all", "-o", "json"]).expect(UNHEALTHY));
    let members = health["members"].as_array().expect("a list").clone();
    assert_eq!(members.len(), 3, "a node that is not reached is in the list");
    assert_eq!(members[0]["state"], "unreachable");
    let nodes = world.ctl(&["node", "list"]).expect(UNHEALTHY).text();
    assert_eq!(nodes.lines().filter(|line| line.contains("unreachable")).count(), 1, "{nodes}");
    // Who polls one node alone hears of it, too.
    let one = format!("localhost:{}", world.cluster.port(2));
    let missed = wait_until("node2 misses node1", PATIENCE, || {
        let answer = world.client(&["health-check", "--host", &one]);
        answer.text().contains("cannot talk to node1").then_some(answer)
    });
    missed.unwrap_or_else(|error| panic!("{error}")).expect(UNHEALTHY);
    let doctor = world.ctl(&["doctor"]).expect(UNHEALTHY).text();
    let gone = world.cluster.address(1);
    assert!(doctor.lines().any(|line| line.starts_with("bad") && line.contains(&gone)), "{doctor}");
    // With nobody left, all that the profile names are unreachable, which is a state and no failure to look.
    world.cluster.kill(2);
    world.cluster.kill(3);
    let health = json_of(&world.client(&["health-check", "--all", "-o", "json"]).expect(UNHEALTHY));
    assert_eq!(health["members"].as_array().map(Vec::len), Some(3));
}

#[test]
fn without_a_cluster_the_commands_still_explain_themselves() {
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
