//! One scenario for each rule of ownership and of the transfer steps.

use super::*;
use crate::FailedOperation;
use crate::command::history::HistoryStep;
use crate::command::step::{Decision, KeyRange, TransactionId};
use crate::command::{Action, DueKey, Expiry, PutValue, Sweep, regions_of, stores_values};
use crate::expiry::queue_item;
use crate::ownership::Ownership;
use crate::spaces::{DEADLINES, HISTORY};

const HOUR_MS: u64 = 3_600_000;

const TRANSACTION: TransactionId = TransactionId {
    deadline_ms: u64::MAX,
    number: 1,
    coordinator: ShardNumber(9),
    began_ms: 0,
    read_only: false,
    escrow: false,
    lane_doublings: 0,
};

fn halves(range: HashRange) -> (HashRange, HashRange) {
    range.split_at(range.first().midpoint(range.last())).unwrap()
}

fn offer(range: HashRange) -> TransferAction {
    TransferAction::Offer(Outgoing { range, target: ShardNumber(2) })
}

fn abort() -> WriteCommand {
    step(Vec::new(), Step::Finish { transaction: TRANSACTION, decision: Decision::Abort })
}

fn put_with(key: &Bytes, expiry: Expiry) -> Operation {
    Operation { action: Action::PutExpiring(PutValue::new(key, "1".into()), expiry), ..put(key) }
}

/// Sweeps one key, and trims the queue up to the shard's time.
fn sweep(shard: &mut Shard, key: &Bytes) {
    let (keys, checked_ms) = (vec![DueKey { key: key.clone(), remaining_ms: 0 }], shard.now_ms);
    let sweep = Sweep { checked_ms, below: queue_item(checked_ms + 1, &[]), keys, ..Sweep::default() };
    shard.apply(
        &WriteCommand::of_step(checked_ms, RequestId::default(), Vec::new(), Step::Expire(sweep)).unwrap(),
    );
}

#[test]
fn plain_shard_owns_every_key_and_encodes_no_ownership() {
    let [mut shard, _] = plain_shards();
    let [key] = keys_in(slice(2));
    assert!(matches!(shard.write(put(&key)), Outcome::Applied(_)));
    assert_eq!((shard.machine.ownership().encode(), shard.machine.encode()[0]), (None, 3));
}

#[test]
fn neither_shard_applies_writes_between_seal_and_take_over() {
    let [mut source, mut target] = plain_shards();
    let [key] = keys_in(slice(1));
    begin(1, slice(1), &mut source, &mut target);
    assert_eq!(source.machine.take_over(1), None);
    source.must(1, TransferAction::Seal);
    assert_eq!([source.write(put(&key)), target.write(put(&key))], [Outcome::NotOwner, Outcome::NotOwner]);
    assert_eq!(source.apply(&step(vec![put(&key)], Step::Prepare(TRANSACTION))), Outcome::NotOwner);
    let freeze = step(Vec::new(), Step::Freeze(TRANSACTION));
    for freeze in [freeze.clone().with_scope(slice(1)), freeze] {
        assert_eq!([source.apply(&freeze), target.apply(&freeze)], [Outcome::NotOwner, Outcome::NotOwner]);
    }
}

#[test]
fn retry_gets_the_first_outcome_after_its_range_has_moved() {
    let [mut source, mut target] = plain_shards();
    let [key] = keys_in(slice(1));
    let command = write(request(1), vec![put(&key)]);
    let first = source.apply(&command);
    transfer(1, slice(1), &mut source, &mut target);
    let stored = target.engine.keys[&key].clone();
    assert_eq!([source.apply(&command), target.apply(&command)], [Outcome::NotOwner, first.clone()]);
    let refuse = Step::Refuse { operation: FailedOperation::Settled, current_version: 0 };
    let settle = WriteCommand::of_step(NOW_MS, request(1), Vec::new(), refuse).unwrap().with_scope(slice(1));
    assert_eq!([source.apply(&settle), target.apply(&settle)], [Outcome::NotOwner, first]);
    assert_eq!(target.engine.keys[&key], stored);
}

#[test]
fn anchor_shard_keeps_a_batch_outcome_after_other_keys_move() {
    let [mut source, mut target] = plain_shards();
    let (low, high) = halves(slice(1));
    let ([stays], [leaves]) = (keys_in(low), keys_in(high));
    let batch = |sequence| write(request(sequence), vec![put(&stays), put(&leaves)]);
    let first = source.apply(&batch(1));
    transfer(1, high, &mut source, &mut target);
    assert_eq!([source.apply(&batch(1)), target.apply(&batch(1))], [first, Outcome::NotOwner]);
    assert_eq!(source.apply(&batch(2)), Outcome::NotOwner);
    assert_eq!(source.machine.remembered(low.first(), request(2), 0), None);
}

