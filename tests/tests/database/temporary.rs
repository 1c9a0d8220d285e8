//! Tests the cluster that `kritad demo --temporary` gives its command, and that no data remains afterwards.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use krita_tests::process::{TestDirectory, command_path, end, run, wait_until};

const STOP_MAX: Duration = Duration::from_secs(30);

fn temporary(parent: &TestDirectory, words: &[&str]) -> Command {
    let mut command = Command::new(command_path("kritad"));
    command.args(["demo", "--temporary", "--port", "0", "--"]).args(words);
    command.env("TMPDIR", parent.path()).env("CLIENT", command_path("kritaclient"));
    command
}

fn directories(parent: &TestDirectory) -> usize {
    fs::read_dir(parent.path()).unwrap().count()
}

/// A temporary node whose command runs until its standard input closes.
struct Running {
    kritad: Child,
    port: u16,
}

impl Running {
    fn start(parent: &TestDirectory) -> Self {
        let mut command = temporary(parent, &["sh", "-c", "echo $KRITA_PORT; exec cat"]);
        let mut kritad = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(kritad.stdout.take().unwrap()).lines().next();
        Self { kritad, port: line.expect("the command runs").unwrap().parse().unwrap() }
    }

    /// Sends a signal, waits until `kritad` and the node have stopped, and returns the exit code.
    fn signal(&mut self, signal: &str) -> Option<i32> {
        run(Command::new("kill").args([signal, &self.kritad.id().to_string()]), b"").expect(0);
        let status = wait_until("kritad exits", STOP_MAX, || self.kritad.try_wait().unwrap()).unwrap();
        wait_until("the node stops", STOP_MAX, || TcpStream::connect(("127.0.0.1", self.port)).err())
            .unwrap();
        status.code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        end(&mut self.kritad);
    }
}

#[test]
fn command_sees_an_empty_cluster_and_its_exit_code_is_returned() {
    let parent = TestDirectory::new("temporary");
    let script = "$CLIENT put a 1 >/dev/null && $CLIENT scan && exit 7";
    let answer = run(&mut temporary(&parent, &["sh", "-c", script]), b"").expect(7);
    assert_eq!((answer.text().as_str(), answer.stderr.as_str()), ("a\t1", ""));
    assert_eq!(directories(&parent), 0);
}

#[test]
fn nodes_inherit_the_io_backend_but_no_other_setting() {
    let parent = TestDirectory::new("temporary-backend");
    let mut command =
        temporary(&parent, &["sh", "-c", "grep -rq --include='*.log' 'set by io_backend' $KRITA_PROFILE"]);
    run(command.env("KRITA_IO_BACKEND", "poll").env("KRITA_CORES", "invalid"), b"").expect(0);
}

#[test]
fn signal_reaches_the_command_and_the_data_is_deleted() {
    let parent = TestDirectory::new("temporary-signal");
    assert_eq!(Running::start(&parent).signal("-TERM"), Some(128 + 15));
    assert_eq!(directories(&parent), 0);
}

#[test]
fn temporary_demo_deletes_the_data_that_a_killed_demo_left_behind() {
    let parent = TestDirectory::new("temporary-killed");
    assert_eq!(Running::start(&parent).signal("-KILL"), None);
    assert_eq!(directories(&parent), 1);
    let answer = run(&mut temporary(&parent, &["./no-such-program"]), b"").expect(127);
    assert!(answer.stderr.contains("cannot run ./no-such-program"), "{}", answer.stderr);
    assert_eq!(directories(&parent), 0);
}
