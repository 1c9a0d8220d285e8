//! Test helpers that use the real machine: waiting, temporary directories, free ports and running commands.

#![allow(clippy::disallowed_methods, reason = "tests of real programs touch the real machine here")]

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::source;

/// How long any one command may take before it counts as hanging.
const COMMAND_MAX: Duration = Duration::from_secs(300);

/// The shortest and the longest pause between the probes of [`wait_until`].
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Calls `probe` until it returns a value, for at most `limit`. This is the only way in which tests may wait.
///
/// # Errors
/// The time limit has passed. The message includes `what`.
pub fn wait_until<T>(what: &str, limit: Duration, mut probe: impl FnMut() -> Option<T>) -> Result<T, String> {
    let started = Instant::now();
    loop {
        let probed = Instant::now();
        if let Some(found) = probe() {
            return Ok(found);
        }
        if started.elapsed() >= limit {
            return Err(format!("timed out after {limit:?} waiting until {what}"));
        }
        // A probe that runs a command would otherwise keep a CPU busy. Cheap probes and short waits stay precise.
        let pause = (probed.elapsed() * 4).min(started.elapsed() / 8);
        thread::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX));
    }
}

/// A clock that supplies real times to a [`crate::history::Recorder`].
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    /// Starts at zero.
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// The time since the start.
    pub fn elapsed(self) -> Duration {
        self.0.elapsed()
    }

    /// The time since the start, in nanoseconds.
    pub fn nanoseconds(self) -> u64 {
        u64::try_from(self.0.elapsed().as_nanos()).expect("tests end within centuries")
    }
}

/// The path of one of Krita's commands, built with the same profile as this test.
///
/// # Panics
/// If it has not been built.
pub fn command_path(name: &str) -> PathBuf {
    let path = source::profile().join(name);
    assert!(path.exists(), "{} is missing: run `cargo build --workspace` first", path.display());
    path
}

/// A directory for one test. It is removed on drop, unless the test has failed; then its path is printed.
#[derive(Debug)]
pub struct TestDirectory(PathBuf);

impl TestDirectory {
    /// A fresh directory.
    pub fn new(name: &str) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let parent = std::env::temp_dir();
        // A failed or killed test leaves its directory behind, and a later process can get the same id.
        let path = (0..u16::MAX)
            .map(|_| NEXT.fetch_add(1, Ordering::Relaxed))
            .map(|number| parent.join(format!("krita-{name}-{}-{number}", std::process::id())))
            .find(|path| !path.exists())
            .expect("some name is free");
        fs::create_dir_all(&path).expect("the directory for temporary files is writable");
        Self(path)
    }

    /// Takes ownership of an existing directory.
    pub fn at(path: PathBuf) -> Self {
        Self(path)
    }

    /// The directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TestDirectory {
    fn drop(&mut self) {
        if thread::panicking() {
            println!("kept for inspection: {}", self.0.display());
        } else {
            // A failure is harmless: the system eventually deletes temporary files.
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

/// Reserves `count` consecutive free loopback ports and returns the first. The reservation lasts until this process
/// exits, so that its nodes can restart on them.
pub fn free_ports(count: u16) -> u16 {
    // Stay below the ephemeral ports. Concurrent test programs start at different offsets.
    static NEXT: AtomicU16 = AtomicU16::new(0);
    static TAKEN: Mutex<Vec<Option<File>>> = Mutex::new(Vec::new());
    let spread = (std::process::id() % 500) as u16 * 20;
    let candidates = (0..600).map(|_| 20_000 + (spread + NEXT.fetch_add(count, Ordering::Relaxed)) % 12_000);
    let found = candidates.into_iter().find_map(|base| Some((base, take_ports(base, count)?)));
    let (base, locks) = found.expect("loopback has free ports between 20000 and 32000");
    TAKEN.lock().expect("the mutex is not poisoned").extend(locks);
    base
}

/// Locks a file for each port. Returns `None` if another test holds one of the locks, or a port is in use. Ignores a
/// lock file that belongs to another user, because users do not share test runs.
fn take_ports(base: u16, count: u16) -> Option<Vec<Option<File>>> {
    let folder = std::env::temp_dir().join("krita-ports");
    fs::create_dir_all(&folder).expect("the directory for temporary files is writable");
    let take = |port: u16| {
        let lock = File::create(folder.join(port.to_string())).ok();
        let is_mine = lock.as_ref().is_none_or(|lock| lock.try_lock().is_ok());
        (is_mine && TcpListener::bind(("127.0.0.1", port)).is_ok()).then_some(lock)
    };
    (base..base + count).map(take).collect()
}

/// Waits until the loopback port of a node that has exited is closed.
///
/// A pending io_uring poll keeps its socket open, and the kernel cancels it only some time after the process has been
/// reaped. So unless the node shut down cleanly, an immediate restart can find the port in use.
///
/// # Panics
/// If the port stays in use.
pub fn await_closed(port: u16) {
    await_closed_beside(std::process::id(), port);
}

/// Like [`await_closed`], in the network namespace of another process.
///
/// # Panics
/// If the port stays in use.
pub fn await_closed_beside(process: u32, port: u16) {
    // The local port, no remote address, and the state LISTEN.
    let listener = format!(":{port:04X} 00000000:0000 0A ");
    let is_closed = || {
        let sockets = fs::read_to_string(format!("/proc/{process}/net/tcp")).expect("the process runs");
        (!sockets.contains(&listener)).then_some(())
    };
    wait_until("it is closed", COMMAND_MAX, is_closed).unwrap_or_else(|error| panic!("port {port}: {error}"));
}

/// The result of running a command.
#[derive(Clone, Debug)]
pub struct CommandResult {
    /// Its exit code. `None` if a signal ended it, or if it hung and was killed.
    pub code: Option<i32>,
    /// What it wrote to stdout.
    pub stdout: Vec<u8>,
    /// What it wrote to stderr.
    pub stderr: String,
    /// How long it took.
    pub took: Duration,
}

impl CommandResult {
    /// Stdout as text without the line feed at its end.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).trim_end_matches('\n').to_owned()
    }

    /// Parses stdout as one JSON value.
    ///
    /// # Panics
    /// If it is not JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Parses stdout as one JSON value per line.
    ///
    /// # Panics
    /// If a line is not JSON.
    pub fn json_lines(&self) -> Vec<Value> {
        let parse = |line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {self:?}"));
        self.text().lines().map(parse).collect()
    }

    /// Asserts that the exit code is `code`.
    ///
    /// # Panics
    /// If the exit code differs.
    #[track_caller]
    pub fn expect(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "stdout: {}, stderr: {}", self.text(), self.stderr);
        self
    }
}

