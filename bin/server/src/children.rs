//! Runs nodes as child processes. They stop when their standard input closes, so none is left behind, however the
//! parent exits.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use crate::Failure;
use crate::wait;

/// How long a node may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The process group of a node, which decides whether the terminal's Ctrl-C reaches it.
#[derive(Clone, Copy)]
pub(crate) enum ProcessGroup {
    /// The node shares this command's process group.
    Shared,
    /// The node gets a new process group.
    Own,
}

/// How a node is started.
pub(crate) struct NodeStart<'a> {
    /// Its name, for messages.
    pub(crate) name: String,
    /// Its krita.yaml.
    pub(crate) config: &'a Path,
    /// Where it writes its process id.
    pub(crate) pid_file: Option<PathBuf>,
    /// Where its standard output and error go.
    pub(crate) output: Option<PathBuf>,
    /// Settings that override its file, as KEY=VALUE.
    pub(crate) set: &'a [&'a str],
    /// Its process group.
    pub(crate) group: ProcessGroup,
}

/// A node that this command started.
pub(crate) struct NodeProcess {
    /// Its name.
    pub(crate) name: String,
    child: Child,
    ended: Option<ExitStatus>,
}

impl NodeProcess {
    /// Starts the current executable as a node.
    pub(crate) fn start(start: &NodeStart<'_>) -> Result<Self, Failure> {
        let failed = |error: std::io::Error| Failure::new(format!("cannot start {}: {error}", start.name));
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.arg("node").arg("--config").arg(start.config).arg("--stop-when-stdin-closes");
        if let Some(pid_file) = &start.pid_file {
            command.arg("--pid-file").arg(pid_file);
        }
        for set in start.set {
            command.arg("--set").arg(set);
        }
        // Remove the caller's `KRITA_*` variables. They are meant for a single node or a client, and must not override
        // these nodes' configuration files. The I/O backend is the exception, because it depends on the host.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("KRITA_") && name != "KRITA_IO_BACKEND" {
                command.env_remove(&name);
            }
        }
        for name in crate::systemd::VARIABLES {
            command.env_remove(name);
        }
        match start.group {
            ProcessGroup::Shared => {}
            ProcessGroup::Own => _ = command.process_group(0),
        }
        command.stdin(Stdio::piped());
        if let Some(path) = &start.output {
            let file = std::fs::OpenOptions::new().create(true).append(true).open(path).map_err(failed)?;
            command.stderr(file.try_clone().map_err(failed)?).stdout(file);
        } else {
            command.stdout(Stdio::null());
        }
        let child = command.spawn().map_err(failed)?;
        Ok(Self { name: start.name.clone(), child, ended: None })
    }

    /// Returns the exit status once, on the first call after the node has exited.
    pub(crate) fn newly_ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_some() {
            return None;
        }
        self.ended = self.child.try_wait().ok().flatten();
        self.ended
    }

    fn is_running(&mut self) -> bool {
        self.newly_ended();
        self.ended.is_none()
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if self.is_running() {
            // Ignore errors, because the process may have just exited.
            let _gone = self.child.kill();
            let _gone = self.child.wait();
        }
    }
}

/// Stops all nodes, and kills those that do not exit in time. Reports the killed ones on stderr.
pub(crate) fn stop_all(nodes: &mut [NodeProcess]) {
    for node in nodes.iter_mut() {
        drop(node.child.stdin.take());
    }
    let all_ended = || nodes.iter_mut().all(|node| !node.is_running()).then_some(());
    if wait::until(STOP_TIMEOUT, None, all_ended).is_ok() {
        return;
    }
    let mut killed = Vec::new();
    for node in nodes.iter_mut().filter_map(|node| node.is_running().then_some(node)) {
        killed.push(node.name.clone());
        let _gone = node.child.kill();
        let _gone = node.child.wait();
    }
    if !killed.is_empty() {
        eprintln!("killed nodes that did not shut down in time: {}", killed.join(", "));
    }
}
