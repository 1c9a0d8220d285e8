//! Runs a random workload with random crashes, and compares the store with a model of the acknowledged state.
//!
//! Each shard has its own task. The model records the operation that is in flight. After a crash, the store must have
//! the acknowledged state plus some prefix of that operation.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use crate::common::contents::*;
use crate::common::*;
use bytes::Bytes;
use krita_engine::{
    CheckpointMeta, Direction, EntryRecord, HardState, Index, LogError, RecoveredShard, ReplicaId, ScanRange,
    ShardId, StateNow, Store, Term,
};
use krita_runtime::sim::Random;

const SHARDS: u32 = 4;
/// Enough keys to give an index several runs, so that small runs are merged without the largest one.
const KEYS: u64 = 500;
/// Keys that change often.
const KEYS_HOT: u64 = 24;

/// The acknowledged state of one shard.
#[derive(Clone, Default)]
struct Known {
    replica: u64,
    /// The kinds of the shard's entries are below this number. If they include [`EXTENDED`], the log is soon converted
    /// to format 5.
    kinds: u8,
    hard: HardState,
    /// The index that precedes the first of `entries`.
    base: u64,
    entries: Vec<EntryRecord>,
    applied: u64,
    /// The keys as of `applied`.
    state: Contents,
    checkpoint: CheckpointMeta,
    /// The keys as of the checkpoint.
    checkpoint_state: Contents,
}

#[derive(Clone)]
enum Step {
    Hard(HardState),
    Truncate(u64),
    Entry(EntryRecord),
}

/// The operation in flight.
#[derive(Clone)]
enum InFlight {
    Nothing,
    Steps(Vec<Step>),
    /// A checkpoint, and the writes during it.
    Checkpoint(CheckpointMeta, Box<Contents>, Vec<Step>),
    /// Replaces the shard's entire state, or removes the shard if `None`.
    Replace(Option<Box<Known>>),
}

struct ShardModel {
    id: ShardId,
    known: Option<Known>,
    in_flight: InFlight,
}

#[derive(Default, Debug)]
struct Counts {
    crashes: u64,
    entries: u64,
    truncations: u64,
    checkpoints: u64,
    installs: u64,
    removals: u64,
    replayed: u64,
    lost_tails: u64,
    recycled: u64,
    compacted: u64,
    moved: u64,
    large: u64,
    torn: u64,
    merges: u64,
    runs_max: u64,
    cut_files: u64,
    trimmed: u64,
    unknown_versions: u64,
}

impl Known {
    fn last(&self) -> u64 {
        self.base + self.entries.len() as u64
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Hard(hard) => self.hard = *hard,
            Step::Truncate(index) => self.entries.truncate((index - self.base) as usize),
            Step::Entry(entry) => {
                self.entries.truncate((entry.index.0 - 1 - self.base) as usize);
                self.entries.push(entry.clone());
            }
        }
    }

    fn term_at(&self, index: u64) -> Term {
        match index.checked_sub(self.base + 1) {
            Some(position) => self.entries[position as usize].term,
            None => self.checkpoint.term,
        }
    }
}

fn value(random: &Random) -> Bytes {
    let length = match random.below(20) {
        0 => 0,
        1 => random.between(10_000, 50_000),
        2..=8 => random.between(1, 100),
        _ => random.between(100, 3_000),
    };
    vec![random.next() as u8; length as usize].into()
}

fn key(random: &Random) -> Bytes {
    let keys = if random.chance(0.5) { KEYS_HOT } else { KEYS };
    Bytes::from(format!("key{:03}", random.below(keys)))
}

fn new_entry(random: &Random, kinds: u8, index: u64, term: u64) -> EntryRecord {
    // Sometimes write many keys at once, with small values.
    let many = random.chance(0.1);
    let operations: Vec<Operation> = (0..if many { 80 } else { random.below(4) })
        .map(|_| match random.below(5) {
            0 => Operation::Delete(key(random)),
            _ if many => Operation::Put(key(random), vec![random.next() as u8; 10].into()),
            _ => Operation::Put(key(random), value(random)),
        })
        .collect();
    EntryRecord { kind: random.below(kinds.into()) as u8, ..entry(index, term, &operations) }
}

