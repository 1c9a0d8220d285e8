//! Tests of fingerprints on a state machine with a model of its storage. `transfer/tests` covers records that move
//! between shards.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use krita_engine::{Change, Deadline};
use krita_proto::counter::{self, Addition};
use krita_proto::sharding::ShardNumber;

use super::*;
use crate::FailedOperation;
use crate::command::fingerprint::FingerprintId;
use crate::command::parts::{PartHeader, Parts};
use crate::command::step::{Step, TransactionId};
use crate::command::transfer::{Outgoing, TransferId};
use crate::command::{CommandError, Condition, PutValue, RequestId};
use crate::ownership::journal::{Journaled, parse_item};
use crate::spaces::{IDEMPOTENCY_RECORDS, JOURNAL};

const START_MS: u64 = 1_800_000_000_000;
const RETAIN_MS: u64 = 1_000;
const ANCHOR: u64 = 77;

#[derive(Default)]
struct Stored {
    keys: BTreeMap<Bytes, (u64, Bytes)>,
    items: BTreeMap<Bytes, Bytes>,
}

#[derive(Default)]
struct Shard {
    machine: Machine,
    stored: Stored,
    elapsed_ms: u64,
}

impl KeyVersions for Stored {
    fn version(&self, key: &[u8]) -> Option<u64> {
        self.keys.get(key).map(|(version, _)| *version)
    }

    fn deadline(&self, _key: &[u8]) -> Deadline {
        Deadline::NONE
    }

    fn counter(&self, key: &[u8]) -> Option<i64> {
        counter::parse(&self.keys[key].1)
    }

    fn record(&self, key: RecordKey) -> Option<Record> {
        let items = self.items.iter().filter(|(item, _)| item.starts_with(key.as_bytes()));
        RecordPage::of(&items.map(|(key, value)| (key.clone(), value.clone())).collect::<Vec<_>>())
            .records
            .pop()
    }
}

impl Shard {
    /// Applies a command as a follower would, and restarts from a checkpoint.
    fn apply(&mut self, command: WriteCommand) -> Outcome {
        let decoded = WriteCommand::decode(&command.encode()).unwrap();
        assert_eq!(decoded, command);
        let applied = self.machine.apply(self.machine.applied_index() + 1, &decoded, &self.stored);
        for change in applied.changes {
            if let Change::Put { key, value, .. } | Change::Computed { key, value, .. } = change {
                self.stored.keys.insert(key, (applied.version, value));
            } else if let Change::Insert { space: IDEMPOTENCY_RECORDS, key, value } = change {
                self.stored.items.insert(key, value);
            } else if let Change::Remove { space: IDEMPOTENCY_RECORDS, key } = change {
                self.stored.items.remove(&key);
            }
        }
        self.machine = Machine::decode(&self.machine.encode()).unwrap();
        let first_chunks = self.stored.items.keys().filter(|item| item.ends_with(&[0])).count();
        assert_eq!(self.machine.ledger().records(), first_chunks as u64);
        applied.outcome
    }

    fn write(&mut self, fingerprint: Fingerprint, operations: Vec<Operation>) -> Outcome {
        let command =
            WriteCommand::new(START_MS + self.elapsed_ms, RequestId::default(), operations).unwrap();
        self.apply(command.with_fingerprint(fingerprint, ANCHOR))
    }

    /// Applies a write that binds its key, and is recorded at `anchor`.
    fn binding_write(
        &mut self,
        fingerprint: Fingerprint,
        anchor: u64,
        operations: Vec<Operation>,
    ) -> Outcome {
        let command =
            WriteCommand::new(START_MS + self.elapsed_ms, RequestId::default(), operations).unwrap();
        self.apply(command.with_fingerprint(fingerprint, anchor).with_binding())
    }

    fn bind(&mut self, fingerprint: Fingerprint) -> Outcome {
        let command =
            self.command(Vec::new(), Step::Fingerprint(IdempotencyStep::Binding { records_max: u64::MAX }));
        self.apply(command.with_fingerprint(fingerprint, fingerprint.binding_position()))
    }

