//! Applies commands to a real store on the simulated disk, as a replica does.

use krita_engine::{CheckpointMeta, EntryRecord, Index, LogId, Options, ReplicaId, Term};
use krita_node_machine::command::fingerprint::{FingerprintId, IdempotencyStep};
use krita_node_machine::command::history::HistoryStep;
use krita_node_machine::command::step::{KeyRange, Step};
use krita_node_machine::command::{
    Action, Condition, Expiry, Operation, PutValue, RequestId, decode_commands,
};
use krita_node_machine::expiry::HELD_LEASE;
use krita_node_machine::history::COPIED_VALUE_BYTES_MAX;
use krita_node_machine::{Machine, Outcome};
use krita_proto::counter::{AddError, Addition};

use super::*;
use crate::handles::testing::{self, TestContext};

const SHARD: ShardId = ShardId(1);

/// A replica without Raft. Its log is new, so it stores even short values of puts in the log.
struct Shard {
    store: Store,
    machine: Machine,
    read_ahead: ReadAhead,
    /// The number of times that applying has waited for the disk.
    reads: u32,
}

impl Shard {
    /// Opens the log at its last checkpoint, with cold caches.
    async fn open(context: &TestContext) -> Self {
        context.runtime.create_directory("/data".as_ref()).await.unwrap();
        let options = Options { segment_bytes: 8 << 20, ..Options::new("/data/log".into(), LogId(0)) };
        let (store, recovered) = krita_engine::open(context.runtime.clone(), options).await.unwrap();
        let machine = match recovered.first() {
            Some(shard) => Machine::decode(&shard.checkpoint.machine).unwrap(),
            None => {
                store.create_shard(SHARD, ReplicaId(1), CheckpointMeta::default()).await.unwrap();
                Machine::new()
            }
        };
        Self { store, machine, read_ahead: ReadAhead::default(), reads: 0 }
    }

    /// A shard whose checkpoint has this value at the key "k".
    async fn with_cold_value(context: &TestContext, value: impl Into<Bytes>) -> Self {
        let mut shard = Self::open(context).await;
        shard.append(vec![put(value)]).await;
        shard.apply().await.unwrap();
        let (applied, machine) = (Index(1), shard.machine.encode());
        let meta = CheckpointMeta { applied, term: Term(1), machine, ..CheckpointMeta::default() };
        shard.store.checkpoint(SHARD, meta).await.unwrap();
        shard.restart(context).await
    }

    async fn restart(self, context: &TestContext) -> Self {
        self.store.close().await;
        Self::open(context).await
    }

    /// Writes one entry for each operation.
    async fn append(&self, operations: Vec<Operation>) {
        let mut batch = self.store.batch();
        for (index, operation) in (self.store.last_index(SHARD).unwrap().0 + 1..).zip(operations) {
            let payload = WriteCommand::new(0, RequestId::default(), vec![operation]).unwrap().encode();
            batch.entry(SHARD, EntryRecord { index: Index(index), term: Term(1), kind: 0, payload });
        }
        self.store.write(batch).await.unwrap();
    }

