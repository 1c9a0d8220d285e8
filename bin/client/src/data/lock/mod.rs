//! `lock`: holds a distributed lock while it runs a command, and stops the command before the lock can expire.

#[cfg(unix)]
pub(super) mod job;
#[cfg(unix)]
mod supervisor;

use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;

use clap::Args;
use kritaclient::LockOptions;

use super::arguments::key_bytes;
use super::expiry::{parse_duration, parse_lease_ttl};
use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::note;

pub(super) const LOCK_HELP: &str = "\
Waits for its turn, runs the command, renews the lock in the background, and releases it when the command exits. The \
command finds the lock's fencing number in KRITA_FENCING_NUMBER.

The command runs in its own process group, which receives the signals sent to kritaclient. If the lock cannot be \
renewed, the group gets SIGTERM after 80% of the TTL, and SIGKILL before the lock ends. The group is also \
killed if the lock's key is deleted, if kritaclient is killed, and when the command exits.

The exit code is the command's, or 128 plus the signal that ended it. It is 75 if the lock was still held after \
--wait, 5 or 6 if an outage lasted that long, 76 if the lock was lost before its release, 126 if the command cannot \
be run, and 127 if it was not found.

Examples:
  kritaclient lock nightly --ttl 30s -- ./report.sh
  kritaclient lock nightly --ttl 30s --wait 0 -- ./report.sh     # skip it if it is running elsewhere";

const EXIT_NOT_ACQUIRED: u8 = 75;
const EXIT_LOST: u8 = 76;

/// The arguments of `lock`.
#[derive(Args, Debug)]
pub struct LockArguments {
    /// The lock's key.
    name: String,
    /// Set how long the lock outlives a holder that has died or is cut off: 100ms to 24h.
    #[arg(long, value_name = "DURATION", default_value = "30s")]
    #[arg(allow_hyphen_values = true, value_parser = parse_lease_ttl)]
    ttl: Duration,
    /// Limit the wait for the lock; 0 tries once [default: no limit].
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Store this text as the key's value, to describe the holder.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    value: String,
    /// Decode the key from base64 (RFC 4648).
    #[arg(long)]
    base64: bool,
    /// The command and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Runs the command under the lock.
pub(super) fn run(arguments: &LockArguments, target: &Target) -> Result {
    let key = key_bytes(&arguments.name, arguments.base64)?;
    let mut options = LockOptions::new(arguments.ttl).value(arguments.value.clone());
    options.wait = arguments.wait;
    let Some(lock) = target.waiting_client()?.lock_with(key, options)? else {
        let message = format!("cannot acquire the lock {:?}: it is still held", arguments.name);
        return Err(Failure::Exit { code: EXIT_NOT_ACQUIRED, message: Some(message) });
    };
    let (program, words) = arguments.command.split_first().expect("the command is required");
    let mut command = Command::new(program);
    command.args(words).env("KRITA_FENCING_NUMBER", lock.fence().number().to_string());
    let fence = lock.fence().clone();
    let result = supervisor::run(command, &fence, arguments.ttl);
    let released = lock.release();
    let code = match result? {
        Outcome::Exited(code) => code,
        Outcome::Stopped(reason) => return Err(lost(format!("{reason}; the command was stopped"))),
    };
    // Check again whether the lock was lost, because releasing it detects whether its key was deleted since the last
    // renewal.
    if let Some(loss) = fence.loss() {
        let reason = &loss.detail().message;
        return Err(lost(format!(
            "{reason}; the command exited with {code}, but may have run without the lock"
        )));
    }
    if let Err(error) = released {
        note::say(format_args!("note: cannot release the lock, so it expires after its TTL: {error}"));
    }
    if code == 0 { Ok(()) } else { Err(Failure::Exit { code, message: None }) }
}

/// How the command ended.
#[cfg_attr(not(unix), expect(dead_code, reason = "commands run only on Unix"))]
enum Outcome {
    /// The command exited by itself, with this exit code.
    Exited(u8),
    /// The command was stopped, because the lock was lost or about to expire.
    Stopped(String),
}

fn lost(message: String) -> Failure {
    Failure::Exit { code: EXIT_LOST, message: Some(message) }
}

#[cfg(not(unix))]
mod supervisor {
    use super::{Command, Duration, Failure, Outcome};

    pub(super) fn run(_: Command, _: &kritaclient::Fence, _: Duration) -> Result<Outcome> {
        Err(Failure::Refused("cannot run a command under a lock: it requires a Unix system".to_owned()))
    }
}
