//! A shard that cannot commit, apply or checkpoint its entries does not retain the log of the others.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use krita_engine::{CheckpointMeta, CorruptionReport, EntryRecord, HardState, Index, ShardId, Store, Term};

use crate::common::node::Node;
use crate::common::*;
use crate::points::at_every_point;

/// The entries of the stranded shard. The third is written in chunks, and a move needs several steps.
const STRANDED: u64 = 8;

fn stranded_entry(index: u64, term: u64) -> EntryRecord {
    let bytes = if index == 3 { 20_000 } else { 5_000 };
    entry(index, term, &[put(&format!("c{index}"), vec![(100 * term + index) as u8; bytes])])
}

fn stranded_entries() -> Vec<EntryRecord> {
    (1..=STRANDED).map(|index| stranded_entry(index, 1)).collect()
}

fn with_stranded_entries(world: &World) -> Node {
    let node = Node::create(options(), world);
    let store = node.store.clone();
    world.run(async move {
        store.enable_compression().await.unwrap();
        for entry in stranded_entries() {
            write_entries(&store, SHARD, vec![entry]).await;
        }
    });
    node
}

/// Fills about this many segments with garbage of another shard. Returns the most segments that were in use.
fn write_others(world: &World, node: &Node, segments: u64) -> u64 {
    let node = node.clone();
    world.run(async move {
        let mut most = 0;
        for _ in 0..segments {
            node.write_all(vec![put("a", vec![1; 15_000]); 8]).await;
            node.checkpoint(Node::shard(b"a")).await;
            most = most.max(in_use(&node.store));
        }
        most
    })
}

fn enable_copies(world: &World, node: &Node) {
    let store = node.store.clone();
    world.run(async move { store.enable_entry_copies().await.unwrap() });
}

fn in_use(store: &Store) -> u64 {
    store.statistics().segments - store.statistics().segments_spare
}

fn log_of(world: &World, store: &Store) -> Vec<EntryRecord> {
    let store = store.clone();
    world.run(async move { store.read_entries(SHARD, Index(1), Index(u64::MAX), usize::MAX).await.unwrap() })
}

fn apply_all(world: &World, node: &Node) {
    for entry in log_of(world, &node.store) {
        let changes = changes(entry.index, &entry.payload, &mut node.state.borrow_mut(), false);
        node.store.apply(SHARD, entry.index, changes);
    }
}

#[test]
fn unapplied_entries_retain_few_segments_and_survive() {
    for restarts in [false, true] {
        let world = World::new(1);
        let mut node = with_stranded_entries(&world);
        enable_copies(&world, &node);
        let most = write_others(&world, &node, 40);
        assert!(most <= 8, "{most} segments");
        if restarts {
            world.simulation.crash(world.host);
            let (store, shards) = world.open();
            assert!(shards.iter().all(|shard| shard.suspect.is_none()));
            node.store = store;
        }
        assert_eq!(log_of(&world, &node.store), stranded_entries());
        apply_all(&world, &node);
        world.run(async move {
            node.checkpoint(SHARD).await;
            node.check().await;
            assert_eq!(node.store.scrub(u64::MAX).await, []);
        });
    }
}

#[test]
fn entries_without_a_checkpoint_retain_few_segments() {
    let world = World::new(2);
    let node = with_stranded_entries(&world);
    apply_all(&world, &node);
    enable_copies(&world, &node);
    let most = write_others(&world, &node, 40);
    assert!(most <= 16, "{most} segments");
    world.simulation.crash(world.host);
    assert_eq!(log_of(&world, &world.open().0), stranded_entries());
}

#[test]
fn moves_of_many_shards_do_not_cause_each_other() {
    let world = World::new(1);
    let node = Node::create(options(), &world);
    let store = node.store.clone();
    world.run(async move {
        store.enable_entry_copies().await.unwrap();
        for shard in (10..40).map(ShardId) {
            store.create_shard(shard, REPLICA, CheckpointMeta::default()).await.unwrap();
            write_entries(&store, shard, vec![entry(1, 1, &[put("k", vec![1; 20_000])])]).await;
        }
    });
    let most = write_others(&world, &node, 60);
    world.simulation.run_for(Duration::from_secs(1));
    let written = node.store.statistics().log_bytes;
    assert!(
        most < 45 && written < 80 * u64::from(options().segment_bytes),
        "{most} segments, {written} bytes"
    );
}

#[test]
fn log_has_no_copies_until_they_are_enabled() {
    let world = World::new(1);
    assert!(write_others(&world, &with_stranded_entries(&world), 12) >= 12);
}

/// A release that reads only format 7 opens its logs before it learns the cluster's feature version.
#[test]
fn log_with_copies_has_a_format_that_earlier_releases_refuse() {
    let world = World::new(1);
    let node = with_stranded_entries(&world);
    enable_copies(&world, &node);
    world.simulation.crash(world.host);
    assert_eq!(world.format_version(), 8);
    let node = Node { store: world.open().0, ..node };
    assert!(write_others(&world, &node, 20) <= 8, "the copies continue after a restart");
}