#[test]
fn merge_keeps_both_outcomes_of_a_request_id_used_in_two_slices() {
    let [mut source, mut target] = plain_shards();
    let ([first], [second]) = (keys_in(slice(1)), keys_in(slice(2)));
    let failing = Operation { condition: Condition::IfVersion(5), ..put(&second) };
    let parts = [write(request(1), vec![put(&first)]), write(request(1), vec![failing])];
    let outcomes = [source.apply(&parts[0]), target.apply(&parts[1])];
    transfer(1, slice(1), &mut source, &mut target);
    assert_eq!(parts.map(|part| target.apply(&part)), outcomes);
    for key in [first, second] {
        target.apply(&write(request(2), vec![put(&key)]));
        assert_eq!(target.engine.keys[&key].version, target.machine.version());
    }
}

#[test]
fn deleted_key_stays_deleted_when_its_range_returns() {
    let [mut first, mut second] = plain_shards();
    let [key] = keys_in(slice(1));
    first.write(put(&key));
    transfer(1, slice(1), &mut first, &mut second);
    second.write(Operation::delete(key.clone(), Condition::None));
    assert_eq!(first.step(2, TransferAction::Accept(slice(1))), Outcome::NoRoom);
    first.purge();
    transfer(2, slice(1), &mut second, &mut first);
    assert!(first.engine.keys.is_empty());
}

#[test]
fn abandoned_import_is_purged_before_the_next_transfer() {
    let [mut source, mut target] = plain_shards();
    let ([foreign], [own]) = (keys_in(slice(1)), keys_in(slice(2)));
    source.write(put(&foreign));
    target.write(put(&own));
    begin(1, slice(1), &mut source, &mut target);
    source.must(1, TransferAction::Cancel);
    target.must(1, TransferAction::Abandon);
    assert_eq!(target.machine.ownership().filter(slice(2)).map(|placed| placed.range), Some(slice(2)));
    for action in [TransferAction::Accept(slice(1)), offer(slice(2))] {
        assert_eq!(target.step(2, action), Outcome::NoRoom);
    }
    target.purge();
    assert_eq!(target.stored_in(HashRange::ALL), [own]);
    assert_eq!(target.machine.ownership().filter(slice(2)), None);
}

#[test]
fn purge_is_rejected_if_it_names_an_owned_key_or_an_outdated_round() {
    let [mut source, mut target] = plain_shards();
    let (low, high) = halves(slice(1));
    let [key] = keys_in(low);
    source.write(put(&key));
    transfer(1, high, &mut source, &mut target);
    let round = source.machine.ownership().leftovers().unwrap().round;
    for (round, keys) in [(round, vec![key]), (round - 1, Vec::new())] {
        assert_eq!(
            source.step(1, TransferAction::Purge(Purge { round, next: Bytes::new(), keys })),
            Outcome::Over
        );
    }
}

#[test]
fn seal_and_cancel_exclude_each_other() {
    let (seal, cancel) = (TransferAction::Seal, TransferAction::Cancel);
    for (first, second, owned) in [(seal.clone(), cancel.clone(), None), (cancel, seal, Some(slice(1)))] {
        let [mut source, _] = plain_shards();
        source.must(1, offer(slice(1)));
        source.must(1, first.clone());
        assert_eq!(source.step(1, second), Outcome::Over);
        source.must(1, first);
        assert_eq!(source.machine.ownership().range(), owned);
    }
}

#[test]
fn late_offer_or_accept_is_rejected_after_its_transfer_has_ended() {
    let [mut source, mut target] = plain_shards();
    source.must(2, TransferAction::Cancel);
    target.must(2, TransferAction::Abandon);
    for id in [1, 2] {
        assert_eq!(source.step(id, offer(slice(1))), Outcome::Over);
        assert_eq!(target.step(id, TransferAction::Accept(slice(1))), Outcome::Over);
    }
}

#[test]
fn shard_keeps_one_contiguous_range() {
    let [mut source, mut target] = plain_shards();
    let (low, _) = halves(slice(1));
    for action in [offer(halves(low).1), offer(slice(2)), TransferAction::Accept(low)] {
        assert_eq!(source.step(1, action), Outcome::Over);
    }
    assert_eq!(target.step(1, TransferAction::Accept(low)), Outcome::Over);
}

