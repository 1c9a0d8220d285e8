//! Tests the index against a plain map, with views held across freezes, flushes and merges; also its memory and the
//! merge policy.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use krita_runtime::sim::{Simulation, SimulationOptions};
use krita_runtime::{Runtime, TaskClass};
use proptest::prelude::*;

use super::memtable::{MemtableView, Walk, contributions};
use super::merge::{FlushSizes, merge_plan, newest_to_merge};
use super::*;
use crate::range::KeyRange;
use crate::run::{RunCaches, RunIdentity, Slice, splice};
use crate::types::{Extent, Extents, LogId, ShardId, Space};

type Model = BTreeMap<Bytes, Slot>;

const SHARD: ShardId = ShardId(3);

/// Returns a unique slot. Some slots have several extents.
fn slot(number: u64, version: u64) -> Slot {
    let extent = |part: u64| Extent {
        segment: SegmentId(1 + (number + part) % 5),
        offset: u32::try_from(4096 + number * 64 + part * 16).expect("tests are short"),
        length: 8 + u32::try_from(number % 7).expect("a remainder is small"),
    };
    let content = match number % 11 {
        0 => SlotContent::InLog(Extents::from_vec((0..3).map(extent).collect())),
        1..6 => SlotContent::Inline(number.to_le_bytes()[..].into()),
        _ => SlotContent::InLog(Extents::One(extent(0))),
    };
    Slot { version: Index(version), checksum: number as u32, content, deadline: Deadline::NONE }
}

fn key(number: u8) -> Bytes {
    let mut key = vec![number];
    key.resize(1 + usize::from(number % 9), b'k');
    key.into()
}

#[derive(Clone, Debug)]
enum Step {
    Put(u8),
    Delete(u8),
    /// Touches the key that was looked up last.
    Touch,
    /// Looks a key up; a later step relocates it.
    LookUp(u8),
    /// Relocates the value that an earlier step looked up.
    Relocate,
    Freeze,
    Flush,
    /// Merges adjacent runs. The fields are the first run's position and the number of runs.
    Merge(usize, usize),
    /// Like `Merge`, for the keys from the third field up to the fourth.
    MergeRange(usize, usize, u8, u8),
    MergeByPlan,
    View,
    /// Scans a view in a separate task, concurrently with the following steps.
    WalkInBackground(usize),
    DropView,
    Get(u8),
    GetMany(Vec<u8>),
    Scan(u8, Option<u8>, usize),
    Prefetch(Vec<u8>),
}

fn step() -> impl Strategy<Value = Step> {
    let number = || 0u8..24;
    prop_oneof![
        12 => number().prop_map(Step::Put),
        6 => number().prop_map(Step::Delete),
        4 => number().prop_map(Step::LookUp),
        4 => Just(Step::Relocate),
        3 => Just(Step::Touch),
        3 => Just(Step::Freeze),
        3 => Just(Step::Flush),
        2 => (0usize..6, 1usize..5).prop_map(|(start, count)| Step::Merge(start, count)),
        4 => (0usize..3, 1usize..5, number(), 1u8..9)
            .prop_map(|(start, count, key, keys)| Step::MergeRange(start, count, key, key + keys)),
        1 => Just(Step::MergeByPlan),
        3 => Just(Step::View),
        2 => (1usize..9).prop_map(Step::WalkInBackground),
        2 => Just(Step::DropView),
        4 => number().prop_map(Step::Get),
        2 => proptest::collection::vec(number(), 0..9).prop_map(Step::GetMany),
        2 => (number(), proptest::option::of(number()), 0usize..30)
            .prop_map(|(start, end, items)| Step::Scan(start, end, items)),
        1 => proptest::collection::vec(number(), 0..9).prop_map(Step::Prefetch),
    ]
}

/// An index under test, with a model of its expected contents.
struct Bench {
    runtime: Runtime,
    directory: PathBuf,
    caches: Rc<RunCaches>,
    epochs: Rc<Epochs>,
    index: ShardIndex,
    model: Model,
    number: u64,
    looked_up: Vec<(Bytes, Slot, Generation)>,
    views: Vec<(IndexView, Model)>,
    walks: Rc<Cell<usize>>,
}

