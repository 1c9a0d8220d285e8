//! Runs a command for one job, extends the job's visibility timeout meanwhile, and reports the command's outcome.

use std::io::{self, Write};
use std::process::Command;
use std::time::{Duration, Instant};

use kritaclient::blocking::Queue;
use kritaclient::{Error, Job, Nack};

use super::arguments::ReceiveArguments;
use super::interruption;
use crate::data::lock::job::Job as Process;
use crate::failure::{Failure, Result};
use crate::note;

/// The longest pause between two checks of the command.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Processes a job. A failed command, a lost job and an outage only print a note, so that the worker continues.
pub(super) fn run(queue: &Queue, job: &Job, arguments: &ReceiveArguments) -> Result {
    interruption::defer();
    let result = supervise(queue, job, arguments);
    match interruption::end() {
        Some(code) if result.is_ok() => Err(Failure::Exit { code, message: None }),
        Some(_) | None => result,
    }
}

fn supervise(queue: &Queue, job: &Job, arguments: &ReceiveArguments) -> Result {
    let mut process = start(queue, job, arguments).inspect_err(|_| {
        // The job is not at fault. If the release fails, the job returns after its visibility timeout.
        let _released = queue.nack(&job.receipt, Nack::release());
    })?;
    let (mut extended, mut pause) = (Instant::now(), Duration::from_millis(1));
    let reported = loop {
        match process.poll()? {
            Some(0) => break queue.ack(&job.receipt),
            _ if interruption::is_pending() => {
                // Kill the command first, because another worker may get the job at once.
                drop(process);
                break queue.nack(&job.receipt, Nack::release());
            }
            Some(code) => {
                let reason = format!("the command exited with {code}");
                note::say(format_args!("note: job {} failed in attempt {}: {reason}", job.id, job.attempts));
                break queue.nack(&job.receipt, Nack::retry().error(reason));
            }
            None => {}
        }
        if extended.elapsed() >= arguments.visibility / 3 {
            let began = Instant::now();
            match queue.extend(&job.receipt, arguments.visibility) {
                Ok(()) => extended = began,
                Err(error) if is_outage(&error) && extended.elapsed() < arguments.visibility => {}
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

fn start(queue: &Queue, job: &Job, arguments: &ReceiveArguments) -> Result<Process> {
    let (program, words) = arguments.command.split_first().expect("a worker has a command");
    let (input, mut writer) = io::pipe()?;
    let mut command = Command::new(program);
    command.args(words).stdin(input).env("KRITA_QUEUE", queue.name()).env("KRITA_JOB_ID", &job.id);
    command.env("KRITA_JOB_ATTEMPTS", job.attempts.to_string());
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
