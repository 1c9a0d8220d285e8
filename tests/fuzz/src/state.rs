//! Fuzzes commands, the state in checkpoints and snapshots, and the small files in a data directory.

use bytes::Bytes;
use krita_json::{IndexFields, TermKind, Uniqueness};
use krita_node::identity::{ClusterId, ClusterRecord, Member, NodeUuid};
use krita_node::machine::command::history::HistoryStep;
use krita_node::machine::command::index::{BuildBatch, IndexStep};
use krita_node::machine::command::parts::{PartHeader, Parts};
use krita_node::machine::command::patch::{PatchError, PatchStep, Rejection};
use krita_node::machine::command::span::Span;
use krita_node::machine::command::step::{Decision, Step, TransactionId};
use krita_node::machine::command::transfer::{
    ImportBatch, KeyState, Outgoing, Purge, TakeOver, TransferAction, TransferId, TransferStep,
};
use krita_node::machine::command::{
    Action, Condition, DueKey, Expiry, Operation, PutValue, RequestId, Sweep, WriteCommand, is_sound_put,
    regions_of,
};
use krita_node::machine::indexes::{Definition, IndexId, Scope, Stamp, id_of};
use krita_node::machine::ownership::journal::{self, JournalPosition};
use krita_node::machine::sessions::SessionCursor;
use krita_node::machine::{FailedOperation, KeyVersions, Machine, spaces};
use krita_node::meta::placement::{Candidate, place};
use krita_node::meta::{Command, Join, MetaState, NamedIndex, NodeDescription};
use krita_node::parsers;
use krita_proto::counter::{AddError, Addition};
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::routing::ring_position;
use krita_proto::sharding::{ShardNumber, SliceNumber};

use crate::front_ends;

/// A store in which a key exists if its first byte is even.
struct EvenKeys;

impl KeyVersions for EvenKeys {
    fn version(&self, key: &[u8]) -> Option<u64> {
        key.first().is_some_and(|byte| byte % 2 == 0).then_some(1)
    }

    fn counter(&self, key: &[u8]) -> Option<i64> {
        key.get(1).map(|byte| i64::from(*byte))
    }
}

/// Decodes an entry's payload, scans it as compaction does, and applies it twice.
pub fn command(input: &[u8]) {
    let payload = Bytes::copy_from_slice(input);
    for region in regions_of(input) {
        let end = region.offset as usize + region.length as usize;
        assert!(end <= input.len() && region.key_offset + region.key_length <= region.offset);
    }
    if let Some((term, key)) = id_of(input).and_then(|id| index(id.0).split(input)) {
        assert!(input.ends_with(&[term, key].concat()), "an index entry ends with its term and key");
    }
    if let Some((position, _)) = journal::parse_item(&payload) {
        assert!(input.starts_with(&position.key()), "a journal item starts with its position");
    }
    let is_sound = is_sound_put(input);
    let Ok(command) = WriteCommand::decode(&payload) else {
        return assert!(!is_sound, "a payload that does not decode is not a valid put");
    };
    assert_eq!(command.encode(), payload, "the encoding is canonical");
    if is_sound {
        command.verify_values().expect("a valid put has correct checksums");
    }
    for mut machine in [machine_with_all(), importing_machine()] {
        let index = machine.applied_index();
        for index in index + 1..index + 3 {
            machine.apply(index, &command, &EvenKeys);
        }
        let again = Machine::decode(&machine.encode()).expect("an encoded value decodes");
        assert_eq!(again, machine, "the state round-trips");
    }
}

const TRANSACTION: TransactionId = TransactionId {
    deadline_ms: 9_000,
    number: 77,
    coordinator: ShardNumber(2),
    began_ms: 1_000,
    read_only: false,
    escrow: false,
    lane_doublings: 0,
};

