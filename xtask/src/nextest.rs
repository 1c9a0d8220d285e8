//! Runs tests with cargo-nextest, in parallel and each in its own process, as configured in `.config/nextest.toml`.
//! Reads each test's duration, skips and failure from the JUnit report.

#![allow(clippy::disallowed_methods, reason = "it reads a report that a command has written")]

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::steps::{Steps, build_tool, cargo, target};

/// The version to build if cargo-nextest is not installed.
const VERSION: &str = "0.9.143";

/// The maximum number of lines to keep from a failure message.
const REASON_LINES: usize = 20;

/// The result of one test.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Test {
    /// The test binary and the test's name.
    pub(crate) name: String,
    pub(crate) took: Duration,
    /// The reasons why the test was wholly or partly skipped: the text that it printed after `SKIP: `.
    pub(crate) skips: Vec<String>,
    /// What it has measured without judging it: the text that it printed after `NOTE: `.
    pub(crate) notes: Vec<String>,
    /// The start of its panic message, if it failed.
    pub(crate) failure: Option<String>,
}

/// How to run tests.
pub(crate) struct Run<'a> {
    /// The name of the step.
    pub(crate) name: &'a str,
    /// A profile in `.config/nextest.toml`.
    pub(crate) profile: &'a str,
    pub(crate) environment: &'a [(&'a str, &'a str)],
}

/// Runs tests as a step, and returns their results. `selection` is passed to cargo-nextest.
pub(crate) fn run(root: &Path, steps: &mut Steps, selection: &[&str]) -> Vec<Test> {
    run_as(root, steps, &Run { name: "tests", profile: "default", environment: &[] }, selection)
}

/// Like [`run`], with other settings than those of the ordinary suite.
pub(crate) fn run_as(root: &Path, steps: &mut Steps, run: &Run<'_>, selection: &[&str]) -> Vec<Test> {
    let commands = (command(root, steps), command(root, steps));
    let (Some(mut compiling), Some(mut command)) = commands else {
        steps.not_run(run.name, "cargo-nextest does not build");
        return Vec::new();
    };
    compile_tests_quickly(root, &mut compiling);
    if !steps.run("compiling", compiling.args(["run", "--no-run"]).args(selection)) {
        steps.not_run(run.name, "they do not build");
        return Vec::new();
    }
    // The report's path does not depend on cargo's target directory.
    let report = root.join(format!("target/nextest/{}/junit.xml", run.profile));
    // Remove any earlier report, so that it cannot be mistaken for this run's.
    let _ = fs::remove_file(&report);
    command.args(["run", "--profile", run.profile]).args(selection).envs(run.environment.iter().copied());
    if !is_ci() {
        // A terminal shows a progress bar instead of these lines.
        command.env("NEXTEST_STATUS_LEVEL", "pass").env("NEXTEST_SHOW_PROGRESS", "only");
    }
    let passed = steps.run(run.name, &mut command);
    match fs::read_to_string(&report).map_err(|error| error.to_string()).and_then(|text| read(&text)) {
        Ok(tests) => {
            steps.skipped(tests.iter().flat_map(|test| test.skips.iter().cloned()));
            tests
        }
        Err(error) => {
            if passed {
                steps.not_run("report", &format!("{}: {error}", report.display()));
            }
            Vec::new()
        }
    }
}

/// Makes cargo compile most test programs without optimization.
pub(crate) fn compile_tests_quickly(root: &Path, cargo: &mut Command) {
    if cfg!(unix) {
        cargo.env("KRITA_NEXT_RUSTC_WRAPPER", std::env::var_os("RUSTC_WRAPPER").unwrap_or_default());
        cargo.env("RUSTC_WRAPPER", root.join("xtask/rustc-wrapper.sh"));
    }
}

/// Whether this is a run of continuous integration.
pub(crate) fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true")
}

