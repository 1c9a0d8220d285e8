//! Which versions the state machine assigns. Each machine is restarted after every command.

use std::collections::BTreeMap;

use bytes::Bytes;
use krita_engine::Change;
use krita_proto::sharding::ShardNumber;
use proptest::prelude::*;

use super::*;
use crate::command::step::{Decision, Step, TransactionId};
use crate::command::{Condition, Operation, RequestId, WriteCommand};
use crate::transactions::ATTEMPT_TTL_MS;
use crate::{KeyVersions, Machine, Outcome};

const NOW: u64 = 1_800_000_000_000;
const HOUR_MS: u64 = 3_600_000;

#[derive(Clone, Default)]
struct Keys(BTreeMap<Bytes, u64>);

impl KeyVersions for Keys {
    fn version(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key).copied()
    }

    fn counter(&self, _: &[u8]) -> Option<i64> {
        None
    }
}

#[derive(Clone, Default)]
struct Shard {
    machine: Machine,
    keys: Keys,
}

impl Shard {
    fn apply(&mut self, command: &WriteCommand) -> Outcome {
        let command = WriteCommand::decode(&command.encode()).unwrap();
        let applied = self.machine.apply(self.machine.applied_index() + 1, &command, &self.keys);
        for change in applied.changes {
            match change {
                Change::Put { key, .. } | Change::Computed { key, .. } => {
                    self.keys.0.insert(key, applied.version);
                }
                Change::Delete { key } => drop(self.keys.0.remove(&key)),
                Change::Touch { .. }
                | Change::Renew { .. }
                | Change::Insert { .. }
                | Change::Remove { .. }
                | Change::Trim { .. }
                | Change::DeleteRange { .. }
                | Change::DeleteWhere { .. } => {}
            }
        }
        let restarted = Machine::decode(&self.machine.encode()).unwrap();
        assert_eq!(restarted, self.machine);
        self.machine = restarted;
        applied.outcome
    }

    /// Puts the key `k`, and returns its version.
    fn put(&mut self, log_time_ms: u64) -> u64 {
        self.apply(&WriteCommand::new(log_time_ms, RequestId::default(), put()).unwrap().clocked());
        self.version()
    }

    fn put_in_old_format(&mut self, log_time_ms: u64) -> u64 {
        self.apply(&WriteCommand::new(log_time_ms, RequestId::default(), put()).unwrap().in_old_format(3));
        self.version()
    }

    fn step(&mut self, log_time_ms: u64, operations: Vec<Operation>, step: Step) -> Outcome {
        let command = WriteCommand::of_step(log_time_ms, RequestId::default(), operations, step).unwrap();
        self.apply(&command.clocked())
    }

    fn prepare(&mut self, log_time_ms: u64, operations: Vec<Operation>) -> u64 {
        match self.step(log_time_ms, operations, Step::Prepare(TRANSACTION)) {
            Outcome::Prepared { version } => version,
            other => panic!("{other:?}"),
        }
    }

    fn version(&self) -> u64 {
        self.keys.version(b"k").unwrap()
    }
}

const TRANSACTION: TransactionId = TransactionId {
    deadline_ms: NOW + HOUR_MS + ATTEMPT_TTL_MS,
    number: 1,
    coordinator: ShardNumber(1),
    began_ms: NOW,
    read_only: false,
    escrow: false,
    lane_doublings: 0,
};

fn put() -> Vec<Operation> {
    vec![Operation::put("k".into(), "v".into(), Condition::None)]
}

#[test]
fn versions_are_log_indexes_until_the_clock_starts() {
    let mut shard = Shard::default();
    assert_eq!([shard.put_in_old_format(NOW), shard.put_in_old_format(NOW)], [1, 2]);
    assert_eq!(shard.machine.encode()[0], 1, "older releases can read the checkpoint");
    assert_eq!(shard.put(NOW), NOW * 1000);
}

#[test]
fn a_command_in_an_older_format_does_not_stop_the_clock() {
    let mut shard = Shard::default();
    shard.put(NOW);
    assert_eq!(shard.put_in_old_format(NOW), NOW * 1000 + 1);
}

