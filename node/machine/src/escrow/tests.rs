//! Adds in escrow on one shard, whose machine is restarted after every entry.

use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::command::history::HistoryStep;
use crate::command::step::{Decision, KeyRange, Step};
use crate::command::{Condition, Expiry, PutValue, RequestId, WriteCommand};
use crate::history::Assembler;
use crate::spaces::HISTORY;
use crate::{Applied, FailedOperation, KeyVersions, Machine, Outcome};

const NOW: u64 = 1_800_000_000_000;

/// The number of the shard under test.
const HERE: u32 = 1;

#[derive(Default)]
struct Store(BTreeMap<Bytes, (i64, u64, Deadline)>);

impl KeyVersions for Store {
    fn version(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key).map(|stored| stored.1)
    }

    fn deadline(&self, key: &[u8]) -> Deadline {
        self.0[key].2
    }

    fn counter(&self, key: &[u8]) -> Option<i64> {
        Some(self.0[key].0)
    }
}

#[derive(Default)]
struct Shard {
    machine: Machine,
    store: Store,
    history: BTreeMap<Bytes, Bytes>,
    elapsed_ms: u64,
}

impl Shard {
    fn with(key: &'static str, value: i64) -> Self {
        let mut shard = Self::default();
        shard.write(put(key, value));
        shard
    }

    fn apply(&mut self, command: WriteCommand) -> Applied {
        let command = WriteCommand::decode(&command.clocked().encode()).unwrap();
        let applied = self.machine.apply(self.machine.applied_index() + 1, &command, &self.store);
        let mut versions = applied.sums.iter().map(|sum| sum.version);
        for change in applied.changes.iter().cloned() {
            let version = versions.next().unwrap_or(applied.version);
            if let Change::Put { key, value, deadline, .. } | Change::Computed { key, value, deadline, .. } =
                change
            {
                let before = self.store.0.insert(key, (counter::parse(&value).unwrap(), version, deadline));
                assert!(before.is_none_or(|before| before.1 < version), "a key's version only grows");
            } else if let Change::Insert { space: HISTORY, key, value } = change {
                assert_eq!(self.history.insert(key, value), None, "each record has its own position");
            }
        }
        assert_eq!(Machine::decode(&self.machine.encode()).as_ref(), Ok(&self.machine));
        applied
    }

    fn write(&mut self, operation: Operation) -> Outcome {
        self.apply(WriteCommand::new(NOW + self.elapsed_ms, RequestId::default(), vec![operation]).unwrap())
            .outcome
    }

    fn step(&mut self, operations: Vec<Operation>, step: Step) -> Applied {
        self.apply(
            WriteCommand::of_step(NOW + self.elapsed_ms, RequestId::default(), operations, step).unwrap(),
        )
    }

    fn prepare(&mut self, transaction: TransactionId, operation: Operation) -> Outcome {
        self.step(vec![operation], Step::Prepare(transaction)).outcome
    }

    /// Prepares operations that must succeed, and returns the version of the prepare.
    fn reserve(&mut self, transaction: TransactionId, operations: impl Into<Vec<Operation>>) -> u64 {
        match self.step(operations.into(), Step::Prepare(transaction)).outcome {
            Outcome::Prepared { version } => version,
            other => panic!("not prepared: {other:?}"),
        }
    }

    fn finish(&mut self, transaction: TransactionId, decision: Decision) -> Applied {
        let writes = self.machine.transactions().prepared_writes(&transaction).filter(|_| decision.commits());
        self.step(writes.unwrap_or_default(), Step::Finish { transaction, decision })
    }

    /// Commits, and returns the values and versions that this writes from escrow.
    fn commit(&mut self, transaction: TransactionId, version: u64) -> Vec<(i64, u64)> {
        sums(&self.finish(transaction, Decision::Commit { version }))
    }

    fn value(&self, key: &str) -> i64 {
        self.store.0.get(key.as_bytes()).map_or(0, |stored| stored.0)
    }

    fn recorded(&self) -> Vec<v1::Change> {
        let mut assembler = Assembler::default();
        let records =
            self.history.iter().filter_map(|(key, chunk)| assembler.push(key, chunk.clone()).unwrap());
        records.map(|(change, _)| change).collect()
    }
}

