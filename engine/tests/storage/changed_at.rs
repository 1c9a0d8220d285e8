//! A view reports every entry that has changed what was read from it, and ignores writes of other keys.

use bytes::Bytes;
use krita_engine::{Change, Deadline, Direction, Index, KeyRange, PinnedView, ScanRange, Space, Store};
use krita_runtime::sim::Random;

use crate::common::{Operation, SHARD, World, apply_changes, for_seeds, put};
use crate::derived::{ENTRIES, FirstBytes, checkpoint, write};

const QUEUE: Space = Space(1);

/// The keys of a read, each with a version and a deadline where it has those.
type Answer = Vec<(Bytes, Option<(Index, Deadline)>)>;

/// Each way to read a view. `Query` and `Probe` find the keys with one value through the derived space.
#[derive(Clone, Copy, Debug)]
enum Read {
    Get,
    Hold,
    Find,
    Page(Direction),
    Lend(Direction),
    Query(Direction),
    Probe,
    QueueGet,
    QueueKeys,
    QueueScan,
}

const READS: [Read; 13] = [
    Read::Get,
    Read::Hold,
    Read::Find,
    Read::Page(Direction::Forward),
    Read::Page(Direction::Backward),
    Read::Lend(Direction::Forward),
    Read::Lend(Direction::Backward),
    Read::Query(Direction::Forward),
    Read::Query(Direction::Backward),
    Read::Probe,
    Read::QueueGet,
    Read::QueueKeys,
    Read::QueueScan,
];

/// Reads up to two of the keys that start with the letter `group`, or of those whose value is that letter.
async fn answer(view: &PinnedView, read: Read, group: u8) -> Answer {
    let (start, end, key) = ([group], [group + 1], Bytes::from(vec![group, b'1']));
    let range = |direction| ScanRange { start: &start[..], end: Some(&end[..]), direction };
    let mut scan = match read {
        Read::Get | Read::Hold | Read::Find => {
            let slot = match read {
                Read::Hold => {
                    let held = view.hold_many(&[&key[..]]).await.unwrap().remove(0);
                    held.and_then(|held| held.slot().map(|slot| slot.to_slot()))
                }
                Read::Find => match view.finder().find(&key) {
                    Ok(slot) => slot.map(|slot| slot.to_slot()),
                    Err(_) => view.get_many(&[&key]).await.unwrap().remove(0),
                },
                _ => view.get_many(&[&key]).await.unwrap().remove(0),
            };
            return vec![(key, slot.map(|slot| (slot.version, slot.deadline)))];
        }
        Read::Page(direction) => {
            let items = view.page(range(direction), 2).await.unwrap().items;
            return items.into_iter().map(|(key, slot)| (key, Some((slot.version, slot.deadline)))).collect();
        }
        Read::QueueGet => {
            return Vec::from_iter(view.get_space(QUEUE, &key).await.unwrap().map(|it| (it, None)));
        }
        Read::QueueKeys => {
            let keys = view.space_keys(QUEUE, range(Direction::Forward), 2).await.unwrap().items;
            return keys.into_iter().map(|key| (key, None)).collect();
        }
        Read::QueueScan => {
            let items = view.scan_space(QUEUE, &start, Some(&end[..]), 2, usize::MAX).await.unwrap();
            return items.into_iter().map(|(key, _)| (key, None)).collect();
        }
        Read::Lend(direction) => view.scan_keys(range(direction), 2),
        Read::Query(direction) => view.scan_entries(ENTRIES, range(direction), 2),
        Read::Probe => view.probe(ENTRIES, &start, &[]).await,
    };
    let mut found = Answer::new();
    while found.len() < 2
        && let Some((key, Some(slot))) = scan.next().await.unwrap()
    {
        let (key, slot) = match read {
            Read::Lend(_) => (key, Some(slot.to_slot())),
            _ => {
                let (key, slot) = (&key[1..], view.get_many(&[&key[1..]]).await.unwrap().remove(0));
                (key, slot.filter(|slot| slot.inline_value(key) == Some(&start[..])))
            }
        };
        found.extend(slot.map(|slot| (Bytes::copy_from_slice(key), Some((slot.version, slot.deadline)))));
    }
    found
}