impl Bench {
    async fn new(runtime: Runtime) -> Self {
        let directory = Path::new("/data/log0").to_owned();
        runtime.create_directory(&directory).await.expect("a directory is made");
        let epochs = Rc::new(Epochs::default());
        Self {
            index: ShardIndex::new(&runtime, &epochs, Vec::new()),
            caches: RunCaches::new(1 << 20, 1 << 20),
            runtime,
            directory,
            epochs,
            model: Model::new(),
            number: 0,
            looked_up: Vec::new(),
            views: Vec::new(),
            walks: Rc::default(),
        }
    }

    fn take_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    fn put(&mut self, key: &[u8]) {
        let number = self.take_number();
        let slot = slot(number, number);
        self.index.put(key, slot.clone(), slot.version);
        self.model.insert(Bytes::copy_from_slice(key), slot);
    }

    fn delete(&mut self, key: &[u8]) {
        let version = Index(self.take_number());
        self.index.delete(key, version, version);
        self.model.remove(key);
    }

    /// Writes and opens a run; `None` if there was nothing to write.
    async fn write(&mut self, input: RunInput<'_>, below: &[Rc<Run>], keys: &KeyRange) -> Option<Slice> {
        let number = self.take_number();
        let identity = RunIdentity {
            log: LogId(0),
            shard: SHARD,
            space: Space::DATA,
            number,
            nonce: 77,
            prefix_of: None,
        };
        let (runtime, directory) = (&self.runtime, &self.directory);
        let target = RunTarget {
            runtime,
            directory,
            identity,
            format: crate::run::RunFormat::Plain,
            file_size: FileSize::UNCUT,
            below,
            floor: &[],
        };
        let (record, _) =
            write_file(target, input, keys).await.expect("the simulated disk does not fail").file?;
        let run = RunFile::open(runtime, directory, identity, record, &self.caches, |_| None).await;
        Some(Slice::whole(run.expect("the file was just written")))
    }

    async fn flush(&mut self) {
        let Some(memtable) = self.index.memtables().skip(1).last().cloned() else { return };
        let below = self.index.runs().to_vec();
        let run = self
            .write(RunInput::Memtables(std::slice::from_ref(&memtable)), &below, &KeyRange::default())
            .await;
        self.index.flushed(&memtable, Run::new(run.into_iter().collect()));
    }

    async fn merge(&mut self, range: std::ops::Range<usize>, keys: KeyRange) {
        let runs = self.index.runs();
        let old: Vec<_> = runs.iter().take(range.end).skip(range.start).cloned().collect();
        if old.is_empty() {
            return;
        }
        let below = runs[range.start + old.len()..].to_vec();
        let new = self.write(RunInput::Runs(&old), &below, &keys).await;
        if below.is_empty() {
            assert_eq!(new.as_ref().map_or(0, |new| new.file().tombstones()), 0, "a base has no tombstones");
        }
        self.index.merged(&old, &splice(&old, &keys, new.as_slice()));
    }

    async fn touch(&mut self) {
        let Some((key, _, _)) = self.looked_up.last().cloned() else { return };
        let prefetched = self.index.view().prefetch(vec![key.clone()], |slot| slot).await.unwrap();
        assert!(self.index.remember_slots(prefetched));
        assert_eq!(self.index.slot_now(&key).as_ref(), self.model.get(&key));
        let number = self.take_number();
        if let Some(slot) = self.model.get_mut(&key) {
            (slot.version, slot.deadline) = (Index(number), Deadline { at_ms: number, lease_ms: 0 });
            self.index.set_deadline(&key, slot.deadline, Some(slot.version), slot.version);
        }
    }

    /// Finishes the first pending relocation as compaction would.
    async fn relocate(&mut self) {
        let Some((key, mut from, mut generation)) = self.looked_up.pop() else { return };
        let to = slot(self.take_number(), 0).content;
        let alive = self.model.get(&key).filter(|slot| slot.has_same_copy(&from)).cloned();
        let outcome = loop {
            match self.index.relocate(&key, &from, to.clone(), generation) {
                Relocated::LookUpAgain => {
                    let view = self.index.view();
                    let again = view.get(&key).await.expect("the simulated disk does not fail");
                    let Some(again) = again.filter(|again| again.has_same_copy(&from)) else {
                        break Relocated::Superseded;
                    };
                    (from, generation) = (again, view.generation());
                }
                outcome => break outcome,
            }
        };
        assert_eq!(outcome == Relocated::Done, alive.is_some(), "a relocation is a compare-and-set");
        if let Some(alive) = alive {
            self.model.insert(key, Slot { content: to, ..alive });
        }
    }