/// Example commands: writes, and each step of a transaction.
fn commands() -> Vec<WriteCommand> {
    let request = RequestId { session: 5, sequence: 1, lowest_unacknowledged: 1, register_until_ms: 2_000 };
    let put = Operation::put("a".into(), "1".into(), Condition::None);
    let add = Operation::add("nn".into(), Addition::new(-1, Some(0), None));
    let operations = vec![
        put.clone(),
        Operation::put("b".into(), vec![7; 40].into(), Condition::IfVersion(0)),
        Operation::delete("c".into(), Condition::None),
    ];
    let one = WriteCommand::new(1_000, request, vec![put]).expect("within all limits");
    let many = WriteCommand::new(1_001, RequestId { sequence: 2, ..request }, operations.clone());
    let step = |sequence, operations, step| {
        let request = RequestId { sequence, ..request };
        WriteCommand::of_step(1_002, request, operations, step).expect("within all limits")
    };
    let (transaction, decision) = (TRANSACTION, Decision::Commit { version: 0 });
    let on = |key: &'static str, action: Action<Bytes>| {
        let action = action.map_value(|value| PutValue::new(key.as_bytes(), value));
        Operation { key: key.into(), condition: Condition::None, action }
    };
    let expiring = vec![
        on("e", Action::PutExpiring("1".into(), Expiry::After { ttl_ms: 5 })),
        on("f", Action::PutExpiring("1".into(), Expiry::Lease { ttl_ms: 100 })),
        on("gg", Action::Touch { ttl_ms: Some(5) }),
    ];
    let keys = vec![DueKey { key: "ee".into(), remaining_ms: 0 }];
    let sweep = Sweep { checked_ms: 1_000, below: "z".into(), keys, ..Sweep::default() };
    let rejection = PatchStep::Reject { operation: 2, reason: Rejection::Value(PatchError::NotJson) };
    let part =
        |operations, request| PartHeader { operations, anchor: 0, request, fingerprint: None, patches: None };
    let parts = Parts(vec![part(2, RequestId { sequence: 21, ..request }), part(1, RequestId::default())]);
    let parts = WriteCommand::of_step(1_005, RequestId::default(), operations.clone(), Step::Parts(parts));
    let parts = parts.expect("within all limits").clocked();
    vec![
        one.clone().in_old_format(3),
        many.expect("within all limits"),
        step(3, vec![Operation::check("d".into(), 1)], Step::Prepare(transaction)),
        step(4, operations.clone(), Step::Finish { transaction, decision }),
        step(
            5,
            operations.clone(),
            Step::Decide { transaction, others: vec![ShardNumber(3), ShardNumber(4)], above: 0 },
        ),
        step(6, vec![], Step::Refuse { operation: FailedOperation::Index(1), current_version: 9 })
            .with_request_digest(5),
        step(7, vec![], Step::Settle(TransactionId { number: 78, ..transaction })),
        step(8, vec![], Step::Forget(vec![transaction])),
        step(9, vec![], Step::Freeze(TransactionId { number: 79, ..transaction })),
        one.clocked(),
        WriteCommand::new(1_002, RequestId::default(), expiring).expect("within all limits").clocked(),
        step(18, vec![], Step::Expire(sweep)).clocked(),
        step(16, vec![], Step::History(HistoryStep::Record(vec![Default::default()]))).clocked(),
        step(17, vec![], Step::History(HistoryStep::Reserve(8_000_000))).clocked(),
        step(13, vec![add.clone()], Step::Prepare(TransactionId { number: 80, ..transaction })),
        step(
            14,
            vec![],
            Step::RefuseAdd { operation: FailedOperation::Index(1), error: AddError::OutOfBounds },
        ),
        WriteCommand::new(1_003, RequestId { sequence: 15, ..request }, vec![add])
            .expect("within all limits"),
        step(19, operations.clone(), Step::Patch(PatchStep::Apply(vec![1]))).clocked(),
        step(20, vec![Operation::check("hh".into(), 0)], Step::Patch(rejection)).clocked(),
        step(10, vec![], Step::AdvanceClock(5_000_000)).clocked(),
        step(
            11,
            operations.clone(),
            Step::Finish { transaction, decision: Decision::Commit { version: 6_000_000 } },
        ),
        step(12, operations, Step::Decide { transaction, others: vec![ShardNumber(3)], above: 7_000_000 })
            .clocked(),
    ]
    .into_iter()
    .chain(index_steps().map(|index| step(19, vec![], Step::Index(index)).clocked()))
    .chain(transfer_commands())
    .chain([parts])
    .chain(Span::of(&[("a".into(), 1), ("b".into(), 2)]).map(|span| step(21, vec![], Step::DeleteSpan(span))))
    .chain([step(22, vec![], Step::Skip(3)), step(23, vec![], Step::Adopt(1))])
    .chain(per_tag_steps().map(|index| step(24, vec![], Step::Index(index)).clocked()))
    .collect()
}

fn transfer(id: u64, action: TransferAction, puts: Vec<Operation>) -> WriteCommand {
    let step = TransferStep { id: TransferId(id), shard: ShardNumber(1), slice_count: 2, action };
    WriteCommand::of_transfer(1_004, step, puts).expect("within all limits")
}

