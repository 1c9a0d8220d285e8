//! The clients that receive jobs. They acknowledge, nack and extend them, stall, crash, and disconnect while they wait.

use std::time::Duration;

use krita_node::machine::versions::VERSIONS_PER_MS;
use krita_proto::queue::{PARTITIONS, Receipt, scheduled_time_ms};
use krita_proto::v1;
use krita_proto::v1::NackAction;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::protocol::call::Attempt;
use kritaclient::protocol::message::{Request, Response};

use super::history::{Delivery, Outcome, Update};
use super::writes::{self, Form};
use super::{Board, queue_name};
use crate::scenario::Phase;
use crate::scenario::client::Client;

/// Each job whose number is a multiple of this fails until it is redriven.
const POISON_PERIOD: usize = 13;

/// A job that a worker holds.
pub(super) struct Held {
    job: usize,
    /// The position in the history.
    delivery: usize,
    receipt: String,
}

pub(super) async fn work(board: Board, mut client: Client) {
    while client.phase() < Phase::Quiet {
        let visibility_ms = client.pick(&[300, 700, 1_500]);
        if client.random().chance(0.1) {
            disconnect(&board, &mut client, visibility_ms).await;
            continue;
        }
        let request = receive_request(client.pick(&[1, 1, 3]), visibility_ms, client.pick(&[0, 300, 1_000]));
        let request = v1::ReceiveJobs { prefetch: client.pick(&[0, request.jobs_max - 1]), ..request };
        for held in receive(&board, &mut client, request).await {
            process(&board, &mut client, &held, visibility_ms).await;
        }
        client.pause(0, 100).await;
    }
}

pub(super) fn receive_request(jobs_max: u32, visibility_ms: u32, wait_ms: u32) -> v1::ReceiveJobs {
    v1::ReceiveJobs { queue: queue_name().into(), jobs_max, visibility_ms, wait_ms, ..Default::default() }
}

/// Returns no jobs if the request fails.
pub(super) async fn receive(board: &Board, client: &mut Client, request: v1::ReceiveJobs) -> Vec<Held> {
    let (requested, slice) =
        (client.now(), client.random().between(1, client.world.shard_count.into()) as u32);
    let response = client.read(slice, Request::ReceiveJobs(request.clone())).await;
    response.map(|response| record(board, client, &request, requested, response)).unwrap_or_default()
}

/// Uses a receipt.
pub(super) async fn update(
    board: &Board,
    client: &mut Client,
    held: &Held,
    update: Update,
    form: Form,
) -> Outcome {
    let (queue, receipt) = (queue_name().into(), held.receipt.clone());
    let (event, operation) = match update {
        Update::Ack => {
            let event = if form == Form::Standalone { "standalone acks" } else { "transactional acks" };
            (event, Wire::Ack(v1::OperationAck { queue, receipt }))
        }
        Update::Nack { action, delay_ms } => {
            let (action, error) = (action as i32, "failed".to_owned());
            ("nacks", Wire::Nack(v1::OperationNack { queue, receipt, action, delay_ms, error }))
        }
        Update::Extend { visibility_ms } => {
            ("extensions", Wire::Extend(v1::OperationExtend { queue, receipt, visibility_ms }))
        }
    };
    let write = writes::begin(board, client, form);
    board.borrow_mut().deliveries[held.delivery].updates.push((update, write));
    let outcome = writes::commit(board, client, write, form, vec![operation]).await;
    client.add(event, u64::from(outcome == Outcome::Applied));
    outcome
}

/// Starts a long wait, and closes the connection before its end. Abandons any job that arrives first.
async fn disconnect(board: &Board, client: &mut Client, visibility_ms: u32) {
    let (receive_id, requested) = (client.pick(&[0, client.random().next()]), client.now());
    let request = v1::ReceiveJobs { receive_id, ..receive_request(1, visibility_ms, 2_000) };
    let limit = Duration::from_millis(client.random().between(20, 300));
    match client.worker.lane.send_to_any_node(&Request::ReceiveJobs(request.clone()), limit).await {
        Ok(response) => drop(record(board, client, &request, requested, response)),
        Err(Attempt::TimedOut) if receive_id != 0 => {
            let withdrawal =
                v1::ChangeQueue { queue: queue_name().into(), withdraw: receive_id, ..Default::default() };
            let response = client.read(1, Request::ChangeQueue(withdrawal)).await;
            client.add("withdrawn receives", u64::from(response.is_ok()));
        }
        Err(Attempt::TimedOut) => client.count("disconnects while waiting"),
        Err(Attempt::Refused(_) | Attempt::NotSent(_) | Attempt::Lost(_)) => {}
    }
}