    /// Checks that lookups without I/O are correct whenever they have a result.
    fn check_now(&self, key: &[u8]) {
        match self.index.get_now(key) {
            Now::Found(Entry::Put(slot)) => assert_eq!(self.model.get(key), Some(&slot)),
            Now::Found(Entry::Tombstone(_)) | Now::Absent => assert_eq!(self.model.get(key), None),
            Now::Unknown => {}
        }
        if let Some(state) = self.index.state_now(key) {
            assert_eq!(state, self.model.get(key).map(Slot::state));
        }
    }

    async fn step(&mut self, step: Step) {
        match step {
            Step::Put(number) => self.put(&key(number)),
            Step::Delete(number) => self.delete(&key(number)),
            Step::LookUp(number) => {
                let (key, view) = (key(number), self.index.view());
                if let Some(slot) = view.get(&key).await.expect("the simulated disk does not fail") {
                    self.looked_up.push((key, slot, view.generation()));
                }
            }
            Step::Touch => self.touch().await,
            Step::Relocate => self.relocate().await,
            Step::Freeze => {
                self.index.freeze();
            }
            Step::Flush => self.flush().await,
            Step::Merge(start, count) => self.merge(start..start + count, KeyRange::default()).await,
            Step::MergeRange(start, count, from, to) => {
                self.merge(start..start + count, KeyRange { start: key(from), end: Some(key(to)) }).await;
            }
            Step::MergeByPlan => {
                let limits = MergeLimits { free_bytes: u64::MAX, file_size: FileSize::UNCUT };
                if let Some(range) = self.index.merge_due(limits, false) {
                    self.merge(range, KeyRange::default()).await;
                }
            }
            Step::View => self.views.push((self.index.view(), self.model.clone())),
            Step::WalkInBackground(page) => self.walk_in_background(page),
            Step::DropView => drop(self.views.pop()),
            Step::Get(number) => {
                let got =
                    self.index.view().get(&key(number)).await.expect("the simulated disk does not fail");
                assert_eq!(got.as_ref(), self.model.get(&key(number)));
                let mut cursor = self.index.view().cursor(Bound::Unbounded, crate::run::Use::Merge);
                for key in (number..24).step_by(3).map(key) {
                    assert_eq!(
                        cursor.find(&key).await.unwrap().and_then(Entry::into_slot).as_ref(),
                        self.model.get(&key)
                    );
                }
            }
            Step::GetMany(numbers) => {
                let keys: Vec<Bytes> = numbers.into_iter().map(key).collect();
                let states = self.views.iter().map(|(view, model)| (view.clone(), model));
                for (view, model) in states.chain([(self.index.view(), &self.model)]) {
                    let got = view.get_many(&keys).await.expect("the simulated disk does not fail");
                    let expected: Vec<_> = keys.iter().map(|key| model.get(key).cloned()).collect();
                    assert_eq!(got, expected);
                }
            }
            Step::Scan(start, end, items) => {
                let (start, end) = (key(start), end.map(key));
                let states = self.views.iter().map(|(view, model)| (view.clone(), model));
                for (view, model) in states.chain([(self.index.view(), &self.model)]) {
                    let got = view
                        .scan(&start, end.as_deref(), items)
                        .await
                        .expect("the simulated disk does not fail");
                    let inside = |key: &Bytes| *key >= start && end.as_ref().is_none_or(|end| key < end);
                    let expected = model.iter().filter(|(key, _)| inside(key)).take(items);
                    let expected: Vec<_> = expected.map(|(key, slot)| (key.clone(), slot.clone())).collect();
                    assert_eq!(got, expected);
                    for direction in [Direction::Forward, Direction::Backward] {
                        let range = ScanRange { start: &start, end: end.as_deref(), direction };
                        let mut got = all_pages(&view, range, 1 + items % 7).await;
                        if direction == Direction::Backward {
                            got.reverse();
                        }
                        let expected = model.iter().filter(|(key, _)| inside(key));
                        assert!(got.iter().map(|(key, slot)| (key, slot)).eq(expected), "{range:?}: {got:?}");
                    }
                }
            }
            Step::Prefetch(numbers) => {
                let keys: Vec<Bytes> = numbers.into_iter().map(key).collect();
                let prefetched = self.index.view().prefetch(keys.clone(), |slot| slot.state()).await.unwrap();
                assert!(self.index.remember_states(prefetched), "the runs did not change meanwhile");
                for key in keys {
                    let state = self.model.get(&key).map(Slot::state);
                    assert_eq!(self.index.state_now(&key), Some(state), "what was fetched is known");
                }
            }
        }
    }

