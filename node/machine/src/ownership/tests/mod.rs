//! Test helpers: a shard with a model of its storage engine, and functions that act as the leader of a transfer's
//! source.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_engine::{Change, Deadline, Space};
use krita_proto::counter;
use krita_proto::ring::HashRange;
use krita_proto::routing::ring_position;
use krita_proto::routing::value_checksum;
use krita_proto::sharding::{ShardNumber, SliceNumber};

use super::Stage;
use super::journal::{JournalPosition, Journaled, parse_item};
use crate::command::step::Step;
use crate::command::transfer::{
    ImportBatch, KeyState, Outgoing, Purge, TransferAction, TransferId, TransferStep,
};
use crate::command::{Condition, Operation, RequestId, WriteCommand};
use crate::sessions::SessionCursor;
use crate::spaces::JOURNAL;
use crate::{KeyVersions, MACHINE_BYTES_MAX, Machine, Outcome};

mod properties;
mod seeds;
mod steps;
mod tags;

const NOW_MS: u64 = 1_800_000_000_000;
const SLICES: u32 = 2;

#[derive(Clone, PartialEq, Eq, Debug)]
struct Stored {
    version: u64,
    value: Bytes,
    deadline: Deadline,
}

#[derive(Clone, Default, Debug)]
struct Engine {
    keys: BTreeMap<Bytes, Stored>,
    items: BTreeSet<(Space, Bytes)>,
    floors: BTreeMap<Space, Bytes>,
}

#[derive(Clone, Debug)]
struct Shard {
    number: u32,
    /// The log time of the shard's next commands.
    now_ms: u64,
    machine: Machine,
    engine: Engine,
}

impl KeyVersions for Engine {
    fn version(&self, key: &[u8]) -> Option<u64> {
        self.keys.get(key).map(|stored| stored.version)
    }

    fn deadline(&self, key: &[u8]) -> Deadline {
        self.keys[key].deadline
    }

    fn counter(&self, key: &[u8]) -> Option<i64> {
        counter::parse(&self.keys[key].value)
    }
}

impl Engine {
    fn apply(&mut self, version: u64, change: Change) {
        match change {
            Change::Put { key, value, deadline, .. } | Change::Computed { key, value, deadline, .. } => {
                self.keys.insert(key, Stored { version, value, deadline });
            }
            Change::Delete { key } => drop(self.keys.remove(&key)),
            Change::Touch { key, deadline } => {
                let stored = self.keys.get_mut(&key).expect("the key exists");
                (stored.version, stored.deadline) = (version, deadline);
            }
            Change::Renew { key, deadline } => {
                self.keys.get_mut(&key).expect("the key exists").deadline = deadline
            }
            Change::Insert { space, key, .. } => {
                assert!(self.floors.get(&space).is_none_or(|floor| *floor <= key), "the item would be lost");
                self.items.insert((space, key));
            }
            Change::Remove { space, key } => drop(self.items.remove(&(space, key))),
            Change::DeleteWhere { space, predicate } => {
                let matches = super::decode_predicate(&predicate).unwrap();
                self.keys.retain(|key, _| space != Space::DATA || !matches(key));
                self.items.retain(|(of, key)| space != *of || !matches(key));
            }
            Change::DeleteRange { space, keys } => {
                self.items.retain(|(of, key)| space != *of || !keys.contains(key))
            }
            Change::Trim { space, below } => {
                self.items.retain(|(of, key)| *of != space || *key >= below);
                let floor = self.floors.entry(space).or_default();
                *floor = floor.clone().max(below);
            }
        }
    }

    fn items_of(&self, space: Space) -> impl Iterator<Item = &Bytes> {
        self.items.iter().filter(move |(of, _)| *of == space).map(|(_, key)| key)
    }
}

fn slice(number: u32) -> HashRange {
    HashRange::of_slice(number, SLICES)
}

/// Returns `COUNT` distinct keys that hash into the range.
fn keys_in<const COUNT: usize>(range: HashRange) -> [Bytes; COUNT] {
    let mut keys = (0..)
        .map(|number| Bytes::from(format!("k{number}")))
        .filter(|key| range.contains(ring_position(key)));
    std::array::from_fn(|_| keys.next().expect("there are enough keys"))
}

fn put(key: &Bytes) -> Operation {
    Operation::put(key.clone(), "1".into(), Condition::None)
}

fn request(sequence: u64) -> RequestId {
    RequestId { session: 7, sequence, lowest_unacknowledged: 1, register_until_ms: NOW_MS + 20_000 }
}

fn write(request: RequestId, operations: Vec<Operation>) -> WriteCommand {
    WriteCommand::new(NOW_MS, request, operations).unwrap().clocked()
}

fn step(operations: Vec<Operation>, step: Step) -> WriteCommand {
    WriteCommand::of_step(NOW_MS, RequestId::default(), operations, step).unwrap().clocked()
}

/// Two plain shards, each of which owns one of the ring's two slices.
fn plain_shards() -> [Shard; 2] {
    [1, 2].map(|number| Shard { number, now_ms: NOW_MS, machine: Machine::new(), engine: Engine::default() })
}

