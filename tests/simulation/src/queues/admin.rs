//! An administrator who redrives dead letters during the faults, and the steps at the end of a run.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_proto::keys::{prefix_end, successor};
use krita_proto::queue::{DELAY_MS_MAX, queue_prefix};
use krita_proto::v1;
use krita_proto::v1::change_queue::Change;
use kritaclient::protocol::message::{Request, Response};

use super::history::{Outcome, Update};
use super::writes::{EFFECTS, Form, effect_key};
use super::{ATTEMPTS_MAX, BACKOFF_MS, Board, editor, queue_name, workers};
use crate::scenario::Phase;
use crate::scenario::client::Client;
use crate::scenario::clocks::Clocks;

/// The prefix of the keys that list the partitions in use.
const REGISTRY: &str = "~queues/";

pub(super) async fn configure(mut client: Client) {
    let settings = v1::QueueSettings {
        max_attempts: Some(ATTEMPTS_MAX),
        backoff_ms: Some(BACKOFF_MS),
        // No clock error can end this window.
        deduplication_window_ms: Some(DELAY_MS_MAX),
        ..Default::default()
    };
    complete(&mut client, Change::Configure(settings)).await;
}

/// Redrives some of the dead letters by their ids, and leaves the others for the end.
pub(super) async fn work(board: Board, mut client: Client) {
    while client.phase() < Phase::Quiet {
        client.pause(1_000, 3_000).await;
        let mut dead = peek_dead(&board, &mut client).await.unwrap_or_default();
        dead.retain(|job| job.is_multiple_of(2));
        if !dead.is_empty() {
            let ids = announce_redrive(&board, &client, &dead);
            let jobs = change(&mut client, Change::Redrive(v1::QueueRedrive { ids })).await;
            client.add("jobs redriven by id", jobs.unwrap_or(0));
        }
    }
}

/// Acknowledges all jobs, and redrives all dead letters, until every count is zero.
pub(super) async fn empty(board: Board, mut client: Client) {
    loop {
        let held = workers::receive(&board, &mut client, workers::receive_request(20, 10_000, 200)).await;
        for job in &held {
            workers::update(&board, &mut client, job, Update::Ack, Form::WithEffect).await;
        }
        if !held.is_empty() {
            continue;
        }
        let Some(counts) = counts(&mut client).await.filter(|counts| counts.depth() == 0) else {
            if client.world.clocks == Clocks::MajorityWrong || board.borrow().has_distant_jobs {
                editor::reschedule_distant_jobs(&board, &mut client).await;
            }
            continue;
        };
        let Some(dead) = peek_dead(&board, &mut client).await else { continue };
        if counts.dead != dead.len() as u64 {
            return client.violation(format!("the counts are {counts:?}, but the dead letters are {dead:?}"));
        }
        if dead.is_empty() {
            return;
        }
        announce_redrive(&board, &client, &dead);
        complete(&mut client, Change::Redrive(v1::QueueRedrive::default())).await;
        client.add("jobs redriven at the end", counts.dead);
    }
}

/// Compares the effects with the outcomes of their writes, and checks that the empty queue has left no garbage.
pub(super) async fn check_keys(board: Board, mut client: Client) {
    let effects = keys(&mut client, EFFECTS.into()).await;
    for (number, write) in board.borrow_mut().writes.iter_mut().enumerate().filter(|(_, it)| it.has_effect) {
        let exists = effects.contains(&effect_key(number));
        if write.outcome == Outcome::Unknown {
            write.outcome = if exists { Outcome::Applied } else { Outcome::NotApplied };
        } else if exists != (write.outcome == Outcome::Applied) {
            client.violation(format!("write {number} is {write:?}, but its effect exists: {exists}"));
        }
    }

    let mut stored = keys(&mut client, queue_prefix(queue_name())).await;
    let is_in = |key: &Bytes, area: &str| key.split(|byte| *byte == b'/').nth(2) == Some(area.as_bytes());
    // Aliases, leases and local partitions are deleted in the background, within seconds.
    for _ in 0..40 {
        if stored.iter().all(|key| ["settings", "index", "dedup"].iter().any(|area| is_in(key, area))) {
            break;
        }
        client.pause(400, 600).await;
        stored = keys(&mut client, queue_prefix(queue_name())).await;
    }
    let (ids, others): (Vec<Bytes>, Vec<Bytes>) = stored
        .into_iter()
        .filter(|key| !is_in(key, "settings") && !is_in(key, "index"))
        .partition(|key| is_in(key, "dedup"));
    let used = {
        let history = board.borrow();
        let count = |holds: &dyn Fn(&usize) -> bool| {
            history.duplicates().values().filter(|jobs| jobs.iter().any(holds)).count()
        };
        // A cancellation frees the id.
        count(&|job| history.has_appeared(*job) && !history.may_be_canceled(*job))..=count(&|job| {
            history.has_appeared(*job)
        })
    };
    if !others.is_empty() || !used.contains(&ids.len()) {
        client.violation(format!(
            "the empty queue has used {used:?} deduplication ids, but has {ids:?} and {others:?}"
        ));
    }

    complete(&mut client, Change::Purge(v1::QueuePurge { scope: v1::PurgeScope::Queue as i32 })).await;
    for prefix in [queue_prefix(queue_name()), REGISTRY.into()] {
        let left = keys(&mut client, prefix).await;
        if !left.is_empty() {
            client.violation(format!("the deleted queue has left {left:?}"));
        }
    }
}

