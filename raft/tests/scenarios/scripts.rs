//! Golden scripts: each drives one group with one event per line, and records what happens.
//!
//! A script in `tests/scripts` is a sequence of `> command` lines, each followed by what then happens. Replicas are
//! numbers. Each has its own clock, and a disk that writes at once unless it is held. Messages wait on their links
//! until they are delivered. `KRITA_BLESS=1 cargo test -p krita-raft scripts::` updates the scripts with what
//! happens now; read the difference before you commit it.
//!
//! | command | meaning |
//! |---|---|
//! | `group 3 [learners=1] [lease=off] [pre_vote=off] [quiesce=1s] [cache=0] [window=64]` | a new group, first start |
//! | `tick 1 200ms`, `time 200ms` | the clock of one replica, or of all, advances, and it is ticked |
//! | `elect 1` | its clock passes its election timer, then all messages are delivered |
//! | `expire 1` | its clock passes its election timer |
//! | `propose 1 text`, `read 1 7`, `transfer 1 2`, `campaign 1`, `step_down 1`, `wake 1`, `core_died 2 1` | calls |
//! | `recover 1` | forced recovery: it becomes the only member |
//! | `deliver`, `deliver 1->2`, `drop 1->2` | delivers all messages, or those on one link; or drops them |
//! | `cut 1 2`, `heal` | partitions two replicas; ends all partitions |
//! | `hold 1`, `durable 1`, `release 1` | stalls its disk; completes the pending writes; ends the stall |
//! | `forget 3 after=2 votes`, `forget 3 all`, `forget 3 state` | while down, its disk loses this: it is suspect |
//! | `suspect 2 memory`, `suspect 2 state` | while running, it detects lost entries or a corrupt state |
//! | `crash 3`, `restart 3`, `checkpoint 1`, `snapshot 1->3` | a checkpoint also compacts the log |
//! | `checkpoint 1 3`, `snapshot 1->3 no-reply` | retains this many entries; loses the snapshot's response |
//! | `join 4` | a new replica with an empty configuration |
//! | `change 1 add=4`, `change 1 promote=4 remove=1,2 demote=3 [expected=5@1]` | proposes a membership change |
//! | `status` | one line for each replica |
// A test runner must read and write its scripts.
#![allow(clippy::disallowed_methods)]

use std::fmt::Write as _;
use std::path::Path;

use crate::story::ScriptedGroup;

/// Runs a script, and returns its text with the actual output after each command.
fn run(script: &str) -> String {
    let mut story = ScriptedGroup::default();
    let mut output = String::new();
    for line in script.lines() {
        if let Some(command) = line.strip_prefix("> ") {
            writeln!(output, "{line}").unwrap();
            for event in story.command(command) {
                writeln!(output, "  {event}").unwrap();
            }
        } else if !line.starts_with("  ") {
            writeln!(output, "{line}").unwrap();
        }
    }
    output
}

#[test]
fn scripts_match_recorded_output() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut paths: Vec<_> = std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(paths.len() >= 15, "scripts are missing");
    let mut differing = Vec::new();
    for path in paths {
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        let script = std::fs::read_to_string(&path).unwrap();
        let run = std::panic::catch_unwind(|| run(&script));
        let Ok(output) = run else {
            differing.push(name);
            continue;
        };
        if output == script {
            continue;
        }
        if std::env::var_os("KRITA_BLESS").is_some() {
            std::fs::write(&path, output).unwrap();
            continue;
        }
        for (expected, found) in
            script.lines().zip(output.lines()).filter(|(expected, found)| expected != found).take(5)
        {
            eprintln!("{name}: expected `{expected}`, found `{found}`");
        }
        differing.push(name);
    }
    for name in &differing {
        eprintln!("script {name} differs");
    }
    assert!(differing.is_empty(), "scripts differ: {differing:?}");
}

/// A group of five removes two lost replicas, as it does when the replication factor shrinks automatically. The two
/// then return with their old configuration, under which they need only one more vote for a majority.
#[test]
fn two_removed_replicas_cannot_win_an_election() {
    let mut story = ScriptedGroup::default();
    let mut run = |commands: &str| -> Vec<String> {
        commands.split(';').flat_map(|command| story.command(command.trim())).collect()
    };
    run(
        "group 5 pre_vote=off; elect 1; crash 4; crash 5; change 1 remove=4; deliver; change 1 remove=5; deliver",
    );
    let status = run("time 500ms; deliver; status");
    assert_eq!(
        status.iter().filter(|line| line.contains("commit 5 members 1 2 3")).count(),
        3,
        "{status:#?}"
    );
    // Replica 3 has no leader, so only its longer log prevents it from voting for the removed replicas.
    run("crash 1; crash 2; restart 4; restart 5; time 10s; deliver");
    let events = run("elect 4; elect 5; elect 4; elect 5");
    assert!(events.iter().any(|event| event.contains("my vote")), "they vote for each other: {events:#?}");
    assert!(!events.iter().any(|event| event.contains(" leads ")), "{events:#?}");
}