fn sums(applied: &Applied) -> Vec<(i64, u64)> {
    applied.sums.iter().map(|sum| (counter::parse(&sum.value).unwrap(), sum.version)).collect()
}

fn id(number: u64, coordinator: u32) -> TransactionId {
    let coordinator = ShardNumber(coordinator);
    TransactionId { deadline_ms: NOW + 5_000, number, coordinator, escrow: true, ..TransactionId::default() }
}

fn decide(transaction: TransactionId) -> Step {
    Step::Decide { transaction, others: Vec::new(), above: 0 }
}

fn put(key: &'static str, value: i64) -> Operation {
    Operation::put(key.into(), counter::format(value), Condition::None)
}

fn add(key: &'static str, delta: i64) -> Operation {
    Operation::add(key.into(), Addition::new(delta, None, None))
}

fn take(key: &'static str, amount: i64) -> Operation {
    Operation::add(key.into(), Addition::new(-amount, Some(0), None))
}

fn add_with_ttl(key: &'static str) -> Operation {
    let action =
        Action::Add { addition: Addition::new(1, None, None), return_value: false, ttl_ms: Some(100) };
    Operation { action, ..add(key, 1) }
}

fn expiring(key: &'static str, expiry: Expiry) -> Operation {
    Operation {
        action: Action::PutExpiring(PutValue::new(key.as_bytes(), "5".into()), expiry),
        ..put(key, 5)
    }
}

fn failed(error: AddError) -> Outcome {
    Outcome::AddFailed { operation: FailedOperation::Index(0), error }
}

#[test]
fn sums_are_written_in_version_order_whichever_finish_arrives_first() {
    let (mut shard, early, late) = (Shard::with("a", 10), id(1, 2), id(2, 3));
    shard.reserve(early, [add("a", 1)]);
    let version = shard.reserve(late, [add("a", 2)]);
    assert_eq!(shard.commit(late, version + 20), []);
    assert_eq!(shard.commit(late, version + 20), [], "a copy changes nothing");
    assert_eq!(shard.commit(early, version + 10), [(11, version + 10), (13, version + 20)]);
    assert_eq!(shard.machine.escrow(), &Escrow::default());
}

#[test]
fn held_add_does_not_wait_for_a_later_reservation() {
    let (mut shard, [first, second, third]) = (Shard::default(), [1, 2, 3].map(|number| id(number, 2)));
    shard.reserve(first, [add("a", 1)]);
    let version = shard.reserve(second, [add("a", 2)]) + 1;
    shard.commit(second, version);
    shard.reserve(third, [add("a", 4)]);
    assert_eq!(sums(&shard.finish(first, Decision::Abort)), [(2, version)]);
}

#[test]
fn add_is_admitted_rejected_or_delayed_by_the_possible_outcomes() {
    let mut shard = Shard::with("a", 10);
    shard.reserve(id(1, 2), [take("a", 6)]);
    shard.reserve(id(2, 2), [add("a", 5)]);
    assert_eq!(shard.prepare(id(3, 2), take("a", 16)), failed(AddError::OutOfBounds));
    assert_eq!(shard.prepare(id(3, 2), take("a", 15)), Outcome::Locked(id(1, 2)));
    assert_eq!(shard.prepare(id(3, 2), take("a", 5)), Outcome::Locked(id(1, 2)));
    shard.reserve(id(3, 2), [take("a", 4)]);
}

#[test]
fn unbounded_add_waits_if_it_could_break_the_bound_of_a_reservation() {
    let mut shard = Shard::with("a", 10);
    shard.reserve(id(1, 2), [Operation::add("a".into(), Addition::new(-6, Some(0), Some(7)))]);
    for delta in [-5, 4] {
        assert_eq!(shard.prepare(id(2, 2), add("a", delta)), Outcome::Locked(id(1, 2)));
    }
    shard.reserve(id(2, 2), [add("a", -4)]);
    shard.reserve(id(3, 2), [add("a", 3)]);
}

