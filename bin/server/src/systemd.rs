//! Makes `systemctl start` and `systemctl reload` report whether the node accepted its configuration.
//!
//! Start uses `Type=notify` (`sd_notify(3)`). Reload cannot use `Type=notify-reload`: that needs systemd 253, and has
//! no way to report a refusal. Instead `kritad reload PID` creates an empty file in the unit's `RuntimeDirectory`,
//! sends SIGHUP, and waits for the node to write the result into that file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::{Failure, wait};

/// The environment variables through which systemd communicates with the service. Child processes must not inherit
/// them.
pub(crate) const VARIABLES: [&str; 2] = [NOTIFY_SOCKET, RUNTIME_DIRECTORY];

const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";
const RUNTIME_DIRECTORY: &str = "RUNTIME_DIRECTORY";

/// Holds the reason for a refusal, or nothing if the reload succeeded, followed by [`END`].
const RESULT_FILE: &str = "kritad.reload";
const END: char = '\0';

/// How long `kritad reload` waits for the result.
const RELOAD_MAX: Duration = Duration::from_secs(30);

/// Notifies systemd that the node has accepted its configuration and data directory, and is listening. The node may
/// still lack a quorum: waiting for one would block the start of a cluster's first node. Does nothing outside systemd.
pub(crate) fn notify_ready() {
    let Some(name) = std::env::var_os(NOTIFY_SOCKET).filter(|name| !name.is_empty()) else { return };
    let send = || {
        let address = match name.as_bytes().strip_prefix(b"@") {
            #[cfg(target_os = "linux")]
            Some(name) => SocketAddr::from_abstract_name(name)?,
            _ => SocketAddr::from_pathname(&name)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(Duration::from_secs(1)))?;
        socket.send_to_addr(b"READY=1\n", &address)
    };
    if let Err(error) = send() {
        tracing::warn!(%error, "cannot notify systemd that the node has started");
    }
}

/// A `kritad reload` command that waits for its result.
pub(crate) struct ReloadRequest(File);

impl ReloadRequest {
    /// Returns the waiting request, if any. Call this before reading the configuration, so that the result is never
    /// older than the request.
    pub(crate) fn pending() -> Option<Self> {
        OpenOptions::new().append(true).open(result_path()?).ok().map(Self)
    }

    /// Reports why the configuration was refused, or `None` if it was accepted.
    pub(crate) fn answer(mut self, refusal: Option<&str>) {
        let text = format!("{}{END}", refusal.unwrap_or_default());
        if let Err(error) = self.0.write_all(text.as_bytes()) {
            tracing::warn!(%error, "cannot report the result of the reload to `kritad reload`");
        }
    }
}

/// `kritad reload`: makes the node with this process ID reload, and fails if it refuses its configuration.
pub(crate) fn reload(pid: i32) -> Result<(), Failure> {
    let path = result_path().ok_or_else(|| {
        Failure::new(
            "`kritad reload` must run as ExecReload of a systemd unit with a RuntimeDirectory. Elsewhere, send SIGHUP \
             to the node and run `kritactl config status`",
        )
    })?;
    // Create a new file, so that a late result of an earlier request is not mistaken for this request's result.
    let _absent = fs::remove_file(&path);
    let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
    created.map_err(|error| Failure::new(format!("cannot create {}: {error}", path.display())))?;
    let result = hang_up(pid).map(|()| {
        wait::until(RELOAD_MAX, None, || Some(fs::read_to_string(&path).ok()?.split_once(END)?.0.to_owned()))
    });
    let _absent = fs::remove_file(&path);
    match result {
        Ok(Ok(refusal)) if refusal.is_empty() => Ok(()),
        Ok(Ok(refusal)) => Err(Failure::new(format!(
            "reload failed; the node still uses its previous configuration: {refusal}"
        ))),
        Ok(Err(_)) => Err(Failure::new(format!(
            "the node did not report a result within {} s. Check its log",
            RELOAD_MAX.as_secs()
        ))),
        Err(error) => Err(Failure::new(format!("cannot send SIGHUP to process {pid}: {error}"))),
    }
}

fn hang_up(pid: i32) -> io::Result<()> {
    let pid = Some(pid).filter(|pid| *pid > 0).and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(kill_process(pid, Signal::HUP)?)
}

fn result_path() -> Option<PathBuf> {
    // A unit may have several runtime directories, separated by colons.
    let first = std::env::split_paths(&std::env::var_os(RUNTIME_DIRECTORY)?).next()?;
    first.is_absolute().then(|| first.join(RESULT_FILE))
}