    fn walk_in_background(&self, page: usize) {
        let (view, model, walks) = (self.index.view(), self.model.clone(), self.walks.clone());
        let runtime = self.runtime.clone();
        walks.set(walks.get() + 1);
        self.runtime.spawn(TaskClass::Background, "walk", async move {
            let (mut from, mut seen) = (Vec::new(), Vec::new());
            loop {
                let items = view.scan(&from, None, page).await.expect("the simulated disk does not fail");
                let Some((last, _)) = items.last() else { break };
                from = last.to_vec();
                from.push(0);
                seen.extend(items);
                runtime.pause().await;
            }
            assert_eq!(seen, model.into_iter().collect::<Vec<_>>());
            walks.set(walks.get() - 1);
        });
    }

    /// Checks each layer's bytes per segment against its entries, and their sum against the index.
    fn check_segments(&self) {
        let mut total: BTreeMap<SegmentId, u64> = BTreeMap::new();
        for memtable in self.index.memtables() {
            memtable.check();
            for (segment, bytes) in memtable.segments().iter() {
                *total.entry(*segment).or_default() += bytes;
            }
        }
        for (segment, bytes) in self.index.runs().iter().flat_map(|run| run.segments()) {
            *total.entry(*segment).or_default() += bytes;
        }
        let mut segments = BTreeMap::new();
        self.index.add_segments(&mut segments);
        assert_eq!(segments, total);
        assert!((0..9).all(|number| {
            let segment = SegmentId(number);
            self.index.holds(segment) == segments.contains_key(&segment)
        }));
        let mut alive: BTreeMap<SegmentId, u64> = BTreeMap::new();
        for (key, slot) in &self.model {
            for (segment, bytes) in contributions(key, slot.extents()) {
                *alive.entry(segment).or_default() += bytes;
            }
        }
        assert!(alive.iter().all(|(segment, bytes)| segments.get(segment) >= Some(bytes)), "an upper bound");
    }
}

/// Reads a range page by page, continuing as [`crate::ScanPage::examined_to`] describes.
async fn all_pages(view: &IndexView, range: ScanRange<'_>, items_max: usize) -> Vec<(Bytes, Slot)> {
    let (mut start, mut end, mut items) = (range.start.to_vec(), range.end.map(<[u8]>::to_vec), Vec::new());
    loop {
        let rest = ScanRange { start: &start, end: end.as_deref(), ..range };
        let (page, _) =
            view.page(rest, PageLimits::bounded(items_max)).await.expect("the simulated disk does not fail");
        assert!(page.items.len() <= items_max);
        items.extend(page.items);
        match (page.examined_to, range.direction) {
            (None, _) => return items,
            (Some(last), Direction::Forward) => start = [&last[..], &[0]].concat(),
            (Some(last), Direction::Backward) => end = Some(last.to_vec()),
        }
    }
}

fn simulate<F: Future<Output = ()> + 'static>(test: impl FnOnce(krita_runtime::Runtime) -> F + 'static) {
    let simulation = Simulation::new(1, SimulationOptions::default());
    let host = simulation.add_host("node1");
    simulation.block_on(host, test);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    /// After any sequence of steps, the index equals the model, and each view equals the model at its creation.
    #[test]
    fn index_behaves_like_a_reference_map(steps in proptest::collection::vec(step(), 1..160)) {
        simulate(|runtime| async move {
            let mut bench = Bench::new(runtime.clone()).await;
            for step in steps {
                bench.step(step).await;
                for number in 0..24 {
                    bench.check_now(&key(number));
                }
                bench.check_segments();
            }
            while bench.walks.get() > 0 {
                runtime.pause().await;
            }
            while let Some((view, model)) = bench.views.pop() {
                let got = view.scan(&[], None, usize::MAX).await.expect("the simulated disk does not fail");
                assert_eq!(got, model.into_iter().collect::<Vec<_>>());
                drop(view);
                bench.check_segments();
            }
            assert!(bench.index.memtables().all(|memtable| memtable.old_version_count() == 0));
            assert!(!bench.epochs.retains(SegmentId(0), bench.epochs.close()), "all views are dropped");
        });
    }
}

