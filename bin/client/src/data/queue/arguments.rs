//! The command line of `kritaclient queue`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand, ValueEnum};
use kritaclient::v1;

use crate::confirm::Consent;
use crate::data::expiry::parse_duration;

pub(in crate::data) const QUEUE_HELP: &str = "\
A queue needs no creation. Permissions on the key prefix NAME/ apply to it.

Examples:
  kritaclient queue send emails '{\"order\": 7}' --delay 1m
  kritaclient queue work emails --concurrency 4 -- ./deliver.sh
  kritaclient queue show emails
  kritaclient queue peek emails --state dead
  kritaclient queue redrive emails";

const RECEIVE_HELP: &str = "\
Without a command, it prints each job's receipt and body. Pass the receipt to `queue ack` before the visibility \
timeout ends, or use --ack. The exit code is 3 if no job arrived within --wait.

With a command, it runs the command once per job, with the body on stdin, and with KRITA_QUEUE, KRITA_JOB_ID, \
KRITA_JOB_ATTEMPTS and KRITA_JOB_GROUP set. Exit code 0 acknowledges the job, and any other reports a failed attempt. \
The attempt does not count if a quota or another limit has rejected the command's last kritaclient call. \
The visibility timeout is extended while the command runs. The command's process group is killed if the job is lost \
or kritaclient ends, and the job is then delivered again: at once after Ctrl-C or SIGTERM.

Examples:
  kritaclient queue receive emails --ack -o raw
  kritaclient queue receive emails --limit 0 --wait 0 --ack -o json     # drain the queue
  kritaclient queue receive emails -- ./deliver.sh";

const WORK_HELP: &str = "\
It runs the command once per job, as `queue receive` does. After Ctrl-C or SIGTERM, it claims no more jobs, waits for \
the running commands, and exits with 0. A second signal kills them.

Examples:
  kritaclient queue work emails invoices --concurrency 4 -- ./handle.sh";

/// The commands of `kritaclient queue`.
#[derive(Subcommand, Debug)]
pub enum QueueCommand {
    /// Send a job, and print its id.
    Send(SendArguments),
    /// Wait for jobs, and print them or run a command for each.
    #[command(after_help = RECEIVE_HELP)]
    Receive(ReceiveArguments),
    /// Run a command for each job of one or more queues, and finish the running jobs before exiting.
    #[command(after_help = WORK_HELP)]
    Work(WorkArguments),
    /// Print the state, the body and the last error of a job. The exit code is 3 if it does not exist.
    Get(JobName),
    /// Delete a job. The exit code is 3 if it is in flight or does not exist.
    Cancel(JobName),
    /// Give a job a new time. The exit code is 3 if it is in flight or does not exist.
    Reschedule {
        /// The job.
        #[command(flatten)]
        job: JobName,
        /// Deliver the job at this time, such as 2030-01-31T09:00:00+01:00.
        #[arg(long, value_name = "TIME", value_parser = parse_time, required_unless_present = "delay")]
        at: Option<SystemTime>,
        /// Deliver the job this long from now.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "at")]
        delay: Option<Duration>,
    },
    /// Complete a received job.
    Ack {
        /// The queue's name.
        name: String,
        /// The receipt that `queue receive` printed.
        receipt: String,
    },
    /// Return a received job, so that it is delivered again after the queue's backoff.
    Nack {
        /// The queue's name.
        name: String,
        /// The receipt that `queue receive` printed.
        receipt: String,
        /// Deliver the job again at once, and do not count this attempt.
        #[arg(long)]
        release: bool,
        /// Make the job a dead letter now.
        #[arg(long, conflicts_with_all = ["release", "delay"])]
        dead_letter: bool,
        /// Deliver the job again after this delay instead.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        delay: Option<Duration>,
        /// Store this text as the job's last error.
        #[arg(long, value_name = "TEXT")]
        error: Option<String>,
    },
    /// Restart the visibility timeout of a received job.
    Extend {
        /// The queue's name.
        name: String,
        /// The receipt that `queue receive` printed.
        receipt: String,
        /// Hide the job from other workers for this long.
        #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_visibility)]
        visibility: Duration,
    },
    /// List the queues and their counts.
    List,
    /// Show a queue's counts, the age of its oldest ready job, and its settings.
    #[command(visible_alias = "inspect")]
    Show {
        /// The queue's name.
        name: String,
    },
    /// Print the id, the body and the last error of jobs, without claiming them.
    Peek {
        /// The queue's name.
        name: String,
        /// Print the jobs in this state.
        #[arg(long, value_enum, default_value_t = State::Ready)]
        state: State,
        /// Print at most this many jobs.
        #[arg(long, default_value_t = 100)]
        limit: usize,
    },
    /// Change a queue's settings, and print all of them.
    Configure {
        /// The queue's name.
        name: String,
        /// The settings to change.
        #[command(flatten)]
        settings: Settings,
    },
    /// Make dead letters ready again.
    Redrive {
        /// The queue's name.
        name: String,
        /// The ids of the dead letters [default: all].
        ids: Vec<String>,
    },
    /// Delete a queue's jobs, except its dead letters.
    Purge {
        /// The queue's name.
        name: String,
        /// Delete only the dead letters instead.
        #[arg(long)]
        dead: bool,
        /// Whether to ask first.
        #[command(flatten)]
        confirmation: Consent,
    },
    /// Delete a queue's jobs, dead letters and settings.
    Delete {
        /// The queue's name.
        name: String,
        /// Whether to ask first.
        #[command(flatten)]
        confirmation: Consent,
    },
}

