//! Audits a REST or gRPC batch as one request, although it is executed in parts. Each distinct outcome gets one record,
//! which lists the keys with that outcome.

use std::collections::BTreeMap;

use krita_node_failure::Failure;
use krita_node_request::access::{Auditor, Caller};
use krita_proto::error::ErrorCode;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::key_outcome::Outcome;

use crate::batches::outcomes::Outcomes;
use crate::chain::Chain;

/// The outcomes of a batch in progress. They are audited even if the client disconnects first.
pub(super) struct AuditedBatch<'a> {
    chain: &'a Chain,
    caller: &'a Caller,
    operations: &'a [v1::Operation],
    pub(super) outcomes: Outcomes,
}

impl<'a> AuditedBatch<'a> {
    pub(super) fn new(
        chain: &'a Chain,
        caller: &'a Caller,
        ring: &ShardRing,
        operations: &'a [v1::Operation],
    ) -> Self {
        Self { chain, caller, operations, outcomes: Outcomes::new(ring, operations) }
    }

    /// Audits the batch, and returns its response.
    pub(super) fn into_reply(mut self) -> v1::KeyBatchReply {
        self.record()
    }

    /// Writes the audit records and returns the response. It consumes the outcomes, so a second call records nothing.
    fn record(&mut self) -> v1::KeyBatchReply {
        let reply = std::mem::take(&mut self.outcomes).into_reply();
        if !self.chain.audits_batches() {
            return reply;
        }
        let mut by_error: BTreeMap<Option<u32>, Vec<v1::Operation>> = BTreeMap::new();
        for (operation, outcome) in self.operations.iter().zip(&reply.outcomes) {
            let error = match &outcome.outcome {
                Some(Outcome::Result(_)) => None,
                Some(Outcome::Error(error)) => Some(error.code),
                None => Some(ErrorCode::UnknownOutcome as u32),
            };
            by_error.entry(error).or_default().push(operation.clone());
        }
        for (error, operations) in by_error {
            let failure = error.map(|code| Failure::new(ErrorCode::from_number(code), ""));
            // Skip denials: a denied part was already audited separately, with the reason.
            if !failure.as_ref().is_some_and(Auditor::is_denial) {
                self.chain.record_batch(self.caller, &operations, failure.as_ref());
            }
        }
        reply
    }
}

impl Drop for AuditedBatch<'_> {
    fn drop(&mut self) {
        self.record();
    }
}
