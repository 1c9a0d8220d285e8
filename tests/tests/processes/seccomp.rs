//! Runs the programs under the seccomp profile of the Helm chart, and under profiles that block io_uring.
//!
//! `tests/python/chart/seccomp.py` loads a profile with libseccomp, as container runtimes do.

#![allow(clippy::disallowed_methods, reason = "this test runs real processes")]

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use krita_tests::process::{Cluster, TestDirectory, command_path, free_ports, run, wait_until};
use krita_tests::source::root;
use serde_json::{Value, json};

const EPERM: u32 = 1;
const ENOSYS: u32 = 38;

const URING_CALLS: [&str; 3] = ["io_uring_setup", "io_uring_enter", "io_uring_register"];

const REASON: &str = "a seccomp profile blocks io_uring";

const WAIT_MAX: Duration = Duration::from_secs(60);

fn shipped_profile() -> PathBuf {
    root().join("deploy/helm/krita/files/seccomp.json")
}

/// The words that run a command under a profile.
fn launcher(profile: &Path) -> Vec<String> {
    let script = root().join("tests/python/chart/seccomp.py");
    vec!["python3".to_owned(), script.display().to_string(), profile.display().to_string()]
}

/// Returns a command that runs `command`, with its environment, under a profile.
fn confined(profile: &Path, command: &Command) -> Command {
    let words = launcher(profile);
    let mut confined = Command::new(&words[0]);
    confined.args(&words[1..]).arg(command.get_program()).args(command.get_args());
    confined.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    confined
}

/// Whether profiles can be loaded here. If not, prints `SKIP` with the reason.
fn has_libseccomp() -> bool {
    let status =
        Command::new("python3").args(["-c", "import ctypes; ctypes.CDLL('libseccomp.so.2')"]).status();
    let is_found = status.is_ok_and(|status| status.success());
    if !is_found {
        println!("SKIP: loading a seccomp profile needs Python and libseccomp");
    }
    is_found
}

/// Writes a variant of the shipped profile that kills the process at an unlisted system call, so that a call whose
/// failure the program ignores is noticed too.
fn strict_profile(directory: &Path) -> PathBuf {
    let text = fs::read(shipped_profile()).expect("the chart has a profile");
    let mut profile: Value = serde_json::from_slice(&text).expect("it is JSON");
    profile["defaultAction"] = json!("SCMP_ACT_KILL_PROCESS");
    // The shipped profile omits clone3 on purpose.
    let rule = json!({ "names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": ENOSYS });
    profile["syscalls"].as_array_mut().expect("it has rules").push(rule);
    let path = directory.join("strict.json");
    fs::write(&path, profile.to_string()).expect("the test's directory is writable");
    path
}