/// Returns the command `cargo nextest`. If it is not installed, builds it once into the target directory.
fn command(root: &Path, steps: &mut Steps) -> Option<Command> {
    let probe = cargo(root, &["nextest", "--version"]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    if probe.is_ok_and(|status| status.success()) {
        return Some(cargo(root, &["nextest"]));
    }
    let install_root = target(root).join("tools/nextest");
    let program = install_root.join("bin/cargo-nextest");
    if !program.exists() {
        println!("\ncargo-nextest, which runs the tests, is not installed: it is built now, once");
        let mut install = cargo(root, &["install", "--locked", "--debug", "--version", VERSION, "--root"]);
        if !steps.run("cargo-nextest", install.arg(&install_root).arg("cargo-nextest")) {
            return None;
        }
    }
    let mut built = build_tool(root, &program);
    built.arg("nextest");
    Some(built)
}

/// Reads a report in JUnit's format.
fn read(text: &str) -> Result<Vec<Test>, String> {
    let document = roxmltree::Document::parse(text).map_err(|error| error.to_string())?;
    let cases = document.descendants().filter(|node| node.has_tag_name("testcase"));
    let test = |case: roxmltree::Node<'_, '_>| {
        let attribute = |name| case.attribute(name).ok_or_else(|| format!("a test case without {name}"));
        let seconds: f64 =
            attribute("time")?.parse().map_err(|_| "a test's time is not a number".to_owned())?;
        let printed = case.descendants().filter(roxmltree::Node::is_text).filter_map(|node| node.text());
        let printed: Vec<&str> = printed.flat_map(str::lines).map(str::trim_start).collect();
        let after = |mark: &str| {
            printed.iter().filter_map(|line| line.strip_prefix(mark)).map(str::to_owned).collect()
        };
        let failure = case.children().find(|node| node.has_tag_name("failure"));
        let reason =
            |node: roxmltree::Node<'_, '_>| node.text().or(node.attribute("type")).map(message_start);
        Ok(Test {
            name: format!("{} {}", attribute("classname")?, attribute("name")?),
            took: Duration::try_from_secs_f64(seconds).unwrap_or_default(),
            skips: after("SKIP: "),
            notes: after("NOTE: "),
            failure: failure.map(|node| reason(node).unwrap_or_default()),
        })
    };
    cases.map(test).collect()
}

/// Returns the start of a panic message, without the backtrace.
fn message_start(reason: &str) -> String {
    let lines = reason.trim().lines().take_while(|line| *line != "stack backtrace:");
    lines.take(REASON_LINES).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_skips_and_failures_are_parsed_from_the_junit_report() {
        let text = r#"<?xml version="1.0" encoding="UTF-8"?>
<testsuites name="nextest-run"><testsuite name="krita-raft" tests="2">
  <testcase name="a::b" classname="krita-raft" time="1.250"><system-out>running 1 test
SKIP: no &lt;disk&gt;
test a::b ... ok</system-out></testcase>
  <testcase name="c" classname="krita-raft::scripts" time="0.004"/>
  <testcase name="d" classname="krita-raft" time="0.01">
<failure type="test failure">thread &apos;d&apos; panicked at d.rs:1:
1 is not 2
stack backtrace:
   0: main</failure><system-out>running 1 test</system-out></testcase>
  <testcase name="e" classname="krita-raft" time="600"><failure type="test timeout"/></testcase>
</testsuite></testsuites>"#;
        let tests = read(text).expect("a report");
        assert_eq!(tests[0].name, "krita-raft a::b");
        assert_eq!(
            (tests[0].took, &*tests[0].skips),
            (Duration::from_millis(1250), &["no <disk>".to_owned()][..])
        );
        assert_eq!((&*tests[1].name, tests[1].skips.len()), ("krita-raft::scripts c", 0));
        let failures: Vec<_> = tests.iter().filter_map(|test| test.failure.as_deref()).collect();
        assert_eq!(failures, ["thread 'd' panicked at d.rs:1:\n1 is not 2", "test timeout"]);
        assert!(read("<testcase/>").is_err());
    }
}
