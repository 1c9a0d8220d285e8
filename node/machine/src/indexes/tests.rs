//! Which entries the state machine writes and removes. The machine restarts from its encoding after every command.

use std::collections::{BTreeMap, BTreeSet};

use krita_json::{IndexFields, Path, TermKind};
use krita_proto::placement::KeyPlacement::{HashTag, WholeKey};
use krita_proto::sharding::ShardNumber;

use super::*;
use crate::KeyVersions;
use crate::command::step::{Decision, Step, TransactionId};
use crate::command::{Action, Condition, Expiry, Operation, PutValue, RequestId, WriteCommand};

const NOW_MS: u64 = 1_800_000_000_000;
const TRANSACTION: TransactionId = TransactionId {
    deadline_ms: NOW_MS + 5_000,
    number: 7,
    coordinator: ShardNumber(2),
    began_ms: NOW_MS,
    read_only: false,
    escrow: false,
    lane_doublings: 0,
};

/// A machine with a model of its store.
#[derive(Default)]
struct Shard {
    machine: Machine,
    versions: Versions,
    entries: BTreeSet<Bytes>,
}

#[derive(Default)]
struct Versions(BTreeMap<Bytes, u64>);

impl KeyVersions for Versions {
    fn version(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key).copied()
    }

    fn counter(&self, _: &[u8]) -> Option<i64> {
        None
    }
}

impl Shard {
    fn with_indexes(ids: &[u64]) -> Self {
        let mut shard = Self::default();
        ids.iter().for_each(|id| drop(shard.index_step(IndexStep::Add(definition(*id)))));
        shard
    }

    fn apply(&mut self, command: Result<WriteCommand, CommandError>) -> Outcome {
        let command = command.unwrap().clocked();
        assert_eq!(WriteCommand::decode(&command.encode()).as_ref(), Ok(&command));
        let applied = self.machine.apply(self.log_index() + 1, &command, &self.versions);
        let restarted = Machine::decode(&self.machine.encode()).unwrap();
        assert_eq!(restarted, std::mem::replace(&mut self.machine, restarted.clone()));
        for change in applied.changes {
            match change {
                Change::Put { key, .. } => drop(self.versions.0.insert(key, applied.version)),
                Change::Insert { space: INDEXES, key, .. } => drop(self.entries.insert(key)),
                Change::Remove { space: INDEXES, key } => drop(self.entries.remove(&key)),
                Change::DeleteRange { space: INDEXES, keys } => {
                    self.entries.retain(|entry| !keys.contains(entry))
                }
                Change::Trim { space: INDEXES, below } => self.entries.retain(|entry| *entry >= below),
                _ => {}
            }
        }
        applied.outcome
    }

    fn write(&mut self, operations: Vec<Operation>) -> Outcome {
        self.apply(WriteCommand::new(NOW_MS, RequestId::default(), operations))
    }

    fn step(&mut self, operations: Vec<Operation>, step: Step) -> Outcome {
        self.apply(WriteCommand::of_step(NOW_MS, RequestId::default(), operations, step))
    }

    fn index_step(&mut self, step: IndexStep) -> Outcome {
        self.step(Vec::new(), Step::Index(step))
    }

    fn build(&mut self, id: u64, from: &'static str, next: &'static str, entries: Vec<Bytes>) {
        let (from, next, keys) = (from.into(), next.into(), entries.len() as u32);
        self.index_step(IndexStep::Build(BuildBatch {
            id: IndexId(id),
            from,
            next,
            keys,
            entries,
            spelling: Spelling::Any,
        }));
    }

    fn log_index(&self) -> u64 {
        self.machine.applied_index()
    }

    fn entries(&self) -> Vec<Bytes> {
        self.entries.iter().cloned().collect()
    }
}

fn definition(id: u64) -> Definition {
    Definition::with_text_terms(IndexId(id), "a/".into(), Path::new(["f"]).unwrap())
}