/// Commands with which shard 1 imports the other slice and then transfers it away again. The last command has a scope.
fn transfer_commands() -> Vec<WriteCommand> {
    let range = HashRange::of_slice(2, 2);
    let mut keys =
        (b'a'..=b'z').map(|byte| Bytes::from(vec![byte])).filter(|key| range.contains(ring_position(key)));
    let [stored, deleted] = [(); 2].map(|()| keys.next().expect("the slice has such keys"));
    let (mut batch, value) = (ImportBatch::default(), PutValue::new(&stored, "1".into()));
    batch.put(
        stored.clone(),
        value.value,
        value.checksum,
        KeyState { version: 9, deadline: Default::default() },
    );
    batch.delete(deleted);
    batch.sessions(
        Machine::new().sessions().export(SliceNumber(2)..=SliceNumber(2), SessionCursor::START, 1_000).0,
    );
    let (import, puts) = batch.finish(0, "cursor".into());
    let take_over = TakeOver {
        imports: 1,
        version: 9,
        log_time_ms: 1_005,
        history: Default::default(),
        verified: Vec::new(),
    };
    let purge = Purge { round: 9, next: "z".into(), keys: vec![stored.clone()] };
    let later = [
        (1, TransferAction::TakeOver(take_over)),
        (2, TransferAction::Offer(Outgoing { range, target: ShardNumber(3) })),
        (2, TransferAction::TrimJournal(JournalPosition { index: 4, ordinal: 1 })),
        (2, TransferAction::Seal),
        (2, TransferAction::Release),
        (2, TransferAction::Purge(purge)),
        (3, TransferAction::Cancel),
        (4, TransferAction::Abandon),
        (5, TransferAction::Reset(Some(range))),
    ];
    let delete =
        WriteCommand::new(1_005, RequestId::default(), vec![Operation::delete(stored, Condition::None)]);
    [transfer(1, TransferAction::Accept(range), vec![]), transfer(1, import, puts)]
        .into_iter()
        .chain(later.map(|(id, action)| transfer(id, action, vec![])))
        .chain([delete.expect("within all limits").with_scope(range)])
        .collect()
}

/// A machine that has accepted the first of [`transfer_commands`].
fn importing_machine() -> Machine {
    let mut machine = Machine::new();
    machine.apply(2, &transfer(1, TransferAction::Accept(HashRange::of_slice(2, 2)), vec![]), &EvenKeys);
    machine
}

fn index(id: u64) -> Definition {
    Definition::with_text_terms(IndexId(id), Bytes::new(), "f.g".parse().expect("a path"))
}