/// Records that the jobs may be redriven from now on, and returns their ids.
fn announce_redrive(board: &Board, client: &Client, dead: &[usize]) -> Vec<String> {
    let (mut history, mut ids) = (board.borrow_mut(), Vec::new());
    for number in dead {
        let job = &mut history.jobs[*number];
        job.redriven = job.redriven.or(Some(client.now()));
        ids.push(job.send.id.clone());
    }
    ids
}

/// Records the dead letters, and returns their numbers; `None` if a request fails.
async fn peek_dead(board: &Board, client: &mut Client) -> Option<Vec<usize>> {
    let (state, mut dead) = (v1::QueueJobState::Dead as i32, Vec::new());
    let mut peek = v1::PeekJobs { queue: queue_name().into(), state, ..Default::default() };
    loop {
        let Response::PeekJobs(page) = client.read(1, Request::PeekJobs(peek.clone())).await.ok()? else {
            panic!("unexpected response to a peek");
        };
        for job in &page.jobs {
            let number = board.borrow().identify(job);
            board.borrow_mut().jobs[number].deaths.push(job.attempts);
            dead.push(number);
        }
        if page.cursor.is_empty() {
            return Some(dead);
        }
        peek.cursor = page.cursor;
    }
}

/// Returns `None` unless every partition responds.
async fn counts(client: &mut Client) -> Option<v1::QueueCounts> {
    let request = Request::ListQueues(v1::ListQueues { queue: queue_name().into(), ..Default::default() });
    let Response::ListQueues(mut reply) = client.read(1, request).await.ok()? else {
        panic!("unexpected response to a listing of queues");
    };
    reply.queues.pop().filter(|info| info.unavailable_partitions == 0)?.counts
}

/// Follows the cursors of a change, and returns the number of jobs. `None`: a request has failed.
async fn change(client: &mut Client, change: Change) -> Option<u64> {
    let cursor_first = !matches!(change, Change::Configure(_));
    let mut request = v1::ChangeQueue {
        queue: queue_name().into(),
        change: Some(change),
        cursor_first,
        ..Default::default()
    };
    let mut jobs = 0;
    loop {
        let reply = match client.read(1, Request::ChangeQueue(request.clone())).await.ok()? {
            Response::ChangeQueue(reply) => reply,
            other => panic!("unexpected response to a change of the queue: {other:?}"),
        };
        jobs += reply.jobs;
        if !reply.more {
            return Some(jobs);
        }
        request.cursor = reply.cursor;
    }
}

/// Repeats a change until it is complete.
async fn complete(client: &mut Client, wanted: Change) {
    while change(client, wanted.clone()).await.is_none() {
        client.pause(100, 200).await;
    }
}

/// Reads all keys with a prefix.
async fn keys(client: &mut Client, prefix: Bytes) -> BTreeSet<Bytes> {
    let mut keys = BTreeSet::new();
    for shard in 1..=client.world.shard_count {
        let mut scan =
            v1::Scan { shard, start: prefix.clone(), end: prefix_end(&prefix), ..Default::default() };
        loop {
            let Ok(Response::Scan(page)) = client.read(shard, Request::Scan(scan.clone())).await else {
                client.pause(100, 200).await;
                continue;
            };
            scan.start = page.items.last().map_or(scan.start, |last| successor(&last.key));
            keys.extend(page.items.into_iter().map(|item| item.key));
            if !page.more {
                break;
            }
        }
    }
    keys
}
