//! The replica's part in a batch whose parts share one log entry: it proposes the entry for
//! `krita_node_features::writes::batch_parts`, and then responds to each part, or returns the part if it must be
//! executed again.

use std::rc::Rc;

use futures_channel::oneshot;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::Operation;
use krita_node_machine::command::parts::{PartHeader, Parts};
use krita_node_machine::command::step::Step;
use krita_node_request::metrics::Milestones;
use krita_node_request::part_replies::PartReplies;
use krita_node_request::responder::Responder;
use krita_node_request::validated::{ClientRequest, Identity, Write, request_id};
use krita_proto::placement::KeyPlacement;
use krita_runtime::Instant;

use crate::replica::patch::Attempt;
use crate::replica::proposals::{ReplyShape, Stamp, Waiter};
use crate::replica::proposer::{Admitted, Proposer};

/// A part as the log entry carries it.
pub struct ResolvedPart {
    operations: Vec<Operation>,
    part: PartHeader,
    shape: ReplyShape,
}

/// The parts that had no effect, because a key was locked or a patch lost a race. Each has its index in the entry.
pub type Unapplied = Vec<(usize, Responder)>;

/// Waits for the outcomes of the parts.
pub struct PartsWaiter {
    parts: Vec<(Responder, ReplyShape)>,
    pub(super) identities: Vec<Identity>,
    replies: Rc<PartReplies>,
    unapplied: oneshot::Sender<Unapplied>,
}

impl ResolvedPart {
    /// Converts a write whose conditions are all on versions. `attempt` has the results of its patches, if it has any.
    pub fn new(admitted: Admitted, write: Write, placement: KeyPlacement, attempt: Option<Attempt>) -> Self {
        let (anchor, shape) = (write.anchor(placement), ReplyShape::of(&write));
        let (operations, patches) = match attempt {
            None => (admitted.convert(write.operations), None),
            // The digest covers the patches and not their results, which differ between attempts.
            Some(Attempt { operations, step: Step::Patch(step), clearance: None }) => {
                (admitted.convert(operations), Some((write.request(placement).digest, step)))
            }
            Some(_) => unreachable!("a part with unique values is executed alone"),
        };
        let part = PartHeader {
            operations: u16::try_from(operations.len()).expect("a batch has fewer operations"),
            anchor,
            request: request_id(&write.request_id),
            fingerprint: write.fingerprint.as_deref().copied(),
            patches,
        };
        Self { operations, part, shape }
    }
}

impl Proposer<'_> {
    /// Proposes the parts as one entry. The receiver is canceled if all of them have failed.
    pub fn propose_parts(
        &mut self,
        stamp: Stamp,
        resolved: Vec<(ResolvedPart, Responder)>,
        replies: Rc<PartReplies>,
        deadline: Instant,
    ) -> oneshot::Receiver<Unapplied> {
        let (mut all_operations, mut parts, mut waiting) = (Vec::new(), Vec::new(), Vec::new());
        for (ResolvedPart { operations, part, shape }, responder) in resolved {
            if let ReplyShape::Batch { gets, .. } = &shape {
                gets.iter().for_each(|(_, key)| self.load.count_key(key));
            }
            all_operations.extend(operations);
            parts.push(part);
            waiting.push((responder, shape));
        }
        let (unapplied, receiver) = oneshot::channel();
        let identities = parts
            .iter()
            .filter_map(|it| Identity::of(it.fingerprint.as_ref(), it.request, it.anchor))
            .collect();
        let waiter = Waiter::Parts(Box::new(PartsWaiter { parts: waiting, identities, replies, unapplied }));
        let step = Step::Parts(Parts(parts));
        self.propose_step_for(waiter, stamp, ClientRequest::default(), all_operations, step, deadline);
        receiver
    }
}

impl PartsWaiter {
    /// Calls `reply` for each part whose outcome is final, and hands the others back to their task.
    pub(super) fn finish(
        self,
        outcomes: &[Outcome],
        milestones: Option<Milestones>,
        mut reply: impl FnMut(Responder, ReplyShape, &Outcome),
    ) {
        if let Some(milestones) = milestones {
            self.replies.applied(milestones);
        }
        let mut unapplied = Vec::new();
        for (index, ((responder, shape), outcome)) in self.parts.into_iter().zip(outcomes).enumerate() {
            match matches!(outcome, Outcome::Locked(_) | Outcome::LostRace) {
                true => unapplied.push((index, responder)),
                false => reply(responder, shape, outcome),
            }
        }
        // If the task has ended, the dropped responders report unknown outcomes.
        drop(self.unapplied.send(unapplied));
    }

    pub(super) fn fail(self, failure: &Failure) {
        self.parts.into_iter().for_each(|(responder, _)| responder.fail(failure));
    }
}
