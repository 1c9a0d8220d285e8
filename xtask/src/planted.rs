//! `cargo xtask planted`: checks that the tests catch bugs. Each patch in `tests/planted` plants one bug in a copy of
//! the tree. The test in the patch's header must fail with the bug, and pass without it. The test first runs as in the
//! ordinary suite. If it misses the bug, it runs again over more seeds, as with `--long`.
//!
//! Most bugs share one build, in which a variable turns on one of them (see [`switches`]).
//!
//! The tree is copied once at the start, so it can be edited during the run. Caught bugs are recorded next to the copy,
//! for `--resume`.
//!
//! A patch begins with `Bug: what is wrong` and `Caught-by: [NAME=VALUE]... cargo test ...`, then `diff --git`. The
//! variables apply only to the long run.

#![allow(clippy::disallowed_methods, reason = "it copies the real tree and times real processes")]

mod bugs;
mod in_place;
mod switches;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::changed;
use crate::simulate::Seeds;
use crate::steps::{cargo, now};
use bugs::{Bug, Files, Planting};
pub(crate) use in_place::{Group, run_group};

/// The default seeds of the long run. A bug must be caught within them.
const SEEDS: Seeds = Seeds { from: 0, to: 500 };

/// The time limit for one test, because a planted bug can make the test hang.
const TIME_MAX: Duration = Duration::from_secs(1_200);

/// How long a test program may keep running after a test has failed, so that it can print the reason.
const SAYS_WHY_WITHIN: Duration = Duration::from_secs(5);

/// Crates that are built without optimization. They compile much faster that way, and their tests are barely slower.
const UNOPTIMIZED: [&str; 8] = [
    "krita-net",
    "krita-node",
    "krita-node-cluster",
    "krita-node-features",
    "krita-node-protocols",
    "krita-node-service",
    "krita-node-shard",
    "krita-raft",
];

/// What to run.
#[derive(Clone, Default, Debug)]
pub(crate) struct Options {
    /// Overrides the seeds that the patches specify.
    pub(crate) seeds: Option<Seeds>,
    /// Run only patches whose name contains this text.
    pub(crate) only: Option<String>,
    /// Run only patches that touch a changed file.
    pub(crate) changed: bool,
    /// Skip the check that the tests pass without the bugs.
    pub(crate) no_baseline: bool,
    /// Skip the bugs that the previous run caught.
    pub(crate) resume: bool,
    /// Run only this part of the long suite, counted from 0.
    pub(crate) part: Option<usize>,
}

/// The test command from a patch's header.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct TestCommand {
    environment: Vec<(String, String)>,
    arguments: Vec<String>,
}

/// A patch's header.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Header {
    bug: String,
    caught_by: TestCommand,
}

/// The directories for the copy of the tree, its build output and its results.
struct Workbench {
    tree: PathBuf,
    target: PathBuf,
    logs: PathBuf,
    /// The directory with one file for each patch whose bug was caught.
    caught: PathBuf,
}

/// How a test run ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Ending {
    Passed,
    Failed,
    DoesNotBuild,
    Hangs,
}

/// The result of testing one planted bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    /// The test caught the bug with the settings of the ordinary suite.
    Ordinary,
    /// The test caught the bug in the long run, over more seeds.
    Long,
    DoesNotApply,
    NotCaught,
    DoesNotBuild,
    Hangs,
    /// The test fails even without the bug.
    FailsAnyway,
    /// The time of a slice ended before the test did.
    OutOfTime,
}

struct Row {
    name: String,
    header: Header,
    outcome: Outcome,
    /// How long the test ran, excluding its build.
    seconds: f64,
}

/// Runs every patch and prints a table. Returns true if all bugs were caught.
pub(crate) fn run(root: &Path, options: Options) -> bool {
    let rows = run_all(root, &options).inspect_err(|error| println!("planted: {error}"));
    rows.is_ok_and(|rows| {
        report(&rows);
        rows.iter().all(|row| row.outcome.is_caught())
    })
}

fn report(rows: &[Row]) {
    let cells = rows.iter().map(|Row { name, header, outcome, seconds }| {
        vec![name.clone(), outcome.text().to_string(), format!("{seconds:.0}"), header.bug.clone()]
    });
    println!("\n{}", crate::table::format(&["patch", "caught by", "seconds", "bug"], cells));
    let caught = rows.iter().filter(|row| row.outcome.is_caught()).count();
    println!("{caught} of {} planted bugs caught", rows.len());
}