fn compound(id: u64, fields: &str) -> Definition {
    let fields = IndexFields::new(TermKind::Instant, Path::parse_list(fields).unwrap()).unwrap();
    Definition { fields, ..definition(id) }
}

fn document(field: u32) -> Bytes {
    format!(r#"{{"f":{field}}}"#).into()
}

fn put(key: &'static str, field: u32) -> Operation {
    Operation::put(key.into(), document(field), Condition::None)
}

fn entry(id: u64, key: &str, field: u32) -> Bytes {
    definition(id).entry_of(key.as_bytes(), &document(field)).unwrap()
}

#[test]
fn index_entry_keeps_its_released_encoding() {
    let entry = definition(0x0102).entry_of(b"a/1", br#"{"f":"x"}"#).unwrap();
    assert_eq!(entry[..], *b"\0\0\0\0\0\0\x01\x02\x07y\0a/1");
    let split = |entry| definition(0x0102).split(entry);
    assert_eq!(id_of(&entry), Some(IndexId(0x0102)));
    assert_eq!(split(&entry[..]), Some((&b"\x07y\0"[..], &b"a/1"[..])));
    assert!((0..=ID_BYTES + 3).all(|length| split(&entry[..length]).is_none()));
}

#[test]
fn put_gets_an_entry_only_if_it_is_applied_to_a_covered_key_and_has_a_term() {
    let mut shard = Shard::with_indexes(&[1, 2]);
    let raw =
        |key: &'static str, value: &'static str| Operation::put(key.into(), value.into(), Condition::None);
    let expiring = Action::PutExpiring(PutValue::new(b"a/2", document(6)), Expiry::After { ttl_ms: 9 });
    let expiring = Operation { action: expiring, ..put("a/2", 6) };
    shard.write(vec![put("a/1", 5), expiring, put("b/1", 5), raw("a/3", "{"), raw("a/4", r#"{"f":[1]}"#)]);
    shard.write(vec![put("a/5", 5), Operation { condition: Condition::IfVersion(1), ..put("a/6", 5) }]);
    let expected = [entry(1, "a/1", 5), entry(1, "a/2", 6), entry(2, "a/1", 5), entry(2, "a/2", 6)];
    assert_eq!(shard.entries(), expected);
}

#[test]
fn write_outside_all_indexes_needs_no_sweep() {
    let mut shard = Shard::with_indexes(&[1]);
    shard.write(vec![put("b/1", 5)]);
    assert_eq!(shard.machine.indexes().last_write(), 0);
}

/// The index build cannot see a prepared write, and finishes before that write commits.
#[test]
fn a_write_prepared_before_the_index_existed_is_indexed_at_its_commit() {
    let mut shard = Shard::default();
    let value = format!(r#"{{"padding":"{}","f":5}}"#, "x".repeat(1 << 20));
    shard.step(vec![Operation::put("a/1".into(), value.into(), Condition::None)], Step::Prepare(TRANSACTION));
    shard.index_step(IndexStep::Add(definition(1)));
    shard.build(1, "a/", "", Vec::new());
    assert!(shard.entries.is_empty());
    let writes = shard.machine.transactions().prepared_writes(&TRANSACTION).unwrap();
    let decision = Decision::Commit { version: 0 };
    shard.step(writes, Step::Finish { transaction: TRANSACTION, decision });
    assert_eq!(shard.entries(), [entry(1, "a/1", 5)]);
}

#[test]
fn put_applied_before_a_stale_build_batch_keeps_its_index_entry() {
    let mut shard = Shard::default();
    shard.write(vec![put("a/1", 5), put("a/2", 5)]);
    shard.index_step(IndexStep::Add(definition(1)));
    let read_by_builder = vec![entry(1, "a/1", 5), entry(1, "a/2", 5)];
    shard.write(vec![put("a/1", 5), put("a/2", 6)]);
    shard.build(1, "a/", "", read_by_builder);
    assert!(shard.entries.contains(&entry(1, "a/1", 5)) && shard.entries.contains(&entry(1, "a/2", 6)));
}

#[test]
fn build_batch_applies_only_at_its_start_position() {
    let mut shard = Shard::with_indexes(&[1]);
    shard.build(1, "a/5", "", Vec::new());
    for _ in 0..2 {
        shard.build(1, "a/", "a/5", vec![entry(1, "a/1", 5)]);
    }
    let index = shard.machine.indexes().get(IndexId(1)).unwrap();
    assert_eq!((index.keys_built, &index.phase), (1, &Phase::Building { next: "a/5".into() }));
}

#[test]
fn index_is_not_ready_in_a_view_taken_before_its_build_completed() {
    let mut shard = Shard::with_indexes(&[1]);
    shard.build(1, "a/", "", Vec::new());
    let (indexes, now) = (shard.machine.indexes(), shard.log_index());
    assert!(indexes.is_ready_at(IndexId(1), now) && !indexes.is_ready_at(IndexId(1), now - 1));
}

#[test]
fn stale_entry_is_not_removed_if_a_put_has_inserted_it_again() {
    let mut shard = Shard::with_indexes(&[1]);
    shard.write(vec![put("a/1", 5), put("a/2", 5)]);
    shard.write(vec![put("a/1", 6), put("a/2", 6)]);
    let checked = shard.log_index();
    // The second key is rewritten too, as a hot key always is, but with another term.
    shard.write(vec![put("a/1", 5), put("a/2", 7)]);
    let entries = vec![entry(1, "a/1", 5), entry(1, "a/2", 5)];
    let Outcome::Applied(results) = shard.index_step(IndexStep::Remove { checked, entries }) else {
        panic!()
    };
    assert_eq!(results.iter().map(|result| result.existed).collect::<Vec<_>>(), [false, true]);
    assert!(shard.entries.contains(&entry(1, "a/1", 5)) && !shard.entries.contains(&entry(1, "a/2", 5)));
}

#[test]
fn a_dropped_index_is_never_added_or_built_again() {
    let mut shard = Shard::with_indexes(&[1]);
    shard.index_step(IndexStep::Drop(IndexId(1)));
    shard.index_step(IndexStep::Add(definition(1)));
    shard.build(1, "a/", "", vec![entry(1, "a/1", 5)]);
    shard.write(vec![put("a/2", 5)]);
    assert!(shard.machine.indexes().live().is_empty() && shard.entries.is_empty());
}

#[test]
fn dropping_an_index_trims_only_entries_below_the_oldest_live_index() {
    let mut shard = Shard::with_indexes(&[1, 2, 3]);
    shard.write(vec![put("a/1", 5)]);
    shard.index_step(IndexStep::Drop(IndexId(2)));
    assert_eq!((shard.entries.len(), shard.machine.indexes().dropped()), (3, &[IndexId(2)][..]));
    shard.index_step(IndexStep::Drop(IndexId(1)));
    assert_eq!((shard.entries(), shard.machine.indexes().dropped()), (vec![entry(3, "a/1", 5)], &[][..]));
}

#[test]
fn purge_deletes_the_entries_of_a_dropped_index_only() {
    let mut shard = Shard::with_indexes(&[1, 2, 3]);
    shard.write(vec![put("a/1", 5)]);
    shard.index_step(IndexStep::Drop(IndexId(2)));
    for id in [2, 3, 2] {
        shard.index_step(IndexStep::Purge(IndexId(id)));
    }
    assert_eq!(shard.entries(), [entry(1, "a/1", 5), entry(3, "a/1", 5)]);
    assert!(shard.machine.indexes().dropped().is_empty());
}

#[test]
fn the_state_hash_covers_the_entries() {
    let hash = |id| {
        let mut shard = Shard::with_indexes(&[id]);
        shard.write(vec![put("a/1", 5)]);
        shard.machine.state_hash()
    };
    assert_ne!(hash(1), hash(2));
}

#[test]
fn a_shard_without_indexes_keeps_its_old_format() {
    let mut shard = Shard::default();
    shard.write(vec![put("a/1", 5)]);
    assert_eq!(shard.machine.encode()[0], 3);
}

#[test]
fn largest_index_state_fits_within_the_encoded_size_limit() {
    // Each field has 16 names, and 255 bytes in text form.
    let field = |number: u8| vec![char::from(b'a' + number).to_string().repeat(15); 16].join(".");
    let fields = (0..8).map(field).collect::<Vec<_>>().join(",");
    let largest = Definition { prefix: vec![1; PREFIX_BYTES_MAX].into(), ..compound(1, &fields) };
    let largest = |id| ShardIndex {
        definition: Definition { id: IndexId(id), ..largest.clone() },
        keys_built: 0,
        spelling: Spelling::Utc,
        phase: Phase::Building { next: vec![1; POSITION_BYTES_MAX].into() },
    };
    let mut indexes = Indexes {
        live: Arc::new((1..=LIVE_MAX as u64).map(largest).collect()),
        dropped: (2_001..).take(TRACKED_MAX - LIVE_MAX).map(IndexId).collect(),
        last_id: IndexId(9_999),
        ..Indexes::default()
    };
    indexes.last_inserts.record(EntryHash(1), 1);
    let section = indexes.encode().unwrap();
    assert!(section.len() <= INDEXES_BYTES_MAX && !indexes.can_add(&compound(10_000, "f")));
    assert_eq!(Indexes::decode(Some(&section)), Ok(indexes));
}

#[test]
fn invalid_steps_are_rejected() {
    let batch = |entries| BuildBatch {
        id: IndexId(1),
        from: "a/".into(),
        next: Bytes::new(),
        keys: 1,
        entries,
        spelling: Spelling::Any,
    };
    let steps = [
        IndexStep::Add(definition(0)),
        IndexStep::Add(definition(u64::MAX)),
        IndexStep::Build(batch(vec![entry(2, "a/1", 5)])),
        IndexStep::Remove { checked: 1, entries: vec![vec![0; 8_000].into()] },
    ];
    for step in steps {
        let command = WriteCommand::of_step(NOW_MS, RequestId::default(), Vec::new(), Step::Index(step));
        assert_eq!(command, Err(CommandError::InvalidIndexStep));
    }
}

#[test]
fn key_with_a_tag_has_a_tag_entry_only_where_keys_are_placed_by_tag() {
    let entries_after_put = |placement, key| {
        let mut shard = Shard { machine: Machine::default().with_placement(placement), ..Shard::default() };
        shard.index_step(IndexStep::Add(definition(1)));
        shard.write(vec![put(key, 7)]);
        shard.entries()
    };
    assert_eq!(entries_after_put(WholeKey, "a/{t}/1"), [entry(1, "a/{t}/1", 7)]);
    assert_eq!(entries_after_put(HashTag, "a/1"), [entry(1, "a/1", 7)]);
    let [plain, of_tag] = &entries_after_put(HashTag, "a/{t}/1")[..] else { panic!("two entries") };
    let index = definition(1);
    assert_eq!((plain, index.split(of_tag)), (&entry(1, "a/{t}/1", 7), index.split(plain)));
    assert!(IndexId(1).entries().contains(of_tag) && index.split(&of_tag[..ID_BYTES + 5]).is_none());
    let is_read_for = |start: &'static str, end: &'static str| {
        let keys = crate::command::step::KeyRange { start: start.into(), end: end.into() };
        of_tag.starts_with(&definition(1).entry_prefix_for(HashTag, &keys))
    };
    assert!(is_read_for("a/{t}/", "a/{t}0") && !is_read_for("a/{u}/", "a/{u}0"));
}

#[test]
fn definitions_keep_their_encodings() {
    let unique = Definition { unique: krita_json::Uniqueness::Global, ..compound(1, "f, g[]") };
    let encodings: [(Definition, &[u8]); 2] = [
        (definition(1), b"\x01\0\0\0\0\0\0\0\x02\0a/\x01\0\x01\0f"),
        (unique, b"\x01\0\0\0\0\0\0\0\x02\0a/\0\0\x01\x02\x01\0\x01\0f\0\0\x03\0g[]"),
    ];
    for (definition, expected) in encodings {
        let mut out = BytesMut::new();
        definition.encode(&mut out);
        let encoded = out.freeze();
        assert_eq!(encoded, expected);
        assert_eq!(Definition::decode(&mut Reader::new(&encoded)), Ok(definition));
    }
}

#[test]
fn put_gets_an_entry_and_a_tag_entry_for_each_distinct_element() {
    let mut shard = Shard { machine: Machine::default().with_placement(HashTag), ..Shard::default() };
    let index = compound(1, "f, g[].h");
    shard.index_step(IndexStep::Add(index.clone()));
    let value = r#"{"f":1,"g":[{"h":"x"},{"h":"y"},{"h":"x"}]}"#;
    shard.write(vec![Operation::put("a/{t}".into(), value.into(), Condition::None)]);
    assert_eq!(shard.entries.len(), 4);
    let parts: BTreeSet<_> = shard.entries.iter().map(|entry| index.split(entry).unwrap()).collect();
    assert!(parts.len() == 2 && parts.iter().all(|(_, key)| *key == b"a/{t}"));
}

#[test]
fn batch_with_too_many_element_entries_is_not_affordable() {
    let mut indexes = Indexes::default();
    (1..=8).for_each(|id| indexes.add(&compound(id, "f[]"), Spelling::Any));
    let can_afford = |elements: u32| {
        let value = format!(r#"{{"f":{:?}}}"#, (0..elements).collect::<Vec<_>>());
        let key = format!("a/{{t}}{}", "x".repeat(240));
        indexes.shared().can_afford(HashTag, std::iter::repeat_n((key.as_bytes(), value.as_bytes()), 200))
    };
    assert_eq!([can_afford(3), can_afford(250)], [true, false]);
}

#[test]
fn long_key_is_not_repeated_for_many_elements() {
    let (index, value) = (compound(1, "f[]"), format!(r#"{{"f":{:?}}}"#, (0..256).collect::<Vec<u32>>()));
    let count = |key: String| index.entries_of(WholeKey, key.as_bytes(), value.as_bytes()).count();
    assert_eq!([count("a/1".to_owned()), count(format!("a/{}", "x".repeat(4_000)))], [256, 1]);
}

#[test]
fn index_with_text_terms_keeps_the_limit_that_older_nodes_apply() {
    let mut indexes = Indexes::default();
    (1..=100).for_each(|id| indexes.add(&definition(id), Spelling::Any));
    assert_eq!(indexes.live().len(), TEXT_INDEXES_MAX);
    assert!(indexes.can_add(&compound(101, "f")));
}

#[test]
fn one_time_with_an_offset_ends_the_utc_spelling_of_its_index() {
    let mut shard = Shard::default();
    for (id, field) in [(1, "f"), (2, "g"), (3, "h")] {
        shard.index_step(IndexStep::AddUtc(compound(id, field)));
    }
    for time in ["2026-03-01T10:00:00+02:00", "2026-03-01T10:00:00Z"] {
        let value = format!(r#"{{"f":"2026-03-01T10:00:00Z","g":"{time}"}}"#);
        shard.write(vec![Operation::put("a/1".into(), value.into(), Condition::None)]);
    }
    shard.build(3, "a/", "", Vec::new());
    let spellings = Vec::from_iter(shard.machine.indexes().live().iter().map(|index| index.spelling));
    assert_eq!(spellings, [Spelling::Utc, Spelling::Any, Spelling::Any]);
}
