//! Prints jobs, queues and their settings.

use std::io::{self, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::format_duration;
use kritaclient::{Job, JobStatus, v1};
use serde_json::{Value, json};

use crate::note;
use crate::output::{Output, Printer, shown, with_bytes};

/// Prints one item of a list of jobs. As text, a received job has its receipt where a peeked one has its id.
pub(super) fn job(print: &mut Printer<'_>, job: &Job) -> io::Result<()> {
    if print.output() == Output::Raw {
        return print.bytes(&job.body);
    }
    let name = if job.receipt.is_empty() { &job.id } else { &job.receipt };
    print.item(|out| job_line(out, name, job), || job_value(job))
}

/// Prints a job that was read by its id. As text, it has its state first.
pub(super) fn status(print: &mut Printer<'_>, status: &JobStatus) -> io::Result<()> {
    if print.output() == Output::Raw {
        return print.bytes(&status.job.body);
    }
    let state = status.state.as_str_name().trim_start_matches("QUEUE_JOB_STATE_").to_lowercase();
    let mut value = job_value(&status.job);
    value["state"] = json!(state);
    value["handle"] = json!(status.handle);
    print.result(|out| job_line(out, &state, &status.job), || value)
}

fn job_line(out: &mut dyn Write, first: &str, job: &Job) -> io::Result<()> {
    let error =
        job.last_error.as_ref().map(|error| format!("\t{}", shown(error.as_bytes()))).unwrap_or_default();
    writeln!(out, "{first}\t{}{error}", shown(&job.body))
}

fn job_value(job: &Job) -> Value {
    let ms = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let value = json!({
        "id": job.id, "receipt": (!job.receipt.is_empty()).then_some(&job.receipt), "attempts": job.attempts,
        "group": job.group, "deduplication_id": job.deduplication_id, "last_error": job.last_error,
        "sent_at_ms": ms(job.sent_at), "ready_at_ms": ms(job.ready_at),
    });
    with_bytes(value, "value", &job.body)
}

pub(super) fn queues(print: &mut Printer<'_>, queues: &[v1::QueueInfo]) -> io::Result<()> {
    for info in queues {
        print.item(|out| summary(out, info), || queue_value(info))?;
        warn_if_incomplete(info);
    }
    print.end_list()
}

pub(super) fn queue(print: &mut Printer<'_>, info: &v1::QueueInfo) -> io::Result<()> {
    warn_if_incomplete(info);
    let text = |out: &mut dyn Write| {
        summary(out, info)?;
        writeln!(out, "oldest ready job: {}", length(info.oldest_ready_age_ms))?;
        settings_text(out, &info.settings.unwrap_or_default())
    };
    print.result(text, || queue_value(info))
}

pub(super) fn settings(print: &mut Printer<'_>, settings: &v1::QueueSettings) -> io::Result<()> {
    print.result(|out| settings_text(out, settings), || settings_value(settings))
}

/// Prints how many jobs a command has changed, as in `3 jobs deleted`.
pub(super) fn count(print: &mut Printer<'_>, done: &str, jobs: u64) -> io::Result<()> {
    let noun = if jobs == 1 { "job" } else { "jobs" };
    print.result(|out| writeln!(out, "{jobs} {noun} {done}"), || json!({ "jobs": jobs }))
}

fn summary(out: &mut dyn Write, info: &v1::QueueInfo) -> io::Result<()> {
    let v1::QueueCounts { ready, delayed, blocked, in_flight, dead } = info.counts.unwrap_or_default();
    let (name, full) = (shown(info.name.as_bytes()), if info.full { " (full)" } else { "" });
    writeln!(
        out,
        "{name}: {ready} ready, {delayed} delayed, {blocked} blocked, {in_flight} in flight, {dead} dead{full}"
    )
}

fn warn_if_incomplete(info: &v1::QueueInfo) {
    let (name, missing) = (&info.name, info.unavailable_partitions);
    if missing > 0 {
        note::say(format_args!(
            "note: the counts of {name:?} omit {missing} partitions that did not respond"
        ));
    }
}

fn queue_value(info: &v1::QueueInfo) -> Value {
    let counts = info.counts.unwrap_or_default();
    json!({
        "name": info.name,
        "depth": counts.depth(),
        "ready": counts.ready,
        "delayed": counts.delayed,
        "blocked": counts.blocked,
        "in_flight": counts.in_flight,
        "dead": counts.dead,
        "oldest_ready_age_ms": info.oldest_ready_age_ms,
        "full": info.full,
        "unavailable_partitions": info.unavailable_partitions,
        "settings": settings_value(&info.settings.unwrap_or_default()),
    })
}

fn settings_text(out: &mut dyn Write, settings: &v1::QueueSettings) -> io::Result<()> {
    let limit = |limit: u64| if limit == 0 { "no limit".to_owned() } else { limit.to_string() };
    writeln!(out, "max attempts: {}", limit(settings.max_attempts().into()))?;
    writeln!(out, "backoff: {} to {}", length(settings.backoff_ms()), length(settings.max_backoff_ms()))?;
    writeln!(out, "max depth: {}", limit(settings.max_depth()))?;
    writeln!(out, "deduplication window: {}", length(settings.deduplication_window_ms()))
}

fn settings_value(settings: &v1::QueueSettings) -> Value {
    json!({
        "max_attempts": settings.max_attempts(),
        "backoff_ms": settings.backoff_ms(),
        "max_backoff_ms": settings.max_backoff_ms(),
        "max_depth": settings.max_depth(),
        "deduplication_window_ms": settings.deduplication_window_ms(),
    })
}

fn length(milliseconds: u64) -> String {
    format_duration(Duration::from_millis(milliseconds)).to_string()
}