/// Generates a random batch for a shard, as steps for the model.
fn random_steps(random: &Random, known: &Known, counts: &mut Counts) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut after = known.clone();
    let mut term = known.hard.term.0;
    if random.chance(0.3) {
        term += random.below(2);
        let vote = random.chance(0.5).then(|| random.below(5));
        let hard = HardState { term: Term(term), vote, commit: Index(after.applied) };
        steps.push(Step::Hard(hard));
        after.step(&steps[0]);
    }
    for _ in 0..random.below(6) {
        let step = match random.below(12) {
            0 if after.last() > after.applied => {
                counts.truncations += 1;
                Step::Truncate(random.between(after.applied, after.last() - 1))
            }
            1 if after.last() > after.applied => {
                counts.truncations += 1;
                Step::Entry(new_entry(
                    random,
                    known.kinds,
                    random.between(after.applied + 1, after.last()),
                    term,
                ))
            }
            _ => Step::Entry(new_entry(random, known.kinds, after.last() + 1, term)),
        };
        if let Step::Entry(entry) = &step {
            counts.entries += 1;
            counts.large += u64::from(entry.payload.len() > 16 << 10);
        }
        after.step(&step);
        steps.push(step);
    }
    steps
}

fn to_batch(store: &Store, shard: ShardId, steps: &[Step]) -> krita_engine::Batch {
    let mut batch = store.batch();
    for step in steps {
        match step {
            Step::Hard(hard) => batch.hard_state(shard, *hard),
            Step::Truncate(index) => batch.truncate_after(shard, Index(*index)),
            Step::Entry(entry) => batch.entry(shard, entry.clone()),
        }
    }
    batch
}

/// Returns the first `count` items in the given direction. `items` must be in ascending order.
fn first_of<T>(mut items: Vec<T>, direction: Direction, count: usize) -> Vec<T> {
    if direction == Direction::Backward {
        items.reverse();
    }
    items.truncate(count);
    items
}

struct Driver {
    store: Store,
    random: Random,
    model: Rc<RefCell<ShardModel>>,
    counts: Rc<RefCell<Counts>>,
}

impl Driver {
    fn known(&self) -> Option<Known> {
        self.model.borrow().known.clone()
    }

    fn in_flight(&self, in_flight: InFlight) {
        self.model.borrow_mut().in_flight = in_flight;
    }

    /// Records that the operation in flight has completed.
    fn settle(&self, change: impl FnOnce(&mut Option<Known>)) {
        let mut model = self.model.borrow_mut();
        change(&mut model.known);
        model.in_flight = InFlight::Nothing;
    }

    async fn run(self) {
        let id = self.model.borrow().id;
        loop {
            let Some(known) = self.known() else {
                self.create(id).await;
                continue;
            };
            match self.random.below(40) {
                0 => self.install(id, &known).await,
                1 if self.random.chance(0.2) => self.remove(id).await,
                2..=6 => self.checkpoint(id, &known).await,
                7..=11 => self.read(id, &known).await,
                12..=19 => self.apply(id).await,
                20 => self.snapshot(id, &known).await,
                // Small values that were written before inline values are enabled stay in the log until compaction
                // moves them.
                21 if self.random.chance(0.1) => self.store.enable_inline_values().await.unwrap(),
                22 if self.random.chance(0.05) => self.store.enable_compression().await.unwrap(),
                24 if self.random.chance(0.1) => self.store.enable_slices().await.unwrap(),
                23 => {
                    self.store.retain_entries(id, self.store.applied(id).filter(|_| self.random.chance(0.5)))
                }
                _ => self.write(id, &known).await,
            }
        }
    }