impl QueueCommand {
    pub(in crate::data) fn reads_stdin(&self) -> bool {
        let Self::Send(send) = self else { return false };
        match &send.file {
            Some(file) => file == Path::new("/dev/stdin"),
            None => send.body.as_deref().is_none_or(|body| body == "-"),
        }
    }
}

/// The arguments of `queue send`.
#[derive(Args, Debug)]
pub struct SendArguments {
    /// The queue's name.
    pub(super) name: String,
    /// The job's body, of at most 256 KiB, or - to read it from stdin.
    #[arg(required_unless_present_any = ["file", "lines"], conflicts_with = "file")]
    pub(super) body: Option<String>,
    /// Read the body from this file.
    #[arg(long, value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// Send each line of stdin or the file that is not empty as a job, and print their number.
    #[arg(long, conflicts_with = "deduplication_id")]
    pub(super) lines: bool,
    /// Do not deliver the job until this long after it is sent.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) delay: Option<Duration>,
    /// Schedule the job for this time, such as 2030-01-31T09:00:00+01:00. It joins its group when it is due.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "delay")]
    pub(super) at: Option<SystemTime>,
    /// Deliver the jobs of this group one at a time, in order.
    #[arg(long)]
    pub(super) group: Option<String>,
    /// Drop the job if one with this id was sent within the queue's deduplication window.
    #[arg(long, value_name = "ID")]
    pub(super) deduplication_id: Option<String>,
}

/// The arguments of `queue receive`.
#[derive(Args, Debug)]
pub struct ReceiveArguments {
    /// The queue's name.
    pub(super) name: String,
    /// Hide each job from other workers for this long.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_visibility)]
    pub(super) visibility: Duration,
    /// Stop if no job arrives for this long; 0 takes only the jobs that are ready [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) wait: Option<Duration>,
    /// Stop after this many jobs; 0 means no limit [default: 1, or no limit with a command].
    #[arg(long)]
    pub(super) limit: Option<u64>,
    /// Acknowledge each job after printing it.
    #[arg(long, conflicts_with = "command")]
    pub(super) ack: bool,
    /// The command to run for each job, and its arguments.
    #[arg(last = true)]
    pub(super) command: Vec<OsString>,
}