#[test]
fn a_rolled_back_shard_does_not_reuse_a_version() {
    let mut shard = Shard::default();
    shard.put(NOW);
    let mut image = shard.clone();
    let lost = shard.put(NOW + 10);
    assert!(image.put(NOW + 20) > lost);
}

#[test]
fn versions_keep_growing_after_the_clock_is_advanced_beyond_log_time() {
    let (mut shard, floor) = (Shard::default(), (NOW + HOUR_MS) * 1000);
    assert_eq!(shard.step(NOW, vec![], Step::AdvanceClock(floor)), Outcome::Finished);
    assert!(shard.put(NOW) > floor);
}

#[test]
fn a_retry_returns_the_original_version() {
    let request = RequestId { session: 7, sequence: 1, lowest_unacknowledged: 1, register_until_ms: NOW + 1 };
    let write = |time| WriteCommand::new(time, request, put()).unwrap().clocked();
    let mut shard = Shard::default();
    let first = shard.apply(&write(NOW));
    assert!(matches!(&first, Outcome::Applied(results) if results[0].version == NOW * 1000));
    assert_eq!(shard.apply(&write(NOW + 5)), first);
}

#[test]
fn a_transaction_commits_at_one_version_above_every_prepare() {
    let [mut coordinator, mut fast, mut reader] = [(); 3].map(|()| Shard::default());
    let before = fast.put(NOW + HOUR_MS);
    let check = vec![Operation::check("k".into(), 0)];
    let above = fast.prepare(NOW + HOUR_MS, put()).max(reader.prepare(NOW, check));
    coordinator.step(
        NOW,
        put(),
        Step::Decide { transaction: TRANSACTION, others: vec![ShardNumber(2), ShardNumber(3)], above },
    );
    let version = coordinator.version();
    assert!(version > above && above > before);

    let decision = Decision::Commit { version };
    assert_eq!(coordinator.step(NOW, vec![], Step::Settle(TRANSACTION)), Outcome::Settled(decision));
    fast.step(NOW + HOUR_MS + 50, put(), Step::Finish { transaction: TRANSACTION, decision });
    assert_eq!(fast.version(), version, "although this shard's clock has passed it");
    reader.step(NOW, vec![], Step::Finish { transaction: TRANSACTION, decision });
    assert!(reader.put(NOW) > version, "a participant that only read advances too");
}

/// The decisions in old logs ignore the prepares' versions.
#[test]
fn participants_assign_their_own_versions_if_the_decision_has_no_prepare_version() {
    let [mut coordinator, mut fast] = [(); 2].map(|()| Shard::default());
    let prepared = fast.prepare(NOW + HOUR_MS, put());
    coordinator.step(
        NOW,
        put(),
        Step::Decide { transaction: TRANSACTION, others: vec![ShardNumber(2)], above: 0 },
    );
    let decision = coordinator.machine.transactions().commit_of(&TRANSACTION).unwrap();
    fast.step(NOW, put(), Step::Finish { transaction: TRANSACTION, decision });
    assert!(fast.version() > prepared);
}

#[test]
fn replicas_that_assign_different_versions_have_different_hashes() {
    let [mut one, mut other] = [(); 2].map(|()| Shard::default());
    one.put(NOW);
    other.put(NOW + 1);
    assert_ne!(one.machine.state_hash(), other.machine.state_hash());
}

#[test]
fn a_step_with_a_version_out_of_range_is_rejected() {
    let step = Step::AdvanceClock(VERSION_MAX + 1);
    assert!(WriteCommand::of_step(NOW, RequestId::default(), vec![], step).is_err());
}

proptest! {
    #[test]
    fn versions_grow_and_fit_in_a_json_number_for_any_log_times(
        writes in prop::collection::vec((prop_oneof![0..5u64, NOW..NOW + 5, any::<u64>()], any::<bool>()), 1..40),
    ) {
        let (mut shard, mut previous) = (Shard::default(), 0);
        for (log_time_ms, is_clocked) in writes {
            let version = if is_clocked { shard.put(log_time_ms) } else { shard.put_in_old_format(log_time_ms) };
            prop_assert!(previous < version && version <= VERSION_MAX);
            prop_assert_eq!(shard.machine.version(), version);
            previous = version;
        }
    }
}