    /// Applies the rest of the log, and returns the result of each add.
    async fn apply(&mut self) -> Result<Vec<Result<i64, AddError>>, ReadError> {
        let (from, through) = (self.store.applied(SHARD).unwrap().next(), Index(u64::MAX));
        let entries = self.store.read_entries(SHARD, from, through, usize::MAX).await?;
        let mut sums = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            let command = WriteCommand::decode(&entry.payload).unwrap();
            let state = loop {
                if let Some(state) = self.read_ahead.state_for(&self.store, SHARD, &command) {
                    break state;
                }
                assert!(self.read_ahead.attempts <= ATTEMPTS_MAX, "the last attempt reads everything");
                let payloads =
                    entries[position..].iter().map(|entry| decode_commands(&entry.payload).unwrap());
                let wanted = self.read_ahead.plan(&self.store, SHARD, payloads);
                self.read_ahead.set_fetched(wanted.read(&self.store, SHARD).await?);
                self.reads += 1;
            };
            let applied = self.machine.apply(entry.index.0, &command, &state);
            self.store.apply_at(SHARD, entry.index, Index(applied.version), applied.changes);
            self.read_ahead.entry_applied();
            match applied.outcome {
                Outcome::Applied(results) => sums.extend(results[0].sum.map(Ok)),
                Outcome::AddFailed { error, .. } => sums.push(Err(error)),
                other => panic!("unexpected outcome {other:?}"),
            }
        }
        Ok(sums)
    }

    /// Logs and applies an operation whose command protects leases. Returns whether a lease has refused it, and the
    /// number of keys that were read for it.
    async fn write_protected(&mut self, operation: Operation) -> (bool, usize) {
        let command = WriteCommand::new(0, RequestId::default(), vec![operation]).unwrap();
        let (index, payload) =
            (self.store.last_index(SHARD).unwrap().next(), command.protecting_leases().encode());
        let mut batch = self.store.batch();
        batch.entry(SHARD, EntryRecord { index, term: Term(1), kind: 0, payload: payload.clone() });
        self.store.write(batch).await.unwrap();
        let (command, mut lookups) = (WriteCommand::decode(&payload).unwrap(), 0);
        let state = loop {
            if let Some(mut state) = self.read_ahead.state_for(&self.store, SHARD, &command)
                && self.read_ahead.add_leases(&self.store, SHARD, &command, &mut state)
            {
                break state;
            }
            assert!(self.read_ahead.attempts <= ATTEMPTS_MAX, "the last attempt reads everything");
            let window = || [Commands::from([command.clone()])].into_iter();
            let wanted = self.read_ahead.plan(&self.store, SHARD, window());
            let wanted = self.read_ahead.plan_leases(wanted, window());
            lookups += wanted.versions.len();
            self.read_ahead.set_fetched(wanted.read(&self.store, SHARD).await.unwrap());
        };
        let applied = self.machine.apply(index.0, &command, &state);
        self.read_ahead.observe(&applied.changes);
        self.store.apply_at(SHARD, index, Index(applied.version), applied.changes);
        self.read_ahead.entry_applied();
        (matches!(applied.outcome, Outcome::ConditionFailed { current_version: HELD_LEASE, .. }), lookups)
    }

    /// Applies the rest of the log as if the previous values of `range` were recorded, and returns those of "k".
    async fn apply_with_previous(&mut self, range: KeyRange) -> Vec<Previous> {
        let step = Step::History(HistoryStep::RecordPrevious(vec![range]));
        let record = WriteCommand::of_step(0, RequestId::default(), Vec::new(), step).unwrap();
        let record = record.clocked();
        let mut recorder = Machine::new();
        recorder.apply(1, &record, &self.read_ahead.state_for(&self.store, SHARD, &record).unwrap());
        let history = recorder.history();

        let from = self.store.applied(SHARD).unwrap().next();
        let entries = self.store.read_entries(SHARD, from, Index(u64::MAX), usize::MAX).await.unwrap();
        let mut values = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            let command = WriteCommand::decode(&entry.payload).unwrap();
            let state = loop {
                if let Some(mut state) = self.read_ahead.state_for(&self.store, SHARD, &command)
                    && self.read_ahead.add_previous(&self.store, SHARD, &command, history, &mut state)
                {
                    break state;
                }
                assert!(self.read_ahead.attempts <= ATTEMPTS_MAX, "the last attempt reads everything");
                let payloads =
                    entries[position..].iter().map(|entry| decode_commands(&entry.payload).unwrap());
                let wanted = self.read_ahead.plan(&self.store, SHARD, payloads.clone());
                let fetched = wanted.with_previous(payloads, history).read(&self.store, SHARD).await;
                self.read_ahead.set_fetched(fetched.unwrap());
                self.reads += 1;
            };
            values.push(state.previous_value(b"k"));
            let applied = self.machine.apply(entry.index.0, &command, &state);
            self.read_ahead.observe(&applied.changes);
            self.store.apply_at(SHARD, entry.index, Index(applied.version), applied.changes);
            self.read_ahead.entry_applied();
        }
        values
    }
}

