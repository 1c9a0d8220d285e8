//! Compares [`KeyMap`] with the standard B-tree.

use std::collections::BTreeMap;

use super::*;

/// Keys with long shared prefixes, trailing zeros and repetitions. Some are empty, or prefixes of others.
fn awkward_key(number: u32) -> Vec<u8> {
    let random = |seed| checksum(seed, &number.to_le_bytes()) as usize;
    let mut key = vec![1; [0, 7, 90, 200][random(100) % 4]];
    key.extend((0..random(101) as u64 % 20).map(|seed| [0, 0, 1, 255][random(seed) % 4]));
    key
}

fn check_against_model(keys: &[Vec<u8>]) {
    let mut map = KeyMap::new();
    let mut model = BTreeMap::<&[u8], usize>::new();
    for (number, key) in keys.iter().map(Vec::as_slice).enumerate() {
        assert_eq!(map.find(key).map(|id| map.at(id).1), model.get(key));
        for from in [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded] {
            let walk = |direction| map.walk(from, direction).map(|id| map.at(id).1).take(3);
            let range = |bounds| model.range::<[u8], _>(bounds).map(|(_, value)| value);
            assert!(walk(Direction::Forward).eq(range((from, Bound::Unbounded)).take(3)));
            assert!(walk(Direction::Backward).eq(range((Bound::Unbounded, from)).rev().take(3)));
        }
        assert_eq!(map.insert(key, number).1, model.insert(key, number));
        assert_eq!(map.len(), model.len());
    }
    let all = || model.iter().map(|(key, value)| (*key, value));
    assert!(map.range(&[], None).eq(all()));
    assert!(map.range(&[], Some(&keys[0])).eq(all().filter(|(key, _)| **key < *keys[0])));
    assert!(map.walk(Bound::Unbounded, Direction::Backward).map(|id| map.at(id)).eq(all().rev()));
    let ids: Vec<_> = map.walk(Bound::Unbounded, Direction::Forward).collect();
    assert!(map.copy_keys(&ids).iter().eq(model.keys()));
    assert!(all().all(|item| map.find(item.0).map(|id| map.at(id)) == Some(item)));
}

#[test]
fn keys_are_found_and_sorted_in_any_insertion_order() {
    let mut keys: Vec<_> = (0..12_000).map(awkward_key).collect();
    check_against_model(&keys);
    keys.sort();
    check_against_model(&keys);
    keys.reverse();
    check_against_model(&keys);
}

#[test]
fn keys_with_the_same_hash_stay_distinct() {
    let mut seen = BTreeMap::new();
    let mut keys = (0..1_000_000).map(|number| format!("key/{number}").into_bytes());
    let pair = keys.find_map(|key| Some([seen.insert(hash_of(&key), key.clone())?, key])).unwrap();
    check_against_model(&[pair.clone(), pair].concat());
}

#[test]
fn hashes_for_the_same_bucket_survive_growth() {
    let mut index = HashIndex::default();
    for number in 1..4000 {
        assert_eq!(index.get(number << 12), None);
        index.insert(number << 12, KeyId(number));
        assert_eq!(index.get(number.div_ceil(2) << 12), Some(KeyId(number.div_ceil(2))));
    }
    assert!((1..4000).all(|number| index.get(number << 12) == Some(KeyId(number))));
}
