//! `kritactl job`: lists, shows, waits for and cancels background jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::{Duration, Instant};

use krita_proto::ordering::CollectTree as _;
use kritaclient::admin::{JobAim, TransferAim, is_active, job_state};
use kritaclient::blocking::Client;
use kritaclient::events::{format_duration, format_time};
use kritaclient::v1::cluster_change::Change;
use kritaclient::v1::meta_job::Kind;
use kritaclient::{Error, v1};
use serde_json::{Value, json};

use super::changes::submit_change;
use super::waits::Waits;
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::hangup::until_hangup;
use crate::note;
use crate::output::{Printer, Style};
use crate::progress::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long [`follow`] waits for a job that cannot proceed. A node restarts or joins within this time.
const BLOCKED_MAX: Duration = Duration::from_secs(30);

/// The progress of each transfer by job number, as reported by the leader of its source shard. It is more recent and
/// more detailed than the metadata.
type Transfers = BTreeMap<u64, v1::TransferProgress>;

/// Fetches the progress of transfers and the cluster's waits if a job is running. Without reports, only the metadata is
/// shown.
fn reports(client: &Client, state: &v1::MetaSnapshot) -> (Transfers, Waits) {
    let members =
        if state.jobs.iter().any(is_active) { client.health().unwrap_or_default() } else { Vec::new() };
    let waits = Waits::of(&members);
    let replicas = members.into_iter().flat_map(|member| member.status).flat_map(|status| status.shards);
    let transfers = replicas.filter_map(|replica| replica.transfer).map(|progress| (progress.job, progress));
    (transfers.collect_tree(), waits)
}

/// Returns a job's transfer phase, if any, the amount of work done, and the total. For a transfer, the amounts are
/// bytes.
fn progress<'a>(job: &v1::MetaJob, transfers: &'a Transfers) -> (Option<&'a str>, u64, u64) {
    let phase = TransferAim::of(job).and_then(|transfer| transfer.phase);
    match transfers.get(&job.job).filter(|_| phase.is_some()) {
        Some(report) => (
            Some(report.phase.as_str()),
            report.bytes_copied.max(job.done),
            report.bytes_total.max(job.total),
        ),
        None => (phase, job.done, job.total),
    }
}

/// Describes a job, as text and as JSON fields.
fn what(state: &v1::MetaSnapshot, job: &v1::MetaJob) -> (String, Value) {
    if let Some(TransferAim { kind, source, target, hash_range, reason, .. }) = TransferAim::of(job) {
        let parts = json!({
            "kind": kind, "shard": source, "target": target, "hash_range": hash_range.to_string(), "reason": reason,
        });
        return (format!("{kind} shard {source}: {hash_range} to shard {target} ({reason})"), parts);
    }
    match JobAim::of(state, job) {
        JobAim::Move { shard, from, to, reason } => {
            let way = match (&to, &from) {
                (Some(to), Some(from)) => format!("from {from} to {to}"),
                (Some(to), None) => format!("one more on {to}"),
                (None, Some(from)) => format!("one less on {from}"),
                (None, None) => "nothing".to_owned(),
            };
            let parts = json!({ "kind": "move", "shard": shard, "to": to, "from": from, "reason": reason });
            (format!("move shard {shard}: {way} ({reason})"), parts)
        }
        JobAim::Drain(node) => (format!("drain {node}"), json!({ "kind": "drain", "node": node })),
        JobAim::Decommission(node) => {
            (format!("decommission {node}"), json!({ "kind": "decommission", "node": node }))
        }
        JobAim::Unknown => ("unknown job type (upgrade kritactl)".to_owned(), json!({ "kind": "unknown" })),
    }
}

fn text(
    out: &mut dyn Write,
    state: &v1::MetaSnapshot,
    job: &v1::MetaJob,
    transfers: &Transfers,
    style: Style,
) -> std::io::Result<()> {
    let name = job_state(job);
    let shown = match name {
        "running" | "done" => style.good(name),
        "failed" => style.bad(name),
        _ => style.doubtful(name),
    };
    let (phase, done, total) = progress(job, transfers);
    write!(out, "{}  {shown}  {}", job.job, what(state, job).0)?;
    match (TransferAim::of(job), total) {
        (None, _) => write!(out, "  {done}/{total}")?,
        // The total is 0 if a short transfer ended before its size was recorded.
        (Some(_), 0) => {}
        (Some(_), _) => write!(out, "  {done}/{total} bytes")?,
    }
    if let Some(phase) = phase {
        write!(out, "  {phase}")?;
    }
    if !job.failure.is_empty() {
        write!(out, "  {}", job.failure)?;
    }
    if job.started_ms != 0 {
        write!(out, "  started {}", format_time(job.started_ms))?;
    }
    if job.ended_ms != 0 {
        write!(out, "  ended {}", format_time(job.ended_ms))?;
    }
    if job.started_ms != 0 && job.ended_ms != 0 {
        write!(out, " after {}", format_duration(job.ended_ms.saturating_sub(job.started_ms)))?;
    }
    writeln!(out)
}