/// Runs a command to completion, with `input` on its stdin. Kills it if it hangs.
pub fn run(command: &mut Command, input: &[u8]) -> CommandResult {
    run_within(command, input, COMMAND_MAX)
}

/// Like [`run`], for a command that computes for minutes.
pub fn run_within(command: &mut Command, input: &[u8], limit: Duration) -> CommandResult {
    let started = Instant::now();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let mut stdin = child.stdin.take().expect("stdin was piped");
    let mut stdout = child.stdout.take().expect("stdout was piped");
    let mut stderr = child.stderr.take().expect("stderr was piped");
    // Each pipe has its own thread, so that a full pipe cannot block the others.
    thread::scope(|scope| {
        scope.spawn(move || stdin.write_all(input));
        let output = scope.spawn(move || read_all(&mut stdout));
        let errors = scope.spawn(move || read_all(&mut stderr));
        let ended = wait_until("the command ends", limit, || child.try_wait().ok().flatten());
        if let Err(error) = &ended {
            println!("killing {}: {error}", command.get_program().display());
            end(&mut child);
        }
        let code = ended.ok().and_then(|status| status.code());
        let stdout = output.join().expect("reading does not panic");
        let stderr = errors.join().expect("reading does not panic");
        let stderr = String::from_utf8_lossy(&stderr).into_owned();
        CommandResult { code, stdout, stderr, took: started.elapsed() }
    })
}

fn read_all(pipe: &mut impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    // Ignore a read error, because the output before it is still useful.
    let _ = pipe.read_to_end(&mut bytes);
    bytes
}

/// Sets a stop flag on drop. Without it, a failed assertion would leave a thread scope waiting forever for its
/// background threads.
#[derive(Debug)]
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Kills a child process and reaps it.
pub fn end(child: &mut Child) {
    // These calls fail only if the child has already exited.
    let _ = child.kill();
    let _ = child.wait();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_until_returns_the_value_or_times_out() {
        let mut calls = 0;
        let found = wait_until("the third call", Duration::from_secs(10), || {
            calls += 1;
            (calls == 3).then_some(calls)
        });
        assert_eq!(found, Ok(3));
        let never = wait_until("never", Duration::from_millis(20), || None::<()>);
        assert_eq!(never, Err("timed out after 20ms waiting until never".into()));
    }

    #[test]
    fn stop_flag_is_set_on_panic() {
        let is_over = AtomicBool::new(false);
        let failed = std::panic::catch_unwind(|| {
            let _stop = StopOnDrop(&is_over);
            panic!("a check fails");
        });
        assert!(failed.is_err() && is_over.into_inner());
    }

    #[test]
    fn run_captures_stdout_stderr_and_the_exit_code() {
        let mut command = Command::new("sh");
        let answer = run(command.args(["-c", "cat; echo bad >&2; exit 3"]), b"in\x00put\n").expect(3);
        assert_eq!((answer.stdout.as_slice(), answer.stderr.as_str()), (&b"in\x00put\n"[..], "bad\n"));
    }

    #[test]
    fn running_a_command_with_large_input_does_not_deadlock() {
        let input = vec![b'x'; 1 << 20];
        assert_eq!(run(&mut Command::new("cat"), &input).expect(0).stdout, input);
    }

    #[test]
    fn reserved_ports_are_free_and_disjoint() {
        let (first, second) = (free_ports(3), free_ports(3));
        assert!(first.abs_diff(second) >= 3, "{first} {second}");
        assert!(TcpListener::bind(("127.0.0.1", first + 2)).is_ok());
    }

    #[test]
    fn test_directory_is_removed_on_drop() {
        let directory = TestDirectory::new("unit");
        let path = directory.path().to_owned();
        fs::write(path.join("x"), "x").expect("it is writable");
        drop(directory);
        assert!(!path.exists());
    }
}