    /// Returns whether each binding was stored.
    fn bind_all(&mut self, fingerprints: &[Fingerprint], records_max: u64) -> Vec<bool> {
        let step =
            Step::Fingerprint(IdempotencyStep::Bindings { records_max, fingerprints: fingerprints.to_vec() });
        let Outcome::Parts(outcomes) = self.apply(self.command(Vec::new(), step)) else { panic!("no parts") };
        outcomes.iter().map(|outcome| *outcome == Outcome::Finished).collect()
    }

    fn command(&self, operations: Vec<Operation>, step: Step) -> WriteCommand {
        let command =
            WriteCommand::of_step(START_MS + self.elapsed_ms, RequestId::default(), operations, step);
        command.unwrap().clocked()
    }

    fn step(&mut self, fingerprint: Fingerprint, operations: Vec<Operation>, step: Step) -> Outcome {
        self.apply(self.command(operations, step).with_fingerprint(fingerprint, ANCHOR))
    }

    fn sweep(&mut self, fingerprint: Fingerprint) {
        let sweep = IdempotencyStep::Sweep(vec![RecordKey::new(ANCHOR, fingerprint.id)]);
        assert_eq!(self.apply(self.command(Vec::new(), Step::Fingerprint(sweep))), Outcome::Finished);
    }

    fn transfer(&mut self, action: TransferAction) {
        let step = TransferStep { id: TransferId(1), shard: ShardNumber(1), slice_count: 1, action };
        assert_eq!(self.apply(self.command(Vec::new(), Step::Transfer(step))), Outcome::Finished);
    }
}

fn fingerprint(id: u8, digest: u64) -> Fingerprint {
    Fingerprint { id: FingerprintId([id; 16]), digest, retain_ms: RETAIN_MS as u32, token: TokenTag(1) }
}

fn add(key: impl Into<Bytes>, delta: i64) -> Vec<Operation> {
    let action =
        Action::Add { addition: Addition::new(delta, Some(0), None), return_value: false, ttl_ms: None };
    vec![Operation { key: key.into(), condition: Condition::None, action }]
}

fn transaction(number: u64) -> TransactionId {
    TransactionId { deadline_ms: START_MS + 5_000, number, coordinator: ShardNumber(1), ..Default::default() }
}

fn is_applied(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Applied(_))
}

#[test]
fn a_retry_gets_the_first_outcome_until_its_record_expires() {
    let mut shard = Shard::default();
    let first = shard.write(fingerprint(1, 1), add("a", 1));
    shard.elapsed_ms = RETAIN_MS - 1;
    assert_eq!(shard.write(fingerprint(1, 1), add("a", 1)), first);
    assert_eq!(shard.write(fingerprint(1, 2), add("a", 9)), Outcome::KeyReused);
    assert_eq!(shard.stored.counter(b"a"), Some(1));
    shard.elapsed_ms = RETAIN_MS;
    assert!(is_applied(&shard.write(fingerprint(1, 2), add("a", 9))));
    assert_eq!(shard.stored.counter(b"a"), Some(10));
}

#[test]
fn retry_gets_the_recorded_rejection() {
    let mut shard = Shard::default();
    let rejected = shard.write(fingerprint(1, 1), add("a", -1));
    assert!(matches!(rejected, Outcome::AddFailed { .. }));
    shard.write(fingerprint(2, 1), add("a", 5));
    assert_eq!(shard.write(fingerprint(1, 1), add("a", -1)), rejected);
}

#[test]
fn write_blocked_by_a_lock_or_a_held_lease_leaves_no_idempotency_record() {
    let mut shard = Shard::default();
    shard.write(fingerprint(9, 1), add("lease", 1));
    shard.apply(shard.command(add("a", 1), Step::Prepare(transaction(1))));
    assert_eq!(shard.write(fingerprint(1, 1), add("a", 1)), Outcome::Locked(transaction(1)));
    let action = Action::PutExpiring(PutValue::new(b"lease", Bytes::new()), Expiry::Lease { ttl_ms: 1_000 });
    let grant = Operation { key: "lease".into(), condition: Condition::IfVersion(0), action };
    assert!(matches!(shard.write(fingerprint(2, 1), vec![grant]), Outcome::ConditionFailed { .. }));
    assert_eq!(shard.machine.ledger().records(), 1);
}

