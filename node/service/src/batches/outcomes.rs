//! The outcomes of a REST or gRPC batch in progress, on the core that received it.

use krita_node_failure::Failure;
use krita_proto::counter::COUNTER_BYTES_MAX;
use krita_proto::routing::ENTRY_BYTES_MAX;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::key_outcome::Outcome;
use prost::Message as _;

use crate::batches::plan::PlannedPart;
use crate::batches::sender::PartReply;

/// The bytes that a response reserves for each outcome: enough for a result without a value, a counter, or an error.
const OUTCOME_BYTES: usize = 120;

/// Collects the outcomes of a batch's parts in the order of the request, within the size limit of a response.
#[derive(Default)]
pub(super) struct Outcomes {
    outcomes: Vec<v1::KeyOutcome>,
    bytes: usize,
}

/// Returns an empty outcome for each operation, which names the shard of its key; 0 if it has no key.
pub(crate) fn pending_outcomes(ring: &ShardRing, operations: &[v1::Operation]) -> Vec<v1::KeyOutcome> {
    let shards = operations.iter().map(|operation| operation.key().map_or(0, |key| ring.shard_of(key).0));
    shards.map(|shard| v1::KeyOutcome { shard, outcome: None, stale_at: 0 }).collect()
}

impl Outcomes {
    pub(super) fn new(ring: &ShardRing, operations: &[v1::Operation]) -> Self {
        Self { outcomes: pending_outcomes(ring, operations), bytes: OUTCOME_BYTES * operations.len() }
    }

    /// Stores the results of the operations at `positions`. A value that does not fit is replaced by an error. A
    /// counter always fits, so an add that was applied is never reported as failed.
    pub(super) fn insert_results(
        &mut self,
        positions: &[usize],
        results: Vec<v1::OperationResult>,
        stale_at: u64,
    ) {
        for (position, result) in positions.iter().zip(results) {
            let bytes = self.bytes + result.encoded_len();
            let outcome = if bytes > ENTRY_BYTES_MAX && result.value.len() > COUNTER_BYTES_MAX {
                Outcome::Error(value_does_not_fit().to_wire())
            } else {
                self.bytes = bytes;
                Outcome::Result(result)
            };
            let stored = &mut self.outcomes[*position];
            (stored.outcome, stored.stale_at) = (Some(outcome), stale_at);
        }
    }

    /// Stores the results of a part, and an error for each value that the shard has omitted.
    pub(super) fn insert_part(&mut self, part: &PlannedPart, PartReply { reply, omitted }: PartReply) {
        self.insert_results(
            &part.positions,
            reply.results,
            if reply.stale { reply.applied_index } else { 0 },
        );
        for index in omitted {
            self.insert_error(&[part.positions[index as usize]], &value_does_not_fit());
        }
    }

    /// Stores the same error for every operation of a part.
    pub(super) fn insert_error(&mut self, positions: &[usize], failure: &Failure) {
        let outcome = Some(Outcome::Error(failure.to_wire()));
        for position in positions {
            let stored = &mut self.outcomes[*position];
            (stored.outcome, stored.stale_at) = (outcome.clone(), 0);
        }
    }

    /// Stores a part's error. The operation index in the error is translated from the part to the whole request.
    pub(super) fn fail_part(&mut self, part: &PlannedPart, failure: Failure) {
        let position = part.positions.get(failure.operation as usize).copied().unwrap_or(0);
        let operation = u32::try_from(position).unwrap_or(u32::MAX);
        self.insert_error(&part.positions, &Failure { operation, ..failure });
    }

    pub(super) fn has_outcome(&self, position: usize) -> bool {
        self.outcomes[position].outcome.is_some()
    }

    /// Whether no quorum has confirmed one of the results.
    pub(super) fn has_stale(&self) -> bool {
        self.outcomes.iter().any(|outcome| outcome.stale_at != 0)
    }

    /// Removes all results, and returns their positions. The errors remain.
    pub(super) fn discard_results(&mut self) -> Vec<usize> {
        self.bytes = OUTCOME_BYTES * self.outcomes.len();
        let positions = self.outcomes.iter_mut().enumerate().filter_map(|(position, it)| {
            it.outcome.take_if(|outcome| matches!(outcome, Outcome::Result(_))).map(|_| position)
        });
        positions.collect()
    }

    pub(super) fn into_reply(self) -> v1::KeyBatchReply {
        v1::KeyBatchReply { outcomes: self.outcomes, lock_owner: None }
    }
}

fn value_does_not_fit() -> Failure {
    Failure::invalid("the batch's values exceed the response size limit; get this key separately")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use krita_proto::counter;

    use super::*;

    #[test]
    fn sum_is_returned_even_if_the_response_is_full() {
        let result = |value: Bytes| v1::OperationResult { value, ..Default::default() };
        let results = vec![
            result(vec![0; ENTRY_BYTES_MAX - 3 * OUTCOME_BYTES - 8].into()),
            result(counter::format(i64::MIN)),
            result(vec![0; 100].into()),
        ];
        let mut outcomes = Outcomes::new(&ShardRing::plain(1), &vec![v1::Operation::default(); 3]);
        outcomes.insert_results(&[0, 1, 2], results, 0);
        let is_result = |outcome: &v1::KeyOutcome| matches!(outcome.outcome, Some(Outcome::Result(_)));
        assert_eq!(
            outcomes.into_reply().outcomes.iter().map(is_result).collect::<Vec<_>>(),
            [true, true, false]
        );
    }
}