fn put(value: impl Into<Bytes>) -> Operation {
    Operation::put("k".into(), value.into(), Condition::None)
}

fn decrement() -> Operation {
    Operation::add("k".into(), Addition::new(-1, Some(0), None))
}

/// Flips a byte of `value` in the log.
fn corrupt(context: &TestContext, value: &[u8]) {
    let disk = context.simulation.disk(context.host);
    let mut found = disk.files().into_iter().filter_map(|path| {
        let offset = disk.read(&path)?.windows(value.len()).position(|window| window == value)?;
        Some((path, offset))
    });
    let (path, offset) = found.next().expect("the value is in a file");
    disk.flip_byte(path, offset as u64);
}

#[test]
fn adds_in_one_window_accumulate_and_give_the_same_results_on_replay() {
    testing::run(async |context| {
        let mut shard = Shard::with_cold_value(&context, "40").await;
        shard.append(vec![decrement(); 64]).await;
        let expected: Vec<_> = (0..40).rev().map(Ok).chain([Err(AddError::OutOfBounds); 24]).collect();
        assert_eq!(shard.apply().await.unwrap(), expected);
        assert_eq!(shard.reads, 1);
        let hash = shard.machine.state_hash();
        let mut shard = shard.restart(&context).await;
        assert_eq!(shard.apply().await.unwrap(), expected);
        assert_eq!(shard.machine.state_hash(), hash);
    });
}

#[test]
fn write_in_the_window_invalidates_the_prefetched_value() {
    testing::run(async |context| {
        let mut shard = Shard::with_cold_value(&context, "40").await;
        let delete = Operation::delete("k".into(), Condition::None);
        shard
            .append(vec![decrement(), put("7"), decrement(), put("x"), decrement(), delete, decrement()])
            .await;
        let expected = [Ok(39), Ok(6), Err(AddError::NotAnInteger), Err(AddError::OutOfBounds)];
        assert_eq!(shard.apply().await.unwrap(), expected);
    });
}

#[test]
fn a_long_value_is_rejected_without_being_read() {
    testing::run(async |context| {
        let mut shard = Shard::with_cold_value(&context, vec![b'1'; 100_000]).await;
        shard.append(vec![decrement()]).await;
        assert_eq!(shard.apply().await.unwrap(), [Err(AddError::NotAnInteger)]);
        assert_eq!(shard.store.statistics().cache_misses, 0);
    });
}

#[test]
fn a_corrupt_counter_fails_the_read_and_applies_nothing() {
    testing::run(async |context| {
        let mut shard = Shard::with_cold_value(&context, "123456789").await;
        corrupt(&context, b"123456789");
        shard.append(vec![decrement()]).await;
        assert!(matches!(shard.apply().await, Err(ReadError::Corruption(_))));
        assert_eq!(shard.machine.applied_index(), 1);
    });
}

#[test]
fn last_read_attempt_succeeds_without_the_store_caches() {
    testing::run(async |context| {
        let mut shard = Shard::with_cold_value(&context, "40").await;
        let command = WriteCommand::new(0, RequestId::default(), vec![decrement()]).unwrap();
        shard.read_ahead.attempts = ATTEMPTS_MAX;
        let wanted =
            shard.read_ahead.plan(&shard.store, SHARD, [Commands::from([command.clone()])].into_iter());
        shard.read_ahead.set_fetched(wanted.read(&shard.store, SHARD).await.unwrap());
        let read_ahead = std::mem::take(&mut shard.read_ahead);
        let cold = shard.restart(&context).await;
        let state = read_ahead.state_for(&cold.store, SHARD, &command).unwrap();
        assert_eq!((state.version(b"k"), state.counter(b"k")), (Some(1), Some(40)));
    });
}