/// The arguments of `queue work`.
#[derive(Args, Debug)]
pub struct WorkArguments {
    /// The names of the queues.
    #[arg(required = true)]
    pub(super) names: Vec<String>,
    /// Run up to this many jobs of each queue at a time.
    #[arg(long, value_name = "JOBS", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub(super) concurrency: u16,
    /// Deliver the jobs again after this long if the worker crashes.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_visibility)]
    pub(super) visibility: Duration,
    /// Stop if no job arrives for this long [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) wait: Option<Duration>,
    /// The command to run for each job, and its arguments.
    #[arg(last = true, required = true)]
    pub(super) command: Vec<OsString>,
}

/// Names one job.
#[derive(Args, Debug)]
pub struct JobName {
    /// The queue's name.
    pub(super) name: String,
    /// The id that `queue send` printed.
    pub(super) id: String,
}

/// The settings of a queue.
#[derive(Args, Debug)]
pub struct Settings {
    /// Make a job a dead letter after this many failed attempts; 0 means never. Initially 10.
    #[arg(long, value_name = "COUNT")]
    max_attempts: Option<u32>,
    /// Set the delay after the first failed attempt, which doubles with each attempt. Initially 1s.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    backoff: Option<Duration>,
    /// Set the longest backoff. Initially 15m.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    max_backoff: Option<Duration>,
    /// Reject sends while the queue has this many jobs; 0 means no limit. Initially 10000000.
    #[arg(long, value_name = "JOBS")]
    max_depth: Option<u64>,
    /// Remember deduplication ids for this long. Initially 5m.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    deduplication_window: Option<Duration>,
}

impl Settings {
    pub(super) fn to_wire(&self) -> v1::QueueSettings {
        let milliseconds = |length: Duration| u64::try_from(length.as_millis()).unwrap_or(u64::MAX);
        v1::QueueSettings {
            max_attempts: self.max_attempts,
            backoff_ms: self.backoff.map(milliseconds),
            max_backoff_ms: self.max_backoff.map(milliseconds),
            max_depth: self.max_depth,
            deduplication_window_ms: self.deduplication_window.map(milliseconds),
        }
    }
}

/// The state of a job.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum State {
    /// The next receive can claim the job.
    Ready,
    /// The job waits for its delay or its backoff.
    Delayed,
    /// The job waits for an earlier job of its group.
    Blocked,
    /// A worker has claimed the job.
    #[value(alias = "in_flight")]
    InFlight,
    /// The job is a dead letter.
    Dead,
}

impl State {
    pub(super) fn to_wire(self) -> v1::QueueJobState {
        match self {
            Self::Ready => v1::QueueJobState::Ready,
            Self::Delayed => v1::QueueJobState::Delayed,
            Self::Blocked => v1::QueueJobState::Blocked,
            Self::InFlight => v1::QueueJobState::InFlight,
            Self::Dead => v1::QueueJobState::Dead,
        }
    }
}

fn parse_visibility(text: &str) -> Result<Duration, String> {
    Some(parse_duration(text)?)
        .filter(|length| !length.is_zero())
        .ok_or_else(|| "it must be more than 0".to_owned())
}

/// Parses an RFC 3339 time. `humantime` knows only UTC.
fn parse_time(text: &str) -> Result<SystemTime, String> {
    let with_offset = || {
        let (local, offset) = text.split_at_checked(text.len().checked_sub("+01:00".len())?)?;
        let (sign, clock) = offset.split_at_checked(1)?;
        let local = humantime::parse_rfc3339(&format!("{local}Z")).ok()?;
        let offset = humantime::parse_rfc3339(&format!("1970-01-01T{clock}:00Z")).ok()?;
        let offset = offset.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        match sign {
            "+" => local.checked_sub(offset),
            "-" => local.checked_add(offset),
            _ => None,
        }
    };
    let problem =
        "it must have seconds and an offset, such as 2030-01-31T09:00:00Z or 2030-01-31T09:00:00+01:00";
    with_offset().or_else(|| humantime::parse_rfc3339(text).ok()).ok_or_else(|| problem.to_owned())
}
