//! What a seed contains, and the purge by predicates.

use krita_json::Path;
use proptest::prelude::*;

use super::*;
use crate::command::index::IndexStep;
use crate::indexes::{Definition, IndexId};
use crate::ownership::Ownership;
use crate::spaces::INDEXES;

/// Two shards, of which the first has an indexed key in each half; the upper half; and the two keys.
fn indexed() -> ([Shard; 2], HashRange, [Bytes; 2]) {
    let [mut source, target] = plain_shards();
    let (low, high) = slice(1).split_at(1 << 62).unwrap();
    let index = Definition::with_text_terms(IndexId(1), Bytes::new(), Path::parse("f").unwrap());
    source.apply(&step(Vec::new(), Step::Index(IndexStep::Add(index))));
    let keys = [low, high].map(|half| keys_in::<1>(half)[0].clone());
    for key in &keys {
        source.write(Operation::put(key.clone(), r#"{"f":1}"#.into(), Condition::None));
    }
    ([source, target], high, keys)
}

#[test]
fn one_step_purges_the_leftovers_with_their_entries_but_never_an_import() {
    let ([mut source, mut target], high, [kept, _]) = indexed();
    begin(1, high, &mut source, &mut target);
    assert_eq!(target.step(1, TransferAction::PurgeAll), Outcome::Over);
    complete(1, high, &mut source, &mut target);
    source.must(1, TransferAction::PurgeAll);
    assert!(source.engine.keys.keys().eq([&kept]) && !source.machine.ownership().has_foreign_keys());
    assert!(source.engine.items_of(INDEXES).map(|entry| entry.ends_with(&kept)).eq([true]));
}

#[test]
fn seed_has_the_entries_of_its_range() {
    let ([source, _], high, [_, moved]) = indexed();
    let selects = source.machine.seed_selection(high, INDEXES).unwrap();
    let selected = source.engine.items_of(INDEXES).filter(|entry| selects(entry));
    assert!(selected.map(|entry| entry.ends_with(&moved)).eq([true]));
}

#[test]
fn seed_is_only_the_first_import_of_an_empty_shard() {
    let ([source, mut neighbour], high, _) = indexed();
    let seed = source.machine.seed(&source.machine, Default::default()).encode();
    let seeded =
        |shard: &Machine, id| shard.seeded(TransferId(id), Machine::decode(&seed).unwrap(), b"cursor");
    let mut empty = Shard { number: 3, ..neighbour.clone() };
    empty.machine.ownership = Ownership::new(SLICES, None);
    for target in [&mut neighbour, &mut empty] {
        target.must(1, TransferAction::Accept(high));
    }
    let machine = seeded(&empty.machine, 1).unwrap();
    assert!(machine.indexes() == source.machine.indexes() && machine.version() >= source.machine.version());
    assert_eq!(
        [seeded(&machine, 1), seeded(&empty.machine, 2), seeded(&neighbour.machine, 1)],
        [None, None, None]
    );
}

proptest! {
    #[test]
    fn altered_predicate_never_panics(at: prop::sample::Index, byte: u8, key: Vec<u8>) {
        let changes = indexed().0[0].machine.delete_foreign_keys();
        let Change::DeleteWhere { predicate, .. } = &changes[1] else { panic!("{changes:?}") };
        let mut altered = predicate.to_vec();
        *at.get_mut(&mut altered) = byte;
        if let Some(matches) = crate::ownership::decode_predicate(&altered.into()) {
            matches(&[&1_u64.to_be_bytes(), &key[..]].concat());
            prop_assert!(!matches(b"short"));
        }
    }
}