#[test]
fn second_attempt_of_a_transaction_returns_the_first_outcome_without_committing() {
    let mut shard = Shard::default();
    let decide =
        |number| Step::Decide { transaction: transaction(number), others: vec![ShardNumber(2)], above: 0 };
    let first = shard.step(fingerprint(1, 1), add("a", 1), decide(1));
    assert_eq!(shard.step(fingerprint(1, 1), add("a", 1), decide(2)), first);
    let commits = |number| shard.machine.transactions().commit_of(&transaction(number)).is_some();
    assert_eq!([commits(1), commits(2)], [true, false]);
    assert_eq!(
        shard.step(
            fingerprint(1, 1),
            Vec::new(),
            Step::Refuse { operation: FailedOperation::Index(1), current_version: 3 }
        ),
        first
    );
}

#[test]
fn shard_at_its_record_limit_rejects_only_new_bindings() {
    let mut shard = Shard::default();
    let mut binding = |fingerprint| {
        shard.step(fingerprint, Vec::new(), Step::Fingerprint(IdempotencyStep::Binding { records_max: 1 }))
    };
    assert!(is_applied(&binding(fingerprint(1, 1))));
    assert_eq!(
        [binding(fingerprint(2, 1)), binding(fingerprint(1, 2))],
        [Outcome::NoRoom, Outcome::KeyReused]
    );
    assert!(is_applied(&binding(fingerprint(1, 1))));
    assert!(
        is_applied(&shard.write(fingerprint(3, 1), add("a", 1))),
        "a bound key's write needs no capacity"
    );
}

#[test]
fn write_that_binds_its_key_excludes_a_request_with_another_anchor() {
    let mut shard = Shard::default();
    let first = shard.binding_write(fingerprint(1, 1), ANCHOR, add("a", 1));
    assert!(is_applied(&first));
    assert_eq!(shard.binding_write(fingerprint(1, 1), ANCHOR, add("a", 1)), first);
    assert_eq!(shard.binding_write(fingerprint(1, 2), ANCHOR + 1, add("b", 1)), Outcome::KeyReused);
    assert_eq!(shard.bind(fingerprint(1, 2)), Outcome::KeyReused);
    assert_eq!((shard.stored.counter(b"a"), shard.stored.keys.len()), (Some(1), 1));
    shard.elapsed_ms = RETAIN_MS;
    assert!(is_applied(&shard.binding_write(fingerprint(1, 2), ANCHOR + 1, add("b", 1))));
    assert_eq!(shard.bind(fingerprint(1, 1)), Outcome::KeyReused);
}

/// A retry can take another path than the first attempt, after an upgrade, a split or a merge.
#[test]
fn every_way_to_bind_a_key_stores_the_same_record() {
    let (fingerprint, mut shards) = (fingerprint(1, 1), [(); 3].map(|()| Shard::default()));
    shards[0].bind(fingerprint);
    shards[1].bind_all(&[fingerprint], u64::MAX);
    let bindings = shards.map(|mut shard| {
        let first = shard.binding_write(fingerprint, ANCHOR, add("a", 1));
        assert!(is_applied(&first) && is_applied(&shard.bind(fingerprint)));
        assert_eq!((shard.write(fingerprint, add("a", 1)), shard.machine.ledger().records()), (first, 2));
        shard.stored.record(fingerprint.binding_key()).unwrap()
    });
    assert_eq!([&bindings[1], &bindings[2]], [&bindings[0]; 2]);
}

#[test]
fn write_that_is_blocked_by_a_lock_still_binds_its_key() {
    let mut shard = Shard::default();
    shard.apply(shard.command(add("a", 1), Step::Prepare(transaction(1))));
    assert_eq!(shard.binding_write(fingerprint(1, 1), ANCHOR, add("a", 1)), Outcome::Locked(transaction(1)));
    assert_eq!((shard.bind(fingerprint(1, 2)), shard.machine.ledger().records()), (Outcome::KeyReused, 1));
}

#[test]
fn write_whose_anchor_is_the_position_of_its_binding_has_one_record() {
    let (mut shard, anchor) = (Shard::default(), fingerprint(1, 1).binding_position());
    let first = shard.binding_write(fingerprint(1, 1), anchor, add("a", 1));
    assert_eq!(shard.binding_write(fingerprint(1, 1), anchor, add("a", 1)), first);
    assert_eq!((shard.bind(fingerprint(1, 2)), shard.machine.ledger().records()), (Outcome::KeyReused, 1));
}

