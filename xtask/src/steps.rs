//! Runs commands as named steps, and prints a summary of their results and durations.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

/// Makes the release profile build faster, for the simulator: it counts work, so it needs no link-time optimization.
pub(crate) const QUICK_RELEASE: [(&str, &str); 2] =
    [("CARGO_PROFILE_RELEASE_LTO", "false"), ("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "16")];

/// The result of a step.
#[derive(Clone, PartialEq, Eq, Debug)]
enum StepResult {
    Pass,
    /// The step failed, for this reason.
    Fail(String),
}

/// One step of a summary.
#[derive(Clone, Debug)]
struct Step {
    name: String,
    result: StepResult,
    took: Duration,
    /// The CPU time of its processes.
    used: Duration,
}

/// When a step started, and the CPU time of all earlier steps.
struct StepStart {
    at: Instant,
    used: Duration,
}

impl StepStart {
    fn now() -> Self {
        Self { at: now(), used: used_by_children() }
    }
}

/// The CPU time of all child processes that have exited. Zero on systems without `/proc`.
#[allow(clippy::disallowed_methods, reason = "it reads /proc")]
fn used_by_children() -> Duration {
    /// The positions of the children's user and system time in `/proc/self/stat`. Positions are counted from the end of
    /// the program's name, because the name may contain any character.
    const USER_AND_SYSTEM: std::ops::Range<usize> = 13..15;
    const MILLISECONDS_PER_TICK: u64 = 10;
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks =
        fields.get(USER_AND_SYSTEM).unwrap_or_default().iter().filter_map(|field| field.parse::<u64>().ok());
    Duration::from_millis(ticks.sum::<u64>() * MILLISECONDS_PER_TICK)
}

/// Runs steps one after another and records their results.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    done: Vec<Step>,
    /// The reasons why checks were skipped on this machine.
    skips: Vec<String>,
}

impl Steps {
    /// Runs a command as a step.
    pub(crate) fn run(&mut self, name: &str, command: &mut Command) -> bool {
        println!("\n==> {name}: {}", describe(command));
        let started = StepStart::now();
        let result = match command.stdin(Stdio::null()).status() {
            Ok(status) if status.success() => StepResult::Pass,
            Ok(status) => StepResult::Fail(status.to_string()),
            Err(error) => StepResult::Fail(format!("cannot be started: {error}")),
        };
        self.record(name, result, started)
    }

    /// Runs a step that is not a command.
    pub(crate) fn work(&mut self, name: &str, work: impl FnOnce() -> bool) -> bool {
        println!("\n==> {name}");
        let started = StepStart::now();
        let result = if work() { StepResult::Pass } else { StepResult::Fail("see above".into()) };
        self.record(name, result, started)
    }

    fn record(&mut self, name: &str, result: StepResult, start: StepStart) -> bool {
        let good = result == StepResult::Pass;
        let used = used_by_children().saturating_sub(start.used);
        self.done.push(Step { name: name.into(), result, took: start.at.elapsed(), used });
        good
    }

    /// Records a step that did not run because another failed.
    pub(crate) fn not_run(&mut self, name: &str, reason: &str) {
        let result = StepResult::Fail(format!("not run: {reason}"));
        self.done.push(Step { name: name.into(), result, took: Duration::ZERO, used: Duration::ZERO });
    }

    /// Records why parts of a step could not run on this machine.
    pub(crate) fn skipped(&mut self, reasons: impl IntoIterator<Item = String>) {
        self.skips.extend(reasons);
    }

    /// Prints one line for each step and each skip. Returns false if a step failed, or if there was a skip and
    /// `skips_allowed` is false.
    pub(crate) fn summary(&self, skips_allowed: bool) -> bool {
        println!("\nsummary: elapsed time and CPU time");
        let times = |took: Duration, used: Duration| {
            format!("{:>7.1} s  {:>7.1} s", took.as_secs_f64(), used.as_secs_f64())
        };
        for Step { name, result, took, used } in &self.done {
            let (word, remark) = match result {
                StepResult::Pass => ("PASS", ""),
                StepResult::Fail(reason) => ("FAIL", reason.as_str()),
            };
            println!("{word}  {}  {name:<12} {remark}", times(*took, *used));
        }
        for reason in &self.skips {
            println!("SKIP  {reason}");
        }
        let passed = self.done.iter().all(|step| step.result == StepResult::Pass);
        let good = passed && (skips_allowed || self.skips.is_empty());
        let took = self.done.iter().map(|step| step.took).sum();
        let used = self.done.iter().map(|step| step.used).sum();
        let skipped = match self.skips.len() {
            0 => String::new(),
            count => format!(", but INCOMPLETE: this machine has skipped {count} of the checks"),
        };
        println!("{}  {}  in all{skipped}", if good { "PASS" } else { "FAIL" }, times(took, used));
        good
    }
}

/// A cargo command in the workspace.
pub(crate) fn cargo(root: &Path, arguments: &[&str]) -> Command {
    // `CARGO` names the cargo that started this program, which preserves a pinned toolchain.
    let program = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = build_tool(root, Path::new(&program));
    command.args(arguments);
    command
}

/// A command for cargo, or for a program that calls it.
pub(crate) fn build_tool(root: &Path, program: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(root);
    // Remove the variables that describe the xtask package. A build script that reads them, as ring's does, would rerun
    // each time, and all dependent crates would be recompiled.
    for (name, _) in std::env::vars_os() {
        let of_package =
            ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|start| name.to_string_lossy().starts_with(start));
        if of_package {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command that has to succeed.
pub(crate) fn succeed(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().display().to_string();
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{name} ends with {status}")),
        Err(error) => Err(format!("cannot run {name}: {error}")),
    }
}

/// Runs a command that must succeed, and returns its standard output. It inherits standard error.
pub(crate) fn text_of(command: &mut Command) -> Result<String, String> {
    let name = command.get_program().display().to_string();
    match command.stderr(Stdio::inherit()).output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => Err(format!("{name} ends with {}", output.status)),
        Err(error) => Err(format!("cannot run {name}: {error}")),
    }
}

/// Cargo's target directory.
pub(crate) fn target(root: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from)
}

