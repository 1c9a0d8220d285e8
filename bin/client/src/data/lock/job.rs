//! A command in a process group of its own, which cannot outlive this process.
//!
//! The group lets one signal reach all of the command's children. But a terminal serves only one group, so the command
//! gets the terminal once it tries to use it.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{SigSet, Signal, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpgrp, tcgetpgrp, tcsetpgrp};

use crate::failure::Failure;

/// Reads a process group's id, and kills the group at the end of its input. That is when this process ends, even by
/// SIGKILL.
const WATCHDOG: &str =
    r#"trap '' HUP INT QUIT TERM; read -r group || exit; read -r _; kill -s KILL -- "-$group""#;

/// The exit codes that a shell uses in these cases.
const EXIT_CANNOT_RUN: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;
const EXIT_SIGNAL_BASE: u8 = 128;

/// A running command. Dropping it kills what is left of its process group.
pub(super) struct Job {
    /// The command's process id, which is also that of its group.
    group: Pid,
    watchdog: Child,
    terminal: Terminal,
}

enum Terminal {
    Unused,
    /// The command is stopped until it gets the terminal.
    Wanted,
    Lent(File),
}

impl Job {
    /// Starts the command.
    pub(super) fn start(mut command: Command) -> Result<Self, Failure> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", WATCHDOG, "kritaclient-watchdog"]).process_group(0);
        let watchdog = shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let watchdog = watchdog.map_err(|error| {
            Failure::Refused(format!("cannot start /bin/sh to supervise the command: {error}"))
        })?;
        let child = command.process_group(0).spawn().map_err(|error| Failure::Exit {
            code: if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_CANNOT_RUN },
            message: Some(format!("cannot run {}: {error}", command.get_program().display())),
        })?;
        let job =
            Self { group: Pid::from_raw(child.id().cast_signed()), watchdog, terminal: Terminal::Unused };
        let mut input = job.watchdog.stdin.as_ref().expect("it is piped");
        let sent = input.write_all(format!("{}\n", job.group).as_bytes());
        sent.map_err(|error| Failure::Refused(format!("cannot supervise the command: {error}")))?;
        Ok(job)
    }

    /// Sends a signal to the process group, and resumes it in case it is stopped.
    pub(super) fn signal(&self, signal: Signal) {
        let _already_gone = killpg(self.group, signal).and_then(|()| killpg(self.group, Signal::SIGCONT));
    }

    /// Returns the command's exit code once it has ended. Never blocks.
    pub(super) fn poll(&mut self) -> io::Result<Option<u8>> {
        match waitpid(self.group, Some(WaitPidFlag::WNOHANG | WaitPidFlag::WUNTRACED))? {
            WaitStatus::Exited(_, code) => return Ok(Some(code as u8)),
            WaitStatus::Signaled(_, signal, _) => return Ok(Some(EXIT_SIGNAL_BASE + signal as u8)),
            WaitStatus::Stopped(_, Signal::SIGTTIN | Signal::SIGTTOU) => self.terminal = Terminal::Wanted,
            // The user's shell would not notice the stop, and would never take the terminal back.
            WaitStatus::Stopped(_, Signal::SIGTSTP) => self.signal(Signal::SIGCONT),
            _running => {}
        }
        if matches!(self.terminal, Terminal::Wanted) {
            self.lend_terminal();
        }
        Ok(None)
    }

    /// Does nothing while this process is itself in the background.
    fn lend_terminal(&mut self) {
        let Ok(terminal) = File::open("/dev/tty") else { return };
        if tcgetpgrp(&terminal) != Ok(getpgrp()) {
            return;
        }
        // Otherwise taking the terminal back would stop this process.
        let blocked = SigSet::from(Signal::SIGTTOU).thread_block();
        if blocked.and_then(|()| tcsetpgrp(&terminal, self.group)).is_ok() {
            self.terminal = Terminal::Lent(terminal);
            self.signal(Signal::SIGCONT);
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        let _already_gone = self.watchdog.kill().and_then(|()| self.watchdog.wait());
        if let Terminal::Lent(terminal) = &self.terminal {
            let _hung_up = tcsetpgrp(terminal, getpgrp());
        }
    }
}