/// Divides all bugs into the groups of the slices.
pub(crate) fn groups(root: &Path) -> Result<Vec<Group>, String> {
    Ok(bugs::groups(bugs::read(root)?).into_iter().map(Group).collect())
}

/// Describes each part of the long suite that runs planted bugs.
pub(crate) fn parts(root: &Path) -> Result<Vec<String>, String> {
    let describe = |part: &Vec<Bug>| {
        let builds = part.iter().filter(|bug| bug.needs_build()).count();
        format!("{} planted bugs, {builds} of them with their own build", part.len())
    };
    Ok(bugs::parts(bugs::read(root)?).iter().map(describe).collect())
}

fn run_all(root: &Path, options: &Options) -> Result<Vec<Row>, String> {
    let mut bugs = selected(root, options)?;
    // Every part compiles the switches of all parts, so that they share the build.
    let bench = Workbench::new(root, &bugs, options.resume)?;
    if let Some(part) = options.part {
        bugs = bugs::parts(bugs).into_iter().nth(part).ok_or("the patches have changed during the run")?;
    }
    let mut rows = Vec::new();
    for Bug { name, mut header, planting, .. } in bugs {
        header.caught_by.set_seeds(options.seeds);
        let (outcome, seconds) = if let Some(caught) = bench.caught_before(&name) {
            caught
        } else {
            println!("{name}: {}", header.bug);
            // If the user chose the seeds, skip the ordinary run, which would ignore them.
            let suites =
                [(Outcome::Ordinary, header.caught_by.ordinary()), (Outcome::Long, header.caught_by.clone())];
            let suites = &suites[usize::from(options.seeds.is_some())..];
            let (outcome, seconds) = bench.plant(planting, &name, suites)?;
            println!("{name}: {} after {seconds:.0} s", outcome.text());
            bench.note(&name, outcome, seconds)?;
            (outcome, seconds)
        };
        rows.push(Row { name, header, outcome, seconds });
    }
    if !options.no_baseline {
        bench.run_without_bugs(&mut rows)?;
    }
    Ok(rows)
}

fn selected(root: &Path, options: &Options) -> Result<Vec<Bug>, String> {
    let mut bugs = bugs::read(root)?;
    if let Some(only) = &options.only {
        bugs.retain(|bug| format!("{}.patch", bug.name).contains(only));
        if bugs.is_empty() {
            return Err(format!("no patch's name contains {only:?}"));
        }
    }
    if options.changed {
        let changed = changed::files(root)?;
        bugs.retain(|bug| changed.iter().any(|file| bug.paths.contains(&file.into())));
    }
    Ok(bugs)
}

fn header(text: &str) -> Result<Header, String> {
    let head = || text.lines().take_while(|line| !line.starts_with("diff --git"));
    let field = |name: &str| {
        let value = head().find_map(|line| line.strip_prefix(name).map(str::trim));
        value.map(str::to_owned).ok_or_else(|| format!("no line `{name} ...` before the diff"))
    };
    let (bug, command) = (field("Bug:")?, field("Caught-by:")?);
    let mut words = command.split_whitespace().map(str::to_owned).peekable();
    let mut environment = Vec::new();
    while let Some((name, value)) = words.peek().and_then(|word| word.split_once('=')) {
        environment.push((name.to_owned(), value.trim_matches('"').to_owned()));
        words.next();
    }
    if words.next().as_deref() != Some("cargo") || words.peek().map(String::as_str) != Some("test") {
        return Err(format!("`Caught-by: {command}` is not a `cargo test`"));
    }
    Ok(Header { bug, caught_by: TestCommand { environment, arguments: words.collect() } })
}

impl TestCommand {
    /// Sets the seeds of the long run: `seeds` if given, or else those in the patch's header, or else the default.
    fn set_seeds(&mut self, seeds: Option<Seeds>) {
        let fixed = self.environment.iter().any(|(name, _)| name == "KRITA_SEEDS" || name == "KRITA_SEED");
        if let Some(seeds) = seeds.or((!fixed).then_some(SEEDS)) {
            self.environment.retain(|(name, _)| name != "KRITA_SEEDS" && name != "KRITA_SEED");
            self.environment.push(("KRITA_SEEDS".into(), seeds.to_string()));
        }
    }

    /// Returns the command as the ordinary suite runs it, without environment variables and ignored tests.
    fn ordinary(&self) -> Self {
        let arguments = self.arguments.iter().filter(|argument| *argument != "--include-ignored");
        Self { environment: Vec::new(), arguments: arguments.cloned().collect() }
    }

