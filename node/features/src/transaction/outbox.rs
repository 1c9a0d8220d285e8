//! Carries prepares, votes and finishes between cores. Each core has one [`Outbox`].
//!
//! All that a core has for another leaves as one batch at the end of the round, in the same write as its Raft messages.
//! A step needs neither a task nor a timer: it has a number, which its response repeats in a later batch.
//!
//! A batch is sent once, to where the leader seems to be, and can be lost. A step is therefore sent as a request of its
//! own, which searches for the leader, in these cases:
//!
//! - It is large, or no leader is known and connected.
//! - The receiver does not lead the shard.
//! - Before the response arrives, the connection is lost, the leader changes, or [`RESEND_AFTER`] passes.
//!
//! A shard may thus get a step twice, which the protocol allows. The first response counts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_service::backend::decode_failure;
use krita_node_shard::peers::PeerCore;
use krita_node_telemetry::events;
use krita_proto::error::ErrorCode;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::{CoreId, Instant, TaskClass};
use prost::Message as _;

use crate::transaction::host::StepTransport;
use crate::transaction::wire::{StepResult, decode_reply};

/// A larger step is sent as a request, so that the receiver can reject it for lack of memory.
const STEP_BYTES_MAX: usize = 16 << 10;

/// A batch leaves early at this size. With one more step, it still needs no reservation on the receiver.
const BATCH_BYTES: usize = 32 << 10;

/// What a step or a response adds to a batch besides its body.
const OVERHEAD_BYTES: usize = 20;

/// Longer than a prepare waits for a lock, so that a waiter does not queue twice.
const RESEND_AFTER: Duration = Duration::from_secs(1);

/// How long after a step's timeout its response may still arrive.
const RESPONSE_TIME: Duration = Duration::from_millis(250);

/// A core, as this one sees it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Address {
    Here,
    /// Another core of this node. No batch for it is lost.
    Core(CoreId),
    Peer(PeerCore),
}

/// Where the response to a step goes.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    pub(super) address: Address,
    pub(super) number: u64,
}

pub(super) struct Outbox<H: StepTransport> {
    host: H,
    /// Starts at a random number, so that a response to an earlier process matches no step of this one.
    next_number: Cell<u64>,
    /// By number. The coordinator's admission bounds them.
    unanswered: RefCell<BTreeMap<u64, Unanswered>>,
    queued: RefCell<BTreeMap<Address, Queued>>,
    /// The leaders that other nodes have named, for the shards of which this node has no replica.
    hints: RefCell<BTreeMap<ShardNumber, u32>>,
    /// Whether [`Self::flush`] will be called without a further request for a round.
    will_flush: Cell<bool>,
}

struct Unanswered {
    shard: ShardNumber,
    message: v1::TransactionStep,
    /// `None` once the step is a request, which ends by itself.
    batched_to: Option<Address>,
    sent_at: Instant,
    deadline: Instant,
    on_response: Box<dyn FnOnce(StepResult)>,
}

#[derive(Default)]
struct Queued {
    batch: v1::StepBatch,
    bytes: usize,
    /// False while the batch has only acknowledgements of finishes. They wait for other traffic, or for the tick.
    is_due: bool,
}

impl<H: StepTransport> Outbox<H> {
    pub(super) fn new(host: H) -> Self {
        let next_number = Cell::new(host.runtime().random_u64() >> 1);
        let (unanswered, queued, hints, will_flush) = Default::default();
        Self { host, next_number, unanswered, queued, hints, will_flush }
    }

    /// Sends a step to its shard's leader. `on_response` is called once, and never within this call.
    pub(super) fn send(
        self: &Rc<Self>,
        step: v1::TransactionStep,
        on_response: impl FnOnce(StepResult) + 'static,
    ) {
        tracing::trace!(name: events::TRANSACTION_STEP_SENT, shard = step.shard, "sending a transaction step");
        let (shard, bytes) = (ShardNumber(step.shard), step.encoded_len());
        let (number, sent_at) = (self.next_number.replace(self.next_number.get() + 1), self.host.now());
        let batched_to = self.leader_of(shard).filter(|_| bytes <= STEP_BYTES_MAX);
        let deadline = sent_at + Duration::from_millis(step.timeout_ms.into());
        let on_response = Box::new(on_response);
        let batched = batched_to.map(|to| (to, v1::NumberedStep { number, step: Some(step.clone()) }));
        let unanswered = Unanswered { shard, message: step, batched_to, sent_at, deadline, on_response };
        self.unanswered.borrow_mut().insert(number, unanswered);
        match batched {
            Some((to, step)) => self.queue(to, bytes, true, |it| it.steps.push(step)),
            None => self.send_as_request(number),
        }
    }

    /// Like [`Self::send`], for a task that waits for the response.
    pub(super) async fn call(self: &Rc<Self>, step: v1::TransactionStep) -> StepResult {
        let (sender, response) = oneshot::channel();
        self.send(step, |result| drop(sender.send(result)));
        response.await.expect("every step gets a response")
    }

    pub(super) fn respond(self: &Rc<Self>, Caller { address, number }: Caller, result: StepResult) {
        let is_due = !matches!(&result, Ok(reply) if reply.state() == v1::TransactionState::Finished);
        let (failed, body) = match result {
            Ok(reply) => (false, reply.encode_to_vec()),
            Err(failure) => (true, failure.to_wire().encode_to_vec()),
        };
        self.queue(address, body.len(), is_due, |it| {
            it.responses.push(v1::StepResponse { number, failed, body: body.into() });
        });
    }