    async fn create(&self, id: ShardId) {
        let fresh = Known {
            replica: self.random.below(1 << 30),
            kinds: [EXTENDED, EXTENDED, EXTENDED, PURGING, EXCISING, EXCISING + 1]
                [self.random.below(6) as usize],
            checkpoint: CheckpointMeta {
                configuration: Bytes::from(vec![7; self.random.below(40) as usize * 1000]),
                ..CheckpointMeta::default()
            },
            ..Known::default()
        };
        self.in_flight(InFlight::Replace(Some(Box::new(fresh.clone()))));
        let created = self.store.create_shard(id, ReplicaId(fresh.replica), fresh.checkpoint.clone());
        created.await.unwrap();
        self.settle(|known| *known = Some(fresh));
    }

    async fn remove(&self, id: ShardId) {
        self.in_flight(InFlight::Replace(None));
        self.store.remove_shard(id).await.unwrap();
        self.settle(|known| *known = None);
        self.counts.borrow_mut().removals += 1;
    }

    async fn write(&self, id: ShardId, known: &Known) {
        let first = random_steps(&self.random, known, &mut self.counts.borrow_mut());
        let mut after = known.clone();
        first.iter().for_each(|step| after.step(step));
        let second = match self.random.chance(0.3) {
            true => random_steps(&self.random, &after, &mut self.counts.borrow_mut()),
            false => Vec::new(),
        };
        self.in_flight(InFlight::Steps([first.clone(), second.clone()].concat()));
        let batches = [to_batch(&self.store, id, &first), to_batch(&self.store, id, &second)];
        let [one, two] = batches.map(|batch| self.store.write(batch));
        let (one, two) = futures_util::future::join(one, two).await;
        one.unwrap();
        two.unwrap();
        self.settle(|known| {
            let known = known.as_mut().unwrap();
            first.iter().chain(&second).for_each(|step| known.step(step));
        });
        let known = self.known().unwrap();
        assert_eq!(self.store.last_index(id), Some(Index(known.last())));
        assert_eq!(self.store.hard_state(id), Some(known.hard));
        assert_eq!(self.store.term_at(id, Index(known.last())), Some(known.term_at(known.last())));
    }

    async fn apply(&self, id: ShardId) {
        let entries = {
            let model = self.model.borrow();
            let known = model.known.as_ref().unwrap();
            let unapplied = &known.entries[(known.applied - known.base) as usize..];
            unapplied.iter().take(self.random.below(6) as usize).cloned().collect::<Vec<_>>()
        };
        self.store.prefetch_slots(id, entries.iter().flat_map(touched_by).collect()).await.unwrap();
        let mut model = self.model.borrow_mut();
        let known = model.known.as_mut().unwrap();
        for entry in entries {
            let changes = known.state.apply(&entry, self.random.chance(0.3));
            match entry.index.0 % 2 {
                0 => self.store.apply(id, entry.index, changes),
                _ => self.store.apply_deletes(
                    id,
                    entry.index,
                    changes.into_iter().map(|it| (entry.index, it)),
                    None,
                ),
            }
            known.applied += 1;
        }
    }

    async fn read_space(&self, id: ShardId, known: &Known) {
        let (space, most) = (SPACES[self.random.below(2) as usize], self.random.between(1, 30) as usize);
        let [start, end] = [0, 40].map(|more| queue_key(known.applied * 4 + more + self.random.below(40)));
        let page =
            self.store.pinned(id).unwrap().scan_space(space, &start, Some(&end), most, usize::MAX).await;
        assert!(page.unwrap().into_iter().eq(known.state.range(space, &start, &end).into_iter().take(most)));
        let (range, view) = (self.random_range(&start, &end), self.store.pinned(id).unwrap());
        let expected = known.state.range(space, &start, &end).into_iter().map(|(key, _)| key);
        let page = view.space_keys(space, range, most).await.unwrap();
        assert_eq!(page.items, first_of(expected.collect(), range.direction, most));
    }