/// Describes a job as JSON, from the metadata alone.
pub(super) fn recorded_value(state: &v1::MetaSnapshot, job: &v1::MetaJob) -> Value {
    value(state, job, &Transfers::new())
}

fn value(state: &v1::MetaSnapshot, job: &v1::MetaJob, transfers: &Transfers) -> Value {
    let (phase, done, total) = progress(job, transfers);
    let (_, mut value) = what(state, job);
    value["job"] = job.job.into();
    value["state"] = job_state(job).into();
    value["done"] = done.into();
    value["total"] = total.into();
    if let Some(phase) = phase {
        value["phase"] = phase.into();
    }
    value["failure"] = job.failure.clone().into();
    value["started_ms"] = (job.started_ms != 0).then_some(job.started_ms).into();
    value["ended_ms"] = (job.ended_ms != 0).then_some(job.ended_ms).into();
    value
}

/// Lists the jobs.
pub(super) fn list(target: &Target, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let state = client.read_cluster(true)?;
    let ((transfers, waits), style) = (reports(client, &state), print.style());
    for job in &state.jobs {
        let waits = waits.of_job(job);
        print.item(
            |out| text(out, &state, job, &transfers, style).and_then(|()| waits.write_indented(out)),
            || waits.added_to(value(&state, job, &transfers)),
        )?;
    }
    super::access::end_list(state.jobs.is_empty(), "no jobs", print)
}

/// Shows one job.
pub(super) fn show(target: &Target, number: u64, print: &mut Printer<'_>) -> Result {
    let client = target.client()?;
    let state = client.read_cluster(true)?;
    let (job, (transfers, waits)) = (find(&state, number)?, reports(client, &state));
    print_job(&state, job, &transfers, &waits.of_job(job), print)
}

/// Shows a transfer's progress until the job has ended, and then prints the job. Fails unless the job succeeded.
pub(super) fn wait(client: &Client, number: u64, print: &mut Printer<'_>) -> Result {
    let state = until_hangup(client, || poll_until_ended(client, number));
    let state = state.ok_or_else(|| refused!("stdout was closed; {}", continues(number)))??;
    let job = find(&state, number)?;
    print_job(&state, job, &Transfers::new(), &Waits::default(), print)?;
    check_success(job)
}

/// Polls until the job has ended, and returns the metadata that shows this. Polling continues through outages, because
/// a job survives them.
fn poll_until_ended(client: &Client, number: u64) -> Result<v1::MetaSnapshot> {
    let bar = Progress::of_per_mille("transferring");
    let (mut is_outage_reported, mut reported) = (false, BTreeSet::new());
    while !client.is_closed() {
        match client.read_cluster(true) {
            Ok(state) if !is_active(find(&state, number)?) => return Ok(state),
            Ok(state) => {
                let (job, (transfers, waits)) = (find(&state, number)?, reports(client, &state));
                bar.suspend(|| waits.of_job(job).report_new(&mut reported));
                let (phase, done, total) = progress(job, &transfers);
                bar.at(done.saturating_mul(1_000) / total.max(1));
                bar.describe(format!("job {number}: {}", phase.unwrap_or_default()));
            }
            Err(Error::Unavailable(detail)) => {
                if !std::mem::replace(&mut is_outage_reported, true) {
                    note::say(format_args!("note: {}; still waiting for job {number}", detail.message));
                }
                let waits = Waits::of(&client.health().unwrap_or_default());
                if waits.lacks_quorum() {
                    bar.suspend(|| waits.report_new(&mut reported));
                }
            }
            Err(error) => return Err(Failure::Interrupted { error, done: continues(number) }),
        }
        // Poll at intervals: there is no long poll for jobs, and the progress bar needs regular updates.
        std::thread::sleep(POLL_INTERVAL);
    }
    Err(Failure::Refused(continues(number)))
}

/// Selects the running jobs that a command waits for.
pub(super) type IsOurs<'a> = &'a dyn Fn(&Kind) -> bool;

