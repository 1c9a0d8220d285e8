//! Collects the responses to the parts of one batch, on the leader's core, and sends them as one reply.
//!
//! Each part gets a [`Responder`] of its own, so the code that executes it need not know that it is a part.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use krita_net::memory::UNMETERED_BYTES;
use krita_net::{Lane, MemoryBudget, Reservation};
use krita_node_failure::Failure;
use krita_proto::counter::COUNTER_BYTES_MAX;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_proto::v1;
use prost::Message as _;

use crate::metrics::Milestones;
use crate::responder::{ReplySink, Responder};
use crate::validated::Write;

/// The bytes that a reply reserves for each operation: enough for a result whose value is no longer than a counter.
const RESULT_BYTES: usize = 80;

/// The bytes that a reply reserves for each part: enough for an error.
const ERROR_BYTES: usize = 1_024;

/// The reply to a batch with parts, until the last part has responded.
pub struct PartReplies {
    served_by: v1::ServedBy,
    memory: MemoryBudget,
    state: RefCell<State>,
}

struct State {
    /// `None` once the reply has been sent.
    responder: Option<Responder>,
    replies: Vec<v1::BatchPartReply>,
    /// The number of parts that have not responded.
    missing: usize,
    /// The size of the values in `replies` that are longer than a counter. Invariant: it is at most `value_bytes_max`.
    value_bytes: usize,
    value_bytes_max: usize,
    /// The memory for those values, which may wait here for a part that is blocked.
    reservations: Vec<Reservation>,
}

impl PartReplies {
    /// Returns the collector for `responder`, and a responder for each part. There must be at least one part.
    pub fn new(
        responder: Responder,
        parts: &[Write],
        served_by: v1::ServedBy,
        memory: MemoryBudget,
    ) -> (Rc<Self>, Vec<Responder>) {
        assert!(!parts.is_empty(), "the last part's response sends the reply");
        let reserved: usize =
            parts.iter().map(|part| ERROR_BYTES + RESULT_BYTES * part.operations.len()).sum();
        let (deadline, lost_range) = (responder.deadline(), responder.lost_range.clone());
        let state = State {
            replies: vec![v1::BatchPartReply::default(); parts.len()],
            missing: parts.len(),
            value_bytes: 0,
            value_bytes_max: ENTRY_BYTES_MAX.saturating_sub(reserved).min(responder.value_bytes_max()),
            reservations: Vec::new(),
            responder: Some(responder),
        };
        let replies = Rc::new(Self { served_by, memory, state: RefCell::new(state) });
        let responders = parts.iter().zip(0..).map(|(part, ticket)| {
            let mut responder = Responder::new(replies.clone(), ticket, part.changes_data());
            responder.lost_range.clone_from(&lost_range);
            match deadline {
                Some(deadline) => responder.until(deadline),
                None => responder,
            }
        });
        let responders = responders.collect();
        (replies, responders)
    }

    /// Records the stages of the log entry that the parts share.
    pub fn applied(&self, passed: Milestones) {
        if let Some(responder) = &mut self.state.borrow_mut().responder {
            responder.applied(passed);
        }
    }
}

impl State {
    /// Returns the reply to a part that has succeeded. Its long values are omitted unless all of them fit.
    fn admit(&mut self, mut results: Vec<v1::OperationResult>, memory: &MemoryBudget) -> v1::BatchPartReply {
        let is_long = |result: &v1::OperationResult| result.value.len() > COUNTER_BYTES_MAX;
        let bytes =
            results.iter().filter(|result| is_long(result)).map(|result| result.value.len()).sum::<usize>();
        let mut omitted = Vec::new();
        if !self.reserve(bytes, memory) {
            for (position, result) in (0..).zip(&mut results) {
                // A short value is copied, so that it does not keep the whole response in memory.
                result.value = match is_long(result) {
                    true => {
                        omitted.push(position);
                        Bytes::new()
                    }
                    false => Bytes::copy_from_slice(&result.value),
                };
            }
        }
        v1::BatchPartReply { results, error: None, omitted }
    }

    fn reserve(&mut self, bytes: usize, memory: &MemoryBudget) -> bool {
        let total = self.value_bytes + bytes;
        if total > self.value_bytes_max {
            return false;
        }
        if bytes > 0 && total > UNMETERED_BYTES {
            let Some(reservation) = memory.try_reserve(Lane::of_response(total), bytes) else { return false };
            self.reservations.push(reservation);
        }
        self.value_bytes = total;
        true
    }
}

