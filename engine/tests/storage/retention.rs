//! Retaining the log for a lagging replica.

use std::ops::Range;
use std::time::Duration;

use krita_engine::{Index, Options};

use crate::common::node::{Node, key};
use crate::common::*;

/// A shard with 3 MB of data, which retains its entries from `missed` on.
struct Outage {
    world: World,
    node: Node,
    missed: Index,
}

impl Outage {
    fn begin() -> Self {
        let world = World::new(1);
        let node = Node::create(Options { memtable_bytes: 256 << 10, ..options() }, &world);
        let store = node.store.clone();
        world.run(async move { store.enable_compression().await.unwrap() });
        let outage = Self { world, node, missed: Index(201) };
        outage.write('c', 0..200);
        // One replica can no longer catch up, which must not cost the other its entries.
        outage.node.store.retain_entries(SHARD, [Index(1), outage.missed]);
        outage
    }

    /// Writes 15 kB for each number, to the shard of `letter`. That of `c` is the lagging one.
    fn write(&self, letter: char, numbers: Range<u64>) {
        let node = self.node.clone();
        self.world.run(async move {
            for number in numbers {
                node.write(put(&format!("{letter}{}", key(number % 200)), vec![1; 15_000])).await;
                node.checkpoint_due().await;
            }
            node.checkpoint_all().await;
        });
    }

    fn can_catch_up(&self) -> bool {
        self.world.simulation.run_for(Duration::from_secs(1));
        let (store, from) = (self.node.store.clone(), self.missed);
        let read =
            self.world.run(async move { store.read_entries(SHARD, from, Index(u64::MAX), usize::MAX).await });
        let statistics = self.node.store.statistics();
        assert_eq!(read.is_ok(), statistics.retained_bytes > 0);
        assert!(read.is_ok() || statistics.segments <= 5, "{statistics:?}");
        read.is_ok()
    }
}

#[test]
fn missed_entries_outlast_checkpoints_without_throttling_until_released() {
    let outage = Outage::begin();
    let began = outage.world.simulation.now();
    outage.write('c', 0..100);
    assert!(outage.world.simulation.now() - began < Duration::from_secs(1));
    assert!(outage.can_catch_up());
    outage.node.store.retain_entries(SHARD, []);
    assert!(!outage.can_catch_up());
}

#[test]
fn retention_ends_once_the_log_is_larger_than_a_snapshot() {
    for letter in ['a', 'c'] {
        let outage = Outage::begin();
        outage.write('c', 0..20);
        outage.write(letter, 0..250);
        assert!(!outage.can_catch_up(), "{letter}");
    }
}

#[test]
fn retention_ends_when_the_disk_is_low() {
    let outage = Outage::begin();
    outage.write('c', 0..50);
    assert!(outage.can_catch_up());
    outage.node.store.set_disk_low(true);
    assert!(!outage.can_catch_up());
}