    async fn read_page(&self, id: ShardId, known: &Known) {
        let (start, end, most) = (key(&self.random), key(&self.random), self.random.between(1, 30) as usize);
        let range = self.random_range(&start, &end);
        let page = self.store.pinned(id).unwrap().page(range, most).await.unwrap();
        let page: Vec<_> = page.items.into_iter().map(|(key, slot)| (key, slot.version)).collect();
        let expected = known.state.keys.range(start.clone()..).take_while(|(key, _)| **key < end);
        let expected = expected.map(|(key, (version, _))| (key.clone(), *version));
        assert_eq!(page, first_of(expected.collect(), range.direction, most));
    }

    fn random_range<'a>(&self, start: &'a [u8], end: &'a [u8]) -> ScanRange<'a> {
        let direction = if self.random.chance(0.5) { Direction::Forward } else { Direction::Backward };
        ScanRange { start, end: Some(end), direction }
    }

    async fn read(&self, id: ShardId, known: &Known) {
        self.read_space(id, known).await;
        self.read_page(id, known).await;
        let keys: Vec<Bytes> = (0..self.random.between(1, 5)).map(|_| key(&self.random)).collect();
        let all_keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let slots = self.store.get_many(id, &all_keys).await.unwrap();
        for (key, slot) in keys.iter().zip(slots) {
            assert_eq!(slot.map(|slot| slot.state()), known.state.state(key));
        }
        let unknown = |key: &&Bytes| self.store.state_now(id, key) == StateNow::Unknown;
        self.counts.borrow_mut().unknown_versions += keys.iter().filter(unknown).count() as u64;
        self.store.prefetch(id, keys.clone()).await.unwrap();
        for key in &keys {
            assert_eq!(self.store.state_now(id, key), StateNow::Known(known.state.state(key)));
        }
        let (start, most) = (key(&self.random), self.random.between(1, 30) as usize);
        let page = self.store.scan(id, &start, Some(b"key4"), most).await.unwrap();
        let expected = known.state.keys.range(start..).take_while(|(key, _)| key[..] < b"key4"[..]);
        let expected: Vec<_> =
            expected.take(most).map(|(key, (version, _))| (key.clone(), *version)).collect();
        let page: Vec<_> = page.into_iter().map(|(key, slot)| (key, slot.version)).collect();
        assert_eq!(page, expected);
        let key = key(&self.random);
        let slot = self.store.get(id, &key).await.unwrap();
        assert_eq!(
            slot.as_ref().map(|slot| slot.version),
            known.state.keys.get(&key).map(|(version, _)| *version)
        );
        if let Some(slot) = slot {
            let value = self.store.value(id, &key, &slot).await.unwrap();
            assert_eq!(value, known.state.keys[&key].1);
        }
        let first = self.store.first_index(id).unwrap();
        if first.0 <= known.last() {
            let from = self.random.between(first.0, known.last());
            let entries = self.store.read_entries(id, Index(from), Index(u64::MAX), 20_000).await.unwrap();
            assert!(!entries.is_empty());
            for entry in entries.iter().filter(|entry| entry.index.0 > known.base) {
                assert_eq!(*entry, known.entries[(entry.index.0 - known.base - 1) as usize]);
            }
        }
    }