#[test]
fn key_is_not_bound_once_the_position_of_its_binding_has_moved() {
    let (mut shard, moved, kept) = (Shard::default(), fingerprint(0, 1), fingerprint(1, 1));
    let range = HashRange::new(0, ANCHOR - 1).unwrap();
    shard.transfer(TransferAction::Offer(Outgoing { range, target: ShardNumber(2) }));
    shard.transfer(TransferAction::Seal);
    assert_eq!(shard.binding_write(moved, ANCHOR, add("a", 1)), Outcome::NotOwner);
    assert_eq!(shard.bind_all(&[moved, kept], u64::MAX), [false, true]);
    assert!(is_applied(&shard.binding_write(kept, ANCHOR, add("a", 1))));
}

#[test]
fn shared_bindings_store_only_new_keys_within_the_limit() {
    let mut shard = Shard::default();
    assert_eq!(shard.bind_all(&[fingerprint(1, 1), fingerprint(2, 1)], 3), [true, true]);
    let fingerprints = [fingerprint(1, 1), fingerprint(2, 2), fingerprint(3, 1), fingerprint(4, 1)];
    assert_eq!(shard.bind_all(&fingerprints, 3), [false, false, true, false]);
    assert!(is_applied(&shard.bind(fingerprint(2, 1))));
    let twice = IdempotencyStep::Bindings {
        records_max: 9,
        fingerprints: vec![fingerprint(5, 1), fingerprint(5, 2)],
    };
    let command = WriteCommand::of_step(START_MS, RequestId::default(), Vec::new(), Step::Fingerprint(twice));
    assert_eq!(command, Err(CommandError::InvalidFingerprint));
}

#[test]
fn compaction_finds_the_value_of_a_write_that_binds_its_key() {
    let put = Action::Put(PutValue::new(b"a", "1".into()));
    let put = Operation { key: "a".into(), condition: Condition::None, action: put };
    let command = WriteCommand::new(START_MS, RequestId::default(), vec![put]).unwrap();
    let payload = command.with_fingerprint(fingerprint(1, 1), ANCHOR).with_binding().encode();
    assert!(crate::command::stores_values(&payload) && crate::command::regions_of(&payload).len() == 1);
}

#[test]
fn token_at_its_limit_does_not_block_other_tokens() {
    let mut shard = Shard::default();
    let binding = |shard: &mut Shard, id, token| {
        let fingerprint = Fingerprint { token, ..fingerprint(id, 1) };
        is_applied(&shard.step(
            fingerprint,
            Vec::new(),
            Step::Fingerprint(IdempotencyStep::Binding { records_max: 2 }),
        ))
    };
    assert_eq!([1, 2, 3].map(|id| binding(&mut shard, id, TokenTag(1))), [true, true, false]);
    assert_eq!([4, 5, 6].map(|id| binding(&mut shard, id, TokenTag(2))), [true, true, false]);
    assert!(!binding(&mut shard, 7, TokenTag::NONE), "before the upgrade, all records count");
    shard.elapsed_ms = RETAIN_MS;
    shard.sweep(fingerprint(1, 1));
    assert_eq!(shard.machine.ledger().swept_to(), RecordKey::new(ANCHOR, fingerprint(1, 1).id));
    assert_eq!([binding(&mut shard, 3, TokenTag(1)), binding(&mut shard, 6, TokenTag(2))], [true, false]);
}