#[test]
fn seal_waits_for_locks_in_the_range_only() {
    let (low, high) = halves(slice(1));
    let ([outside], [inside]) = (keys_in(low), keys_in(high));
    let ranges = Step::PrepareRanges {
        transaction: TRANSACTION,
        ranges: vec![KeyRange::default()],
        predicates: Vec::new(),
    };
    let locked = Outcome::Locked(TRANSACTION);
    for (lock, outcome) in [
        (step(vec![put(&outside)], Step::Prepare(TRANSACTION)), Outcome::Finished),
        (step(vec![Operation::check(inside, 0)], Step::Prepare(TRANSACTION)), locked.clone()),
        (step(Vec::new(), ranges), locked.clone()),
        (step(Vec::new(), Step::Freeze(TRANSACTION)), locked),
    ] {
        let [mut source, _] = plain_shards();
        source.apply(&lock);
        source.must(1, offer(high));
        assert_eq!(source.step(1, TransferAction::Seal), outcome);
        source.apply(&abort());
        source.must(1, TransferAction::Seal);
    }
}

#[test]
fn take_over_is_rejected_while_imports_are_missing_or_the_target_is_frozen() {
    let [mut source, mut target] = plain_shards();
    begin(1, slice(1), &mut source, &mut target);
    source.must(1, TransferAction::Seal);
    assert_eq!(target.step(1, source.machine.take_over(2).unwrap()), Outcome::Over);
    target.apply(&step(Vec::new(), Step::Freeze(TRANSACTION)).with_scope(slice(2)));
    assert_eq!(target.step(1, source.machine.take_over(1).unwrap()), Outcome::Locked(TRANSACTION));
    target.apply(&abort());
    target.must(1, source.machine.take_over(1).unwrap());
}

#[test]
fn version_of_a_deleted_key_is_not_reused_by_a_target_whose_clock_is_behind() {
    let [mut source, mut target] = plain_shards();
    let [key] = keys_in(slice(1));
    source.apply(&step(Vec::new(), Step::AdvanceClock((NOW_MS + HOUR_MS) * 1_000)));
    source.write(put(&key));
    source.write(Operation::delete(key.clone(), Condition::None));
    let deleted = source.machine.version();
    transfer(1, slice(1), &mut source, &mut target);
    target.write(put(&key));
    assert!(target.engine.keys[&key].version > deleted);
}

#[test]
fn import_is_rejected_if_it_is_a_duplicate_or_has_a_key_outside_the_range() {
    let [mut source, mut target] = plain_shards();
    let ([key], [own]) = (keys_in(slice(1)), keys_in(slice(2)));
    target.write(put(&own));
    begin(1, slice(1), &mut source, &mut target);
    source.write(put(&key));
    let early = target.command(1, source.export([key.clone()]).finish(1, Bytes::new()));
    assert_eq!(target.apply(&early), Outcome::Finished);
    source.write(put(&key));
    target.import(1, source.export([key.clone()]));
    assert_eq!(target.apply(&early), Outcome::Over);
    assert_eq!(target.import(1, source.export([own.clone()])), Outcome::Over);
    assert_eq!(target.engine.keys[&key], source.engine.keys[&key]);
    assert!(target.engine.keys.contains_key(&own));
}

#[test]
fn commands_of_one_entry_have_distinct_journal_positions() {
    let [mut source, mut target] = plain_shards();
    begin(1, slice(1), &mut source, &mut target);
    let mut entry = crate::EntryCursor::new(source.machine.applied_index() + 1);
    let mut positions = Vec::new();
    for key in keys_in::<2>(slice(1)) {
        let applied = source.machine.apply_next(
            &mut entry,
            &write(RequestId::default(), vec![put(&key)]),
            &source.engine,
        );
        positions.extend(applied.changes.iter().filter_map(|change| match change {
            Change::Insert { space: JOURNAL, key, .. } => {
                Some(crate::ownership::journal::parse_item(key)?.0.ordinal)
            }
            _ => None,
        }));
    }
    assert_eq!(positions, [0, 1]);
}