    async fn checkpoint(&self, id: ShardId, known: &Known) {
        let meta = CheckpointMeta {
            applied: Index(known.applied),
            term: known.term_at(known.applied),
            configuration: Bytes::from(vec![1; self.random.below(100) as usize]),
            machine: Bytes::from(vec![2; self.random.below(100_000) as usize]),
            generation: known.checkpoint.generation + 1,
        };
        let mut known = known.clone();
        let in_flight =
            |steps: Vec<Step>| InFlight::Checkpoint(meta.clone(), known.state.clone().into(), steps);
        self.in_flight(in_flight(Vec::new()));
        let checkpoint = self.store.checkpoint(id, meta.clone());
        let steps = random_steps(&self.random, &known, &mut self.counts.borrow_mut());
        let meanwhile = async {
            // This runs after the checkpoint's first poll, which captures its state.
            self.in_flight(in_flight(steps.clone()));
            self.store.write(to_batch(&self.store, id, &steps)).await.unwrap();
            {
                let mut model = self.model.borrow_mut();
                let known = model.known.as_mut().unwrap();
                steps.iter().for_each(|step| known.step(step));
                model.in_flight = in_flight(Vec::new());
            }
            self.apply(id).await;
        };
        let (result, ()) = futures_util::future::join(checkpoint, meanwhile).await;
        result.unwrap();
        let state = std::mem::take(&mut known.state);
        self.settle(|known| {
            let known = known.as_mut().unwrap();
            known.checkpoint = meta;
            known.checkpoint_state = state;
        });
        self.counts.borrow_mut().checkpoints += 1;
    }

    async fn snapshot(&self, id: ShardId, known: &Known) {
        let (source, state) = (self.store.snapshot_source(id).await.unwrap(), &known.checkpoint_state);
        assert_eq!(*source.meta(), known.checkpoint);
        assert!(source.items_estimate() >= state.keys.len() as u64 / 2 || state.keys.len() < 4);
        let items = read_snapshot(&self.store, id, self.random.between(1, 30_000) as usize).await;
        assert_eq!(items, state.snapshot_items());
        self.counts.borrow_mut().trimmed += state.floors.len() as u64;
    }

    async fn install(&self, id: ShardId, known: &Known) {
        let applied = known.last() + self.random.between(1, 50);
        let term = Term(known.hard.term.0 + 1);
        let mut state = Contents::default();
        for _ in 0..self.random.below(2 * KEYS_HOT) {
            state
                .keys
                .insert(key(&self.random), (Index(self.random.between(1, applied)), value(&self.random)));
        }
        state.apply(&EntryRecord { kind: known.kinds - 1, ..entry(applied, term.0, &[]) }, false);
        let meta = CheckpointMeta {
            applied: Index(applied),
            term,
            configuration: Bytes::from_static(b"installed"),
            machine: Bytes::from(vec![3; self.random.below(30_000) as usize]),
            generation: known.checkpoint.generation,
        };
        let new = Known {
            replica: known.replica,
            kinds: known.kinds,
            hard: HardState { term, vote: None, commit: Index(applied) },
            base: applied,
            entries: Vec::new(),
            applied,
            state: state.clone(),
            checkpoint: meta.clone(),
            checkpoint_state: state.clone(),
        };
        let mut installer = self.store.snapshot_installer(id, ReplicaId(known.replica)).await.unwrap();
        for part in state.snapshot_items().chunks(self.random.between(1, 10) as usize) {
            installer.add(part.to_vec()).await.unwrap();
            if self.random.chance(0.02) {
                return;
            }
        }
        self.in_flight(InFlight::Replace(Some(Box::new(new.clone()))));
        match installer.finish(meta, new.hard).await {
            Ok(()) => {}
            Err(LogError::Refused(what)) => panic!("a newer snapshot is not refused: {what}"),
            Err(error) => panic!("{error}"),
        }
        self.settle(|known| *known = Some(new));
        self.counts.borrow_mut().installs += 1;
    }
}