impl ReplySink for PartReplies {
    fn reply(&self, ticket: u64, kind: FrameKind, body: Bytes) {
        let failed = |error| v1::BatchPartReply { error: Some(error), ..Default::default() };
        let mut state = self.state.borrow_mut();
        let reply = match kind == FrameKind::Error {
            true => v1::Error::decode(body).map(failed),
            false => v1::BatchReply::decode(body).map(|reply| state.admit(reply.results, &self.memory)),
        };
        state.replies[ticket as usize] = reply.unwrap_or_else(|error| {
            let message = format!("cannot decode the node's own response: {error}");
            failed(Failure::new(ErrorCode::Internal, message).to_wire())
        });
        state.missing -= 1;
        if state.missing > 0 {
            return;
        }
        // The responder's sink reserves memory for the whole reply.
        state.reservations.clear();
        let (responder, parts) = (state.responder.take(), std::mem::take(&mut state.replies));
        drop(state);
        if let Some(responder) = responder {
            responder.message(&v1::BatchReply {
                parts,
                served_by: Some(self.served_by),
                ..Default::default()
            });
        }
    }

    fn is_open(&self) -> bool {
        self.state.borrow().responder.as_ref().is_some_and(Responder::is_wanted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validated::{Action, KeyOperation};

    #[derive(Default)]
    struct Client(RefCell<Option<v1::BatchReply>>);

    impl ReplySink for Client {
        fn reply(&self, _: u64, _: FrameKind, body: Bytes) {
            self.0.replace(Some(v1::BatchReply::decode(body).unwrap()));
        }
    }

    /// Returns the responders of a batch of three deletes, each in a part of its own.
    fn parts(value_bytes_max: u32, memory: &MemoryBudget) -> (Rc<Client>, [Responder; 3]) {
        let delete = KeyOperation { key: "k".into(), condition: None, action: Action::Delete };
        let (operations, request_id) = (vec![delete], v1::RequestId::default());
        let part = Write { operations, request_id, is_batch: true, transaction: 0, fingerprint: None };
        let client = Rc::new(Client::default());
        let responder = Responder::new(client.clone(), 0, true).with_value_bytes_max(value_bytes_max);
        let (_, responders) = PartReplies::new(responder, &vec![part; 3], Default::default(), memory.clone());
        (client, responders.try_into().ok().expect("one responder per part"))
    }

    fn found(lengths: &[usize]) -> v1::BatchReply {
        let result =
            |length: &usize| v1::OperationResult { value: vec![7; *length].into(), ..Default::default() };
        v1::BatchReply { results: lengths.iter().map(result).collect(), ..Default::default() }
    }

    #[test]
    fn reply_is_sent_after_the_last_part_and_keeps_the_order_of_the_parts() {
        let (client, [first, second, third]) = parts(0, &MemoryBudget::new(64 << 20));
        third.message(&found(&[1]));
        first.fail(&Failure::shed("busy"));
        assert_eq!(client.0.take(), None);
        drop(second);
        let parts = client.0.take().unwrap().parts;
        let codes: Vec<_> = parts.iter().map(|part| part.error.as_ref().map(|error| error.code)).collect();
        assert_eq!(codes, [Some(ErrorCode::Overloaded as u32), Some(ErrorCode::UnknownOutcome as u32), None]);
        assert_eq!(parts[2].results, found(&[1]).results);
    }

    #[test]
    fn long_values_of_a_part_are_omitted_if_they_exceed_the_limit() {
        let memory = MemoryBudget::new(64 << 20);
        let (client, [first, second, third]) = parts(300_000, &memory);
        first.message(&found(&[200_000]));
        second.message(&found(&[COUNTER_BYTES_MAX, 200_000]));
        assert_eq!(memory.used_bytes(Lane::SmallResponses), 200_000);
        third.message(&found(&[100_000]));
        let parts = client.0.take().unwrap().parts;
        assert_eq!(
            parts.iter().map(|part| part.omitted.clone()).collect::<Vec<_>>(),
            [vec![], vec![1], vec![]]
        );
        assert_eq!(parts[1].results, found(&[COUNTER_BYTES_MAX, 0]).results);
        assert_eq!(memory.used_bytes(Lane::SmallResponses), 0);
    }
}
