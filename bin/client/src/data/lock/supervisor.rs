//! Waits for a command that runs under a lock. Forwards signals to the command, and stops it before the lock can
//! expire.

use std::process::Command;
use std::task::Poll;
use std::time::Duration;

use kritaclient::Fence;
use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind};

use super::Outcome;
use super::job::Job;
use crate::failure::Result;

/// The command gets SIGTERM when the lock's remaining time falls to TTL / `TERMINATE_DIVISOR`, and SIGKILL at TTL /
/// `KILL_DIVISOR`.
const TERMINATE_DIVISOR: u32 = 10;
const KILL_DIVISOR: u32 = 50;

/// The longest sleep between checks. Timers stop while the machine is suspended, but the lease keeps running.
const SLEEP_MAX: Duration = Duration::from_millis(250);

const HANDLED: [Signal; 6] =
    [Signal::SIGCHLD, Signal::SIGTSTP, Signal::SIGTERM, Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGWINCH];

/// Signals whose handlers are installed only after the command has started. `nohup` or a shell may have set them to be
/// ignored, and the command inherits that setting only if they have no handler.
const HANDLED_AFTER_START: [Signal; 3] = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT];

/// Runs the command to its end. When this returns, its process group has been killed.
pub(super) fn run(command: Command, fence: &Fence, ttl: Duration) -> Result<Outcome> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(supervise(command, fence, ttl))
}

async fn supervise(command: Command, fence: &Fence, ttl: Duration) -> Result<Outcome> {
    let listen = |signal| unix::signal(SignalKind::from_raw(signal as i32)).map(|stream| (signal, stream));
    let mut signals = HANDLED.into_iter().map(listen).collect::<Result<Vec<_>, _>>()?;
    if let Some(loss) = fence.loss() {
        return Ok(stopped(&loss.detail().message));
    }
    let mut job = Job::start(command)?;
    for signal in HANDLED_AFTER_START {
        signals.push(listen(signal)?);
    }
    let mut stage = Stage::Running;
    loop {
        match (job.poll()?, stage) {
            (None, Stage::Running | Stage::Terminating) => {}
            (Some(code), Stage::Running) => return Ok(Outcome::Exited(code)),
            (Some(_), Stage::Terminating) => return Ok(stopped(NOT_RENEWED)),
        }
        let remaining = match fence.remaining() {
            Ok(remaining) => remaining,
            Err(loss) => return Ok(stopped(&loss.detail().message)),
        };
        let pause = match (remaining.checked_sub(stage.ends_with_remaining(ttl)), stage) {
            (Some(pause), Stage::Running | Stage::Terminating) => pause,
            (None, Stage::Running) => {
                job.signal(Signal::SIGTERM);
                stage = Stage::Terminating;
                continue;
            }
            (None, Stage::Terminating) => return Ok(stopped(NOT_RENEWED)),
        };
        tokio::select! {
            _lost = fence.lost() => {}
            () = tokio::time::sleep(pause.min(SLEEP_MAX)) => {}
            signal = next_signal(&mut signals) => match signal {
                // Ignore SIGTSTP: if this process were suspended, it could neither renew the lock nor stop the command.
                Signal::SIGCHLD | Signal::SIGTSTP => {}
                forwarded => job.signal(forwarded),
            },
        }
    }
}

const NOT_RENEWED: &str = "cannot renew the lock in time";

#[derive(Clone, Copy)]
enum Stage {
    Running,
    /// The command was sent SIGTERM. If a renewal of the lock still succeeds, the command has more time to exit.
    Terminating,
}

impl Stage {
    fn ends_with_remaining(self, ttl: Duration) -> Duration {
        match self {
            Self::Running => ttl / TERMINATE_DIVISOR,
            Self::Terminating => ttl / KILL_DIVISOR,
        }
    }
}

async fn next_signal(signals: &mut [(Signal, unix::Signal)]) -> Signal {
    std::future::poll_fn(|context| {
        let ready = signals
            .iter_mut()
            .find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
        ready.map_or(Poll::Pending, Poll::Ready)
    })
    .await
}

fn stopped(reason: &str) -> Outcome {
    Outcome::Stopped(reason.to_owned())
}