/// All states in which a shard may be after a crash.
fn possible(model: &ShardModel) -> Vec<Option<Known>> {
    let Some(known) = &model.known else {
        let other = match &model.in_flight {
            InFlight::Replace(other) => other.as_deref().cloned(),
            InFlight::Nothing | InFlight::Steps(_) | InFlight::Checkpoint(..) => None,
        };
        return vec![None, other];
    };
    let prefixes = |base: &Known, steps: &[Step]| {
        let mut states = vec![base.clone()];
        for step in steps {
            let mut next = states.last().unwrap().clone();
            next.step(step);
            states.push(next);
        }
        states
    };
    let states = match &model.in_flight {
        InFlight::Nothing => vec![known.clone()],
        InFlight::Steps(steps) => prefixes(known, steps),
        InFlight::Replace(other) => return vec![Some(known.clone()), other.as_deref().cloned()],
        InFlight::Checkpoint(meta, state, steps) => {
            let mut new = known.clone();
            new.checkpoint = meta.clone();
            new.checkpoint_state = Contents::clone(state);
            [prefixes(known, steps), prefixes(&new, steps)].concat()
        }
    };
    states.into_iter().map(Some).collect()
}

async fn matches(store: &Store, found: &RecoveredShard, known: &Known) -> Result<(), String> {
    let mut expected = known.hard;
    expected.commit = expected.commit.max(known.checkpoint.applied).min(Index(known.last()));
    if found.hard_state != expected {
        return Err(format!("hard state {:?}, expected {expected:?}", found.hard_state));
    }
    if (found.replica.0, found.last_index.0) != (known.replica, known.last()) {
        return Err(format!("last {:?}, expected {}", found.last_index, known.last()));
    }
    if found.checkpoint != known.checkpoint {
        return Err(format!(
            "checkpoint at {}, expected {}",
            found.checkpoint.applied, known.checkpoint.applied
        ));
    }
    let mut next = found.checkpoint.applied.next();
    while next <= found.last_index {
        let entries = store.read_entries(found.shard, next, found.last_index, 50_000).await;
        for entry in entries.map_err(|error| error.to_string())? {
            if entry != known.entries[(entry.index.0 - known.base - 1) as usize] {
                return Err(format!("entry {} differs", entry.index));
            }
            let run = found.terms.iter().rev().find(|(first, _)| *first <= entry.index);
            assert_eq!(run.map(|(_, term)| *term), Some(entry.term));
            next = next.next();
        }
    }
    let state = Contents::read(store, found.shard).await;
    if state != known.checkpoint_state {
        return Err(format!("the index differs from the checkpoint at {}", known.checkpoint.applied));
    }
    Ok(())
}

/// Matches each recovered shard to a possible state, and replays its entries up to the previous applied index.
async fn verify(
    store: Store,
    found: Vec<RecoveredShard>,
    models: Vec<Rc<RefCell<ShardModel>>>,
    counts: Rc<RefCell<Counts>>,
) {
    let found: BTreeMap<ShardId, RecoveredShard> =
        found.into_iter().map(|shard| (shard.shard, shard)).collect();
    for model in models {
        let (id, states) = (model.borrow().id, possible(&model.borrow()));
        let count = states.len();
        let mut reasons = Vec::new();
        let mut settled = None;
        // Try the latest possible state first.
        for (position, state) in states.into_iter().enumerate().rev() {
            match (&state, found.get(&id)) {
                (None, None) => settled = Some(state),
                (Some(known), Some(found)) => match matches(&store, found, known).await {
                    Ok(()) => settled = Some(state),
                    Err(reason) => reasons.push(reason),
                },
                (Some(_), None) => reasons.push("the shard is missing".to_owned()),
                (None, Some(_)) => reasons.push("a removed shard is here".to_owned()),
            }
            if settled.is_some() {
                counts.borrow_mut().lost_tails += u64::from(position + 1 < count);
                break;
            }
        }
        let Some(mut settled) = settled else {
            panic!("{id}: the recovered state is none of {count} possible states: {reasons:#?}");
        };
        if let Some(known) = &mut settled {
            let mut state = known.checkpoint_state.clone();
            let mut index = known.checkpoint.applied.0 + 1;
            while index <= known.applied {
                let entry = &known.entries[(index - known.base - 1) as usize];
                store.prefetch_slots(id, touched_by(entry)).await.unwrap();
                store.apply(id, entry.index, state.apply(entry, false));
                counts.borrow_mut().replayed += 1;
                index += 1;
            }
            assert_eq!(state, known.state);
            assert_eq!(Contents::read(&store, id).await, state);
            // The commit index may have been raised to that of the checkpoint.
            known.hard = found[&id].hard_state;
        }
        let mut model = model.borrow_mut();
        model.known = settled;
        model.in_flight = InFlight::Nothing;
    }
}