/// Writes a profile under which only the system calls in `names` fail.
fn blocking_profile(directory: &Path, names: &[&str], errno: u32) -> PathBuf {
    let rule = json!({ "names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": errno });
    let text = json!({ "defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule] }).to_string();
    let path = directory.join("blocking.json");
    fs::write(&path, text).expect("the test's directory is writable");
    path
}

/// Waits for one request from a node's trace exporter, and acknowledges it.
fn receive_spans(collector: &TcpListener) {
    collector.set_nonblocking(true).expect("it is a socket");
    let (mut stream, _) = wait_until("the exporter connects", WAIT_MAX, || collector.accept().ok()).unwrap();
    stream.set_read_timeout(Some(WAIT_MAX)).expect("it is a socket");
    let mut start = [0; 15];
    stream.read_exact(&mut start).expect("the exporter sends a request");
    assert_eq!(&start, b"POST /v1/traces");
    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").expect("the exporter reads");
}

#[test]
fn cluster_works_under_the_shipped_profile() {
    if !has_libseccomp() {
        return;
    }
    let directory = TestDirectory::new("seccomp");
    let strict = strict_profile(directory.path());
    let audit = directory.path().join("audit.log").display().to_string();
    let collector = TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
    let endpoint = format!("http://localhost:{}", collector.local_addr().expect("it is bound").port());
    let settings = [
        ("KRITA_CORES", "2"),
        ("KRITA_SEGMENT_BYTES", "4MiB"),
        ("KRITA_AUDIT_FILE", &audit),
        ("KRITA_TRACE_ENDPOINT", &endpoint),
    ];
    let mut cluster = Cluster::start_under(launcher(&strict), 1, 2, &settings);
    cluster.await_health(WAIT_MAX);
    let status =
        fs::read_to_string(format!("/proc/{}/status", cluster.process_id(1))).expect("the node runs");
    assert!(status.contains("Seccomp:\t2"), "{status}");

    let traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    cluster.client(1, &["--traceparent", traceparent, "put", "traced", "1"]).expect(0);
    receive_spans(&collector);

    // The values fill several segments.
    let value = vec![b'v'; 3 << 20];
    for key in ["a", "b", "c"] {
        cluster.client_with_input(1, &["put", key, "-"], &value).expect(0);
    }
    // The profile must allow the fallback too.
    cluster.set("KRITA_IO_BACKEND", "poll");
    // And a key command that starts a program. The first node turns encryption on at its restart.
    cluster.set("KRITA_ENCRYPTION_KEY_COMMAND", &format!("echo {} | head -n 1", "5a".repeat(32)));
    cluster.add_node();
    cluster.set("KRITA_IO_BACKEND", "io_uring");
    cluster.await_health(WAIT_MAX);
    // `kubectl exec` runs commands under the same profile.
    let backups = directory.path().join("backups").display().to_string();
    for words in
        [&["compact"][..], &["scrub"], &["backup", "create", &backups], &["backup", "verify", &backups]]
    {
        run(&mut confined(&strict, &cluster.control_command(1, cluster.token(), words)), b"").expect(0);
    }

    assert_eq!([2, 1].map(|node| cluster.stop(node, WAIT_MAX)), [Some(0); 2]);
    cluster.set_launcher(launcher(&shipped_profile()));
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.await_health(WAIT_MAX);
    let get = cluster.client_command(2, cluster.cluster_name(), cluster.token(), &["get", "c", "-o", "raw"]);
    assert!(run(&mut confined(&strict, &get), b"").expect(0).stdout == value);
}

#[test]
fn node_and_doctor_name_the_cause_and_the_fix_if_required_io_uring_is_blocked() {
    if !has_libseccomp() {
        return;
    }
    let directory = TestDirectory::new("seccomp");
    let mut node = Command::new(command_path("kritad"));
    node.envs([("KRITA_CLUSTER_NAME", "c"), ("KRITA_NODE_ID", "n"), ("KRITA_INSECURE", "true")]);
    node.env("KRITA_PORT", free_ports(1).to_string())
        .env("KRITA_DATA_DIRECTORY", directory.path().join("data"));
    let mut doctor = Command::new(command_path("kritactl"));
    doctor.arg("doctor").env("KRITA_IO_BACKEND", "io_uring").env("KRITA_PORT", free_ports(1).to_string());
    node.env("KRITA_IO_BACKEND", "io_uring");
    let all = URING_CALLS;
    // The default profiles of Docker and containerd return EPERM, and those of Podman and CRI-O return ENOSYS.
    for (names, errno) in [(&all[..], EPERM), (&all[..], ENOSYS), (&all[1..2], EPERM), (&all[2..], ENOSYS)] {
        let profile = blocking_profile(directory.path(), names, errno);
        let message = run(confined(&profile, &node).current_dir(directory.path()), b"").expect(1).stderr;
        let report = run(confined(&profile, &doctor).current_dir(directory.path()), b"").expect(10).text();
        for text in [message, report] {
            assert!(
                text.contains(&format!("{REASON}; set io_backend to auto")),
                "{names:?}, errno {errno}: {text}"
            );
        }
    }
}

#[test]
fn node_falls_back_and_reports_why_if_io_uring_is_blocked() {
    if !has_libseccomp() {
        return;
    }
    let directory = TestDirectory::new("seccomp");
    let profile = blocking_profile(directory.path(), &URING_CALLS, EPERM);
    let cluster = Cluster::start_under(launcher(&profile), 1, 1, &[]);
    cluster.await_health(WAIT_MAX);
    cluster.client(1, &["put", "a", "1"]).expect(0);
    for command in ["status", "doctor"] {
        let command = cluster.control_command(1, cluster.token(), &[command]);
        let text = run(&mut confined(&profile, &command), b"").text();
        assert!(text.contains(&format!("poll ({REASON})")), "{text}");
    }
}
