//! A node as a service manager and logrotate see it: readiness, the result of a reload, and where its logs go.

#![allow(clippy::disallowed_methods, reason = "these tests run real processes")]

use std::fs::{self, File};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use krita_tests::process::{CommandResult, TestDirectory, command_path, end, free_ports, run, wait_until};

const WAIT_MAX: Duration = Duration::from_secs(60);

/// A directory prepared by `kritad init`, in which the test plays the part of systemd.
pub(crate) struct Service {
    node: Option<Child>,
    notifications: UnixDatagram,
    directory: TestDirectory,
}

impl Service {
    /// Runs `kritad init` for `nodes` nodes. Several nodes get the subdirectories `node1` and so on.
    pub(crate) fn new(name: &str, nodes: u16) -> Self {
        let directory = TestDirectory::new(name);
        let notifications = UnixDatagram::bind(directory.path().join("notify")).unwrap();
        notifications.set_nonblocking(true).unwrap();
        let service = Self { node: None, notifications, directory };
        service
            .run(&format!("kritad init --no-examples --nodes {nodes} --port {}", free_ports(nodes)))
            .expect(0);
        service
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.directory.path().join(file)
    }

    pub(crate) fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap_or_default()
    }

    pub(crate) fn write(&self, file: &str, text: &str) {
        fs::write(self.path(file), text).unwrap();
    }

    fn configure(&self, lines: &str) {
        self.write("krita.yaml", &format!("{}{lines}\n", self.read("krita.yaml")));
    }

    fn command(&self, line: &str) -> Command {
        let (program, arguments) = line.split_once(' ').unwrap();
        let mut command = Command::new(command_path(program));
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("KRITA_")) {
            command.env_remove(name);
        }
        command.env("NOTIFY_SOCKET", self.path("notify")).env("RUNTIME_DIRECTORY", self.directory.path());
        command.args(arguments.split_whitespace()).current_dir(self.directory.path());
        command
    }

    pub(crate) fn run(&self, line: &str) -> CommandResult {
        run(&mut self.command(line), b"")
    }

    fn is_ready(&self) -> bool {
        let mut message = [0; 64];
        self.notifications.recv(&mut message).is_ok_and(|length| message[..length] == *b"READY=1\n")
    }

    /// Starts a node and waits until it reports readiness. Its output goes to the files `stdout` and `stderr`.
    pub(crate) fn start(&mut self, arguments: &str) {
        let mut node = self.command(&format!("kritad --set cores=1 --set shards=1 {arguments}"));
        node.env("KRITA_SEGMENT_BYTES", "4MiB").stdin(Stdio::null());
        let file = |name| File::create(self.path(name)).unwrap();
        self.node = Some(node.stdout(file("stdout")).stderr(file("stderr")).spawn().unwrap());
        self.await_that("the node is ready", || self.is_ready());
    }

    /// Runs the same command as `systemctl reload`.
    pub(crate) fn reload(&self) -> CommandResult {
        self.run(&format!("kritad reload {}", self.node.as_ref().unwrap().id()))
    }

    pub(crate) fn await_that(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let result = wait_until(what, WAIT_MAX, || condition().then_some(()));
        result.unwrap_or_else(|error| panic!("{error}: {}", self.read("stderr")));
    }

    pub(crate) fn await_put(&self, key: &str) {
        self.await_that("a put succeeds", || self.run(&format!("kritaclient put {key} v")).code == Some(0));
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.node.iter_mut().for_each(end);
    }
}

#[test]
fn first_node_reports_readiness_to_systemd_before_it_has_a_quorum() {
    Service::new("ready", 3).start("--config node1/krita.yaml");
}

#[test]
fn node_that_refuses_its_data_directory_is_never_ready() {
    let mut service = Service::new("not-ready", 1);
    service.start("");
    service.await_put("key");
    service.node.iter_mut().for_each(end);
    service.run("kritad --set cores=1 --set segment_bytes=4MiB --cluster-name other").expect(1);
    assert!(!service.is_ready());
}

#[test]
fn reload_reports_a_refused_configuration() {
    let mut service = Service::new("reload-result", 1);
    service.start("");
    let good = service.read("krita.yaml");
    for (line, word) in [("prot: 1", "prot"), ("audit_file: missing/audit.log", "audit_file")] {
        service.configure(line);
        assert!(service.reload().expect(1).stderr.contains(word));
        service.write("krita.yaml", &good);
        service.reload().expect(0);
    }
}

#[test]
fn sighup_reopens_the_log_files_even_if_the_configuration_is_invalid() {
    let mut service = Service::new("logrotate", 1);
    service.configure("log_file: node.log\naudit_file: audit.log\naudit_writes: true");
    service.start("");
    service.configure("prot: 1");
    for file in ["node.log", "audit.log"] {
        fs::remove_file(service.path(file)).unwrap();
    }
    service.reload().expect(1);
    service.await_put("rotated");
    service.await_that("both logs are written", || {
        service.read("audit.log").contains("rotated") && service.read("node.log").contains("prot")
    });
}

#[test]
fn audit_log_on_standard_output_is_not_rotated() {
    let mut service = Service::new("audit-stdout", 1);
    // This is the same kind of link as /dev/stdout, but rotating it by mistake does not harm the machine.
    std::os::unix::fs::symlink("/proc/self/fd/1", service.path("link")).unwrap();
    service.configure("audit_file: link\naudit_writes: true\naudit_file_bytes: 64KiB");
    service.start("");
    service.await_put("first");
    let rows: Vec<String> = (0..2_000).map(|number| format!("{number:0>100},v\n")).collect();
    service.write("rows.csv", &format!("key,value\n{}", rows.concat()));
    service.run("kritaclient import rows.csv").expect(0);
    service.await_put("last-key");
    service.await_that("the last record is written", || service.read("stdout").contains("last-key"));
    let output = service.read("stdout");
    assert!(output.len() > 64 << 10 && !output.contains("records dropped"), "{} bytes", output.len());
    assert!(service.path("link").is_symlink() && !service.path("link.1").is_symlink());
}