/// Steps that leave one index ready, one being built, and one dropped.
fn index_steps() -> [IndexStep; 9] {
    let entries = Vec::from_iter(index(1).entry_of(b"a", br#"{"f":{"g":1}}"#));
    let batch = BuildBatch {
        id: IndexId(1),
        from: Bytes::new(),
        next: Bytes::new(),
        keys: 1,
        entries: entries.clone(),
        spelling: krita_json::Spelling::Any,
    };
    [
        IndexStep::Add(index(1)),
        IndexStep::Add(index(2)),
        IndexStep::Add(index(3)),
        IndexStep::Build(batch),
        IndexStep::Remove { checked: 5, entries },
        IndexStep::Purge(IndexId(2)),
        IndexStep::Forget(IndexId(2)),
        IndexStep::Drop(IndexId(2)),
        IndexStep::Cleaned(5),
    ]
}

/// Steps that build an index which is unique per tag. Its entry has a stamp.
fn per_tag_steps() -> [IndexStep; 2] {
    let fields = IndexFields::new(TermKind::Instant, vec!["f".parse().expect("a path")]).expect("one field");
    let index = Definition { fields, unique: Uniqueness::PerTag, scope: Scope::Tags, ..index(4) };
    let entries = index.entries_of(KeyPlacement::HashTag, b"{a}b", br#"{"f":1}"#);
    let batch = BuildBatch {
        id: index.id,
        from: Bytes::new(),
        next: Bytes::new(),
        keys: 1,
        entries: entries.map(|entry| [&entry[..], Stamp::new(1, 2).as_bytes()].concat().into()).collect(),
        spelling: krita_json::Spelling::Utc,
    };
    [IndexStep::AddUtc(index), IndexStep::Build(batch)]
}

/// Builds a state machine that has sessions and takes part in transactions.
fn machine_with_all() -> Machine {
    let mut machine = Machine::new();
    for (index, command) in (2..).zip(commands().iter().take(7)) {
        machine.apply(index, command, &EvenKeys);
    }
    machine
}

/// Commands of each kind.
pub fn command_examples() -> Vec<Vec<u8>> {
    commands().iter().map(|command| command.encode().to_vec()).collect()
}

/// Decodes a shard's sessions and transactions from a checkpoint or a snapshot. A decoded state must also apply
/// commands.
pub fn machine(input: &[u8]) {
    for space in [spaces::INDEXES, spaces::CLAIMS] {
        let prefix = spaces::probed_prefix(space, input);
        assert!(prefix.is_none_or(|it| spaces::probed_prefix(space, it) == prefix && input.starts_with(it)));
    }
    if let Some(matches) = krita_node::machine::ownership::decode_predicate(&input.to_vec().into()) {
        matches(input);
    }
    let Ok(mut machine) = Machine::decode(input) else { return };
    let again = Machine::decode(&machine.encode()).expect("an encoded value decodes");
    assert_eq!(again, machine, "the state round-trips");
    if machine.applied_index() > u64::MAX - 100 {
        return;
    }
    for command in commands() {
        machine.apply(machine.applied_index().max(1) + 1, &command, &EvenKeys);
    }
    Machine::decode(&machine.encode()).expect("an encoded value decodes");
}

/// Empty and populated state machines.
pub fn machine_examples() -> Vec<Vec<u8>> {
    let mut clocked = Machine::new();
    for (index, command) in (2..).zip(commands().iter().skip(9)) {
        clocked.apply(index, command, &EvenKeys);
    }
    [Machine::new(), machine_with_all(), importing_machine(), clocked]
        .iter()
        .map(|machine| machine.encode().to_vec())
        .collect()
}

fn formed() -> MetaState {
    let member = |number: u32| Member {
        number,
        node_id: format!("n{number}"),
        node_uuid: NodeUuid([number as u8; 16]),
        address: format!("10.0.0.{number}:7400"),
    };
    let record = ClusterRecord {
        cluster_name: "colours".to_owned(),
        cluster_id: ClusterId([9; 16]),
        members: (1..=3).map(member).collect(),
        shard_count: 4,
        auto_shards: None,
        founder_cores: Vec::new(),
        start_feature: None,
        placement: KeyPlacement::WholeKey,
        replication_factor: 3,
    };
    let candidate = |member: &Member| Candidate { node_number: member.number, node_uuid: member.node_uuid.0 };
    let candidates: Vec<Candidate> = record.members.iter().map(candidate).collect();
    MetaState::formed(&record, &place(&candidates, 4, 3))
}

/// Decodes the metadata, its state machine or a command. The first byte selects which.
pub fn meta(input: &[u8]) {
    match input.split_first() {
        Some((0, state)) => {
            if let Ok(state) = MetaState::decode(state) {
                assert_eq!(state.fault(), None);
            }
        }
        Some((1, machine)) => drop(parsers::meta_machine(machine)),
        Some((_, command)) => {
            let Ok(command) = Command::decode(command) else { return };
            let mut state = formed();
            for index in 2..4 {
                // A rejection is a valid outcome.
                drop(state.apply(index, &command));
                assert_eq!(state.fault(), None, "{command:?}");
            }
            MetaState::decode(&state.encode()).expect("an encoded value decodes");
        }
        None => {}
    }
}

/// Example inputs: a cluster's metadata, and some commands.
pub fn meta_examples() -> Vec<Vec<u8>> {
    let node = NodeDescription {
        node_id: "n4".to_owned(),
        node_uuid: NodeUuid([4; 16]),
        address: "10.0.0.4:7400".to_owned(),
        zone: "a".to_owned(),
        weight: 100,
        cores: 2,
        feature_min: 1,
        feature_max: 6,
    };
    let join = Join { cluster_name: "colours".to_owned(), cluster_id: None, node };
    let state = formed();
    let (_, feature_version) = state.feature();
    let index = NamedIndex { name: "by_g".to_owned(), definition: index(1) };
    let commands = [
        Command::Join(join),
        Command::RaiseFeature { to: 2, expected: feature_version },
        Command::CreateIndex(index),
        Command::DropIndex(IndexId(1)),
    ];
    let mut examples = vec![[&[0], &state.encode()[..]].concat()];
    examples.push([&[1, 1][..], &[0; 8], &state.encode()].concat());
    examples.extend(commands.iter().map(|command| [&[2], &command.encode()[..]].concat()));
    examples
}

/// Decodes a node's small files: its identity, the shards of its logs, and its known peers.
pub fn small_file(input: &[u8]) {
    parsers::small_file(input);
}

/// The small files of a running node.
pub fn small_file_examples() -> Vec<Vec<u8>> {
    front_ends::small_files()
}