fn run_seed(seed: u64, counts: &Rc<RefCell<Counts>>) {
    let world = World::new(seed);
    let random = world.simulation.random();
    let models: Vec<_> = (1..=SHARDS)
        .map(|id| ShardModel { id: ShardId(id), known: None, in_flight: InFlight::Nothing })
        .map(|model| Rc::new(RefCell::new(model)))
        .collect();
    let is_encrypted = world.data_key.get() > 0;
    for round in 0..6 {
        if is_encrypted {
            // Start with plaintext, turn encryption on, and rotate the key twice.
            world.data_key.set([0, 1, 1, 2, 2, 3][round as usize]);
        }
        let (store, found) = world.open();
        world.run(verify(store.clone(), found, models.clone(), counts.clone()));
        for model in &models {
            let driver = Driver {
                store: store.clone(),
                random: random.fork(round * 100 + u64::from(model.borrow().id.0)),
                model: model.clone(),
                counts: counts.clone(),
            };
            world.simulation.spawn_on(world.host, |_| driver.run());
        }
        world.simulation.run_for(Duration::from_micros(random.between(1_000, 400_000)));
        assert_eq!(store.poisoned(), None);
        match random.below(4) {
            0 => {
                // A killed process releases its lock on the directory once its writes in flight have ended.
                world.simulation.kill(world.host);
                world.simulation.run_for(Duration::from_millis(20));
            }
            _ => world.simulation.crash(world.host),
        }
        let statistics = store.statistics();
        counts.borrow_mut().recycled += statistics.segments_recycled;
        counts.borrow_mut().compacted += statistics.segments_compacted;
        counts.borrow_mut().moved += statistics.relocated_values;
        counts.borrow_mut().merges += statistics.merges;
        let runs_max = counts.borrow().runs_max.max(statistics.runs);
        counts.borrow_mut().runs_max = runs_max;
        counts.borrow_mut().cut_files += statistics.run_files - statistics.runs;
        counts.borrow_mut().crashes += 1;
        drop(store);
        // Sometimes crash while the log is being opened.
        if random.chance(0.3) {
            world.spawn_open();
            world.simulation.run_for(Duration::from_micros(random.between(100, 20_000)));
            world.simulation.crash(world.host);
        }
    }
    let (store, found) = world.open();
    world.run(verify(store, found, models, counts.clone()));
    counts.borrow_mut().torn += world.simulation.statistics().torn_writes;
}

#[test]
fn store_recovers_all_acknowledged_writes_after_random_crashes() {
    let counts = Rc::new(RefCell::new(Counts::default()));
    for_seeds_with_encryption("model", 80 / case_step(4) as u64, |seed| run_seed(seed, &counts));
    println!("{:?}", counts.borrow());
    if ["KRITA_SEED", "KRITA_SAFETY_ONLY"].iter().all(|name| std::env::var_os(name).is_none()) {
        let counts = counts.borrow();
        let all = [counts.truncations, counts.checkpoints, counts.installs, counts.removals, counts.replayed];
        let more =
            [counts.lost_tails, counts.recycled, counts.compacted, counts.moved, counts.large, counts.torn];
        let runs = [counts.merges, counts.cut_files, counts.trimmed, counts.unknown_versions];
        assert!(
            all.iter().chain(&more).chain(&runs).all(|count| *count > 0),
            "something never happened: {counts:?}"
        );
    }
}
