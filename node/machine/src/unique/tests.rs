//! Which puts a shard with a unique index applies. The machine restarts from its encoding after every command.

use std::collections::{BTreeMap, BTreeSet};

use krita_engine::Deadline;
use krita_json::{IndexFields, Path, TermKind, UNIQUE_VALUES_MAX};
use krita_proto::sharding::ShardNumber;

use super::*;
use crate::command::index::IndexStep;
use crate::command::patch::PatchStep;
use crate::command::step::{Decision, TransactionId};
use crate::command::transfer::{ImportBatch, Outgoing, TakeOver, TransferAction, TransferId, TransferStep};
use crate::command::unique::Clearance;
use crate::command::{Action, Condition, Expiry, Operation, PutValue, RequestId};
use crate::indexes::Definition;

const NOW_MS: u64 = 1_800_000_000_000;
const ID: IndexId = IndexId(5);
const ANN: &str = r#"{"email": "ann"}"#;
const TRANSACTION: TransactionId = TransactionId {
    deadline_ms: NOW_MS + 5_000,
    number: 7,
    coordinator: ShardNumber(2),
    began_ms: NOW_MS,
    read_only: false,
    escrow: false,
    lane_doublings: 0,
};

/// A machine with a model of its store.
#[derive(Default)]
struct Shard {
    machine: Machine,
    keys: Keys,
    claims: BTreeSet<Claim>,
    elapsed_ms: u64,
}

#[derive(Default)]
struct Keys(BTreeMap<Bytes, (u64, Deadline)>);

impl KeyVersions for Keys {
    fn version(&self, key: &[u8]) -> Option<u64> {
        self.0.get(key).map(|(version, _)| *version)
    }

    fn deadline(&self, key: &[u8]) -> Deadline {
        self.0[key].1
    }

    fn counter(&self, _: &[u8]) -> Option<i64> {
        None
    }
}

fn definition(id: IndexId, fields: &str) -> Definition {
    let fields = IndexFields::new(TermKind::Instant, Path::parse_list(fields).unwrap()).unwrap();
    Definition {
        id,
        prefix: "user/".into(),
        fields,
        unique: krita_json::Uniqueness::Global,
        scope: crate::indexes::Scope::All,
    }
}

fn put(key: &'static str, value: &'static str) -> Operation {
    Operation::put(key.into(), value.into(), Condition::None)
}

fn claim(key: &'static str) -> Claim {
    let values = UniqueValue::all([&definition(ID, "email")], b"", ANN.as_bytes()).unwrap();
    Claim { value: *values.first().unwrap(), version: 0, key: key.into() }
}

fn request(sequence: u64) -> RequestId {
    RequestId { session: 9, sequence, lowest_unacknowledged: 1, register_until_ms: NOW_MS + 20_000 }
}

fn is_applied(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Applied(_))
}

impl Shard {
    fn enforcing(machine: Machine) -> Self {
        let mut shard = Self { machine, ..Self::default() };
        shard.enforce(ID);
        shard
    }

    fn enforce(&mut self, id: IndexId) {
        self.step(Vec::new(), Step::Index(IndexStep::Add(definition(id, "email"))), None);
        assert_eq!(self.unique(UniqueStep::Enforce { id, name: "by_email".to_owned() }), Outcome::Finished);
    }

    fn apply(&mut self, command: WriteCommand) -> Outcome {
        let command = command.clocked();
        assert_eq!(WriteCommand::decode(&command.encode()).as_ref(), Ok(&command));
        let applied = self.machine.apply(self.machine.applied_index() + 1, &command, &self.keys);
        let restarted = Machine::decode(&self.machine.encode()).unwrap();
        assert_eq!(restarted, std::mem::replace(&mut self.machine, restarted.clone()));
        for change in applied.changes {
            if let Change::Put { key, deadline, .. } = change {
                self.keys.0.insert(key, (applied.version, deadline));
            } else if let Change::Insert { space: CLAIMS, key, .. } = change {
                self.claims.insert(Claim::decode(&key).unwrap());
            } else if let Change::Remove { space: CLAIMS, key } = change {
                self.claims.remove(&Claim::decode(&key).unwrap());
            }
        }
        applied.outcome
    }

