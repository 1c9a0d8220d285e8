//! Automated style checks, so that reviews can focus on design. Each finding says how to fix it.

#![allow(clippy::disallowed_methods, reason = "this test looks at the real source tree")]

use std::path::Path;

use krita_tests::source::{SourceFile, assert_none, files, names, root};

/// The maximum number of lines in a file, excluding its unit tests.
const LINES_MAX: usize = 700;

/// The maximum width of a line of code.
const WIDTH_MAX: usize = 120;

/// The maximum width in a file with a hand-aligned table.
const TABLE_WIDTH_MAX: usize = 150;

/// Files that may call `sleep`, each with its reason.
const MAY_SLEEP: [(&str, &str); 33] = [
    (
        "tests/tests/processes/insights.rs",
        "workloads that pace their requests, and a transaction that holds its lock",
    ),
    ("tests/tests/processes/security_drill.rs", "a workload that paces its requests"),
    ("bin/client/src/control/erase.rs", "a command that polls the progress of an erasure"),
    ("benches/load/src/targets/token.rs", "its thread polls the token's file"),
    ("bin/server/src/jwt/loader.rs", "its thread limits the rate of requests to a provider"),
    ("bin/server/src/layout.rs", "it tries a busy port once more, because a killed node releases it late"),
    ("backup/src/archive/source.rs", "the archiver paces its reads and its retries"),
    ("backup/src/archive/prune.rs", "a command that waits for a running backup to end"),
    ("bin/client/src/control/compact.rs", "a command that polls a node until its compaction has ended"),
    ("tests/tests/database/atomic_reads.rs", "a workload that varies the time between its requests"),
    ("bin/client/src/control/events.rs", "a command that polls for new events"),
    ("bin/client/src/control/jobs.rs", "a command that polls a job until it has ended"),
    (
        "bin/client/src/control/kubernetes/forming.rs",
        "a command that polls the pods until they have a cluster",
    ),
    (
        "bin/client/src/control/shrink.rs",
        "a command that polls the members until the surplus ones are removed",
    ),
    ("bin/client/src/control/may_stop.rs", "a command that waits up to a second for replicas to catch up"),
    ("backup/src/restore/quotas.rs", "waits for the cluster to measure freed space"),
    ("backup/src/standby/follower.rs", "it polls the location for new changes"),
    ("backup/src/standby/verify.rs", "it polls until the standby has caught up, within a bound"),
    ("backup/src/standby/switch.rs", "it polls the archive for a sign of a running primary, within a bound"),
    ("backup/src/standby/driver.rs", "it polls the location and the roles of the sites"),
    ("backup/src/standby/archiving.rs", "a standby's archiver polls until the promotion"),
    ("tests/tests/processes/recovery/operators.rs", "it interrupts commands after random times"),
    ("backup/src/storage/lock.rs", "it polls another process's lease, within a bound"),
    ("bin/client/src/control/by_hand.rs", "a command that polls nodes until they serve, within a bound"),
    (
        "bin/client/src/control/recover.rs",
        "a command that retries until nodes have the new metadata, within a bound",
    ),
    ("bin/client/src/data/queue/worker.rs", "it polls the command that processes a job, and extends the job"),
    ("tests/src/machine.rs", "wait_until polls a process, within a bound: the one place where tests wait"),
    ("tests/tests/processes/point_in_time.rs", "it paces a workload that must span real time"),
    ("tests/tests/processes/recovery.rs", "it slows a bounded poll that starts a process each time"),
    ("tests/tests/processes/recovery/shop.rs", "it paces a workload that must span real time"),
    ("bin/toolkit/src/chunks.rs", "it waits for the delay that an overloaded node suggests"),
    ("bin/toolkit/src/key_source.rs", "it polls the command that prints a key, within a bound"),
    ("xtask/src/planted.rs", "it polls a test with a planted bug, which may hang, within a bound"),
];

fn rust() -> Vec<SourceFile> {
    files(&[".rs"])
}

#[test]
fn every_file_opens_with_a_doc_comment() {
    let opens = |file: &SourceFile| file.text.starts_with("//! ") || file.text.starts_with("#!/");
    let findings: Vec<String> = rust()
        .iter()
        .filter(|file| !opens(file))
        .map(|file| format!("{}:1: open with `//!`: what the file is for, and its place", file.path))
        .collect();
    assert_none(&findings);
}

