//! Two shards transfer ranges back and forth under writes, while any earlier command may be applied again.

use krita_proto::counter::Addition;
use krita_proto::routing::ring_position;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use super::*;

const KEYS: usize = 12;

/// The ring is divided into this many equal parts. Shard 1 owns the first few.
const PARTS: u32 = 4;

#[derive(Clone, Debug)]
enum Event {
    Add(usize),
    Delete(usize),
    /// Takes the next step of the running transfer, or starts a transfer that moves the boundary to this part.
    Advance(u32),
    Cancel,
    Purge(usize),
    /// Applies an earlier write again, on the shard that now owns its key.
    Retry(Index),
    /// Applies an earlier transfer step again.
    Replay(Index),
}

#[derive(Clone, Copy)]
struct Job {
    id: u64,
    range: HashRange,
    source: usize,
    target: usize,
    /// The boundary after the transfer.
    boundary: u32,
}

struct World {
    shards: [Shard; 2],
    keys: [Bytes; KEYS],
    boundary: u32,
    last_id: u64,
    session: u64,
    job: Option<Job>,
    /// The version of each key's last change, and its value.
    expected: BTreeMap<Bytes, (u64, Option<i64>)>,
    writes: Vec<(WriteCommand, Outcome)>,
    steps: Vec<(usize, WriteCommand)>,
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        6 => (0..KEYS).prop_map(Event::Add),
        2 => (0..KEYS).prop_map(Event::Delete),
        14 => (0..=PARTS).prop_map(Event::Advance),
        1 => Just(Event::Cancel),
        8 => (0..2_usize).prop_map(Event::Purge),
        2 => any::<Index>().prop_map(Event::Retry),
        6 => any::<Index>().prop_map(Event::Replay),
    ]
}

impl World {
    fn new() -> Self {
        let mut shards = plain_shards();
        // Versions must grow although the clocks differ.
        shards[1].apply(&step(Vec::new(), Step::AdvanceClock(2 * NOW_MS * 1_000)));
        let (expected, writes, steps) = Default::default();
        Self {
            shards,
            keys: keys_in(HashRange::ALL),
            boundary: 2,
            last_id: 0,
            session: 1,
            job: None,
            expected,
            writes,
            steps,
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Add(key) => {
                self.write(Operation::add(self.keys[key].clone(), Addition::new(1, None, None)))
            }
            Event::Delete(key) => self.write(Operation::delete(self.keys[key].clone(), Condition::None)),
            Event::Advance(boundary) => match self.job {
                Some(job) => self.advance(job),
                None => self.plan(boundary),
            },
            Event::Cancel => {
                if let Some(job) = self.job {
                    self.send(job.source, job.id, TransferAction::Cancel);
                }
            }
            Event::Purge(shard) => {
                if let Some(purge) = self.shards[shard].next_purge(5) {
                    self.send(shard, self.shards[shard].machine.ownership().last_transfer().0, purge);
                }
            }
            Event::Retry(index) if !self.writes.is_empty() => {
                let (command, first) = index.get(&self.writes).clone();
                assert!(self.submit(&command).is_none_or(|outcome| outcome == first));
            }
            Event::Replay(index) if !self.steps.is_empty() => {
                let (shard, command) = index.get(&self.steps).clone();
                self.shards[shard].apply(&command);
            }
            Event::Retry(_) | Event::Replay(_) => {}
        }
    }

    fn owns(shard: &Shard, key: &[u8]) -> bool {
        let ownership = shard.machine.ownership();
        ownership.owns_key(key) && (!ownership.is_plain() || slice(shard.number).contains(ring_position(key)))
    }

    /// Sends a write to every shard to which any version of the shard map could route it. Returns the owner's outcome.
    fn submit(&mut self, command: &WriteCommand) -> Option<Outcome> {
        let key = &command.operations()[0].key;
        let routed =
            self.shards.iter_mut().filter(|it| !it.machine.ownership().is_plain() || Self::owns(it, key));
        let mut outcomes: Vec<_> = routed.map(|shard| shard.apply(command)).collect();
        outcomes.retain(|outcome| *outcome != Outcome::NotOwner);
        assert!(outcomes.len() <= 1, "two shards own a key");
        outcomes.pop()
    }

    fn write(&mut self, operation: Operation) {
        let key = operation.key.clone();
        let id = RequestId { session: self.session, ..request(self.writes.len() as u64 + 1) };
        let command = write(id, vec![operation]);
        let Some(outcome) = self.submit(&command) else { return };
        // Merging two parts of a slice can close a session. Its client then opens another session.
        if outcome == Outcome::SessionUnknown {
            self.session += 1;
            return;
        }
        let Outcome::Applied(results) = &outcome else { panic!("{outcome:?}") };
        let (result, expected) = (results[0], self.expected.entry(key).or_default());
        if result.version != 0 {
            assert!(result.version > expected.0, "a key's version grows");
            assert!(result.sum.is_none_or(|sum| sum == expected.1.unwrap_or(0) + 1));
            *expected = (result.version, result.sum);
        }
        self.writes.push((command, outcome));
    }

