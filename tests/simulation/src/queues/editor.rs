//! A client that reads jobs by id while workers claim them, and cancels or reschedules some.

use krita_proto::queue::{JobEdit, JobHandle, scheduled_time_ms};
use krita_proto::v1;
use kritaclient::protocol::message::{Request, Response};

use super::history::{Edit, History, Outcome, Update};
use super::writes::{self, Form};
use super::{Board, queue_name};
use crate::scenario::Phase;
use crate::scenario::client::Client;

/// The client reads one of this many latest jobs.
const RECENT_JOBS: usize = 12;

/// The end of a run waits for a job that is scheduled up to this far ahead.
const SCHEDULE_AHEAD_MS_MAX: u64 = 15_000;

pub(super) async fn work(board: Board, mut client: Client) {
    // The first lookup then has jobs to index.
    client.pause(500, 3_000).await;
    while client.phase() < Phase::Quiet {
        client.pause(100, 500).await;
        let Some(job) = board.borrow().jobs.len().checked_sub(1 + client.random().index(RECENT_JOBS)) else {
            continue;
        };
        if let Some((job, reply)) = look_up(&board, &mut client, job).await
            && let Some(handle) = JobHandle::parse(&reply.handle)
            && board.borrow().edit_of(job).is_none()
            && !board.borrow().is_distant(job)
        {
            edit(&board, &mut client, job, &handle, reply.state()).await;
        }
    }
}

/// Makes the jobs due that are scheduled for after the end of the run.
///
/// A producer takes a job's time from the log time of any shard. If most clocks were briefly a day ahead, only the
/// shards that wrote at that time have followed them. Any other shard correctly delays such a job for a day.
pub(super) async fn reschedule_distant_jobs(board: &Board, client: &mut Client) {
    let count = board.borrow().jobs.len();
    for job in 0..count {
        let due_ms = scheduled_time_ms(board.borrow().jobs[job].send.delay_ms).unwrap_or(0);
        let is_distant_from = |time_ms: u64| due_ms > time_ms + SCHEDULE_AHEAD_MS_MAX;
        if is_distant_from(client.worker.lane.runtime.wall_clock().0)
            && board.borrow().edit_of(job).is_none()
            && let Some((found, reply)) = look_up(board, client, job).await
            && (found, reply.state()) == (job, v1::QueueJobState::Delayed)
            && let Some(stored) = &reply.job
            && stored.ready_at_ms == due_ms
            && is_distant_from(stored.sent_at_ms)
            && let Some(handle) = JobHandle::parse(&reply.handle)
        {
            client.count("distant jobs");
            let (kind, form) = (JobEdit::Reschedule(0), Form::Standalone);
            let write = writes::begin(board, client, form);
            board.borrow_mut().jobs[job].edit = Some(Edit { kind, version: handle.version, write });
            let operation = kind.to_operation(queue_name().into(), handle.to_string());
            writes::commit(board, client, write, form, vec![operation]).await;
        }
    }
}

/// Checks that the job is found exactly from its send until its ack or its cancellation. Returns the job that was
/// found, which for a duplicate is the one that was kept.
async fn look_up(board: &Board, client: &mut Client, job: usize) -> Option<(usize, Box<v1::GetJobReply>)> {
    let (id, started) = (board.borrow().jobs[job].send.id.clone(), client.now());
    let response = client
        .read(1, Request::GetJob(v1::GetJob { queue: queue_name().into(), id, timeout_ms: 0 }))
        .await
        .ok()?;
    let Response::GetJob(reply) = response else { panic!("unexpected response to a lookup") };
    let mut history = board.borrow_mut();
    let is_done = |write: &usize| {
        history.writes[*write].outcome == Outcome::Applied && history.writes[*write].ended < started
    };
    let sent = &history.jobs[job];
    let label = (sent.send.group.as_str(), sent.send.deduplication_id.as_str());
    let candidates = history.duplicates().remove(&label).unwrap_or_else(|| vec![job]);
    let found = reply.job.as_ref().map(|found| history.identify(found));
    let is_wrong = match found {
        Some(found) => {
            !candidates.contains(&found)
                || (found != job && history.has_appeared(job))
                || endings(&history, found).iter().any(is_done)
        }
        None => is_done(&sent.write) && candidates.iter().all(|it| endings(&history, *it).is_empty()),
    };
    if is_wrong {
        client.violation(format!("the lookup of job {job} at {started:?} has returned {reply:?}"));
    }
    let found = found?;
    history.jobs[found].was_found = true;
    client.add("jobs found by an alias", u64::from(found != job));
    Some((found, reply))
}

/// The writes that may have deleted the job.
fn endings(history: &History, job: usize) -> Vec<usize> {
    let updates = history.deliveries_of(job).flat_map(|delivery| &delivery.updates);
    let acks = updates.filter(|(update, _)| *update == Update::Ack).map(|(_, write)| *write);
    let cancel = history.edit_of(job).filter(|edit| edit.kind == JobEdit::Cancel).map(|edit| edit.write);
    acks.chain(cancel).filter(|write| history.writes[*write].may_be_applied()).collect()
}

async fn edit(board: &Board, client: &mut Client, job: usize, handle: &JobHandle, state: v1::QueueJobState) {
    client.pause(0, 150).await;
    let kind =
        client.pick(&[JobEdit::Cancel, JobEdit::Cancel, JobEdit::Reschedule(0), JobEdit::Reschedule(1_200)]);
    let form = client.pick(&[Form::Standalone, Form::WithEffect, Form::WithEffect, Form::Aborting]);
    let write = writes::begin(board, client, form);
    board.borrow_mut().jobs[job].edit = Some(Edit { kind, version: handle.version, write });
    if state == v1::QueueJobState::Dead {
        board.borrow_mut().jobs[job].redriven.get_or_insert(client.now());
    }
    let operation = kind.to_operation(queue_name().into(), handle.to_string());
    match writes::commit(board, client, write, form, vec![operation]).await {
        Outcome::Applied if kind == JobEdit::Cancel => client.count("canceled jobs"),
        Outcome::Applied => client.count("rescheduled jobs"),
        Outcome::Lost => client.count("edits refused for a changed job"),
        Outcome::NotApplied | Outcome::Unknown => {}
    }
}