proptest! {
    /// Views of a memtable are created and dropped in any order, and its counters are exact after every step.
    #[test]
    fn memtable_retains_only_versions_that_views_need(
        steps in proptest::collection::vec((0u8..10, 0u8..8), 1..300),
    ) {
        let memtable = Rc::new(Memtable::new());
        let mut model: BTreeMap<Bytes, Entry> = BTreeMap::new();
        let mut views: Vec<(MemtableView, BTreeMap<Bytes, Entry>)> = Vec::new();
        for (number, (what, which)) in (1..).zip(steps) {
            match what {
                0 | 1 => views.push((MemtableView::new(&memtable), model.clone())),
                2 | 3 if !views.is_empty() => {
                    let position = usize::from(which) % views.len();
                    views.remove(position);
                }
                4 => {
                    memtable.set(&key(which), Entry::Tombstone(Index(number)));
                    model.insert(key(which), Entry::Tombstone(Index(number)));
                }
                _ => {
                    memtable.set(&key(which), Entry::Put(slot(number, number)));
                    model.insert(key(which), Entry::Put(slot(number, number)));
                }
            }
            memtable.check();
            for (view, model) in &views {
                for number in 0..8 {
                    assert_eq!(view.get(&key(number)).map(|(entry, _)| entry).as_ref(), model.get(&key(number)));
                }
                let seen = |direction| {
                    let slice = view.slice(Walk { from: Bound::Unbounded, direction, steps_max: 99 });
                    slice.items.into_iter().map(|(key, entry, _)| (key, entry))
                };
                assert!(seen(Direction::Forward).eq(model.clone()));
                assert!(seen(Direction::Backward).eq(model.clone().into_iter().rev()));
            }
        }
        views.clear();
        memtable.check();
        assert_eq!(memtable.old_version_count(), 0);
        assert_eq!(memtable.len(), model.len());
    }
}

#[test]
fn memtable_keeps_only_one_version_of_a_frequently_overwritten_key() {
    let memtable = Rc::new(Memtable::new());
    let view = MemtableView::new(&memtable);
    memtable.set(b"hot", Entry::Put(slot(1, 1)));
    let bytes = memtable.bytes();
    for number in 0..1_000_000u64 {
        let number = 1 + number % 5;
        memtable.set(b"hot", Entry::Put(slot(number, number)));
    }
    assert_eq!((memtable.len(), memtable.old_version_count(), memtable.bytes()), (1, 0, bytes));
    assert_eq!(view.get(b"hot"), None);
    drop(view);
    // With a short-lived view around every write, the key never has more than two versions.
    for number in 1..100_000u64 {
        let view = MemtableView::new(&memtable);
        let number = 1 + number % 5;
        memtable.set(b"hot", Entry::Put(slot(number, number)));
        assert!(memtable.old_version_count() <= 1);
        drop(view);
    }
    assert_eq!((memtable.old_version_count(), memtable.bytes()), (0, bytes));
    memtable.check();
}

#[test]
fn old_versions_are_freed_incrementally() {
    let memtable = Rc::new(Memtable::new());
    let name = |number: u32| number.to_be_bytes();
    (0..5000).for_each(|number| memtable.set(&name(number), Entry::Put(slot(1, 1))));
    let view = MemtableView::new(&memtable);
    (0..5000).for_each(|number| memtable.set(&name(number), Entry::Put(slot(2, 2))));
    assert_eq!(memtable.old_version_count(), 5000);
    drop(view);
    let left = memtable.old_version_count();
    assert!(0 < left && left < 5000, "some at once, not all: {left}");
    (0..1000).for_each(|_| memtable.set(b"other", Entry::Put(slot(3, 3))));
    assert_eq!(memtable.old_version_count(), 0);
    memtable.check();
}