impl Shard {
    /// Applies a command as a follower would, and restarts from a checkpoint.
    fn apply(&mut self, command: &WriteCommand) -> Outcome {
        let decoded = WriteCommand::decode(&command.encode()).unwrap();
        assert_eq!((&decoded, decoded.verify_values()), (command, Ok(())));
        let applied = self.machine.apply(self.machine.applied_index() + 1, &decoded, &self.engine);
        let mut imported = decoded.imported_versions();
        for change in applied.changes {
            self.engine.apply(imported.next().unwrap_or(applied.version), change);
        }
        let checkpoint = self.machine.encode();
        assert!(checkpoint.len() <= MACHINE_BYTES_MAX);
        assert_eq!(Machine::decode(&checkpoint).as_ref(), Ok(&self.machine));
        applied.outcome
    }

    fn write(&mut self, operation: Operation) -> Outcome {
        let command = WriteCommand::new(self.now_ms, RequestId::default(), vec![operation]).unwrap();
        self.apply(&command.clocked())
    }

    fn command(&self, id: u64, (action, puts): (TransferAction, Vec<Operation>)) -> WriteCommand {
        let step =
            TransferStep { id: TransferId(id), shard: ShardNumber(self.number), slice_count: SLICES, action };
        WriteCommand::of_transfer(self.now_ms, step, puts).unwrap()
    }

    fn step(&mut self, id: u64, action: TransferAction) -> Outcome {
        self.apply(&self.command(id, (action, Vec::new())))
    }

    #[track_caller]
    fn must(&mut self, id: u64, action: TransferAction) {
        assert_eq!(self.step(id, action), Outcome::Finished);
    }

    fn stage(&self) -> &Stage {
        self.machine.ownership().stage()
    }

    fn imports(&self) -> u64 {
        if let Stage::Importing(incoming) = self.stage() { incoming.imports } else { 0 }
    }

    fn import(&mut self, id: u64, batch: ImportBatch) -> Outcome {
        self.apply(&self.command(id, batch.finish(self.imports(), "cursor".into())))
    }

    /// Builds an import with the current state of these keys.
    fn export(&self, keys: impl IntoIterator<Item = Bytes>) -> ImportBatch {
        let mut batch = ImportBatch::default();
        for key in keys.into_iter().collect::<BTreeSet<_>>() {
            match self.engine.keys.get(&key).cloned() {
                Some(Stored { version, value, deadline }) => {
                    let checksum = value_checksum(&key, &value);
                    batch.put(key, value, checksum, KeyState { version, deadline });
                }
                None => batch.delete(key),
            }
        }
        batch
    }

    fn stored_in(&self, range: HashRange) -> Vec<Bytes> {
        self.engine.keys.keys().filter(|key| range.contains(ring_position(key))).cloned().collect()
    }

    /// The keys that the journal names, and the position after them.
    fn journal(&self) -> (Vec<Bytes>, JournalPosition) {
        let (mut keys, mut end) = (Vec::new(), JournalPosition::default());
        for (position, journaled) in self.engine.items_of(JOURNAL).map(|item| parse_item(item).unwrap()) {
            end = position.next();
            match journaled {
                Journaled::Key(key) => keys.push(key),
                Journaled::HistoryRecord(_) | Journaled::IdempotencyRecord(_) | Journaled::Claim(_) => {}
            }
        }
        (keys, end)
    }

    /// The last import of a sealed range: the rest of the journal, and the sessions.
    fn last_export(&self, range: HashRange) -> ImportBatch {
        let mut batch = self.export(self.journal().0);
        let now_ms = self.machine.log_time_ms();
        let (chunk, next) = self.machine.sessions().export(
            SliceNumber::touched_by(range, SLICES),
            SessionCursor::START,
            now_ms,
        );
        assert!(next.is_none());
        batch.sessions(chunk);
        batch
    }

    /// The purge step that examines the next `count` keys; `None` if there are no leftovers.
    fn next_purge(&self, count: usize) -> Option<TransferAction> {
        let ownership = self.machine.ownership();
        let leftovers = ownership.leftovers()?;
        let mut rest = self.engine.keys.range(leftovers.next.clone()..).map(|(key, _)| key.clone());
        let keys = rest.by_ref().take(count).filter(|key| !ownership.owns_key(key)).collect();
        Some(TransferAction::Purge(Purge {
            round: leftovers.round,
            next: rest.next().unwrap_or_default(),
            keys,
        }))
    }

    fn purge(&mut self) {
        while let Some(purge) = self.next_purge(2) {
            self.must(self.machine.ownership().last_transfer().0, purge);
        }
    }
}

/// Starts a transfer, and copies the keys.
fn begin(id: u64, range: HashRange, source: &mut Shard, target: &mut Shard) {
    target.must(id, TransferAction::Accept(range));
    source.must(id, TransferAction::Offer(Outgoing { range, target: ShardNumber(target.number) }));
    assert_eq!(target.import(id, source.export(source.stored_in(range))), Outcome::Finished);
}

/// Completes a transfer, except for the purge.
fn complete(id: u64, range: HashRange, source: &mut Shard, target: &mut Shard) {
    source.must(id, TransferAction::Seal);
    assert_eq!(target.import(id, source.last_export(range)), Outcome::Finished);
    target.must(id, source.machine.take_over(target.imports()).unwrap());
    source.must(id, TransferAction::Release);
}

fn transfer(id: u64, range: HashRange, source: &mut Shard, target: &mut Shard) {
    begin(id, range, source, target);
    complete(id, range, source, target);
}