#[test]
fn previous_values_follow_the_writes_of_a_window_after_one_read() {
    testing::run(async |context| {
        let mut shard = Shard::with_cold_value(&context, "40").await;
        let delete = Operation::delete("k".into(), Condition::None);
        shard.append(vec![put("7"), put(vec![0; COPIED_VALUE_BYTES_MAX + 1]), delete, put("8")]).await;
        let value = |text: &'static str| Previous::Value(text.into());
        let expected = [value("40"), value("7"), Previous::Unknown, Previous::Absent];
        assert_eq!(shard.apply_with_previous(KeyRange::default()).await, expected);
        assert_eq!(shard.reads, 1);
    });
}

#[test]
fn record_is_read_again_after_a_command_that_names_it() {
    testing::run(async |context| {
        let Shard { store, mut read_ahead, .. } = Shard::open(&context).await;
        let [first, other] = [1, 2].map(|id| {
            let step =
                Step::Fingerprint(IdempotencyStep::Sweep(vec![RecordKey::new(0, FingerprintId([id; 16]))]));
            let sweep = WriteCommand::of_step(0, RequestId::default(), Vec::new(), step).unwrap();
            sweep.clocked()
        });
        let wanted = read_ahead.plan(
            &store,
            SHARD,
            [&first, &other].map(|it| Commands::from([it.clone()])).into_iter(),
        );
        read_ahead.set_fetched(wanted.read(&store, SHARD).await.unwrap());
        assert!(read_ahead.state_for(&store, SHARD, &first).is_some());
        read_ahead.command_applied(&first);
        assert!(read_ahead.state_for(&store, SHARD, &first).is_none(), "the record may have changed");
        assert!(read_ahead.state_for(&store, SHARD, &other).is_some());
    });
}

#[test]
fn put_outside_the_ranges_with_previous_values_reads_nothing() {
    testing::run(async |context| {
        let mut shard = Shard::with_cold_value(&context, "40").await;
        shard.append(vec![put("7")]).await;
        let range = KeyRange { start: "a".into(), end: "b".into() };
        assert_eq!(shard.apply_with_previous(range).await, [Previous::Unknown]);
        assert_eq!(shard.reads, 0);
    });
}

#[test]
fn only_its_release_changes_a_lease_and_other_blind_puts_need_no_lookup() {
    testing::run(async |context| {
        let operation =
            |key: &'static str, condition, action| Operation { key: key.into(), condition, action };
        let grant = |key: &'static str| {
            let action = Action::PutExpiring(
                PutValue::new(key.as_bytes(), "me".into()),
                Expiry::Lease { ttl_ms: 500 },
            );
            operation(key, Condition::IfVersion(0), action)
        };
        let overwrite = |key: &'static str, condition| Operation::put(key.into(), "1".into(), condition);
        let mut shard = Shard::open(&context).await;
        shard.append(vec![grant("lock"), put("old")]).await;
        shard.apply().await.unwrap();
        let (applied, machine) = (Index(2), shard.machine.encode());
        let meta = CheckpointMeta { applied, term: Term(1), machine, ..CheckpointMeta::default() };
        shard.store.checkpoint(SHARD, meta).await.unwrap();
        let mut shard = shard.restart(&context).await;

        assert_eq!(shard.write_protected(put("new")).await, (false, 0));
        assert_eq!(shard.write_protected(overwrite("lock", Condition::None)).await, (true, 1));
        for plain in [
            overwrite("lock", Condition::IfVersion(1)),
            operation("lock", Condition::None, Action::Delete),
            operation("lock", Condition::IfNotVersion(0), Action::Delete),
            operation("lock", Condition::None, Action::Touch { ttl_ms: None }),
            Operation::add("lock".into(), Addition::new(1, None, None)),
        ] {
            assert!(shard.write_protected(plain.clone()).await.0, "{plain:?}");
        }
        for allowed in [
            operation("lock", Condition::IfVersion(1), Action::Renew { ttl_ms: 500 }),
            operation("lock", Condition::IfVersion(1), Action::Delete),
            overwrite("lock", Condition::None),
            grant("later"),
        ] {
            assert!(!shard.write_protected(allowed.clone()).await.0, "{allowed:?}");
        }
        assert!(shard.write_protected(overwrite("later", Condition::None)).await.0);
    });
}