#[test]
fn fingerprints_and_records_without_a_tag_have_their_released_encoding() {
    let fingerprint = Fingerprint {
        id: FingerprintId([1; 16]),
        digest: 2,
        retain_ms: 2_592_000_000,
        token: TokenTag::NONE,
    };
    let mut encoded = BytesMut::new();
    fingerprint.encode(&mut encoded);
    assert_eq!(encoded[16..], [2, 2_592_000_000].map(u64::to_le_bytes).concat());
    let outcome = Outcome::Applied(Vec::new());
    let record =
        |token| Record::new(RecordKey::default(), &Fingerprint { token, ..fingerprint }, 5, 9, &outcome);
    let header = [2_592_000_005, 2].map(u64::to_le_bytes).concat();
    assert_eq!(record(TokenTag::NONE).value()[..], [&header[..], b"\x01\x09\0\0\0\0\0\0\0\0\0"].concat());
    for token in [TokenTag::NONE, TokenTag(7)] {
        let found =
            [2_592_000_004, 2_592_000_005].map(|now_ms| record(token).outcome_for(&fingerprint, now_ms));
        assert_eq!((record(token).token(), found), (token, [Some(outcome.clone()), None]));
    }
}

#[test]
fn sweep_does_not_delete_a_record_whose_idempotency_key_was_reused() {
    let mut shard = Shard::default();
    shard.write(fingerprint(1, 1), add("a", 1));
    shard.elapsed_ms = RETAIN_MS;
    shard.write(fingerprint(1, 1), add("a", 1));
    shard.sweep(fingerprint(1, 1));
    assert_eq!(shard.machine.ledger().records(), 1);
    shard.elapsed_ms = 2 * RETAIN_MS;
    shard.sweep(fingerprint(1, 1));
    assert!(shard.stored.items.is_empty());
}

#[test]
fn record_in_a_transferred_range_is_swept_only_after_the_source_releases_it() {
    let mut shard = Shard::default();
    shard.write(fingerprint(1, 1), add("a", 1));
    shard.transfer(TransferAction::Offer(Outgoing {
        range: HashRange::new(0, ANCHOR).unwrap(),
        target: ShardNumber(2),
    }));
    shard.transfer(TransferAction::Seal);
    shard.sweep(fingerprint(1, 1));
    assert_eq!(shard.machine.ledger().records(), 1);
    assert_eq!(shard.write(fingerprint(2, 1), add("a", 1)), Outcome::NotOwner);
    shard.transfer(TransferAction::Release);
    shard.sweep(fingerprint(1, 1));
    assert_eq!(shard.machine.ledger().records(), 0);
}

/// A command with one add on each of the keys "a" and "b". The parts have the same fingerprint at different anchors.
fn two_parts(shard: &Shard) -> WriteCommand {
    let (request, fingerprint) = (RequestId::default(), Some(fingerprint(1, 1)));
    let parts = [ANCHOR, ANCHOR - 1].map(|anchor| PartHeader {
        operations: 1,
        anchor,
        request,
        fingerprint,
        patches: None,
    });
    shard.command([add("a", 1), add("b", 2)].concat(), Step::Parts(Parts(parts.to_vec())))
}

#[test]
fn each_part_of_a_batch_has_the_record_that_it_would_have_alone() {
    let mut shard = Shard::default();
    let first = shard.apply(two_parts(&shard));
    assert_eq!((shard.apply(two_parts(&shard)), shard.machine.ledger().records()), (first.clone(), 2));
    let Outcome::Parts(outcomes) = first else { panic!("{first:?}") };
    assert_eq!(shard.write(fingerprint(1, 1), add("a", 1)), outcomes[0]);
    assert_eq!(shard.stored.keys[&b"a"[..]].1, "1");
}

#[test]
fn journal_names_the_record_of_every_part() {
    let mut shard = Shard::default();
    let range = HashRange::new(0, ANCHOR).unwrap();
    shard.transfer(TransferAction::Offer(Outgoing { range, target: ShardNumber(2) }));
    let (index, command) = (shard.machine.applied_index() + 1, two_parts(&shard));
    let changes = shard.machine.apply(index, &command, &shard.stored).changes;
    let named = changes.iter().filter_map(|change| {
        let Change::Insert { space: JOURNAL, key, .. } = change else { return None };
        Some(parse_item(key)?.1)
    });
    let record = |anchor| Journaled::IdempotencyRecord(RecordKey::new(anchor, fingerprint(1, 1).id));
    assert_eq!(named.collect::<Vec<_>>(), [record(ANCHOR), record(ANCHOR - 1)]);
}