    /// The response to a step for a shard that this core does not lead.
    pub(super) fn not_leader(&self, shard: ShardNumber) -> Failure {
        let hint = match self.leader_of(shard) {
            Some(Address::Peer(PeerCore { node_number, .. })) => {
                Some(v1::ServedBy { node_number, ..v1::ServedBy::default() })
            }
            Some(Address::Here | Address::Core(_)) | None => None,
        };
        Failure::new(ErrorCode::NotLeader, "this core does not lead the shard").with_hint(hint)
    }

    pub(super) fn on_response(self: &Rc<Self>, v1::StepResponse { number, failed, body }: v1::StepResponse) {
        match if failed { Err(decode_failure(&body)) } else { decode_reply(body) } {
            Err(failure) if failure.code == ErrorCode::NotLeader => {
                let batched =
                    self.unanswered.borrow().get(&number).and_then(|it| it.batched_to.and(Some(it.shard)));
                let Some(shard) = batched else { return };
                match failure.hint {
                    Some(hint) => self.hints.borrow_mut().insert(shard, hint.node_number),
                    None => self.hints.borrow_mut().remove(&shard),
                };
                self.send_as_request(number);
            }
            result => self.complete(number, result),
        }
    }

    /// Takes what this core has queued for itself. The caller must call [`Self::flush`] before the round ends.
    pub(super) fn take_own(&self) -> Option<v1::StepBatch> {
        self.will_flush.set(true);
        Some(self.queued.borrow_mut().remove(&Address::Here)?.batch)
    }

    /// Sends the batches for other cores that are due.
    pub(super) fn flush(self: &Rc<Self>) {
        self.will_flush.set(false);
        let due: Vec<_> = self.queued.borrow_mut().extract_if(.., |_, queued| queued.is_due).collect();
        due.into_iter().for_each(|(to, queued)| self.transmit(to, queued.batch));
    }

    /// Sends the acknowledgements that have waited, and again the steps that may be lost. `lost` are the cores whose
    /// connections have failed since the last call.
    pub(super) fn tick(self: &Rc<Self>, lost: &[PeerCore]) {
        let now = self.host.now();
        let is_overdue = |step: &Unanswered| match step.batched_to {
            // A request, and a step on this core, have their own deadlines.
            None | Some(Address::Here) => false,
            Some(Address::Core(_)) => now >= step.deadline + RESPONSE_TIME,
            Some(to @ Address::Peer(peer)) => {
                now >= (step.deadline + RESPONSE_TIME).min(step.sent_at + RESEND_AFTER)
                    || lost.iter().any(|it| it.node_number == peer.node_number)
                    || self.leader_of(step.shard) != Some(to)
            }
        };
        let overdue: Vec<u64> =
            self.unanswered.borrow().iter().filter(|(_, step)| is_overdue(step)).map(|(it, _)| *it).collect();
        overdue.into_iter().for_each(|number| self.send_as_request(number));
        for queued in self.queued.borrow_mut().values_mut() {
            queued.is_due = true;
            self.request_flush();
        }
    }

    fn leader_of(&self, shard: ShardNumber) -> Option<Address> {
        self.host.leader_address(shard, self.hints.borrow().get(&shard).copied())
    }

    fn queue(self: &Rc<Self>, to: Address, bytes: usize, is_due: bool, add: impl FnOnce(&mut v1::StepBatch)) {
        let mut all = self.queued.borrow_mut();
        let queued = all.entry(to).or_default();
        add(&mut queued.batch);
        queued.bytes += bytes + OVERHEAD_BYTES;
        queued.is_due |= is_due;
        if queued.bytes >= BATCH_BYTES && to != Address::Here {
            let full = all.remove(&to).expect("it has just been queued");
            drop(all);
            self.transmit(to, full.batch);
        } else if is_due {
            self.request_flush();
        }
    }

    fn request_flush(&self) {
        if !self.will_flush.replace(true) {
            self.host.request_round();
        }
    }

    fn transmit(self: &Rc<Self>, to: Address, batch: v1::StepBatch) {
        assert_ne!(to, Address::Here, "a core executes its own steps before it flushes");
        if let Err(unsent) = self.host.send_batch(to, batch) {
            unsent.into_iter().for_each(|step| self.send_as_request(step.number));
        }
    }

    fn send_as_request(self: &Rc<Self>, number: u64) {
        let mut unanswered = self.unanswered.borrow_mut();
        let Some(step) = unanswered.get_mut(&number) else { return };
        step.batched_to = None;
        let (outbox, shard, message) = (self.clone(), step.shard, step.message.clone());
        let timeout = step.deadline.since(self.host.now());
        self.host.runtime().spawn(TaskClass::Foreground, "send-step", async move {
            let result = match timeout.is_zero() {
                true => Err(Failure::unavailable(format!("shard {shard} did not respond in time"))),
                false => outbox.host.send_step(message, timeout).await.and_then(decode_reply),
            };
            outbox.complete(number, result);
        });
    }

    fn complete(&self, number: u64, result: StepResult) {
        let step = self.unanswered.borrow_mut().remove(&number);
        if let Some(step) = step {
            (step.on_response)(result);
        }
    }
}
