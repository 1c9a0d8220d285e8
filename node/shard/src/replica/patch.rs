//! The replica's part in a write that depends on what the leader has read, such as patches, unique values or a span. It
//! proposes one attempt, and either responds to the client or returns the request for another attempt.

use futures_channel::oneshot;
use krita_node_machine::Outcome;
use krita_node_machine::command::step::Step;
use krita_node_machine::command::unique::Clearance;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{ClientRequest, Identity, KeyOperation, Write};
use krita_proto::ring::HashRange;
use krita_runtime::Instant;

use crate::replica::proposals::{ReplyShape, Stamp, Waiter};
use crate::replica::proposer::{Admitted, Proposer};

/// The command of one attempt of a write.
pub struct Attempt {
    /// The write's operations without its gets. Each patch has become a put, on the version that the leader read.
    pub operations: Vec<KeyOperation>,
    pub step: Step,
    /// Set if the operations have been checked against the unique indexes.
    pub clearance: Option<Clearance>,
}

/// An attempt that had no effect. It returns the responder for the next attempt.
pub enum Retry {
    /// A key has changed since it was read.
    LostRace(Responder),
    /// A transaction has locked a key.
    Locked(Responder),
}

/// Waits for the outcome of an attempt.
pub struct PatchWaiter {
    pub(super) responder: Responder,
    pub(super) identity: Option<Identity>,
    shape: ReplyShape,
    retry: oneshot::Sender<Retry>,
}

impl Proposer<'_> {
    /// Proposes an attempt of `write`. The receiver is canceled once the client has its response.
    pub fn propose_attempt(
        &mut self,
        admitted: Admitted,
        stamp: Stamp,
        write: &Write,
        Attempt { operations, step, clearance }: Attempt,
        deadline: Instant,
        responder: Responder,
    ) -> oneshot::Receiver<Retry> {
        let (retry, receiver) = oneshot::channel();
        let (shape, identity) = (ReplyShape::of(write), write.identity(self.machine.placement()));
        let waiter = Waiter::Patch(Box::new(PatchWaiter { responder, identity, shape, retry }));
        // The digest covers the patches and not their results, which differ between attempts. The scope names
        // the anchor, because a rejection has only the key of the failed patch, which may be in another slice.
        let placement = self.machine.placement();
        let request = write.request(placement).within(HashRange::at(write.anchor(placement)));
        let request = ClientRequest { clearance, ..request };
        let mut operations = admitted.convert(operations);
        if matches!(step, Step::DeleteSpan(_)) {
            // The span replaces the keys in the entry.
            self.load.count_writes(&std::mem::take(&mut operations));
        }
        self.propose_step_for(waiter, stamp, request, operations, step, deadline);
        receiver
    }
}

impl PatchWaiter {
    /// Returns the request if `outcome` is final. Otherwise hands it back to its task for another attempt.
    pub(super) fn finish_or_retry(self, outcome: &Outcome) -> Option<(Responder, ReplyShape)> {
        let Self { responder, shape, retry, .. } = self;
        let reason = if *outcome == Outcome::LostRace {
            Retry::LostRace
        } else if matches!(outcome, Outcome::Locked(_)) {
            Retry::Locked
        } else {
            return Some((responder, shape));
        };
        // If the task has ended, the dropped responder reports an unknown outcome.
        drop(retry.send(reason(responder)));
        None
    }
}