#[test]
fn overflow_is_a_bound() {
    let mut shard = Shard::with("a", i64::MAX - 10);
    shard.reserve(id(1, 2), [add("a", 6)]);
    assert_eq!(shard.prepare(id(2, 2), add("a", 5)), Outcome::Locked(id(1, 2)));
    assert_eq!(shard.prepare(id(2, 2), add("a", 11)), failed(AddError::Overflow));
    shard.reserve(id(2, 2), [add("a", i64::MIN)]);
}

#[test]
fn reservation_blocks_everything_but_adds_in_escrow() {
    let (mut shard, holder) = (Shard::default(), id(1, 2));
    shard.reserve(holder, [add("a", 1)]);
    let conditional = Operation { condition: Condition::IfVersion(0), ..add("a", 1) };
    let range = Step::PrepareRanges {
        transaction: id(2, 2),
        ranges: vec![KeyRange::default()],
        predicates: Vec::new(),
    };
    let outcomes = [
        shard.write(add("a", 1)),
        shard.prepare(id(2, 2), put("a", 1)),
        shard.prepare(id(2, 2), Operation::check("a".into(), 0)),
        shard.prepare(id(2, 2), conditional),
        shard.prepare(TransactionId { escrow: false, ..id(2, 2) }, add("a", 1)),
        shard.step(Vec::new(), range).outcome,
    ];
    assert_eq!(outcomes[..], vec![Outcome::Locked(holder); 6]);
    assert_eq!(shard.machine.transactions().locks().writer(b"a"), Some(holder));
}

#[test]
fn coordinators_of_one_lane_exclude_each_other() {
    let mut shard = Shard::default();
    shard.reserve(id(1, 2), [add("a", 1)]);
    assert_eq!(shard.prepare(id(2, 34), add("a", 1)), Outcome::Locked(id(1, 2)));
}

#[test]
fn doubled_lanes_let_more_coordinators_share_a_key() {
    let (mut shard, doubled) = (Shard::default(), |id| TransactionId { lane_doublings: 2, ..id });
    let transactions = [id(1, 2), id(2, 34), id(3, 66)].map(doubled);
    for transaction in transactions {
        shard.reserve(transaction, [add("a", 1)]);
        let step = Step::Decide { transaction, others: vec![ShardNumber(3)], above: 1 };
        assert_eq!(
            Shard::default().step(Vec::new(), step).version % 128,
            u64::from(transaction.coordinator.0)
        );
    }
    for colliding in [id(4, 98), doubled(id(5, 130))] {
        assert_eq!(shard.prepare(colliding, add("a", 1)), Outcome::Locked(transactions[0]));
    }
}

#[test]
fn coordinators_with_equal_clocks_commit_at_different_versions() {
    let versions = [1, 2].map(|coordinator| {
        let step = Step::Decide { transaction: id(1, coordinator), others: vec![ShardNumber(3)], above: 1 };
        Shard::default().step(Vec::new(), step).version
    });
    assert_eq!(versions.map(|version| version % LANES), [1, 2]);
}

#[test]
fn coordinator_holds_its_add_once_and_applies_its_other_writes() {
    let mut shard = Shard::default();
    let prepared = shard.reserve(id(1, 2), [add("a", 1)]);
    let request = RequestId { session: 5, sequence: 1, lowest_unacknowledged: 1, register_until_ms: NOW + 1 };
    let earlier = Lane::any_of(ShardNumber(2)).round_up(prepared + 1);
    let [first, retry] = [2, 3].map(|number| {
        let operations = vec![add("a", 10), add("b", 7)];
        shard.apply(WriteCommand::of_step(NOW + 1, request, operations, decide(id(number, HERE))).unwrap())
    });
    assert_eq!((&retry.outcome, shard.value("a"), shard.value("b")), (&first.outcome, 0, 7));
    assert_eq!(shard.commit(id(1, 2), earlier), [(1, earlier), (11, first.version)]);
}