/// Reads the real clock.
#[allow(clippy::disallowed_methods, reason = "no Runtime here: steps are timed in real time")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

/// The seconds since 1970.
#[allow(clippy::disallowed_methods, reason = "no Runtime here: each run has seeds of its own")]
pub(crate) fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn describe(command: &Command) -> String {
    let mut words: Vec<String> = command
        .get_envs()
        .filter_map(|(name, value)| Some(format!("{}={}", name.display(), value?.display())))
        .collect();
    let program = Path::new(command.get_program()).file_name().unwrap_or(command.get_program());
    words.push(program.display().to_string());
    words.extend(command.get_args().map(|argument| argument.display().to_string()));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_passes_only_if_its_command_succeeds() {
        let mut steps = Steps::default();
        assert!(steps.run("fine", Command::new("sh").args(["-c", "exit 0"])));
        assert!(steps.summary(false));
        assert!(!steps.run("bad", Command::new("sh").args(["-c", "exit 3"])));
        assert!(!steps.run("none", &mut Command::new("no-such-program")));
        assert!(!steps.summary(true));
    }

    #[test]
    fn cpu_time_of_a_step_is_recorded() {
        let before = used_by_children();
        let busy = "i=0; while [ $i -lt 200000 ]; do i=$((i+1)); done";
        assert!(Steps::default().run("busy", Command::new("sh").args(["-c", busy])));
        assert!(used_by_children() > before);
    }

    #[test]
    fn skipped_check_fails_the_summary_if_skips_are_not_allowed() {
        let mut steps = Steps::default();
        assert!(steps.work("half", || true));
        steps.skipped(["no disk".to_owned()]);
        assert!(steps.summary(true) && !steps.summary(false));
    }
}