    fn step(&mut self, operations: Vec<Operation>, step: Step, clearance: Option<Clearance>) -> Outcome {
        let command = WriteCommand::of_step(NOW_MS + self.elapsed_ms, RequestId::default(), operations, step);
        self.apply(command.unwrap().with_clearance(clearance))
    }

    fn unique(&mut self, step: UniqueStep) -> Outcome {
        self.step(Vec::new(), Step::Unique(step), None)
    }

    fn write(&mut self, operations: Vec<Operation>, clearance: Clearance) -> Outcome {
        self.step(operations, Step::Patch(PatchStep::Apply(Vec::new())), Some(clearance))
    }

    fn plain(&mut self, request: RequestId, operation: Operation) -> Outcome {
        self.apply(WriteCommand::new(NOW_MS, request, vec![operation]).unwrap())
    }

    fn fence(&mut self, key: &'static str, version: u64) -> Outcome {
        self.step(vec![Operation::check(key.into(), version)], Step::Unique(UniqueStep::Fence), None)
    }

    fn clearance(&self) -> Clearance {
        let checked = self.machine.enforced().last_id();
        Clearance { checked, since: self.machine.version(), moves_values: false, claimed: 0 }
    }

    fn transfer(&mut self, action: TransferAction) -> Outcome {
        let step = TransferStep { id: TransferId(1), shard: ShardNumber(3), slice_count: 2, action };
        self.step(Vec::new(), Step::Transfer(step), None)
    }

    fn verification(&self) -> Verification {
        self.machine.unique().get(ID).unwrap().verification.clone()
    }

    fn pass(&mut self) -> Outcome {
        let Verification::Running { round, .. } = self.verification() else { panic!("it has ended") };
        self.unique(UniqueStep::Verified { id: ID, round, next: Bytes::new() })
    }
}