#[test]
fn a_large_outcome_is_stored_in_chunks_and_replaced_completely() {
    let mut shard = Shard::default();
    let adds = || (0..1_000).flat_map(|number| add(format!("k{number}"), number)).collect();
    let first = shard.write(fingerprint(1, 1), adds());
    assert_eq!((shard.write(fingerprint(1, 1), adds()), shard.stored.items.len()), (first, 3));
    shard.elapsed_ms = RETAIN_MS;
    let small = shard.write(fingerprint(1, 2), add("a", 1));
    assert_eq!((shard.write(fingerprint(1, 2), add("a", 1)), shard.stored.items.len()), (small, 1));
}

#[test]
fn full_page_defers_its_last_record_to_the_next_page() {
    let key = |position: usize| RecordKey::first_at(position as u64);
    let item = |position| (Bytes::from([key(position).as_bytes(), &[0]].concat()), Bytes::new());
    let items: Vec<_> = (0..RECORD_PAGE_ITEMS_MAX).map(item).collect();
    let (page, last) = (RecordPage::of(&items), RECORD_PAGE_ITEMS_MAX - 1);
    assert_eq!((page.records.len(), page.next), (last, Some(key(last))));
    assert_eq!(RecordPage::of(&items[1..]).next, None);
}

#[test]
fn only_a_step_that_completes_a_request_can_have_a_fingerprint() {
    let command = Shard::default().command(Vec::new(), Step::Prepare(transaction(1)));
    let encoded = command.with_fingerprint(fingerprint(1, 1), ANCHOR).encode();
    assert_eq!(WriteCommand::decode(&encoded), Err(CommandError::InvalidFingerprint));
}

#[test]
fn archived_history_has_each_record_beside_its_writes() {
    use crate::command::history::HistoryStep;
    use crate::history::{Assembler, is_idempotency_record, ring_position_of};
    for (step, anchors) in
        [(HistoryStep::SetArchived(true), vec![]), (HistoryStep::ArchiveRecords, vec![ANCHOR - 1, ANCHOR])]
    {
        let mut shard = Shard::default();
        for step in [step, HistoryStep::Record(vec![Default::default()])] {
            shard.apply(shard.command(Vec::new(), Step::History(step)));
        }
        let command = two_parts(&shard);
        let (applied, mut items) = (shard.machine.apply(3, &command, &shard.stored), BTreeMap::new());
        for change in applied.changes {
            if let Change::Insert { space: crate::spaces::HISTORY, key, value } = change {
                assert_eq!(items.insert(key, value), None, "two changes have one position");
            }
        }
        let changes =
            items.into_iter().map(|(key, value)| Assembler::default().push(&key, value).unwrap().unwrap().0);
        let (records, writes): (Vec<_>, Vec<_>) =
            changes.inspect(|it| assert_eq!(it.version, applied.version)).partition(is_idempotency_record);
        let mut found =
            Vec::from_iter(records.iter().map(|it| ring_position_of(it, shard.machine.placement())));
        found.sort_unstable();
        assert_eq!((found, writes.len()), (anchors, 2));
    }
}

#[test]
fn restored_record_answers_a_retry_until_it_is_deleted() {
    let (mut source, mut target, key) =
        (Shard::default(), Shard::default(), RecordKey::new(ANCHOR, fingerprint(1, 1).id));
    let outcome = source.write(fingerprint(1, 1), add("a", 1));
    let record = source.stored.record(key).unwrap();
    assert_eq!(record.version(), source.stored.keys[&b"a"[..]].0);
    for _ in 0..2 {
        target.apply(
            target.command(Vec::new(), Step::Fingerprint(IdempotencyStep::Restore(vec![record.clone()]))),
        );
    }
    assert_eq!((target.write(fingerprint(1, 1), add("a", 1)), target.stored.keys.len()), (outcome, 0));
    target.apply(target.command(Vec::new(), Step::Fingerprint(IdempotencyStep::Delete(vec![key]))));
    target.write(fingerprint(1, 1), add("a", 1));
    assert_eq!(target.stored.keys.len(), 1);
}

#[test]
fn fence_only_rises_and_survives_a_restart() {
    let mut shard = Shard::default();
    for epoch in [7, 3] {
        shard.apply(shard.command(Vec::new(), Step::Fence(epoch)));
    }
    assert_eq!(shard.machine.standby_fence(), 7);
}