    /// Returns the cargo arguments that build the test without running it.
    fn build_arguments(&self) -> Vec<&str> {
        let until_tests = self.arguments.iter().take_while(|argument| *argument != "--");
        until_tests.map(String::as_str).chain(["--no-run"]).collect()
    }
}

impl fmt::Display for TestCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.environment.iter().try_for_each(|(name, value)| write!(f, "{name}={value} "))?;
        write!(f, "cargo {}", self.arguments.join(" "))
    }
}

impl Outcome {
    const CAUGHT: [Self; 2] = [Self::Ordinary, Self::Long];

    fn is_caught(self) -> bool {
        Self::CAUGHT.contains(&self)
    }

    fn text(self) -> &'static str {
        match self {
            Self::Ordinary => "ordinary",
            Self::Long => "long",
            Self::DoesNotApply => "does not apply",
            Self::NotCaught => "NOT CAUGHT",
            Self::DoesNotBuild => "no build",
            Self::Hangs => "hangs",
            Self::FailsAnyway => "fails anyway",
            Self::OutOfTime => "undecided: left to the long suite",
        }
    }
}

impl Workbench {
    /// Updates the copy to match the tree, with the switches of `bugs`. Unchanged files keep their modification times,
    /// so that little is rebuilt.
    fn new(root: &Path, bugs: &[Bug], resume: bool) -> Result<Self, String> {
        let base = root.join("target/planted");
        let bench = Self {
            tree: base.join("tree"),
            target: base.join("target"),
            logs: base.join("logs"),
            caught: base.join("caught"),
        };
        if !resume && bench.caught.exists() {
            fs::remove_dir_all(&bench.caught)
                .map_err(|error| format!("{}: {error}", bench.caught.display()))?;
        }
        for folder in [&bench.tree, &bench.logs, &bench.caught] {
            fs::create_dir_all(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        }
        let switched =
            bugs::switched_files(root, bugs).map_err(|error| format!("reading the tree: {error}"))?;
        let switched = switched.into_iter().map(|(path, text)| (root.join(path), text)).collect();
        copy_folder(root, &bench.tree, &switched).map_err(|error| format!("copying the tree: {error}"))?;
        Ok(bench)
    }

    /// Returns a patch's outcome and test duration, if an earlier run caught its bug.
    fn caught_before(&self, name: &str) -> Option<(Outcome, f64)> {
        let text = fs::read_to_string(self.caught.join(name)).ok()?;
        let (outcome, seconds) = text.split_once(' ')?;
        let outcome = Outcome::CAUGHT.into_iter().find(|caught| caught.text() == outcome)?;
        Some((outcome, seconds.trim().parse().ok()?))
    }

    fn note(&self, name: &str, outcome: Outcome, seconds: f64) -> Result<(), String> {
        if !outcome.is_caught() {
            return Ok(());
        }
        let line = format!("{} {seconds:.1}\n", outcome.text());
        fs::write(self.caught.join(name), line).map_err(|error| format!("{}: {error}", self.caught.display()))
    }

    /// Plants a bug, runs the suites until one catches it, and leaves the copy as it was.
    fn plant(
        &self,
        planting: Planting,
        name: &str,
        suites: &[(Outcome, TestCommand)],
    ) -> Result<(Outcome, f64), String> {
        let mut files = match planting {
            Planting::Switches(_) => Files::new(),
            Planting::Rebuild(files) => files,
            Planting::DoesNotApply => return Ok((Outcome::DoesNotApply, 0.0)),
        };
        self.swap(&mut files)?;
        let mut found = (Outcome::NotCaught, 0.0);
        for (suite, command) in suites {
            let mut command = command.clone();
            command.environment.push((switches::VARIABLE.to_owned(), name.to_owned()));
            let (ending, seconds) = self.test(&command, name)?;
            let outcome = match ending {
                Ending::Passed => Outcome::NotCaught,
                Ending::Failed => *suite,
                Ending::DoesNotBuild => Outcome::DoesNotBuild,
                Ending::Hangs => Outcome::Hangs,
            };
            found = (outcome, seconds);
            if outcome != Outcome::NotCaught {
                break;
            }
        }
        self.swap(&mut files)?;
        if found.0 == Outcome::DoesNotBuild && files.is_empty() {
            // Any patch can be the cause, and the following bugs would repeat the same build.
            return Err(format!("cannot compile the shared build: see {}/{name}.log", self.logs.display()));
        }
        Ok(found)
    }

    /// Exchanges these contents with those in the copy.
    fn swap(&self, files: &mut Files) -> Result<(), String> {
        for (path, text) in files {
            let path = self.tree.join(path);
            let swapped =
                fs::read_to_string(&path).and_then(|old| fs::write(&path, std::mem::replace(text, old)));
            swapped.map_err(|error| format!("{}: {error}", path.display()))?;
        }
        Ok(())
    }

    /// Runs each test that caught a bug once more, with every bug off. If it fails there too, the bug does not count
    /// as caught.
    fn run_without_bugs(&self, rows: &mut [Row]) -> Result<(), String> {
        let mut passes: BTreeMap<TestCommand, bool> = BTreeMap::new();
        for row in rows {
            let command = match row.outcome {
                Outcome::Ordinary => row.header.caught_by.ordinary(),
                Outcome::Long => row.header.caught_by.clone(),
                _ => continue,
            };
            if !passes.contains_key(&command) {
                println!("without a bug: {command}");
                let log = format!("baseline-{}", passes.len());
                let (ending, _) = self.test(&command, &log)?;
                if ending != Ending::Passed {
                    println!("it fails: {}", self.logs.join(log).with_extension("log").display());
                }
                passes.insert(command.clone(), ending == Ending::Passed);
            }
            if !passes[&command] {
                row.outcome = Outcome::FailsAnyway;
            }
        }
        Ok(())
    }

    /// Builds and runs a test. Returns how it ended, and its run time in seconds.
    fn test(&self, command: &TestCommand, name: &str) -> Result<(Ending, f64), String> {
        let log = self.logs.join(format!("{name}.log"));
        if self.cargo(command, &command.build_arguments(), &log)? != Ending::Passed {
            return Ok((Ending::DoesNotBuild, 0.0));
        }
        let started = now();
        let arguments: Vec<&str> = command.arguments.iter().map(String::as_str).collect();
        let ending = self.cargo(command, &arguments, &log)?;
        Ok((ending, started.elapsed().as_secs_f64()))
    }

    fn cargo(&self, command: &TestCommand, arguments: &[&str], log: &Path) -> Result<Ending, String> {
        let mut process = cargo(&self.tree, &[]);
        for package in UNOPTIMIZED {
            process.arg("--config").arg(format!("profile.dev.package.{package}.opt-level=0"));
        }
        process.args(arguments).env("CARGO_TARGET_DIR", &self.target).env("CARGO_INCREMENTAL", "1");
        run_logged(process, command, log, TIME_MAX)
    }
}

/// Runs cargo with the variables of `command`, for at most `limit`.
fn run_logged(
    mut process: Command,
    command: &TestCommand,
    log: &Path,
    limit: Duration,
) -> Result<Ending, String> {
    let output = File::create(log).map_err(|error| format!("{}: {error}", log.display()))?;
    let errors = output.try_clone().map_err(|error| error.to_string())?;
    // A function with switches has several bodies, and an unoptimized one has stack space for each.
    process.env("RUST_MIN_STACK", (16 << 20).to_string());
    process.env("KRITA_FAIL_FAST", "1").envs(command.environment.iter().cloned());
    process.stdin(Stdio::null()).stdout(output).stderr(errors).process_group(0);
    let mut child = process.spawn().map_err(|error| format!("cargo: {error}"))?;
    let guard = Guard::of(&child);
    let ending = wait(&mut child, log, limit);
    drop(guard);
    // Reap cargo, which has exited or has been killed by the guard.
    let _ = child.wait();
    Ok(ending)
}

/// Kills cargo's process group, which includes the tests, when the guard is dropped or this program exits in any way.
/// Otherwise a planted bug could keep a CPU busy indefinitely.
struct Guard(Option<Child>);

impl Guard {
    fn of(cargo: &Child) -> Self {
        let mut shell = Command::new("sh");
        // The shell waits until its stdin closes, and then kills its own process group.
        shell.args(["-c", "read -r _; kill -s KILL 0"]).stdin(Stdio::piped());
        let group = i32::try_from(cargo.id()).expect("the kernel's numbers of processes are small");
        // The spawn fails if cargo's process group is already gone. There is then nothing to kill.
        Self(shell.process_group(group).spawn().ok())
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(shell) = &mut self.0 {
            drop(shell.stdin.take());
            let _ = shell.wait();
        }
    }
}

/// Waits until the process exits, exceeds `limit`, or keeps running for `SAYS_WHY_WITHIN` after a test has failed.
fn wait(child: &mut Child, log: &Path, limit: Duration) -> Ending {
    let started = now();
    let mut failed_at = None;
    loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => return Ending::Passed,
            Ok(Some(_)) => return Ending::Failed,
            Ok(None) => std::thread::park_timeout(Duration::from_millis(100)),
            Err(_) => return Ending::Hangs,
        }
        if failed_at.is_none() && has_failed(&fs::read_to_string(log).unwrap_or_default()) {
            failed_at = Some(now());
        }
        if failed_at.is_some_and(|at| at.elapsed() > SAYS_WHY_WITHIN) {
            return Ending::Failed;
        }
        if failed_at.is_none() && started.elapsed() > limit {
            return Ending::Hangs;
        }
    }
}