#[test]
fn account_keeps_the_deadline_and_admits_no_add_after_it() {
    let mut shard = Shard::default();
    shard.write(expiring("a", Expiry::After { ttl_ms: 50 }));
    shard.reserve(id(1, 2), [add("a", 1)]);
    let version = shard.reserve(id(2, 2), [add_with_ttl("a")]);
    shard.elapsed_ms = 50;
    assert_eq!(shard.prepare(id(3, 2), add("a", 1)), Outcome::Locked(id(1, 2)));
    shard.commit(id(1, 2), version + 1);
    shard.commit(id(2, 2), version + 2);
    assert_eq!(shard.store.0[&b"a"[..]], (7, version + 2, Deadline { at_ms: NOW + 50, lease_ms: 0 }));
}

#[test]
fn reservation_does_not_make_an_absent_key_present() {
    let if_present = |key| Operation { condition: Condition::IfPresent, ..add(key, 1) };
    let mut shard = Shard::with("stored", 5);
    shard.reserve(id(1, 2), [add("absent", 1), add("stored", 1)]);
    assert_eq!(shard.prepare(id(2, 2), if_present("absent")), Outcome::LostRace);
    assert_eq!(shard.step(vec![if_present("absent")], decide(id(3, HERE))).outcome, Outcome::LostRace);
    let version = shard.reserve(id(4, 2), [if_present("stored")]);
    shard.finish(id(1, 2), Decision::Abort);
    assert_eq!(shard.commit(id(4, 2), version + 1), [(6, version + 1)]);
    assert_eq!(shard.store.version(b"absent"), None);
}

#[test]
fn add_whose_deadline_depends_on_the_order_locks_its_key() {
    let mut shard = Shard::default();
    shard.write(expiring("lease", Expiry::Lease { ttl_ms: 500 }));
    shard.write(expiring("expired", Expiry::At { at_ms: NOW }));
    let version =
        shard.reserve(id(1, 2), [add("lease", 1), add("absent", 1), add("expired", 1), add_with_ttl("new")]);
    for operation in [add("lease", 1), add("expired", 1), add("new", 1), add_with_ttl("absent")] {
        assert_eq!(shard.prepare(id(2, 2), operation), Outcome::Locked(id(1, 2)));
    }
    assert_eq!(shard.commit(id(1, 2), version + 1), [(1, version + 1)]);
    assert_eq!(["lease", "absent", "expired", "new"].map(|key| shard.value(key)), [6, 1, 1, 1]);
}

#[test]
fn history_has_each_sum_at_its_version_and_in_its_transaction() {
    let mut shard = Shard::default();
    shard.step(Vec::new(), Step::History(HistoryStep::Record(vec![KeyRange::default()])));
    shard.reserve(id(1, 2), [add("a", 1)]);
    let version = shard.reserve(id(2, 3), [add("a", 2), put("b", 7), add("c", 4)]);
    shard.commit(id(2, 3), version + 2);
    shard.commit(id(1, 2), version + 1);
    let describe = |change: &v1::Change| {
        let (key, value) = (change.key.escape_ascii(), change.value.escape_ascii());
        format!("{key}={value} +{} by {}", change.version - version, change.transaction)
    };
    let recorded: Vec<String> = shard.recorded().iter().map(describe).collect();
    assert_eq!(recorded, ["a=1 +1 by 1", "b=7 +2 by 2", "a=3 +2 by 2", "c=4 +2 by 2"]);
}

#[test]
fn adds_behind_a_transaction_in_doubt_are_limited() {
    let (mut escrow, operations) = (Escrow::default(), [add("a", 1)]);
    let (transaction, addition) = (id(1, 2), Addition::new(1, None, None));
    let stored = Stored { value: None, deadline: Deadline::NONE };
    escrow.reserve(b"a", Some(stored), Reservation { transaction, version: 1, addition, position: 0 });
    for version in 2..=KEY_ADDS_MAX as u64 {
        assert_eq!(
            escrow.verdict(b"a", &operations[0].action, Lane::any_of(ShardNumber(HERE)), NOW),
            Some(Verdict::Admit)
        );
        escrow.hold(b"a", Held { version, transaction: version, delta: 1, position: 0 });
    }
    let verdict = escrow.verdict(b"a", &operations[0].action, Lane::any_of(ShardNumber(HERE)), NOW);
    assert_eq!(verdict, Some(Verdict::Wait(transaction)));
    assert_eq!(escrow.finish(&transaction, &operations, None).len(), KEY_ADDS_MAX - 1);
    assert_eq!(escrow, Escrow::default());
}