#[test]
fn journal_lists_each_change_in_the_offered_range_until_the_transfer_ends() {
    let [mut source, _] = plain_shards();
    let (low, high) = halves(slice(1));
    let ([outside], [key]) = (keys_in(low), keys_in(high));
    source.apply(&step(Vec::new(), Step::History(HistoryStep::Record(vec![KeyRange::default()]))));
    source.must(1, offer(high));
    source.write(put(&outside));
    source.write(put_with(&key, Expiry::Lease { ttl_ms: 100 }));
    source.write(Operation { action: Action::Renew { ttl_ms: 200 }, ..put(&key) });
    source.write(Operation { action: Action::Touch { ttl_ms: Some(5) }, ..put(&key) });
    source.now_ms += 10;
    sweep(&mut source, &key);
    assert_eq!(source.journal().0, vec![key; 4]);
    assert_eq!(source.engine.items_of(JOURNAL).count(), 4 + 3, "a renewal is not recorded");
    source.must(1, TransferAction::Cancel);
    assert_eq!(source.engine.items_of(JOURNAL).count(), 0);
}

#[test]
fn imports_and_purges_are_not_recorded_in_the_history() {
    let [mut source, mut target] = plain_shards();
    let [key] = keys_in(slice(1));
    source.write(put(&key));
    for shard in [&mut source, &mut target] {
        shard.apply(&step(Vec::new(), Step::History(HistoryStep::Record(vec![KeyRange::default()]))));
    }
    transfer(1, slice(1), &mut source, &mut target);
    source.purge();
    assert_eq!([source, target].map(|shard| shard.engine.items_of(HISTORY).count()), [0, 0]);
}

#[test]
fn imported_key_past_its_deadline_is_swept_only_after_the_take_over() {
    let [mut source, mut target] = plain_shards();
    let [key] = keys_in(slice(1));
    source.write(put_with(&key, Expiry::After { ttl_ms: 100 }));
    target.now_ms += HOUR_MS;
    sweep(&mut target, &key);
    begin(1, slice(1), &mut source, &mut target);
    target.now_ms += 10;
    sweep(&mut target, &key);
    assert_eq!((target.engine.keys.len(), target.engine.items_of(DEADLINES).count()), (1, 1));
    complete(1, slice(1), &mut source, &mut target);
    target.now_ms += 1_000;
    sweep(&mut target, &key);
    assert!(target.engine.keys.is_empty());
}

#[test]
fn sweep_removes_the_queue_item_of_an_unowned_key_but_not_the_key() {
    let [mut source, mut target] = plain_shards();
    let [key] = keys_in(slice(1));
    source.write(put_with(&key, Expiry::After { ttl_ms: 100 }));
    transfer(1, slice(1), &mut source, &mut target);
    source.now_ms += 200;
    sweep(&mut source, &key);
    assert_eq!((source.engine.keys.len(), source.engine.items_of(DEADLINES).count()), (1, 0));
}

#[test]
fn reset_ends_a_transfer_and_purges_what_the_shard_does_not_own() {
    let [mut source, mut target] = plain_shards();
    let [key] = keys_in(slice(1));
    source.write(put(&key));
    begin(1, slice(1), &mut source, &mut target);
    source.must(1, TransferAction::Seal);
    source.must(1, TransferAction::Reset(Some(slice(1))));
    target.must(1, TransferAction::Reset(Some(slice(2))));
    assert_eq!(source.step(1, TransferAction::Seal), Outcome::Over);
    source.purge();
    target.purge();
    assert_eq!((source.engine.keys.len(), target.engine.keys.len()), (1, 0));
    transfer(2, slice(1), &mut source, &mut target);
    assert_eq!(target.step(1, TransferAction::Reset(Some(slice(2)))), Outcome::Over);
}

#[test]
fn import_command_stores_values_but_purge_command_does_not() {
    let [mut source, mut target] = plain_shards();
    let keys: [Bytes; 2] = keys_in(slice(1));
    keys.iter().for_each(|key| drop(source.write(put(key))));
    let import = target.command(1, source.export(keys).finish(0, Bytes::new())).encode();
    assert_eq!((regions_of(&import).len(), stores_values(&import)), (2, true));
    transfer(1, slice(1), &mut source, &mut target);
    assert!(!stores_values(&source.command(1, (source.next_purge(2).unwrap(), Vec::new())).encode()));
}

#[test]
fn truncated_section_is_rejected() {
    let [mut source, mut target] = plain_shards();
    begin(1, slice(1), &mut source, &mut target);
    let section = target.machine.ownership().encode().unwrap();
    assert!((0..section.len()).all(|length| Ownership::decode(Some(&section.slice(..length))).is_err()));
}