/// Waits for the job `started` and for the selected ones. Fails if one of them does, or if it needs an operator.
pub(super) fn follow(client: &Client, started: u64, is_ours: IsOurs<'_>) -> Result {
    note::say(format_args!("note: waiting for the job, which continues if you interrupt this command"));
    let (mut numbers, mut reported, mut read_at) = (None, BTreeSet::new(), Instant::now());
    loop {
        let state = match client.read_cluster(true) {
            Ok(state) => state,
            Err(Error::Unavailable(_)) if read_at.elapsed() < BLOCKED_MAX => {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }
            Err(error) => return Err(Failure::Interrupted { error, done: "the job continues".to_owned() }),
        };
        read_at = Instant::now();
        let numbers = numbers.get_or_insert_with(|| {
            let ours =
                state.jobs.iter().filter(|job| is_active(job) && job.kind.as_ref().is_some_and(is_ours));
            ours.map(|job| job.job).chain([started]).collect::<Vec<u64>>()
        });
        // A job leaves the list only after it has ended.
        let (running, ended): (Vec<_>, Vec<_>) =
            state.jobs.iter().filter(|job| numbers.contains(&job.job)).partition(|job| is_active(job));
        ended.into_iter().try_for_each(check_success)?;
        if running.is_empty() {
            return Ok(());
        }
        let (_, waits) = reports(client, &state);
        for job in running {
            let waits = waits.of_job(job);
            waits.report_new(&mut reported);
            if let Some(reason) = waits.blocked_for(BLOCKED_MAX) {
                return Err(refused!("stopped waiting, but {}: {reason}", continues(job.job)));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fails unless a job that has ended has succeeded.
fn check_success(job: &v1::MetaJob) -> Result {
    match (job.job, job_state(job)) {
        (_, "done") => Ok(()),
        (number, other) => {
            Err(refused!("job {number} has ended as {other}; see `kritactl job show {number}`"))
        }
    }
}

fn continues(number: u64) -> String {
    format!("job {number} continues; follow it with `kritactl job show {number}`")
}

fn find(state: &v1::MetaSnapshot, number: u64) -> Result<&v1::MetaJob> {
    state.jobs.iter().find(|job| job.job == number).ok_or_else(|| {
        refused!("job {number} not found: it does not exist, or finished too long ago to be listed")
    })
}

fn print_job(
    state: &v1::MetaSnapshot,
    job: &v1::MetaJob,
    transfers: &Transfers,
    waits: &Waits,
    print: &mut Printer<'_>,
) -> Result {
    let style = print.style();
    Ok(print.result(
        |out| text(out, state, job, transfers, style).and_then(|()| waits.write_indented(out)),
        || waits.added_to(value(state, job, transfers)),
    )?)
}

/// Stops a job.
pub(super) fn cancel(target: &Target, number: u64, print: &mut Printer<'_>) -> Result {
    submit_change(target.client()?, Change::CancelJob(number), &format!("cancel job {number}"), print)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_transfer_shows_the_progress_reported_by_its_source_shard() {
        let transfer = v1::MetaTransfer { kind: 2, source: 5, target: 4, phase: 1, ..Default::default() };
        let job =
            v1::MetaJob { job: 7, state: 1, kind: Some(Kind::Transfer(transfer)), ..Default::default() };
        assert_eq!(progress(&job, &Transfers::new()), (Some("copying"), 0, 0));
        let phase = "catching up".to_owned();
        let report = v1::TransferProgress { job: 7, phase, keys_copied: 1, bytes_copied: 3, bytes_total: 9 };
        let transfers = Transfers::from([(7, report)]);
        assert_eq!(progress(&job, &transfers), (Some("catching up"), 3, 9));
        assert_eq!(progress(&v1::MetaJob { state: 4, ..job }, &transfers), (None, 0, 0));
    }

    #[test]
    fn job_is_described_as_text_and_json() {
        let state = v1::MetaSnapshot {
            members: vec![v1::MetaMember {
                node_number: 2,
                node: Some(v1::MetaNode { node_id: "b".into(), ..Default::default() }),
                ..Default::default()
            }],
            ..Default::default()
        };
        let change = v1::MetaChange {
            shard: 5,
            enters: (9 << 36) | (5 << 16) | 2,
            leaves: (5 << 16) | 3,
            reason: 8,
            ..Default::default()
        };
        let job = v1::MetaJob { job: 7, state: 1, kind: Some(Kind::Change(change)), ..Default::default() };
        assert_eq!(what(&state, &job).0, "move shard 5: from node 3 to b (asked for)");
        let value = value(&state, &job, &Transfers::new());
        assert_eq!(
            (&value["to"], &value["from"], &value["state"]),
            (&json!("b"), &json!("node 3"), &json!("running"))
        );
        let drain = v1::MetaJob { kind: Some(Kind::Drain(2)), state: 5, ..Default::default() };
        assert_eq!((what(&state, &drain).0.as_str(), job_state(&drain)), ("drain b", "failed"));
    }
}