    fn plan(&mut self, boundary: u32) {
        let (low, high) = (boundary.min(self.boundary), boundary.max(self.boundary));
        if low < high {
            let (first, last) = (HashRange::of_slice(low + 1, PARTS), HashRange::of_slice(high, PARTS));
            let (range, source) =
                (HashRange::new(first.first(), last.last()).unwrap(), usize::from(boundary == high));
            self.last_id += 1;
            self.job = Some(Job { id: self.last_id, range, source, target: 1 - source, boundary });
        }
    }

    fn advance(&mut self, Job { id, range, source, target, boundary }: Job) {
        let stage = |shard: &Shard| match shard.machine.ownership().last_transfer() == TransferId(id) {
            true => shard.stage().clone(),
            false => Stage::None,
        };
        let (from, imports) = (&self.shards[source], self.shards[target].imports());
        match (stage(from), stage(&self.shards[target])) {
            (Stage::Cancelled, Stage::Abandoned) => self.job = None,
            (Stage::Cancelled, _) => self.send(target, id, TransferAction::Abandon),
            (_, Stage::None) => self.send(target, id, TransferAction::Accept(range)),
            (Stage::None, _) => {
                self.send(
                    source,
                    id,
                    TransferAction::Offer(Outgoing { range, target: ShardNumber(target as u32 + 1) }),
                );
            }
            (Stage::Offered(_), _) if imports == 0 => {
                self.import(target, id, from.export(from.stored_in(range)))
            }
            (Stage::Offered(_), _) if imports == 1 => {
                let (keys, end) = from.journal();
                self.import(target, id, from.export(keys));
                self.send(source, id, TransferAction::TrimJournal(end));
            }
            (Stage::Offered(_), _) => self.send(source, id, TransferAction::Seal),
            (Stage::Sealed(_), Stage::Importing(_)) if imports == 2 => {
                self.import(target, id, from.last_export(range));
            }
            (Stage::Sealed(_), Stage::Importing(_)) => {
                self.send(target, id, from.machine.take_over(imports).unwrap())
            }
            (Stage::Sealed(_), Stage::TakenOver) => self.send(source, id, TransferAction::Release),
            (Stage::Released, Stage::TakenOver) => (self.job, self.boundary) = (None, boundary),
            stages => panic!("{stages:?}"),
        }
    }

    fn import(&mut self, shard: usize, id: u64, batch: ImportBatch) {
        let target = &self.shards[shard];
        self.send_command(shard, target.command(id, batch.finish(target.imports(), Bytes::new())));
    }

    fn send(&mut self, shard: usize, id: u64, action: TransferAction) {
        self.send_command(shard, self.shards[shard].command(id, (action, Vec::new())));
    }

    fn send_command(&mut self, shard: usize, command: WriteCommand) {
        self.shards[shard].apply(&command);
        self.steps.push((shard, command));
    }

    fn check(&self) {
        let is_sealed = self.shards.iter().any(|shard| matches!(shard.stage(), Stage::Sealed(_)));
        for key in &self.keys {
            let owners: Vec<_> = self.shards.iter().filter(|shard| Self::owns(shard, key)).collect();
            assert!(owners.len() == 1 || (owners.is_empty() && is_sealed));
            let expected = self.expected.get(key).and_then(|(version, value)| Some((*version, (*value)?)));
            for engine in owners.iter().map(|owner| &owner.engine) {
                assert_eq!(
                    engine.version(key).map(|version| (version, engine.counter(key).unwrap())),
                    expected
                );
            }
        }
        for shard in self.shards.iter().filter(|shard| !shard.machine.ownership().has_foreign_keys()) {
            assert!(shard.engine.keys.keys().all(|key| Self::owns(shard, key)));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: RngSeed::Fixed(49), ..ProptestConfig::default() })]

    #[test]
    fn each_write_is_applied_exactly_once_while_ranges_move_between_shards(
        events in vec(any_event(), 200..400),
    ) {
        let mut world = World::new();
        for event in events {
            world.handle(event);
            world.check();
        }
    }

    #[test]
    fn corrupt_transfer_step_never_causes_a_panic(
        events in vec(any_event(), 60), byte in any::<Index>(), bits in 1..=255_u8,
    ) {
        let mut world = World::new();
        events.into_iter().for_each(|event| world.handle(event));
        let mut replicas = plain_shards();
        for (shard, command) in &world.steps {
            let mut bytes = command.encode().to_vec();
            *byte.get_mut(&mut bytes) ^= bits;
            let (bytes, replica) = (Bytes::from(bytes), &mut replicas[*shard]);
            if let Ok(altered) = WriteCommand::decode(&bytes) {
                prop_assert_eq!(altered.encode(), bytes);
                let mut machine = replica.machine.clone();
                machine.apply(machine.applied_index() + 1, &altered, &replica.engine);
                prop_assert_eq!(Machine::decode(&machine.encode()), Ok(machine));
            }
            replica.apply(command);
        }
    }
}