#[test]
fn scan_over_tombstones_yields_to_other_tasks() {
    simulate(|runtime| async move {
        let mut bench = Bench::new(runtime.clone()).await;
        for number in 0..20_000u32 {
            bench.delete(&number.to_be_bytes());
        }
        bench.put(b"\xff");
        let turns = Rc::new(Cell::new(0));
        let (counter, other) = (turns.clone(), runtime.clone());
        runtime.spawn(TaskClass::Foreground, "other", async move {
            loop {
                counter.set(counter.get() + 1);
                other.pause().await;
            }
        });
        let found = bench.index.view().scan(&[], None, 1).await.expect("the scan needs no I/O");
        assert_eq!(found.len(), 1);
        assert!(turns.get() > 50, "others had {} turns", turns.get());
    });
}

#[test]
fn relocation_after_a_flush_may_need_another_lookup() {
    simulate(|runtime| async move {
        let mut bench = Bench::new(runtime).await;
        bench.put(b"k");
        let from = bench.model[&b"k"[..]].clone();
        let generation = bench.index.view().generation();
        bench.index.freeze();
        bench.flush().await;
        let to = slot(99, 0).content;
        let outcome = bench.index.relocate(b"k", &from, to.clone(), generation);
        // Unless the block is cached, the relocation needs another lookup.
        assert_ne!(outcome, Relocated::Superseded);
        if outcome == Relocated::LookUpAgain {
            let generation = bench.index.view().generation();
            assert_eq!(bench.index.relocate(b"k", &from, to.clone(), generation), Relocated::Done);
        }
        let moved = bench.index.view().get(b"k").await.expect("the simulated disk does not fail");
        assert_eq!(moved, Some(Slot { content: to.clone(), ..from.clone() }));
        let generation = bench.index.view().generation();
        assert_eq!(bench.index.relocate(b"k", &from, to, generation), Relocated::Superseded);
    });
}

/// Simulates the merge policy, and returns the write amplification, flushes included, and the peak number of runs.
/// `distinct` limits the size of a merge's output. The young runs may take `1 / share` of the base's size.
fn write_amplification(flushes: u64, flush_bytes: u64, distinct: u64, share: u64) -> (f64, usize) {
    let mut runs: Vec<u64> = Vec::new();
    let (mut written, mut runs_max, mut recorded) = (0, 0, FlushSizes::default());
    for _ in 0..flushes {
        runs.insert(0, flush_bytes);
        recorded.record(flush_bytes);
        written += flush_bytes;
        while let Some(range) = merge_plan(&runs, runs.last().map_or(0, |base| base / share), recorded) {
            let merged = runs.drain(range).sum::<u64>().min(distinct);
            written += merged;
            runs.insert(0, merged);
        }
        runs_max = runs_max.max(runs.len());
    }
    (written as f64 / (flushes * flush_bytes) as f64, runs_max)
}

#[test]
fn merge_policy_bounds_write_amplification() {
    // Each case has an index size in flushes, and a limit on the write amplification. The index grows to that size, and
    // then receives 20 times as much data.
    let pointers = [(1, 3.0), (16, 5.0), (64, 6.0), (256, 7.0), (1024, 8.0)].map(|case| (4, case));
    let values = [(1, 3.0), (16, 4.0), (64, 4.0), (256, 5.0), (1024, 7.0)].map(|case| (1, case));
    for (share, (size, at_most)) in pointers.into_iter().chain(values) {
        let (amplification, runs) = write_amplification(size * 20 + 400, 4 << 20, size * (4 << 20), share);
        println!("{size} flushes, young runs up to 1/{share}: written {amplification:.2} times, {runs} runs");
        assert!(amplification <= at_most, "{size} flushes: {amplification}");
        assert!(runs <= 8);
    }
}

/// The sizes of the runs of an index whose base is never merged.
struct Sizes {
    runs: Vec<u64>,
    flushes: FlushSizes,
}

impl Sizes {
    fn new() -> Self {
        Self { runs: vec![u64::MAX], flushes: FlushSizes::default() }
    }