#[test]
fn put_of_a_unique_value_needs_a_clearance_for_every_enforced_index() {
    let mut shard = Shard::enforcing(Machine::new());
    let none = RequestId::default();
    assert_eq!(shard.plain(none, put("user/1", ANN)), Outcome::LostRace);
    assert_eq!(shard.step(vec![put("user/1", ANN)], Step::Prepare(TRANSACTION), None), Outcome::LostRace);
    for needs_none in [put("other/1", ANN), put("user/1", r#"{"email": null}"#), put("user/1", "text")] {
        assert!(is_applied(&shard.plain(none, needs_none)));
    }
    let old = shard.clearance();
    assert!(is_applied(&shard.write(vec![put("user/1", ANN)], old)));

    shard.enforce(ID.next());
    assert_eq!(shard.write(vec![put("user/1", ANN)], old), Outcome::LostRace);
    shard.step(Vec::new(), Step::Index(IndexStep::Drop(ID.next())), None);
    assert!(is_applied(&shard.write(vec![put("user/1", ANN)], old)));
}

#[test]
fn write_from_before_the_index_keeps_its_outcome_and_its_commit() {
    let mut shard = Shard::default();
    let first = shard.plain(request(1), put("user/1", ANN));
    shard.step(vec![put("user/2", ANN)], Step::Prepare(TRANSACTION), None);
    shard.enforce(ID);
    assert_eq!(shard.plain(request(1), put("user/1", ANN)), first);
    let commit = Step::Finish { transaction: TRANSACTION, decision: Decision::Commit { version: 0 } };
    assert_eq!(shard.step(vec![put("user/2", ANN)], commit, None), Outcome::Finished);
    assert!(shard.keys.version(b"user/2").is_some());
}

#[test]
fn fence_voids_only_the_earlier_clearances_of_its_key() {
    let mut shard = Shard::enforcing(Machine::new());
    let old = shard.clearance();
    assert_eq!(shard.fence("user/1", 0), Outcome::Finished);
    let new = shard.clearance();
    assert_eq!(shard.write(vec![put("user/1", ANN)], old), Outcome::LostRace);
    assert!(is_applied(&shard.write(vec![put("user/2", ANN)], old)));
    assert!(is_applied(&shard.write(vec![put("user/1", ANN)], new)));
    assert!(matches!(shard.fence("user/1", 0), Outcome::ConditionFailed { .. }), "the write came first");
}

#[test]
fn forgotten_fence_still_voids_earlier_clearances() {
    let mut fences = Fences::default();
    (1..=fences::FENCES_MAX as u64 + 1).for_each(|version| fences.add(version, &version.to_le_bytes()));
    assert!(fences.after(0)(&1_u64.to_le_bytes()));
    assert!(!fences.after(1)(&1_u64.to_le_bytes()) && fences.after(1)(&2_u64.to_le_bytes()));
}

#[test]
fn key_cannot_be_fenced_while_a_lock_may_change_it_or_keep_it_alive() {
    let mut shard = Shard::enforcing(Machine::new());
    let action = Action::PutExpiring(PutValue::new(b"user/1", ANN.into()), Expiry::After { ttl_ms: 100 });
    shard.write(vec![Operation { action, ..put("user/1", ANN) }], shard.clearance());
    let read = Operation::check("user/1".into(), shard.keys.version(b"user/1").unwrap());
    let clearance = Some(Clearance::of_transaction(ID));
    shard.step(vec![read, put("user/2", ANN)], Step::Prepare(TRANSACTION), clearance);
    shard.elapsed_ms = 200;
    assert_eq!(
        [shard.fence("user/1", 0), shard.fence("user/2", 0)],
        [Outcome::Locked(TRANSACTION), Outcome::Locked(TRANSACTION)]
    );
    shard.step(Vec::new(), Step::Finish { transaction: TRANSACTION, decision: Decision::Abort }, None);
    assert_eq!(shard.fence("user/1", 0), Outcome::Finished, "the key has expired");
}

#[test]
fn write_that_may_move_a_value_fences_its_keys() {
    let mut shard = Shard::enforcing(Machine::new());
    let old = shard.clearance();
    let delete = Operation::delete("user/1".into(), Condition::None);
    shard.write(vec![delete, put("user/2", ANN)], Clearance { moves_values: true, ..old });
    assert_eq!(shard.write(vec![put("user/1", ANN)], old), Outcome::LostRace);

    let (operations, clearance) = (vec![put("user/3", "{}")], Some(Clearance::of_transaction(ID)));
    shard.step(operations.clone(), Step::Prepare(TRANSACTION), clearance);
    let old = shard.clearance();
    let decide = Step::Decide { transaction: TRANSACTION, others: Vec::new(), above: 0 };
    assert!(is_applied(&shard.step(operations, decide, clearance)), "it holds the lock itself");
    assert_eq!(shard.write(vec![put("user/3", ANN)], old), Outcome::LostRace);
    assert!(shard.machine.transactions().locks().is_empty());
}

#[test]
fn violation_is_recorded_unless_a_condition_fails_or_a_patch_is_stale() {
    let mut shard = Shard::enforcing(Machine::new());
    let operation = FailedOperation::Index(0);
    let mut refuse = |sequence, version, patches| {
        let step = Step::Unique(UniqueStep::Refuse { operation, index: ID, patches });
        let checks = vec![Operation::check("user/1".into(), version)];
        shard.apply(
            WriteCommand::of_step(NOW_MS, request(sequence), checks, step).unwrap().with_request_digest(3),
        )
    };
    let violation = Outcome::UniqueViolation { operation, index: ID };
    assert_eq!(refuse(1, 7, vec![0]), Outcome::LostRace);
    assert_eq!(refuse(1, 0, vec![0]), violation);
    assert_eq!(refuse(1, 7, Vec::new()), violation, "a retry gets the first outcome");
    assert_eq!(refuse(2, 7, Vec::new()), Outcome::ConditionFailed { operation, current_version: 0 });
}

#[test]
fn claims_on_one_value_are_stored_in_order_and_purged_only_where_they_are_foreign() {
    let mut shard = Shard::default();
    for key in ["user/2", "user/1"] {
        assert!(matches!(shard.unique(UniqueStep::Register(vec![claim(key)])), Outcome::Prepared { .. }));
    }
    let stored = Vec::from_iter(shard.claims.iter().cloned());
    assert!(stored[0].key == "user/2" && stored[0].encode() < stored[1].encode());
    shard.unique(UniqueStep::Purge(stored.clone()));
    shard.unique(UniqueStep::Release(stored[..1].to_vec()));
    assert_eq!(Vec::from_iter(shard.claims.iter().cloned()), stored[1..]);

    shard.machine = Machine::owning(2, None);
    assert_eq!(shard.unique(UniqueStep::Register(vec![claim("user/3")])), Outcome::NotOwner);
    shard.unique(UniqueStep::Purge(stored));
    assert!(shard.claims.is_empty());
}

#[test]
fn target_imports_claims_and_verifies_whatever_its_source_has_not() {
    for verified in [vec![ID], Vec::new()] {
        let mut target = Shard::enforcing(Machine::owning(2, None));
        target.pass();
        let (old, imported) = (target.clearance(), Claim { version: 4, ..claim("user/1") });
        target.transfer(TransferAction::Accept(HashRange::ALL));
        let mut batch = ImportBatch::default();
        batch.claim(imported.clone());
        target.transfer(batch.finish(0, Bytes::new()).0);
        target.unique(UniqueStep::Purge(vec![imported.clone()]));
        assert_eq!(target.claims, BTreeSet::from([imported]));

        let take_over = |verified| {
            TransferAction::TakeOver(TakeOver {
                imports: 1,
                version: 9,
                log_time_ms: 0,
                history: Default::default(),
                verified,
            })
        };
        assert_eq!(target.transfer(take_over(vec![ID, ID.next()])), Outcome::NoRoom);
        assert_eq!(target.transfer(take_over(verified.clone())), Outcome::Finished);
        assert_eq!(target.machine.unique().passed(), verified);
        assert_eq!(target.write(vec![put("user/1", ANN)], old), Outcome::LostRace);
    }
}

#[test]
fn verification_ignores_stale_steps_and_pauses_while_a_range_is_sealed() {
    let mut source = Shard::enforcing(Machine::owning(2, Some(HashRange::ALL)));
    let Verification::Running { round, .. } = source.verification() else { panic!("it starts") };
    assert_eq!(
        source.unique(UniqueStep::Verified { id: ID, round, next: "user/5".into() }),
        Outcome::Finished
    );
    let duplicates = vec![Duplicate::new(b"user/1", &[b'k'; 4096])];
    assert_eq!(
        source.unique(UniqueStep::Fail { id: ID, round, duplicates: duplicates.clone() }),
        Outcome::Over
    );

    source.transfer(TransferAction::Offer(Outgoing {
        range: HashRange::of_slice(2, 2),
        target: ShardNumber(4),
    }));
    source.transfer(TransferAction::Seal);
    assert_eq!(source.pass(), Outcome::NoRoom);
    source.transfer(TransferAction::Release);
    let Verification::Running { round, .. } = source.verification() else { panic!("it continues") };
    source.unique(UniqueStep::Fail { id: ID, round, duplicates: duplicates.clone() });
    assert_eq!(source.verification(), Verification::Failed(duplicates));
}

#[test]
fn passed_index_cannot_fail_and_a_failed_one_still_checks_writes() {
    for has_passed in [true, false] {
        let mut shard = Shard::enforcing(Machine::new());
        let Verification::Running { round, .. } = shard.verification() else { panic!("it starts") };
        if has_passed {
            shard.pass();
        }
        let duplicates = vec![Duplicate::new(b"user/1", b"user/2")];
        shard.unique(UniqueStep::Fail { id: ID, round, duplicates });
        assert_eq!(shard.verification() == Verification::Passed, has_passed);
        assert_eq!(shard.plain(RequestId::default(), put("user/3", ANN)), Outcome::LostRace);
    }
}

#[test]
fn unique_values_depend_on_the_index_and_on_every_field() {
    let values = |id, json: &str| UniqueValue::all([&definition(id, "shop, tags[]")], b"", json.as_bytes());
    let both = values(ID, r#"{"shop": 1, "tags": ["a", "b", "a"]}"#).unwrap();
    assert_eq!(both.len(), 2);
    assert!(values(ID, r#"{"tags": ["b"], "shop": 1.0}"#).unwrap().is_subset(&both));
    for (id, json) in [
        (ID, r#"{"shop": 2, "tags": ["b"]}"#),
        (ID, r#"{"shop": "b", "tags": [1]}"#),
        (ID.next(), r#"{"shop": 1, "tags": ["b"]}"#),
    ] {
        let other = values(id, json).unwrap();
        assert!(other.len() == 1 && other.is_disjoint(&both), "{json}");
    }
    let many = format!(r#"{{"shop": 1, "tags": {:?}}}"#, Vec::from_iter(0..=UNIQUE_VALUES_MAX));
    assert_eq!(values(ID, &many), Err(TooManyValues(ID)));
}

#[test]
fn write_may_not_give_one_value_to_two_keys_even_if_one_has_it_already() {
    let (enforced, mut demands) = (Shard::enforcing(Machine::new()).machine.enforced(), Demands::default());
    for (operation, key) in ["user/1", "other/2", "user/3"].into_iter().enumerate() {
        demands.add(&enforced, operation, &key.into(), Some(ANN.as_bytes())).unwrap();
    }
    let rejected =
        |demands: &Demands| Vec::from_iter(demands.duplicates().iter().map(|it| it.demand.operation));
    assert_eq!(rejected(&demands), [2]);
    demands.keep(|demand| demand.key == "user/3");
    assert_eq!(rejected(&demands), [0]);
    let first = &demands.wanted()[0];
    assert!(demands.frees(b"user/3", first) && !demands.frees(b"other/2", first));
}

#[test]
fn plain_batch_takes_values_only_from_its_earlier_operations() {
    let (enforced, mut demands) = (Shard::enforcing(Machine::new()).machine.enforced(), Demands::serial());
    for (operation, key) in ["user/1", "user/2"].into_iter().enumerate() {
        demands.add(&enforced, operation, &key.into(), Some(ANN.as_bytes())).unwrap();
    }
    assert!(demands.frees(b"user/1", &demands.wanted()[1]));
    assert!(!demands.frees(b"user/2", &demands.wanted()[0]));
}

fn per_tag(id: IndexId) -> Definition {
    Definition { unique: krita_json::Uniqueness::PerTag, ..definition(id, "email") }
}

/// Returns a shard with these indexes per tag, and a clearance that claims a command's first value.
fn claiming_shard(ids: &[IndexId]) -> (Shard, Clearance) {
    let mut shard = Shard::default();
    for &id in ids {
        shard.step(Vec::new(), Step::Index(IndexStep::Add(per_tag(id))), None);
        shard.unique(UniqueStep::Enforce { id, name: "by_email".to_owned() });
    }
    let clearance = Clearance { claimed: 1, ..shard.clearance() };
    (shard, clearance)
}

#[test]
fn only_the_first_entry_claims_a_value_of_a_tag() {
    let (mut shard, clearance) = claiming_shard(&[ID]);
    assert!(is_applied(&shard.write(vec![put("user/{a}/1", ANN)], clearance)));
    assert_eq!(shard.write(vec![put("user/{a}/2", ANN)], clearance), Outcome::LostRace);
    shard.step(vec![put("user/{b}/1", ANN)], Step::Prepare(TRANSACTION), Some(clearance));
    assert_eq!(shard.write(vec![put("user/{b}/2", ANN)], clearance), Outcome::LostRace);
    let position = |key: &[u8]| krita_proto::placement::KeyPlacement::HashTag.position(key);
    assert!(shard.claims.len() == 2 && shard.claims.iter().all(|it| it.value.position == position(&it.key)));
}

#[test]
fn separate_registration_voids_a_claim_in_an_entry() {
    let (mut shard, clearance) = claiming_shard(&[ID]);
    let value = *UniqueValue::all([&per_tag(ID)], b"user/{a}/1", ANN.as_bytes()).unwrap().first().unwrap();
    shard.unique(UniqueStep::Register(vec![Claim { value, version: 0, key: "user/{a}/1".into() }]));
    assert_eq!(shard.write(vec![put("user/{a}/2", ANN)], clearance), Outcome::LostRace);
}

#[test]
fn dropped_index_voids_the_numbering_of_claimed_values() {
    let (mut shard, clearance) = claiming_shard(&[ID, ID.next()]);
    shard.step(Vec::new(), Step::Index(IndexStep::Drop(ID)), None);
    assert_eq!(shard.write(vec![put("user/{a}/1", ANN)], clearance), Outcome::LostRace);
}

#[test]
fn failed_write_claims_nothing() {
    let (mut shard, clearance) = claiming_shard(&[ID]);
    let outcome = shard
        .write(vec![Operation { condition: Condition::IfVersion(1), ..put("user/{a}/1", ANN) }], clearance);
    assert!(matches!(outcome, Outcome::ConditionFailed { .. }) && shard.claims.is_empty());
}

fn probed() -> Definition {
    Definition { scope: crate::indexes::Scope::Tags, ..per_tag(ID) }
}

fn probing_shard() -> Shard {
    let mut shard = Shard::default();
    shard.step(Vec::new(), Step::Index(IndexStep::Add(probed())), None);
    shard.unique(UniqueStep::Enforce { id: ID, name: "by_email".to_owned() });
    shard
}

#[test]
fn probed_index_stores_no_claim_but_voids_a_rival_and_lists_a_prepared_one() {
    let mut shard = probing_shard();
    let clearance = Clearance { claimed: 1, ..shard.clearance() };
    assert!(is_applied(&shard.write(vec![put("user/{a}/1", ANN)], clearance)));
    assert_eq!(shard.write(vec![put("user/other/{a}", ANN)], clearance), Outcome::LostRace);
    shard.step(vec![put("user/{b}/1", ANN)], Step::Prepare(TRANSACTION), Some(clearance));
    let separate = TransactionId { number: 8, ..TRANSACTION };
    shard.step(vec![put("user/{c}/2", ANN)], Step::Prepare(separate), Some(shard.clearance()));
    assert!(shard.claims.is_empty() && shard.machine.transactions().is_prepared(&separate));
    let rivals = |key: &'static str| {
        let mut demands = Demands::default();
        demands.add(&shard.machine.enforced(), 0, &key.into(), Some(ANN.as_bytes())).unwrap();
        Vec::from_iter(shard.machine.prepared_rivals(&demands).into_iter().map(|claim| claim.key))
    };
    assert_eq!(rivals("user/other/{b}"), ["user/{b}/1"]);
    assert!(rivals("user/{b}/1").is_empty() && rivals("user/{c}/1").is_empty());
}

#[test]
fn end_of_a_probed_build_voids_the_writes_in_flight() {
    let mut shard = probing_shard();
    let clearance = Clearance { claimed: 1, ..shard.clearance() };
    assert!(!shard.machine.enforces_all(&[ID]));
    let (from, next, spelling) = (probed().prefix, Bytes::new(), krita_json::Spelling::Any);
    let batch =
        crate::command::index::BuildBatch { id: ID, from, next, keys: 0, entries: Vec::new(), spelling };
    shard.step(Vec::new(), Step::Index(IndexStep::Build(batch)), None);
    assert!(shard.machine.enforces_all(&[ID]));
    assert_eq!(shard.write(vec![put("user/{a}/1", ANN)], clearance), Outcome::LostRace);
}

#[test]
fn filtered_prefix_of_an_entry_is_what_a_write_probes() {
    let index = Definition { fields: definition(ID, "email, n").fields, ..probed() };
    let (key, json) = (b"user/x/{a}/1", br#"{"email": "ann", "n": 1.0}"#);
    let entries = Vec::from_iter(index.entries_of(krita_proto::placement::KeyPlacement::HashTag, key, json));
    let probe = index.probe_of(b"user/{a}/2", br#"{"n": 1, "email": "\u0061nn"}"#).unwrap();
    assert_eq!(entries, [[&probe[..], key].concat()]);
    assert_eq!(crate::spaces::probed_prefix(crate::spaces::INDEXES, &entries[0]), Some(&probe[..]));
    assert_eq!(index.split(&entries[0]).map(|(_, key)| key), Some(&key[..]));
    assert_eq!(index.entries_of(krita_proto::placement::KeyPlacement::HashTag, b"user/1", json).count(), 0);
}
