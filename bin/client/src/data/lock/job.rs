//! Runs a command in its own process group, and ensures that it cannot outlive this process.
//!
//! A watchdog process creates the group before the command starts, so the command is never unsupervised. Some commands,
//! such as `timeout`, then move into a new group named by their own process id. Signals go to both groups.
//!
//! The group lets one signal reach all of the command's children. But a terminal has only one foreground group, so the
//! terminal is handed to the command when the command first tries to use it.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{SigSet, Signal, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpgid, getpgrp, tcgetpgrp, tcsetpgrp};

use crate::failure::{Failure, Result, refused};

/// The watchdog script. It reports that it is ready, reads the command's process id, and kills both groups when its
/// input closes. The input closes when this process ends, even by SIGKILL.
const WATCHDOG: &str = r#"trap '' HUP INT QUIT TERM USR1 USR2 TSTP TTIN TTOU PIPE
echo
read -r command && { read -r rest; kill -s KILL -- "-$command"; }
kill -s KILL 0"#;

/// The exit codes that a shell uses for a command that cannot run, is not found, or is killed by a signal.
const EXIT_CANNOT_RUN: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;
const EXIT_SIGNAL_BASE: u8 = 128;

/// A running command. Dropping it kills what is left of its process group.
pub(in crate::data) struct Job {
    command: Pid,
    watchdog: Child,
    terminal: Terminal,
}

enum Terminal {
    Unused,
    /// The command needs the terminal, and stays stopped until it gets the terminal.
    Wanted,
    Lent(File),
}

impl Job {
    /// Starts the command.
    pub(in crate::data) fn start(mut command: Command) -> Result<Self> {
        let unsupervised = |error: io::Error| refused!("cannot supervise the command with /bin/sh: {error}");
        let watchdog = start_watchdog().map_err(unsupervised)?;
        let child =
            command.process_group(pid_of(&watchdog).as_raw()).spawn().map_err(|error| Failure::Exit {
                code: if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_CANNOT_RUN },
                message: Some(format!("cannot run {}: {error}", command.get_program().display())),
            })?;
        let job = Self { command: pid_of(&child), watchdog, terminal: Terminal::Unused };
        let mut input = job.watchdog.stdin.as_ref().expect("it is piped");
        // This fails only if the command has already killed its own group, and `poll` then reports that.
        let _group_killed = input.write_all(format!("{}\n", job.command).as_bytes());
        Ok(job)
    }

    /// Sends a signal to the command's processes, and resumes them in case they are stopped.
    pub(in crate::data) fn signal(&self, signal: Signal) {
        for group in [self.command, pid_of(&self.watchdog)] {
            let _no_such_group = killpg(group, signal).and_then(|()| killpg(group, Signal::SIGCONT));
        }
    }

    /// Returns the command's exit code once it has ended. Never blocks.
    pub(in crate::data) fn poll(&mut self) -> io::Result<Option<u8>> {
        match waitpid(self.command, Some(WaitPidFlag::WNOHANG | WaitPidFlag::WUNTRACED))? {
            WaitStatus::Exited(_, code) => return Ok(Some(code as u8)),
            WaitStatus::Signaled(_, signal, _) => return Ok(Some(EXIT_SIGNAL_BASE + signal as u8)),
            WaitStatus::Stopped(_, Signal::SIGTTIN | Signal::SIGTTOU) => self.terminal = Terminal::Wanted,
            // Resume the command after Ctrl-Z. The user's shell would not notice that it stopped, and would never take
            // the terminal back.
            WaitStatus::Stopped(_, Signal::SIGTSTP) => self.signal(Signal::SIGCONT),
            _running => {}
        }
        if matches!(self.terminal, Terminal::Wanted) {
            self.lend_terminal();
        }
        Ok(None)
    }

    /// Hands the terminal to the command. Does nothing while this process is itself in the background.
    fn lend_terminal(&mut self) {
        let Ok(terminal) = File::open("/dev/tty") else { return };
        if tcgetpgrp(&terminal) != Ok(getpgrp()) {
            return;
        }
        // Block SIGTTOU, which would stop this process when it takes the terminal back.
        let blocked = SigSet::from(Signal::SIGTTOU).thread_block();
        if blocked.and_then(|()| tcsetpgrp(&terminal, getpgid(Some(self.command))?)).is_ok() {
            self.terminal = Terminal::Lent(terminal);
            self.signal(Signal::SIGCONT);
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        let _already_gone = self.watchdog.wait();
        if let Terminal::Lent(terminal) = &self.terminal {
            let _hung_up = tcsetpgrp(terminal, getpgrp());
        }
    }
}

/// Starts the watchdog as the leader of a new process group, and waits until it ignores signals.
fn start_watchdog() -> io::Result<Child> {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", WATCHDOG, "kritaclient-watchdog"]).process_group(0);
    let mut watchdog = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    watchdog.stdout.take().expect("it is piped").read_exact(&mut [0])?;
    Ok(watchdog)
}

fn pid_of(child: &Child) -> Pid {
    Pid::from_raw(child.id().cast_signed())
}
