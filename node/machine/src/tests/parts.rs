//! Tests of commands that carry several parts of a batch, on a shard that owns the first three of four slices.

use krita_proto::ring::{HashRange, Ring};

use super::*;
use crate::command::CommandError;
use crate::command::fingerprint::{Fingerprint, FingerprintId, TokenTag};
use crate::command::parts::{PartHeader, Parts};
use crate::command::patch::PatchStep;

const SLICES: u32 = 4;

fn shard() -> Shard {
    let range = HashRange::new(0, HashRange::of_slice(3, SLICES).last());
    Shard { machine: Machine::owning(SLICES, range), index: Index::default() }
}

fn key_in(slice: u32) -> Bytes {
    let mut keys = (0..1000).map(|number| Bytes::from(format!("k{number}")));
    keys.find(|key| Ring::plain(SLICES).slice_of(key) == slice).unwrap()
}

fn put_in(slice: u32, condition: Condition) -> Operation {
    Operation::put(key_in(slice), "v".into(), condition)
}

/// Describes a part with one operation. All parts have the same request id, as in a REST batch.
fn part(operation: &Operation) -> PartHeader {
    let anchor = Ring::plain(SLICES).position(&operation.key);
    PartHeader { operations: 1, anchor, request: request(7, 1), fingerprint: None, patches: None }
}

fn command(operations: Vec<Operation>, parts: Vec<PartHeader>) -> Result<WriteCommand, CommandError> {
    let command = WriteCommand::of_step(NOW, RequestId::default(), operations, Step::Parts(Parts(parts)))?;
    Ok(command.clocked())
}

/// Applies one part for each operation, and returns their outcomes.
fn together(shard: &mut Shard, operations: &[Operation]) -> Vec<Outcome> {
    let parts = operations.iter().map(part).collect();
    match shard.replicate(command(operations.to_vec(), parts).unwrap()) {
        Outcome::Parts(outcomes) => outcomes,
        other => panic!("{other:?}"),
    }
}

fn alone(shard: &mut Shard, operation: &Operation) -> Outcome {
    shard.replicate(WriteCommand::new(NOW, request(7, 1), vec![operation.clone()]).unwrap().clocked())
}

#[test]
fn each_part_succeeds_or_fails_alone() {
    let mut shard = shard();
    let operations =
        [put_in(1, Condition::IfVersion(9)), put_in(4, Condition::None), put_in(2, Condition::None)];
    let outcomes = together(&mut shard, &operations);
    let failed = Outcome::ConditionFailed { operation: FailedOperation::Index(0), current_version: 0 };
    assert_eq!(outcomes, [failed, Outcome::NotOwner, applied(shard.machine.version(), false)]);
    assert_eq!(shard.index.0.keys().collect::<Vec<_>>(), [&key_in(2)]);
}

#[test]
fn part_is_applied_once_whether_it_is_retried_alone_or_with_other_parts() {
    let mut shard = shard();
    let operations = [1, 2, 3].map(|slice| put_in(slice, Condition::IfVersion(0)));
    let first = alone(&mut shard, &operations[0]);
    let outcomes = together(&mut shard, &operations);
    assert_eq!(outcomes[0], first);
    assert_eq!(outcomes[1], applied(shard.machine.version(), false));
    assert_eq!(operations.iter().map(|operation| alone(&mut shard, operation)).collect::<Vec<_>>(), outcomes);
    let other = Operation::delete(key_in(2), Condition::None);
    assert_eq!(together(&mut shard, &[other]), [Outcome::OtherRequest]);
}

#[test]
fn patch_that_loses_a_race_does_not_affect_other_parts() {
    let mut shard = shard();
    let operations = vec![put_in(1, Condition::IfVersion(9)), put_in(2, Condition::None)];
    let parts = vec![
        PartHeader { patches: Some((5, PatchStep::Apply(vec![0]))), ..part(&operations[0]) },
        part(&operations[1]),
    ];
    let outcome = shard.replicate(command(operations, parts).unwrap());
    assert_eq!(outcome, Outcome::Parts(vec![Outcome::LostRace, applied(shard.machine.version(), false)]));
}

#[test]
fn parts_must_match_the_operations_and_have_distinct_records() {
    let operations = vec![put_in(1, Condition::None), put_in(2, Condition::None)];
    let one = part(&operations[0]);
    let fingerprint =
        Some(Fingerprint { id: FingerprintId([1; 16]), digest: 1, retain_ms: 1, token: TokenTag(1) });
    for parts in [
        vec![],
        vec![one.clone()],
        vec![PartHeader { operations: 2, ..one.clone() }, PartHeader { operations: 0, ..one.clone() }],
        vec![PartHeader { fingerprint, ..one.clone() }; 2],
    ] {
        assert_eq!(command(operations.clone(), parts), Err(CommandError::InvalidParts));
    }
}
