//! Tests of how a follower applies resolved patches, and of how a checkpoint stores their outcomes.

use super::*;
use crate::command::CommandError;
use crate::command::patch::{PatchStep, Rejection};

fn step(operations: Vec<Operation>, step: PatchStep) -> Result<WriteCommand, CommandError> {
    WriteCommand::of_step(NOW, request(7, 1), operations, Step::Patch(step))
}

fn result(read_version: u64) -> WriteCommand {
    let put = Operation::put("k".into(), "{}".into(), Condition::IfVersion(read_version));
    step(vec![put], PatchStep::Apply(vec![0])).unwrap()
}

fn rejection(read_version: u64, reason: Rejection) -> WriteCommand {
    step(vec![Operation::check("k".into(), read_version)], PatchStep::Reject { operation: 3, reason })
        .unwrap()
}

#[test]
fn session_does_not_record_a_patch_whose_key_changed_concurrently() {
    let mut shard = Shard::default();
    shard.replicate(put(NOW, RequestId::default(), "k"));
    assert_eq!(shard.replicate(result(0)), Outcome::LostRace);
    assert_eq!(shard.replicate(rejection(0, Rejection::Condition)), Outcome::LostRace);
    assert_eq!(shard.replicate(result(1)), applied(4, false));
    assert_eq!(shard.replicate(result(1)), applied(4, false), "a copy does not lose against the first");
}

#[test]
fn session_records_a_rejected_patch_with_or_without_a_request_digest() {
    let failed = |error| (Rejection::Value(error), Outcome::PatchFailed { operation: 3, error });
    let condition = (
        Rejection::Condition,
        Outcome::ConditionFailed { operation: FailedOperation::Index(3), current_version: 1 },
    );
    for (reason, outcome) in [failed(PatchError::NotJson), failed(PatchError::TooLarge), condition] {
        for digest in [0, 5] {
            let mut shard = Shard::default();
            shard.replicate(put(NOW, RequestId::default(), "k"));
            assert_eq!(shard.replicate(rejection(1, reason).with_request_digest(digest)), outcome);
            assert_eq!(shard.replicate(result(1).with_request_digest(digest)), outcome);
        }
    }
}

#[test]
fn patch_positions_must_be_in_ascending_order() {
    assert_eq!(step(Vec::new(), PatchStep::Apply(vec![1, 1])), Err(CommandError::InvalidPatchStep));
}

#[test]
fn session_does_not_record_a_write_whose_key_has_changed_since_a_node_read_it() {
    let write = |read_version| {
        let put = Operation::put("k".into(), "{}".into(), Condition::IfUnchanged(read_version));
        step(vec![put], PatchStep::Apply(Vec::new())).unwrap()
    };
    let mut shard = Shard::default();
    shard.replicate(put(NOW, RequestId::default(), "k"));
    assert_eq!(shard.replicate(write(0)), Outcome::LostRace);
    assert_eq!(shard.replicate(write(1)), applied(3, false));
}

#[test]
fn session_records_a_rejection_that_a_coordinator_proposes_without_operations() {
    for error in [PatchError::NotANumber, PatchError::OutOfBounds, PatchError::TooManyDigits] {
        let rejection = PatchStep::Reject { operation: 3, reason: Rejection::Value(error) };
        let (mut shard, outcome) = (Shard::default(), Outcome::PatchFailed { operation: 3, error });
        assert_eq!(shard.replicate(step(Vec::new(), rejection).unwrap()), outcome);
        assert_eq!(shard.replicate(result(0)), outcome);
    }
}