#[test]
fn section_must_match_the_prepared_adds() {
    let mut shard = Shard::default();
    shard.reserve(id(1, 2), [add("a", 1)]);
    let (section, transactions) = (shard.machine.escrow().encode().unwrap(), shard.machine.transactions());
    assert!(Escrow::decode(None, transactions).is_err());
    assert!(Escrow::decode(Some(&section), &Default::default()).is_err());
    assert!(
        (0..section.len())
            .all(|length| Escrow::decode(Some(&section.slice(..length)), transactions).is_err())
    );
}

const KEYS: [&str; 2] = ["a", "b"];

/// The addition for each of [`KEYS`], if any.
type Adds = [Option<Addition>; 2];

#[derive(Clone, Debug)]
enum Event {
    Prepare(Adds, u32),
    /// The coordinator of a prepared transaction commits it, with a clock that has advanced by this much.
    DecideElsewhere(usize, u64),
    /// The shard learns of a commit, or else aborts the transaction.
    Finish(usize),
    DecideHere(Adds),
    Put(usize, i64),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let addition = (-4..=4_i64, proptest::option::of(-2..=1_i64), proptest::option::of(6..=12_i64));
    let addition = addition.prop_map(|(delta, at_least, at_most)| Addition::new(delta, at_least, at_most));
    let adds = proptest::array::uniform2(proptest::option::weighted(0.7, addition));
    let coordinator = proptest::sample::select(vec![2, 2, 3, 3, 4, 33, 34]);
    let event = prop_oneof![
        5 => (adds.clone(), coordinator).prop_map(|(adds, coordinator)| Event::Prepare(adds, coordinator)),
        5 => (0..8_usize, 0..40_u64).prop_map(|(which, advance)| Event::DecideElsewhere(which, advance)),
        3 => (0..8_usize).prop_map(Event::Finish),
        2 => adds.prop_map(Event::DecideHere),
        1 => (0..2_usize, 0..8_i64).prop_map(|(key, value)| Event::Put(key, value)),
    ];
    vec(event, 1..60)
}

struct Prepared {
    transaction: TransactionId,
    adds: Adds,
    version: u64,
    decision: Decision,
}

/// A shard, and the serial execution in the order of the decisions.
#[derive(Default)]
struct Model {
    shard: Shard,
    values: [i64; 2],
    prepared: Vec<Prepared>,
    /// The last version of each other coordinator.
    clocks: BTreeMap<ShardNumber, u64>,
    /// The adds and the version of each committed transaction, by its number.
    committed: BTreeMap<u64, (Adds, u64)>,
}

impl Model {
    fn run(&mut self, number: u64, event: Event) {
        let operations = |adds: Adds| -> Vec<Operation> {
            KEYS.into_iter().zip(adds).filter_map(|(key, it)| Some(Operation::add(key.into(), it?))).collect()
        };
        match event {
            Event::Prepare(adds, coordinator) => {
                let transaction = id(number, coordinator);
                match self.shard.step(operations(adds), Step::Prepare(transaction)).outcome {
                    Outcome::Prepared { version } => {
                        self.prepared.push(Prepared {
                            transaction,
                            adds,
                            version,
                            decision: Decision::Abort,
                        });
                    }
                    other => self.check_failure(adds, &other),
                }
            }
            Event::DecideElsewhere(which, advance) => {
                let Some(prepared) = self.prepared.get_mut(which).filter(|it| !it.decision.commits()) else {
                    return;
                };
                let (transaction, adds) = (prepared.transaction, prepared.adds);
                let clock = self.clocks.entry(transaction.coordinator).or_default();
                let version = Lane::of(&transaction).round_up(prepared.version.max(*clock) + 1 + advance);
                (*clock, prepared.decision) = (version, Decision::Commit { version });
                self.commit(transaction.number, adds, version);
            }
            Event::Finish(which) if which < self.prepared.len() => self.finish(which),
            Event::Finish(_) => {}
            Event::DecideHere(adds) => match self.shard.step(operations(adds), decide(id(number, HERE))) {
                Applied { outcome: Outcome::Applied(_), version, .. } => self.commit(number, adds, version),
                other => self.check_failure(adds, &other.outcome),
            },
            Event::Put(key, value) => {
                if matches!(self.shard.write(put(KEYS[key], value)), Outcome::Applied(_)) {
                    self.values[key] = value;
                }
            }
        }
    }