async fn process(board: &Board, client: &mut Client, held: &Held, mut visibility_ms: u32) {
    let nack = |action, delay_ms| Update::Nack { action, delay_ms };
    if held.job.is_multiple_of(POISON_PERIOD) && board.borrow().jobs[held.job].redriven.is_none() {
        update(board, client, held, nack(NackAction::Retry, None), Form::Standalone).await;
        return;
    }
    if client.random().chance(0.15) {
        // The new timeout may be shorter than the old one. If it is longer, the worker outlasts the old one.
        let before_ms = std::mem::replace(&mut visibility_ms, client.pick(&[200, 1_000, 2_000]));
        if update(board, client, held, Update::Extend { visibility_ms }, Form::Standalone).await
            != Outcome::Applied
        {
            return;
        }
        client.pause(0, (before_ms + 200).min(visibility_ms).into()).await;
    }
    let (last, mut form) = match client.random().below(20) {
        0 => return client.count("crashes of workers"),
        1 => {
            client.pause(visibility_ms.into(), u64::from(visibility_ms) + 500).await;
            let outcome = update(board, client, held, Update::Ack, Form::WithEffect).await;
            return client.add("acks refused after a stall", u64::from(outcome == Outcome::Lost));
        }
        2 => (nack(NackAction::Retry, client.pick(&[None, Some(0), Some(600)])), Form::Standalone),
        3 => (nack(NackAction::Release, client.pick(&[None, Some(400)])), Form::Standalone),
        4 => (nack(client.pick(&[NackAction::Retry, NackAction::DeadLetter]), None), Form::WithEffect),
        5 | 6 => (Update::Ack, Form::Aborting),
        7..=10 => (Update::Ack, Form::Standalone),
        _ => (Update::Ack, Form::WithEffect),
    };
    client.pause(0, 80).await;
    if form == Form::Aborting {
        // The receipt must stay valid.
        update(board, client, held, last, form).await;
        form = Form::WithEffect;
    }
    if update(board, client, held, last, form).await == Outcome::Applied && client.random().chance(0.15) {
        let outcome = update(board, client, held, Update::Ack, Form::WithEffect).await;
        client.add("acks refused for a used receipt", u64::from(outcome == Outcome::Lost));
    }
}

/// Adds the jobs of a response to the history.
fn record(
    board: &Board,
    client: &Client,
    request: &v1::ReceiveJobs,
    requested: Duration,
    response: Response,
) -> Vec<Held> {
    let Response::ReceiveJobs(reply) = response else {
        panic!("unexpected response to a receive: {response:?}")
    };
    if reply.jobs.len() > request.jobs_max as usize {
        client.violation(format!("{request:?} has returned {} jobs", reply.jobs.len()));
    }
    let (mut history, mut held) = (board.borrow_mut(), Vec::new());
    for received in reply.jobs {
        let job = history.identify(&received);
        // For a leased job, this is the version of its send.
        let Receipt { partition, claim, version } =
            Receipt::parse(&received.receipt).expect("a node has issued the receipt");
        client.add("jobs from local partitions", u64::from(partition >= PARTITIONS));
        client.add("leased jobs", u64::from(claim.starts_with('8')));
        // This is in log time, so it holds however wrong the clocks are.
        let delay_ms =
            if history.is_edited_before(job, version) { 0 } else { history.jobs[job].send.delay_ms };
        let due_ms =
            received.ready_at_ms.max(scheduled_time_ms(delay_ms).unwrap_or(received.sent_at_ms + delay_ms));
        history.log_time_ms = Some(received.ready_at_ms);
        if version / VERSIONS_PER_MS < due_ms {
            client
                .violation(format!("job {job} is due at {due_ms} ms, but was claimed at version {version}"));
        }
        held.push(Held { job, delivery: history.deliveries.len(), receipt: received.receipt });
        history.deliveries.push(Delivery {
            job,
            attempts: received.attempts,
            version,
            requested,
            received: client.now(),
            visibility: Duration::from_millis(request.visibility_ms.into()),
            may_be_prefetched: request.prefetch > 0,
            updates: Vec::new(),
        });
    }
    held
}