    /// Flushes runs of these sizes, and returns the bytes that merges write per flushed byte.
    fn rewrites(&mut self, sizes: impl Iterator<Item = u64>) -> f64 {
        let (mut flushed, mut written) = (0, 0);
        for bytes in sizes {
            self.runs.insert(0, bytes);
            self.flushes.record(bytes);
            flushed += bytes;
            while let Some(range) = merge_plan(&self.runs, u64::MAX, self.flushes) {
                let merged = self.runs.drain(range).sum();
                written += merged;
                self.runs.insert(0, merged);
            }
        }
        written as f64 / flushed as f64
    }
}

fn small_flushes(count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(|number| (20 + number * number % 163) << 10)
}

fn large_flushes(count: usize) -> impl Iterator<Item = u64> {
    std::iter::repeat_n(16 << 20, count)
}

#[test]
fn small_flushes_of_varying_sizes_above_a_large_base_are_rewritten_few_times() {
    // The binomial scheme rewrites an item 6, 9 and 14 times.
    for (flushes, at_most) in [(1_000, 7.0), (10_000, 12.0), (100_000, 18.0)] {
        let rewrites = Sizes::new().rewrites(small_flushes(flushes));
        println!("{flushes} flushes: rewritten {rewrites:.1} times");
        assert!(rewrites <= at_most, "{flushes} flushes: {rewrites}");
    }
}

#[test]
fn tiny_flushes_between_large_ones_cause_no_large_merges() {
    for (flushes, at_most) in [(256, 3.0), (1_000, 5.0)] {
        let rewrites = Sizes::new().rewrites([16 << 10, 16 << 20].into_iter().cycle().take(flushes));
        println!("{flushes} flushes: rewritten {rewrites:.1} times");
        assert!(rewrites <= at_most, "{flushes} flushes: {rewrites}");
    }
}

#[test]
fn small_flushes_after_a_bulk_load_are_rewritten_few_times() {
    let mut sizes = Sizes::new();
    sizes.rewrites(large_flushes(1_000));
    // This includes merges of the load's runs, which are 16 times as large as all small flushes together.
    let rewrites = sizes.rewrites(small_flushes(10_000));
    assert!(rewrites <= 35.0, "{rewrites}");
}

#[test]
fn bulk_load_after_many_small_flushes_is_rewritten_few_times() {
    let mut sizes = Sizes::new();
    sizes.rewrites(small_flushes(100_000));
    let rewrites = sizes.rewrites(large_flushes(100));
    assert!(rewrites <= 4.0, "{rewrites}");
}

#[test]
fn index_measures_runs_by_its_flushes_once_it_has_several() {
    simulate(|runtime| async move {
        let mut bench = Bench::new(runtime).await;
        // Each run is three times the previous one, which is too little once flushes are known to be tiny.
        let young: Vec<u64> = (0..8).map(|position| 3u64.pow(position) << 30).collect();
        for _ in 0..8 {
            assert_eq!(newest_to_merge(&young, bench.index.flush_sizes()), 0..2);
            bench.put(b"k");
            bench.index.freeze();
            bench.flush().await;
        }
        assert_eq!(newest_to_merge(&young, bench.index.flush_sizes()), 0..8);
    });
}

proptest! {
    /// Repeated merging terminates. It leaves few runs, and the young runs are small.
    #[test]
    fn repeated_merging_terminates_with_few_runs(
        sizes in proptest::collection::vec(1u64..1 << 40, 0..40),
        flushed in proptest::collection::vec(1u64..1 << 30, 0..100),
    ) {
        let mut flushes = FlushSizes::default();
        for bytes in flushed {
            flushes.record(bytes);
        }
        let mut runs = sizes;
        let mut merges = 0;
        let before = runs.len();
        while let Some(range) = merge_plan(&runs, runs.last().map_or(0, |base| base / 4), flushes) {
            prop_assert!(range.len() >= 2 && range.end <= runs.len(), "a merge makes fewer runs");
            let start = range.start;
            let merged = runs.drain(range).sum();
            runs.insert(start, merged);
            merges += 1;
        }
        prop_assert!(merges <= before);
        prop_assert!(runs.len() <= 8);
        if let Some((base, young)) = runs.split_last() {
            prop_assert!(young.iter().sum::<u64>() <= base / 4);
        }
    }
}