/// A corrupt entry cannot be copied. Only recovery drops it, because it marks the replica as suspect in the same step.
#[test]
fn corrupt_entry_retains_the_log_until_a_restart() {
    let world = World::new(1);
    let node = with_stranded_entries(&world);
    write_others(&world, &node, 1);
    let (first, start) = (world.files("segment-").remove(0), stranded_entry(5, 1).payload.slice(..32));
    let offset = world.read(&first).windows(32).position(|window| window == start).unwrap();
    world.simulation.disk(world.host).flip_byte(&first, offset as u64);
    enable_copies(&world, &node);
    assert!(write_others(&world, &node, 12) >= 12);
    let reports = node.store.take_corruption_reports();
    assert!(matches!(reports[..], [CorruptionReport::Log { shard: SHARD, .. }]), "{reports:?}");
    world.simulation.crash(world.host);
    let (store, shards) = world.open();
    world.simulation.run_for(Duration::from_secs(1));
    assert!(shards[0].suspect.is_some() && in_use(&store) <= 4, "{} segments", in_use(&store));
    assert_eq!(log_of(&world, &store), stranded_entries()[..4]);
}

/// Changes the shard's log during a move, and cuts the power at every point.
fn crash_during_move(seed: u64, delay_writes: u64, writes: Vec<EntryRecord>) {
    // The acknowledged log, and the log after the write in flight.
    let logs = Rc::new(RefCell::new([Vec::new(), Vec::new()]));
    let prepare = |world: &World| {
        logs.replace([stranded_entries(), stranded_entries()]);
        let node = with_stranded_entries(world);
        write_others(world, &node, 6);
        node.store
    };
    let written = logs.clone();
    let work = async move |store: Store| {
        store.enable_entry_copies().await.unwrap();
        let pass_time = async || write_hard_state(&store, SHARD, HardState::default()).await;
        for _ in 0..delay_writes {
            pass_time().await;
        }
        for entry in writes.clone() {
            let mut next = written.borrow()[0][..entry.index.0 as usize - 1].to_vec();
            next.push(entry.clone());
            written.borrow_mut()[1] = next.clone();
            write_entries(&store, SHARD, vec![entry]).await;
            written.borrow_mut()[0] = next;
        }
        // A canceled move is repeated only after seconds.
        let is_canceled = writes.iter().any(|entry| entry.term > Term(1));
        for round in 0..200 {
            if in_use(&store) <= 4 || (is_canceled && round == 12) {
                return;
            }
            pass_time().await;
        }
        panic!("the old segments are not freed");
    };
    at_every_point(seed, prepare, work, |world, store, shards, _| {
        assert_eq!(shards[0].suspect, None);
        let log = log_of(world, &store);
        assert!(
            logs.borrow().contains(&log),
            "{:?}",
            log.iter().map(|it| (it.index, it.term)).collect::<Vec<_>>()
        );
    });
}

#[test]
fn move_loses_no_entry_at_any_crash_point() {
    crash_during_move(1, 1, (STRANDED + 1..=STRANDED + 4).map(|index| stranded_entry(index, 1)).collect());
}

#[test]
fn move_revives_no_replaced_entry_at_any_crash_point() {
    crash_during_move(2, 3, vec![stranded_entry(2, 2)]);
}

#[test]
fn unfinished_move_does_not_hide_the_loss_of_entries() {
    let mut suspects = 0;
    for steps in 1..=30 {
        let world = World::new(1);
        let node = with_stranded_entries(&world);
        let store = node.store.clone();
        world.run(async move { write_hard_state(&store, SHARD, HardState::default()).await });
        write_others(&world, &node, 6);
        let first = world.files("segment-").remove(0);
        enable_copies(&world, &node);
        world.simulation.run_for(Duration::from_micros(700) * steps);
        world.simulation.crash(world.host);
        // All entries from the second on are lost, unless the move has completed.
        let lost = stranded_entries().split_off(1);
        let bytes = world.simulation.disk(world.host).read(&first).unwrap_or_default();
        for entry in lost {
            let found = bytes.windows(32).position(|window| window == &entry.payload[..32]);
            found.into_iter().for_each(|at| world.simulation.disk(world.host).flip_byte(&first, at as u64));
        }
        let (store, shards) = world.open();
        suspects += u32::from(shards[0].suspect.is_some());
        assert!(shards[0].suspect.is_some() || log_of(&world, &store) == stranded_entries(), "{steps} steps");
    }
    assert!((3..30).contains(&suspects), "{suspects} crashes precede the end of the move");
}

#[test]
fn move_completes_while_the_shard_always_has_a_write_in_flight() {
    let world = World::new(1);
    let node = with_stranded_entries(&world);
    write_others(&world, &node, 8);
    let store = node.store.clone();
    let last = world.run(async move {
        store.enable_entry_copies().await.unwrap();
        let mut index = STRANDED;
        while in_use(&store) > 5 {
            index += 1;
            assert!(index < STRANDED + 60, "the old segments are not freed");
            write_entries(&store, SHARD, vec![entry(index, 1, &[])]).await;
        }
        index
    });
    world.simulation.crash(world.host);
    let appended = (STRANDED + 1..=last).map(|index| entry(index, 1, &[]));
    assert_eq!(
        log_of(&world, &world.open().0),
        stranded_entries().into_iter().chain(appended).collect::<Vec<_>>()
    );
}
