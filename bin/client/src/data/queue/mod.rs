//! `queue`: sends, receives, inspects and manages the jobs of queues.

mod arguments;
#[cfg(unix)]
mod interruption;
mod report;
#[cfg(unix)]
mod worker;

use std::io::{self, BufRead, BufReader, Read};
use std::time::Duration;

use krita_proto::queue::{JOB_BYTES_MAX, JOBS_MAX};
use kritaclient::blocking::{Client, Queue};
use kritaclient::{Error, Nack, NewJob, ReceiveOptions, Schedule, v1};
use serde_json::json;

use self::arguments::{JobName, ReceiveArguments, SendArguments};
pub(super) use self::arguments::{QUEUE_HELP, QueueCommand};
use crate::confirm::Consent;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::hangup::until_hangup;
use crate::output::Printer;

/// A request of `send --lines` ends once its bodies have this many bytes, so that it fits in a cross-shard commit.
const LINES_BYTES_MAX: usize = 256 * 1024;

/// The exit code of a command that finds no job, as for a key that does not exist.
const EXIT_NO_JOB: u8 = 3;

pub(super) fn run(command: &QueueCommand, target: &Target, print: &mut Printer<'_>) -> Result {
    let queue = |name: &String| target.client().map(|client| client.queue(name));
    match command {
        QueueCommand::Send(arguments) => send(arguments, &queue(&arguments.name)?, print),
        QueueCommand::Receive(arguments) if !arguments.command.is_empty() => {
            worker::receive(arguments, target.waiting_client()?)
        }
        QueueCommand::Receive(arguments) => receive(arguments, target.waiting_client()?, print),
        QueueCommand::Work(arguments) => worker::work(arguments, target.waiting_client()?),
        QueueCommand::Get(JobName { name, id }) => {
            let status = queue(name)?.get(id)?.ok_or_else(|| no_job("the job does not exist"))?;
            Ok(report::status(print, &status)?)
        }
        QueueCommand::Cancel(JobName { name, id }) => {
            report_edit(print, "canceled", queue(name)?.cancel(id)?)
        }
        QueueCommand::Reschedule { job: JobName { name, id }, at, delay } => {
            let schedule = at.map_or(Schedule::After(delay.unwrap_or_default()), Schedule::At);
            report_edit(print, "rescheduled", queue(name)?.reschedule(id, schedule)?)
        }
        QueueCommand::Ack { name, receipt } => {
            queue(name)?.ack(receipt)?;
            Ok(report::count(print, "acknowledged", 1)?)
        }
        QueueCommand::Nack { name, receipt, release, dead_letter, delay, error } => {
            let nack = match (release, dead_letter) {
                (true, _) => Nack::release(),
                (false, true) => Nack::dead_letter(),
                (false, false) => Nack::retry(),
            };
            let nack = nack.error(error.clone().unwrap_or_default());
            let nack = if let Some(delay) = delay { nack.delay(*delay) } else { nack };
            queue(name)?.nack(receipt, nack)?;
            Ok(report::count(print, "returned", 1)?)
        }
        QueueCommand::Extend { name, receipt, visibility } => {
            queue(name)?.extend(receipt, *visibility)?;
            Ok(report::count(print, "extended", 1)?)
        }
        QueueCommand::List => Ok(report::queues(print, &target.client()?.list_queues()?)?),
        QueueCommand::Show { name } => Ok(report::queue(print, &queue(name)?.info()?)?),
        QueueCommand::Peek { name, state, limit } => {
            for job in queue(name)?.peek(state.to_wire(), *limit)? {
                report::job(print, &job)?;
            }
            Ok(print.end_list()?)
        }
        QueueCommand::Configure { name, settings } => {
            Ok(report::settings(print, &queue(name)?.configure(settings.to_wire())?)?)
        }
        QueueCommand::Redrive { name, ids } => {
            let queue = queue(name)?;
            let jobs = if ids.is_empty() { queue.redrive() } else { queue.redrive_jobs(ids) }?;
            Ok(report::count(print, "redriven", jobs)?)
        }
        QueueCommand::Purge { name, dead, confirmation } => {
            let scope = if *dead { v1::PurgeScope::DeadLetters } else { v1::PurgeScope::Jobs };
            purge(&queue(name)?, scope, confirmation, print)
        }
        QueueCommand::Delete { name, confirmation } => {
            purge(&queue(name)?, v1::PurgeScope::Queue, confirmation, print)
        }
    }
}

fn report_edit(print: &mut Printer<'_>, done: &str, is_changed: bool) -> Result {
    match is_changed {
        true => Ok(report::count(print, done, 1)?),
        false => Err(no_job("cannot change the job: it is in flight or does not exist")),
    }
}

fn no_job(message: &str) -> Failure {
    Failure::Exit { code: EXIT_NO_JOB, message: Some(message.to_owned()) }
}