    fn commit(&mut self, number: u64, adds: Adds, version: u64) {
        for (value, addition) in self.values.iter_mut().zip(adds) {
            *value = addition.map_or(*value, |it| it.apply(*value).expect("the bounds hold in serial order"));
        }
        self.committed.insert(number, (adds, version));
    }

    fn check_failure(&self, adds: Adds, outcome: &Outcome) {
        if let Outcome::AddFailed { operation, error } = outcome {
            let mut results =
                adds.iter().zip(self.values).filter_map(|(it, value)| Some((*it)?.apply(value)));
            assert_eq!(results.nth(operation.number()), Some(Err(*error)), "the add fails on the true value");
        } else {
            assert!(matches!(outcome, Outcome::Locked(_)), "{outcome:?}");
        }
    }

    fn finish(&mut self, which: usize) {
        let Prepared { transaction, decision, .. } = self.prepared.remove(which);
        for sum in self.shard.finish(transaction, decision).sums {
            let (adds, version) = self.committed[&sum.transaction];
            let addition = adds[usize::from(sum.key == KEYS[1])].expect("the transaction adds to the key");
            let expected =
                addition.apply(sum.previous.unwrap_or(0)).expect("the bounds hold in version order");
            assert_eq!((sum.value, sum.version), (counter::format(expected), version));
        }
    }

    fn check_unlocked_keys(&self) {
        for (key, value) in KEYS.into_iter().zip(self.values) {
            if self.shard.machine.transactions().locks().writer(key.as_bytes()).is_none() {
                assert_eq!(self.shard.value(key), value, "a read of {key} sees every commit");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(61),
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_interleaving_matches_a_serial_execution(events in events()) {
        let mut model = Model::default();
        for (number, event) in (1..).zip(events) {
            model.run(number, event);
            model.check_unlocked_keys();
        }
        while !model.prepared.is_empty() {
            model.finish(0);
        }
        model.check_unlocked_keys();
        prop_assert_eq!(model.shard.machine.escrow(), &Escrow::default());
    }
}

fn prepare_ranges(transaction: TransactionId) -> Step {
    let ranges = vec![crate::command::step::KeyRange { start: "m".into(), end: "p".into() }];
    Step::PrepareRanges { transaction, ranges, predicates: Vec::new() }
}

#[test]
fn decision_ends_the_reservations_of_a_coordinator_with_ranges() {
    let (mut shard, own, other) = (Shard::with("a", 10), id(1, HERE), id(2, 2));
    shard.step(vec![add("a", 1), put("n", 7)], prepare_ranges(own));
    let earlier = shard.reserve(other, [add("a", 2)]) + 1;
    assert_eq!(shard.commit(other, earlier), []);
    assert_eq!(shard.step(vec![add("a", 1)], decide(own)).outcome, Outcome::Over, "it would add twice");
    let decided = shard.step(vec![put("n", 7)], decide(own));
    assert_eq!(sums(&decided), [(12, earlier), (13, decided.version)]);
    assert_eq!((decided.version % LANES, shard.value("n")), (HERE.into(), 7));
    assert!(shard.machine.escrow().is_empty() && shard.machine.transactions().locks().is_empty());
}

#[test]
fn add_inside_its_own_range_takes_an_exclusive_lock() {
    let (mut shard, own) = (Shard::with("n", 10), id(1, HERE));
    shard.step(vec![add("n", 1)], prepare_ranges(own));
    assert_eq!(shard.prepare(id(2, 2), add("n", 2)), Outcome::Locked(own));
    shard.step(vec![add("n", 1)], decide(own));
    assert_eq!(shard.value("n"), 11);
}