/// Whether a test program's output so far reports a failed test.
fn has_failed(printed: &str) -> bool {
    printed.lines().any(|line| line.starts_with("test ") && line.ends_with(" ... FAILED"))
}

/// Makes `to` equal to `from`, except for the files of `from` that have other contents in `replaced`.
fn copy_folder(from: &Path, to: &Path, replaced: &BTreeMap<PathBuf, String>) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    let left_out = |name: &str| {
        name == "target" || name == "node_modules" || (name.starts_with('.') && name != ".cargo")
    };
    let mut names = Vec::new();
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        if left_out(&name.to_string_lossy()) {
            continue;
        }
        let (source, copy) = (entry.path(), to.join(&name));
        if entry.file_type()?.is_dir() {
            copy_folder(&source, &copy, replaced)?;
        } else {
            let content =
                replaced.get(&source).map_or_else(|| fs::read(&source), |text| Ok(text.clone().into()))?;
            if fs::read(&copy).ok().as_ref() != Some(&content) {
                fs::write(&copy, content)?;
            }
        }
        names.push(name);
    }
    for entry in fs::read_dir(to)? {
        let entry = entry?;
        let gone = !names.contains(&entry.file_name());
        if gone && entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else if gone {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn patch_header_is_parsed() {
        let text =
            "Bug: votes are forgotten\nCaught-by: KRITA_SEEDS=0..50 cargo test -p a -- b\n\ndiff --git x y\n";
        let mut header = header(text).expect("a header");
        assert_eq!(header.bug, "votes are forgotten");
        assert_eq!(header.caught_by.arguments, ["test", "-p", "a", "--", "b"]);
        assert_eq!(header.caught_by.build_arguments(), ["test", "-p", "a", "--no-run"]);
        header.caught_by.set_seeds(None);
        assert_eq!(header.caught_by.environment, [("KRITA_SEEDS".to_owned(), "0..50".to_owned())]);
        header.caught_by.set_seeds(Some(Seeds { from: 1, to: 2 }));
        assert_eq!(header.caught_by.environment, [("KRITA_SEEDS".to_owned(), "1..2".to_owned())]);
    }

    #[test]
    fn failure_is_detected_while_other_tests_still_run() {
        let passed = "running 2 tests\ntest a::b ... ok\ntest FAILED has been running for over 60 seconds\n";
        assert!(!has_failed(passed));
        assert!(has_failed(&format!("{passed}test c ... FAILED\n")));
    }

    #[test]
    fn guard_kills_cargo_and_its_children() {
        let mut cargo = Command::new("sh");
        cargo.args(["-c", "sleep 600 & echo $!; wait"]).process_group(0).stdout(Stdio::piped());
        let mut cargo = cargo.spawn().expect("there is a shell");
        let guard = Guard::of(&cargo);
        let mut said = String::new();
        let mut stdout = BufReader::new(cargo.stdout.take().expect("it was piped"));
        stdout.read_line(&mut said).expect("it speaks");
        assert!(Path::new("/proc").join(said.trim()).exists());
        drop(guard);
        assert!(!cargo.wait().expect("it is a child").success());
        // This read returns only after every process that holds the pipe has exited.
        stdout.read_line(&mut said).expect("it is closed");
    }

    #[test]
    fn malformed_patch_header_is_rejected() {
        assert!(header("Bug: x\ndiff --git a b\nCaught-by: cargo test\n").is_err());
        assert!(header("Bug: x\nCaught-by: rm -r x\n").is_err());
        assert!(header("Caught-by: cargo test\n").is_err());
    }
}
