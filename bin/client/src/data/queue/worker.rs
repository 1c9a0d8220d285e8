//! Runs a command for each job, extends the job's visibility timeout meanwhile, and reports the command's outcome.

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::{self, Write};
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use kritaclient::blocking::{Client, Queue};
use kritaclient::{Error, Job, JobUpdate, Nack, ReceiveOptions, WorkOptions};

use super::arguments::{ReceiveArguments, WorkArguments};
use super::interruption;
use crate::data::lock::job::Job as Process;
use crate::failure::{Failure, Result};
use crate::hangup::until_hangup;
use crate::limit_marker::{self, LimitMarker};
use crate::note;

/// The longest pause between two checks of the command.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// What SIGINT and SIGTERM do to a running command.
#[derive(PartialEq, Eq)]
enum OnSignal {
    Kill,
    Finish,
}

struct Worker<'a> {
    command: &'a [OsString],
    visibility: Duration,
    wait: Option<Duration>,
    on_signal: OnSignal,
}

/// `queue receive` with a command.
pub(super) fn receive(arguments: &ReceiveArguments, client: &Client) -> Result {
    let ReceiveArguments { ref name, ref command, visibility, wait, limit, .. } = *arguments;
    let worker = Worker { command, visibility, wait, on_signal: OnSignal::Kill };
    let limit = limit.filter(|limit| *limit > 0).unwrap_or(u64::MAX);
    until_stopped(client, || serve(client, name, &worker, limit))?;
    interruption::exit_code().map_or(Ok(()), |code| Err(Failure::Exit { code, message: None }))
}

/// `queue work`. An error in supervising one job stops the whole worker.
pub(super) fn work(arguments: &WorkArguments, client: &Client) -> Result {
    let WorkArguments { ref names, ref command, concurrency, visibility, wait } = *arguments;
    let worker = &Worker { command, visibility, wait, on_signal: OnSignal::Finish };
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let options = WorkOptions::default().concurrency(concurrency.into()).visibility(visibility);
    let (options, failure) = (options.wait(wait.unwrap_or(Duration::MAX)).manual(), OnceLock::new());
    let handle = |queue: &Queue, job: Job| {
        if let Err(error) = supervise(queue, &job, worker) {
            drop(failure.set(error));
            client.close();
        }
        Ok::<(), Infallible>(())
    };
    until_stopped(client, || Ok(client.work(&names, options, handle)?))?;
    failure.into_inner().map_or(Ok(()), Err)
}

/// Runs `work`, and closes the client after a signal or once the reader of stdout has gone.
fn until_stopped(client: &Client, work: impl FnOnce() -> Result) -> Result {
    until_hangup(client, || interruption::deferred(client, work)).unwrap_or(Ok(Ok(())))?
}

/// Processes up to `limit` jobs, one at a time, until the client is closed.
fn serve(client: &Client, name: &str, worker: &Worker<'_>, limit: u64) -> Result {
    let queue = client.queue(name);
    let mut receiver = queue.receive(ReceiveOptions::default().visibility(worker.visibility));
    for _ in 0..limit {
        let jobs = match receiver.next_batch(1, worker.wait.unwrap_or(Duration::MAX)) {
            Err(_) if client.is_closed() => break,
            jobs => jobs?,
        };
        let Some(job) = jobs.first() else { break };
        supervise(&queue, job, worker)?;
    }
    Ok(())
}

/// Processes a job. A failed command, a lost job and an outage only print a note, so that the worker continues.
fn supervise(queue: &Queue, job: &Job, worker: &Worker<'_>) -> Result {
    let marker = LimitMarker::new(&job.receipt);
    let mut process = start(queue, job, worker, &marker).inspect_err(|_| {
        // The job is not at fault. If the release fails, the job returns after its visibility timeout.
        let _released = queue.nack(&job.receipt, Nack::release());
    })?;
    let (mut extended, mut pause) = (Instant::now(), Duration::from_millis(1));
    let report = |result| queue.report(&job.receipt, &result, worker.visibility);
    let reported = loop {
        match process.poll()? {
            Some(0) => break report(JobUpdate::Ack),
            _ if worker.on_signal == OnSignal::Kill && interruption::exit_code().is_some() => {
                // Kill the command first, because another worker may get the job at once.
                drop(process);
                break queue.nack(&job.receipt, Nack::release());
            }
            Some(_) if marker.is_set() => {
                note::say(format_args!("note: job {} has met a limit; the attempt does not count", job.id));
                break report(JobUpdate::Nack(Nack::at_limit()));
            }
            Some(code) => {
                let reason = format!("the command exited with {code}");
                note::say(format_args!("note: job {} failed in attempt {}: {reason}", job.id, job.attempts));
                break report(JobUpdate::Nack(Nack::retry().error(reason)));
            }
            None => {}
        }
        if extended.elapsed() >= worker.visibility / 3 {
            let began = Instant::now();
            match queue.extend(&job.receipt, worker.visibility) {
                Ok(()) => extended = began,
                Err(error) if is_outage(&error) && extended.elapsed() < worker.visibility => {}
                // Another worker may have the job. Dropping `process` kills the command.
                Err(error) => break Err(error),
            }
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(CHECK_INTERVAL_MAX);
    };
    match reported {
        Err(error) if is_outage(&error) || matches!(error, Error::JobLost { .. }) => {
            note::say(format_args!("note: job {} may be delivered again: {error}", job.id));
            Ok(())
        }
        reported => Ok(reported?),
    }
}

fn start(queue: &Queue, job: &Job, worker: &Worker<'_>, marker: &LimitMarker) -> Result<Process> {
    let (program, words) = worker.command.split_first().expect("a worker has a command");
    let (input, mut writer) = io::pipe()?;
    let mut command = Command::new(program);
    command.args(words).stdin(input).env("KRITA_QUEUE", queue.name()).env("KRITA_JOB_ID", &job.id);
    command.env("KRITA_JOB_ATTEMPTS", job.attempts.to_string());
    command.env(limit_marker::VARIABLE, &marker.path);
    // An environment variable cannot contain a NUL.
    command.env("KRITA_JOB_GROUP", job.group.as_deref().unwrap_or_default().replace('\0', ""));
    // A body can be larger than the pipe, and the command need not read it.
    let body = job.body.clone();
    std::thread::Builder::new().spawn(move || writer.write_all(&body))?;
    Process::start(command)
}

fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_) | Error::UnknownOutcome(_))
}