#[test]
fn files_are_within_the_line_limit() {
    let mut findings = Vec::new();
    for file in files(&[".rs", ".go", ".java"]) {
        let unit_tests = file.path.ends_with("/tests.rs") || file.path.contains("/src/tests/");
        let lines = file.lines_before_tests().len();
        if lines > LINES_MAX && !unit_tests {
            let path = file.path;
            findings.push(format!("{path}: {lines} lines without tests: split it, {LINES_MAX} are enough"));
        }
    }
    assert_none(&findings);
}

#[test]
fn no_placeholder_macros_or_comments_remain() {
    // The strings are split, so that this file does not match them.
    let macros = [
        (concat!("to", "do!"), "write it, or leave it out"),
        (concat!("unimple", "mented!"), "write it, or return a typed error"),
        (concat!("db", "g!"), "use tracing, or nothing"),
    ];
    let marks = [concat!("FIX", "ME"), concat!("XX", "X"), concat!("TO", "DO")];
    let mut findings = Vec::new();
    for file in rust() {
        for (number, line) in file.code() {
            for (name, instead) in macros.iter().filter(|(name, _)| line.contains(name)) {
                findings.push(format!("{}:{number}: {name}: {instead}", file.path));
            }
        }
    }
    for file in files(&[".rs", ".go", ".java", ".md", ".proto", ".toml", ".yaml", ".ci/run"]) {
        for (number, line) in (1..).zip(file.text.lines()) {
            for mark in marks.iter().filter(|mark| names(line, mark)) {
                findings.push(format!("{}:{number}: {mark}: open an issue instead, or do it now", file.path));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn only_long_tests_are_ignored_and_only_allowed_files_call_sleep() {
    let ignored = concat!("#[ign", "ore");
    let sleeps = [concat!("thread::sl", "eep"), concat!("thread::pa", "rk_timeout")];
    let mut findings = Vec::new();
    for file in rust() {
        let path = &file.path;
        let may_sleep = MAY_SLEEP.iter().any(|(allowed, _)| allowed == path);
        for ((number, line), with_strings) in file.code().into_iter().zip(file.text.lines()) {
            if line.contains(ignored) && !with_strings.contains("long suite") {
                findings.push(format!("{path}:{number}: only the long suite's tests may be ignored"));
            }
            if !may_sleep && sleeps.iter().any(|sleep| line.contains(sleep)) && !path.starts_with("runtime/")
            {
                let instead = "krita_tests::process::wait_until (a bounded poll), or virtual time";
                findings.push(format!("{path}:{number}: a sleep: use {instead}"));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn files_have_no_stray_whitespace_long_lines_or_machine_specific_paths() {
    let machine =
        [concat!("/ho", "me/"), concat!("/ro", "ot/"), concat!("/Us", "ers/"), concat!("/wo", "rk/")];
    let mut findings = Vec::new();
    for file in
        files(&[".rs", ".go", ".java", ".md", ".toml", ".proto", ".yaml", ".yml", ".cff", ".sh", ".ci/run"])
    {
        let path = &file.path;
        // gofmt indents with tabs.
        let has_go = path.ends_with(".go") || (path.ends_with(".md") && file.text.contains("```go"));
        let is_code = [".rs", ".go", ".java"].iter().any(|ending| path.ends_with(ending));
        let lays_out_a_table = file.text.contains("#[rustfmt::skip]");
        let width_max = if lays_out_a_table { TABLE_WIDTH_MAX } else { WIDTH_MAX };
        if !file.text.ends_with('\n') || file.text.ends_with("\n\n") {
            findings.push(format!("{path}: end the file with one line feed"));
        }
        for (number, line) in (1..).zip(file.text.lines()) {
            if line.contains('\t') && !has_go {
                findings.push(format!("{path}:{number}: a tab: use spaces"));
            }
            if line.ends_with([' ', '\r']) {
                findings.push(format!("{path}:{number}: trailing space: delete it"));
            }
            if is_code && line.chars().count() > width_max {
                findings.push(format!("{path}:{number}: longer than {width_max}: break the line"));
            }
            if let Some(place) = machine.iter().find(|place| line.contains(*place)) {
                findings.push(format!("{path}:{number}: a path of one machine ({place}): make it relative"));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn code_avoids_nondeterministic_select_and_hash_iteration() {
    let select = concat!("sele", "ct!");
    let excepted = ["clients/", "bin/client/", "tests/", "xtask/", "backup/src/standby/machine/model/"];
    let fixed = |path: &str, line: &str| path == "runtime/src/lib.rs" && line.contains("FixedState");
    let mut findings = Vec::new();
    for file in rust() {
        let path = &file.path;
        for (number, line) in file.code() {
            let line = line.as_str();
            if line.contains(select) && !line.contains(concat!("tokio::sele", "ct!")) {
                let instead = "select_biased!, or poll by hand: the order must not be random";
                findings.push(format!("{path}:{number}: {select} is random: use {instead}"));
            }
            let hashed = names(line, "HashMap") || names(line, "HashSet");
            if hashed && !excepted.iter().any(|start| path.starts_with(start)) && !fixed(path, line) {
                let instead = "BTreeMap, or krita_runtime::FixedHashMap";
                findings
                    .push(format!("{path}:{number}: a hash order that differs by process: use {instead}"));
            }
        }
    }
    assert_none(&findings);
}

/// The targets of a Markdown text's links, with their line numbers; code blocks are left out.
fn links(text: &str) -> Vec<(usize, String)> {
    let mut in_code = false;
    let mut found = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        }
        if in_code {
            continue;
        }
        for (at, _) in line.match_indices("](") {
            let target = line[at + 2..].split(')').next().expect("a split has a first part");
            let target = target.split_whitespace().next().unwrap_or_default();
            found.push((number, target.to_owned()));
        }
    }
    found
}

/// The anchors of a Markdown text's headings, as GitHub derives them; code blocks are left out.
fn anchors(text: &str) -> Vec<String> {
    let prose = text.split("```").step_by(2).flat_map(str::lines);
    let headings = prose.filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let is_kept = |c: &char| c.is_alphanumeric() || ['-', '_'].contains(c);
    headings
        .map(|heading| heading.to_lowercase().replace(' ', "-").chars().filter(is_kept).collect())
        .collect()
}

#[test]
fn links_between_documents_resolve() {
    let mut findings = Vec::new();
    for file in files(&[".md"]) {
        for (number, link) in links(&file.text) {
            if ["http://", "https://", "mailto:"].iter().any(|start| link.starts_with(start)) {
                continue;
            }
            let (target, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let folder = Path::new(&file.path).parent().expect("a file has a parent");
            let there = match target.strip_prefix('/') {
                Some(from_root) => root().join(from_root),
                None if target.is_empty() => root().join(&file.path),
                None => root().join(folder).join(target),
            };
            let has_anchor = |text: String| anchors(&text).iter().any(|found| found == anchor);
            if !there.exists() {
                findings.push(format!("{}:{number}: {target} does not exist: correct the link", file.path));
            } else if !anchor.is_empty() && !std::fs::read_to_string(&there).is_ok_and(has_anchor) {
                findings.push(format!("{}:{number}: {link} names no heading: correct the anchor", file.path));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn pages_named_in_comments_and_messages_exist() {
    let is_in_path = |c: char| c.is_alphanumeric() || "/_.".contains(c);
    let mut findings = Vec::new();
    for file in files(&[".rs", ".proto", ".py", ".md", ".toml", ".yaml", ".service"]) {
        for (at, _) in file.text.match_indices("docs/") {
            let path =
                file.text[at..].split(|c| !is_in_path(c)).next().unwrap_or_default().trim_end_matches('.');
            if path.ends_with(".md") && !root().join(path).exists() {
                findings
                    .push(format!("{}: {path} does not exist: name the page that replaced it", file.path));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn the_table_of_contents_lists_every_page_of_the_manual() {
    let index = std::fs::read_to_string(root().join("docs/SUMMARY.md")).expect("the file is there");
    let listed: Vec<String> = links(&index).into_iter().map(|(_, target)| format!("docs/{target}")).collect();
    // `architecture.md` only forwards to its page in `internals`.
    let not_pages = ["SUMMARY.md", "architecture.md"];
    let is_page = |path: &str| path.strip_prefix("docs/").is_some_and(|rest| !not_pages.contains(&rest));
    let findings: Vec<String> = files(&[".md"])
        .iter()
        .filter(|file| is_page(&file.path) && !listed.contains(&file.path))
        .map(|file| format!("{}: link to this page from docs/SUMMARY.md", file.path))
        .collect();
    assert_none(&findings);
}

#[test]
fn anchor_parser_derives_anchors_from_markdown_headings() {
    let text = "# One two\n```sh\n# a comment\n```\n### A node's `join_list`, re-read\n";
    assert_eq!(anchors(text), ["one-two", "a-nodes-join_list-re-read"]);
}

#[test]
fn link_parser_extracts_markdown_link_targets() {
    let text = "[a](b.md#c) and [d](https://e)\n```\n[no](no)\n```\n![f](g.png \"title\")\n";
    let found: Vec<String> = links(text).into_iter().map(|(_, target)| target).collect();
    assert_eq!(found, ["b.md#c", "https://e", "g.png"]);
}
