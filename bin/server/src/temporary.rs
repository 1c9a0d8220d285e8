//! `kritad demo --temporary`: an empty cluster for tests, which runs until one command ends or a signal arrives.
//!
//! It leaves nothing behind. The nodes stop when this process ends in any way (see `children`). The process locks its
//! directory and deletes it on exit. If the process is killed, a later run finds the directory unlocked and deletes it.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, ExitStatus};
use std::time::{Duration, Instant};

use krita_runtime::glommio::{Signal, Signals};
use rustix::process::{Pid, Signal as ProcessSignal, geteuid, kill_process};
use socket2::{Domain, Socket, Type};

use crate::Failure;
use crate::arguments::DemoArguments;
use crate::children::{NodeProcess, ProcessGroup};
use crate::demo::{self, CLUSTER_NAME, Demo, shown};
use crate::files::TOKEN_FILE;
use crate::layout::{CERTIFICATES_FOLDER, LOOPBACK, check_ports};
use crate::say::say;
use crate::wait;

const DIRECTORY_PREFIX: &str = "krita-temporary-";

/// One core, and just enough shards for transactions and watches to span several shards.
const SETTINGS: &str = "cores: 1\nshards: 4\n";

/// How long the command may take to exit after SIGTERM or SIGHUP before it is killed.
const COMMAND_STOP_MAX: Duration = Duration::from_secs(10);

/// The exit codes that a shell uses for the same situations, such as a command that cannot be run.
const EXIT_CANNOT_RUN: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;
const EXIT_SIGNAL_BASE: u8 = 128;
const EXIT_INTERRUPTED: u8 = 130;

type Variables = [(&'static str, OsString); 6];

/// Runs the cluster, and returns the command's exit code.
///
/// # Errors
/// The cluster cannot start, or a node exits while no command is running.
pub(crate) fn run(arguments: &DemoArguments) -> Result<ExitCode, Failure> {
    let signals = demo::install_signal_handlers()?;
    let (ports, _reservations) = choose_ports(arguments.port.unwrap_or(0), arguments.nodes.unwrap_or(1))?;
    // On macOS, a node cannot bind a port that is still reserved.
    #[cfg(target_os = "macos")]
    drop(_reservations);
    let parent = std::env::temp_dir();
    let directory = TemporaryDirectory::create(&parent).map_err(|error| {
        let parent = parent.display();
        Failure::new(format!("cannot create a directory in {parent}: {error}; set TMPDIR to another place"))
    })?;
    let demo = Demo { directory: directory.path.clone(), ports };
    let token = demo.set_up(SETTINGS)?;
    // `nodes` is declared after the directory, so that the nodes are killed before the directory is deleted.
    let mut nodes = Vec::new();
    // Give the nodes their own process groups, so that Ctrl-C does not stop them while the command still uses them.
    if demo.start(&mut nodes, ProcessGroup::Own, &token, &signals)?.is_none() {
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    }
    let variables = [
        ("KRITA_HOST", LOOPBACK.into()),
        ("KRITA_PORT", demo.ports[0].to_string().into()),
        ("KRITA_CLUSTER_NAME", CLUSTER_NAME.into()),
        ("KRITA_TOKEN", token.into()),
        ("KRITA_TLS_CERT_PATH", demo.directory.join(CERTIFICATES_FOLDER).into()),
        ("KRITA_PROFILE", demo.directory.clone().into()),
    ];
    match arguments.command.split_first() {
        Some((program, arguments)) => {
            let mut command = Command::new(program);
            command.args(arguments).envs(variables);
            run_command(&mut command, &signals, || report_ended_node(&demo, &mut nodes))
        }
        None => serve(&variables, &signals, || demo.fail_on_end(&mut nodes)),
    }
}

fn report_ended_node(demo: &Demo, nodes: &mut [NodeProcess]) {
    if let Err(failure) = demo.fail_on_end(nodes) {
        eprintln!("kritad: {failure}");
    }
}

/// Prints the cluster's environment variables in shell syntax, and waits for a signal.
fn serve(
    variables: &Variables,
    signals: &Signals,
    mut check_nodes: impl FnMut() -> Result<(), Failure>,
) -> Result<ExitCode, Failure> {
    for (name, value) in variables {
        say(format_args!("export {name}={}", shown(Path::new(value))));
    }
    say("# ready; Ctrl-C stops the cluster and deletes its data");
    wait::until(Duration::MAX, Some(signals), || check_nodes().err()).map_or(Ok(ExitCode::SUCCESS), Err)
}

/// Runs the command to its end, and forwards signals to it.
fn run_command(
    command: &mut Command,
    signals: &Signals,
    mut check_nodes: impl FnMut(),
) -> Result<ExitCode, Failure> {
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            eprintln!("kritad: cannot run {}: {error}", command.get_program().display());
            let is_missing = error.kind() == io::ErrorKind::NotFound;
            return Ok(ExitCode::from(if is_missing { EXIT_NOT_FOUND } else { EXIT_CANNOT_RUN }));
        }
    };
    let mut kill_at = None;
    loop {
        let ended =
            child.try_wait().map_err(|error| Failure::new(format!("cannot wait for the command: {error}")));
        if let Some(status) = ended? {
            return Ok(exit_code(status));
        }
        check_nodes();
        let received = signals.try_next();
        if matches!(received, Some(Signal::Terminate | Signal::Hangup)) {
            kill_at.get_or_insert_with(|| Instant::now() + COMMAND_STOP_MAX);
        }
        let forwarded = match received {
            // In the foreground, do not forward Ctrl-C. The terminal has already sent it to the command, and many
            // programs treat a second one differently.
            Some(Signal::Interrupt) => (!is_in_foreground()).then_some(ProcessSignal::INT),
            Some(Signal::Terminate) => Some(ProcessSignal::TERM),
            Some(Signal::Hangup) => Some(ProcessSignal::HUP),
            None => kill_at.filter(|at| Instant::now() >= *at).map(|_| ProcessSignal::KILL),
        };
        if let Some(signal) = forwarded {
            // The child has not been reaped, so its process ID cannot have been reused.
            let _already_exiting = kill_process(Pid::from_child(&child), signal);
        }
        wait::pause();
    }
}

fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or_else(|| Some(i32::from(EXIT_SIGNAL_BASE) + status.signal()?));
    code.and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from)
}

/// Whether this process is in the foreground process group of a terminal. See proc_pid_stat(5).
fn is_in_foreground() -> bool {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let after_name: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    matches!(after_name[..], [_state, _parent, group, _session, _terminal, foreground, ..] if group == foreground)
}

/// Returns `count` consecutive ports from `first` on. If `first` is 0, returns any free ports, with the sockets that
/// reserve them.
fn choose_ports(first: u16, count: u16) -> Result<(Vec<u16>, Vec<Socket>), Failure> {
    if first != 0 {
        let ports: Vec<u16> = (first..first + count).collect();
        return check_ports(&ports, "--port").map(|()| (ports, Vec::new()));
    }
    let reserved: io::Result<_> = (0..count).map(|_| reserve_port()).collect();
    reserved.map_err(|error| Failure::new(format!("cannot find a free port: {error}")))
}

/// Binds a free port without listening. The kernel then assigns it to no other socket, but a node can still listen on
/// it, because both sockets set `SO_REUSEADDR`.
fn reserve_port() -> io::Result<(u16, Socket)> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
    let address = socket.local_addr()?.as_socket().expect("an IPv4 socket has an IP address");
    Ok((address.port(), socket))
}

/// A private directory that is deleted on drop.
struct TemporaryDirectory {
    path: PathBuf,
    _lock: File,
}

impl TemporaryDirectory {
    fn create(parent: &Path) -> io::Result<Self> {
        let parent = std::path::absolute(parent)?;
        for entry in fs::read_dir(&parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(DIRECTORY_PREFIX) {
                let _in_use_or_gone = remove_if_abandoned(&entry.path());
            }
        }
        let random = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        let path = parent.join(format!("{DIRECTORY_PREFIX}{random:016x}"));
        DirBuilder::new().mode(0o700).create(&path)?;
        let lock = File::open(&path)?;
        lock.lock()?;
        Ok(Self { path, _lock: lock })
    }
}

impl Drop for TemporaryDirectory {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            eprintln!("kritad: cannot delete {}: {error}", self.path.display());
        }
    }
}

/// Deletes a temporary directory that this user owns, unless a process holds its lock. A directory without a token file
/// is kept, because it may be new and not locked yet.
fn remove_if_abandoned(path: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if !metadata.is_dir() || metadata.uid() != geteuid().as_raw() || !path.join(TOKEN_FILE).exists() {
        return Ok(());
    }
    let lock = File::open(path)?;
    lock.try_lock()?;
    fs::remove_dir_all(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_can_listen_on_a_reserved_port() {
        let (port, _reservation) = reserve_port().unwrap();
        let other = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        assert!(other.bind(&address.into()).is_err(), "the port is in use");
        std::net::TcpListener::bind(address).unwrap();
    }

    #[test]
    fn only_abandoned_directories_are_deleted() {
        let parent = TemporaryDirectory::create(&std::env::temp_dir()).unwrap();
        let running = TemporaryDirectory::create(&parent.path).unwrap();
        let [abandoned, starting, unrelated] =
            ["krita-temporary-1", "krita-temporary-2", "bank"].map(|name| parent.path.join(name));
        [&abandoned, &starting, &unrelated].into_iter().for_each(|path| fs::create_dir(path).unwrap());
        for path in [&running.path, &abandoned, &unrelated] {
            fs::write(path.join(TOKEN_FILE), "").unwrap();
        }
        let next = TemporaryDirectory::create(&parent.path).unwrap().path.clone();
        let exist = [&running.path, &starting, &unrelated, &abandoned, &next].map(|path| path.exists());
        assert_eq!(exist, [true, true, true, false, false]);
    }
}
