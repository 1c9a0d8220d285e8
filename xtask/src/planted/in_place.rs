//! Plants a few bugs in the working tree itself, for a slice of the long suite. A copy of the tree would have to be
//! compiled anew, whereas this recompiles only the crates that depend on the bugs. The files are restored
//! however this program ends.
//!
//! The ordinary suite has just run the same tests without the bugs, so this does not repeat them.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::bugs::{self, Bug, Files, Planting};
use super::{Ending, Header, Outcome, Row, TestCommand, report, run_logged, switches};
use crate::nextest;
use crate::steps::{cargo, now};

/// The time for all builds and tests of a group. The long suite decides about a bug that needs more: without
/// incremental compilation, as in CI, one in a low crate can take ten minutes to build.
const TIME_MAX: Duration = Duration::from_mins(3);

/// Bugs that share a build.
pub(crate) struct Group(pub(super) Vec<Bug>);

impl Group {
    pub(crate) fn names(&self) -> String {
        self.0.iter().map(|bug| bug.name.as_str()).collect::<Vec<_>>().join(" ")
    }
}

/// Returns false if a test has run to its end without catching its bug, or if a bug cannot be planted.
pub(crate) fn run_group(root: &Path, Group(bugs): Group) -> bool {
    let rows = run_bugs(root, bugs).inspect_err(|error| println!("planted: {error}"));
    rows.is_ok_and(|rows| {
        report(&rows);
        rows.iter().all(|row| row.outcome.is_caught() || row.outcome == Outcome::OutOfTime)
    })
}

fn run_bugs(root: &Path, bugs: Vec<Bug>) -> Result<Vec<Row>, String> {
    let mut files =
        bugs::switched_files(root, &bugs).map_err(|error| format!("reading the tree: {error}"))?;
    for bug in &bugs {
        match &bug.planting {
            Planting::Switches(_) => {}
            Planting::Rebuild(patched) => files.extend(patched.clone()),
            Planting::DoesNotApply => return Err(format!("{}.patch does not apply", bug.name)),
        }
    }
    let logs = root.join("target/planted/logs");
    fs::create_dir_all(&logs).map_err(|error| format!("{}: {error}", logs.display()))?;
    let _planted = Planted::new(root, &files).map_err(|error| format!("changing the tree: {error}"))?;
    let (mut rows, mut left) = (Vec::new(), TIME_MAX);
    for Bug { name, mut header, .. } in bugs {
        header.caught_by.set_seeds(None);
        let (before, log) = (left, logs.join(format!("{name}.log")));
        let outcome = catch(root, &name, &header, &log, &mut left)?;
        println!("{name}: {}; see {}", outcome.text(), log.display());
        rows.push(Row { name, header, outcome, seconds: (before - left).as_secs_f64() });
    }
    Ok(rows)
}

/// Builds a bug's test, and runs it as the ordinary suite does, then over more seeds. Subtracts the time from `left`.
fn catch(
    root: &Path,
    name: &str,
    header: &Header,
    log: &Path,
    left: &mut Duration,
) -> Result<Outcome, String> {
    let mut run = |command: &TestCommand, arguments: &[&str]| -> Result<Ending, String> {
        if left.is_zero() {
            return Ok(Ending::Hangs);
        }
        let mut process = cargo(root, arguments);
        nextest::compile_tests_quickly(root, &mut process);
        process.env(switches::VARIABLE, name);
        let started = now();
        let ending = run_logged(process, command, log, *left);
        *left = left.saturating_sub(started.elapsed());
        ending
    };
    let long = &header.caught_by;
    match run(long, &long.build_arguments())? {
        Ending::Passed => {}
        Ending::Hangs => return Ok(Outcome::OutOfTime),
        Ending::Failed | Ending::DoesNotBuild => return Ok(Outcome::DoesNotBuild),
    }
    for (outcome, command) in [(Outcome::Ordinary, &long.ordinary()), (Outcome::Long, long)] {
        match run(command, &command.arguments.iter().map(String::as_str).collect::<Vec<_>>())? {
            Ending::Passed => {}
            Ending::Failed => return Ok(outcome),
            Ending::Hangs | Ending::DoesNotBuild => return Ok(Outcome::OutOfTime),
        }
    }
    Ok(Outcome::NotCaught)
}

/// Changed files in the working tree, and a shell that restores them when its stdin closes. That happens when this
/// value is dropped, and also when this program is killed.
struct Planted(Child);

impl Planted {
    fn new(root: &Path, files: &Files) -> std::io::Result<Self> {
        let originals = root.join("target/planted/originals");
        if originals.exists() {
            fs::remove_dir_all(&originals)?;
        }
        for path in files.keys() {
            let copy = originals.join(path);
            fs::create_dir_all(copy.parent().expect("it is inside the folder"))?;
            fs::copy(root.join(path), copy)?;
        }
        let mut shell = Command::new("sh");
        // `cp` gives the files a new modification time, so cargo compiles them again. In its own process group, the
        // shell survives Ctrl-C. It also ignores the signals with which a service manager stops every process.
        shell.args(["-c", r#"trap "" HUP INT TERM; read -r _; cp -R "$0"/. "$1""#]).arg(&originals).arg(root);
        // No file changes before the shell runs.
        let planted = Self(shell.stdin(Stdio::piped()).process_group(0).spawn()?);
        files.iter().try_for_each(|(path, text)| fs::write(root.join(path), text))?;
        Ok(planted)
    }
}

impl Drop for Planted {
    fn drop(&mut self) {
        // This closes the shell's stdin first.
        if !self.0.wait().is_ok_and(|status| status.success()) {
            eprintln!("cannot remove the planted bugs: copy the files in target/planted/originals back");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn planted_files_are_restored() {
        let root = std::env::temp_dir().join(format!("krita-planted-{}", std::process::id()));
        let file = root.join("src/lib.rs");
        fs::create_dir_all(root.join("src")).unwrap();
        fs::write(&file, "right").unwrap();
        let planted = Planted::new(&root, &[("src/lib.rs".into(), "wrong".to_owned())].into()).unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "wrong");
        drop(planted);
        assert_eq!(fs::read_to_string(&file).unwrap(), "right");
        fs::remove_dir_all(root).unwrap();
    }
}