async fn change_randomly(store: &Store, random: &Random) {
    let group = b'a' + random.below(3) as u8;
    let key = Bytes::from(vec![b'a' + random.below(3) as u8, b'0' + random.below(4) as u8]);
    let change = match random.below(40) {
        0 => return checkpoint(store).await.unwrap(),
        1 => Change::DeleteWhere { space: Space::DATA, predicate: vec![2, 1].into() },
        2 => Change::DeleteRange { space: Space::DATA, keys: KeyRange { start: key, end: None } },
        3 => Change::Trim { space: QUEUE, below: key.min(Bytes::from(vec![group])) },
        4..8 => Change::Insert { space: QUEUE, key, value: Bytes::new() },
        8..10 => Change::Remove { space: QUEUE, key },
        10..12 if store.get(SHARD, &key).await.unwrap().is_some() => {
            store.prefetch_slots(SHARD, vec![key.clone()]).await.unwrap();
            Change::Renew { key, deadline: Deadline { at_ms: 1 + random.below(1_000), lease_ms: 0 } }
        }
        12..20 => {
            let direction = [Direction::Forward, Direction::Backward][random.index(2)];
            let end = [group + 1];
            let range = ScanRange { start: &[group], end: Some(&end[..]), direction };
            return store.find_dead_entries(SHARD, range, &FirstBytes).await;
        }
        20..26 => return write(store, &[Operation::Delete(key)], None).await,
        _ => return write(store, &[Operation::Put(key, vec![group].into())], None).await,
    };
    apply_changes(store, vec![change]).await;
}

#[test]
fn changed_answer_is_reported_above_every_view_with_another_answer() {
    for_seeds("changed_at", 8, |seed| {
        let world = World::new(seed);
        let (store, random) = (world.with_shard(), world.simulation.random());
        world.run(async move {
            store.enable_slices().await.unwrap();
            write(&store, &[put("a1", "a")], None).await;
            let reads = Vec::from_iter(READS.into_iter().flat_map(|read| b"abc".map(|it| (read, it))));
            // For each read: its last answer, and the lowest index since which that may be unchanged.
            let mut known: Vec<(Option<Answer>, Index)> = vec![(None, Index(0)); reads.len()];
            for _ in 0..150 {
                let before = store.applied(SHARD).unwrap();
                change_randomly(&store, &random).await;
                for (&(read, group), (last, since)) in reads.iter().zip(&mut known) {
                    let view = store.pinned(SHARD).unwrap();
                    let answer = answer(&view, read, group).await;
                    if last.replace(answer.clone()).is_some_and(|last| last != answer) {
                        *since = before.next();
                    }
                    assert!((*since..=view.applied()).contains(&view.changed_at()), "{read:?} {group}");
                    if matches!(read, Read::Get) {
                        assert_eq!(store.changed_at(SHARD, &[group, b'1']), view.changed_at());
                    }
                }
            }
        });
    });
}

#[test]
fn neighbouring_and_later_writes_do_not_count_but_the_floor_does() {
    let world = World::new(1);
    let store = world.with_shard();
    world.run(async move {
        store.enable_slices().await.unwrap();
        let insert =
            |key: &'static str| Change::Insert { space: QUEUE, key: key.into(), value: Bytes::new() };
        write(&store, &[put("b1", "b")], None).await;
        apply_changes(&store, vec![insert("b1")]).await;
        write(&store, &[put("a1", "a"), put("c1", "c")], None).await;
        apply_changes(&store, vec![insert("c1"), Change::Trim { space: QUEUE, below: "a".into() }]).await;
        let view = store.pinned(SHARD).unwrap();
        write(&store, &[put("b0", "b"), put("b1", "c")], None).await;
        for read in READS {
            assert_eq!(answer(&view, read, b'b').await.len(), 1, "{read:?}");
        }
        assert_eq!(view.changed_at(), Index(2));
        store.raise_floor(SHARD);
        assert_eq!(store.pinned(SHARD).unwrap().changed_at(), Index(5));
    });
}