fn send(arguments: &SendArguments, queue: &Queue, print: &mut Printer<'_>) -> Result {
    let new_job = |body: Vec<u8>| {
        let job = NewJob::new(body).delay(arguments.delay.unwrap_or_default());
        let job = arguments.group.iter().fold(job, NewJob::group);
        let job = arguments.deduplication_id.iter().fold(job, NewJob::deduplication_id);
        if let Some(time) = arguments.at { job.at(time) } else { job }
    };
    let source: Box<dyn Read + '_> = match (&arguments.file, arguments.body.as_deref()) {
        (Some(path), _) => Box::new(super::write::open(path)?),
        (None, None | Some("-")) => Box::new(io::stdin().lock()),
        (None, Some(body)) => Box::new(body.as_bytes()),
    };
    let mut source = BufReader::with_capacity(LINES_BYTES_MAX, source);
    if !arguments.lines {
        let mut body = Vec::new();
        source.take(JOB_BYTES_MAX as u64 + 1).read_to_end(&mut body)?;
        check_size(&body, "the body")?;
        let id = queue.send(new_job(body))?;
        return print.line(format_args!("{id}"), json!({ "id": id }));
    }
    let mut sent = 0;
    loop {
        let bodies = next_lines(&mut source, sent)?;
        if bodies.is_empty() {
            return Ok(report::count(print, "sent", sent)?);
        }
        let ids = queue.send_many(bodies.into_iter().map(new_job).collect());
        let ids =
            ids.map_err(|error| Failure::Interrupted { error, done: format!("{sent} jobs were sent") })?;
        sent += ids.len() as u64;
    }
}

/// Reads the next lines that are not empty, or none at the end. It does not wait for more lines once it has one.
fn next_lines(source: &mut BufReader<impl Read>, sent: u64) -> Result<Vec<Vec<u8>>> {
    let (mut lines, mut bytes) = (Vec::new(), 0);
    while lines.is_empty()
        || (lines.len() < JOBS_MAX && bytes < LINES_BYTES_MAX && source.buffer().contains(&b'\n'))
    {
        let mut line = Vec::new();
        if source.by_ref().take(JOB_BYTES_MAX as u64 + 2).read_until(b'\n', &mut line)? == 0 {
            break;
        }
        if line.pop_if(|byte| *byte == b'\n').is_some() {
            line.pop_if(|byte| *byte == b'\r');
        }
        check_size(&line, &format!("{sent} jobs were sent, but every line"))?;
        bytes += line.len();
        lines.extend((!line.is_empty()).then_some(line));
    }
    Ok(lines)
}

fn check_size(body: &[u8], what: &str) -> Result {
    match body.len() <= JOB_BYTES_MAX {
        true => Ok(()),
        false => Err(refused!(
            "{what} must be at most {JOB_BYTES_MAX} bytes: store large data under a key, and send the key"
        )),
    }
}

fn receive(arguments: &ReceiveArguments, client: &Client, print: &mut Printer<'_>) -> Result {
    let queue = client.queue(&arguments.name);
    let mut receiver = queue.receive(ReceiveOptions::default().visibility(arguments.visibility));
    let wait = arguments.wait.unwrap_or(Duration::MAX);
    let limit = if arguments.limit == Some(0) { u64::MAX } else { arguments.limit.unwrap_or(1) };
    let mut received = 0;
    while received < limit {
        let Some(jobs) = until_hangup(client, || receiver.next_batch(1, wait)) else { return Ok(()) };
        let Some(job) = jobs?.pop() else { break };
        received += 1;
        if let Err(error) = report::job(print, &job).and_then(|()| print.flush_items()) {
            // The job has reached no reader. If the release fails, it returns after its visibility timeout.
            let _released: Result<(), Error> = queue.nack(&job.receipt, Nack::release());
            return Err(error.into());
        }
        if arguments.ack {
            queue.ack(&job.receipt)?;
        }
    }
    if received == 0 { Err(no_job("no job is ready")) } else { Ok(print.end_list()?) }
}

fn purge(queue: &Queue, scope: v1::PurgeScope, confirmation: &Consent, print: &mut Printer<'_>) -> Result {
    if confirmation.dry_run || !confirmation.yes {
        let counts = queue.info()?.counts.unwrap_or_default();
        let (jobs, what) = match scope {
            v1::PurgeScope::DeadLetters => (counts.dead, "dead letters"),
            v1::PurgeScope::Queue => (counts.depth() + counts.dead, "jobs and the settings"),
            v1::PurgeScope::Jobs | v1::PurgeScope::Unspecified => (counts.depth(), "jobs"),
        };
        if confirmation.dry_run {
            let text = |out: &mut dyn io::Write| writeln!(out, "would delete {jobs} {what}");
            return Ok(print.result(text, || json!({ "jobs": jobs, "dry_run": true }))?);
        }
        confirmation.ask(&format!("delete {jobs} {what} of the queue {:?}", queue.name()))?;
    }
    Ok(report::count(print, "deleted", queue.purge(scope)?)?)
}

#[cfg(not(unix))]
mod worker {
    pub(super) use self::work as receive;
    use super::{Client, Failure, Result};

    pub(super) fn work<A>(_: &A, _: &Client) -> Result {
        Err(Failure::Refused("cannot run a command for each job: it requires a Unix system".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_sent_without_their_endings_in_bounded_requests() {
        let text = format!("a\r\n\n{}b", "x\n".repeat(JOBS_MAX));
        let mut source = BufReader::new(text.as_bytes());
        let requests: Vec<_> = (0..4).map(|_| next_lines(&mut source, 0).unwrap()).collect();
        assert_eq!(requests.iter().map(Vec::len).collect::<Vec<_>>(), [JOBS_MAX, 1, 1, 0]);
        assert_eq!([&requests[0][0][..], &requests[2][0][..]], [b"a", b"b"]);
        assert!(next_lines(&mut BufReader::new(io::repeat(b'x')), 0).is_err());
    }
}
