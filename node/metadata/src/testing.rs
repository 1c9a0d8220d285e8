//! Builds cluster metadata for the unit tests of this crate and of the crates that depend on it.

#![allow(missing_docs, reason = "these are test helpers")]

use krita_proto::placement::KeyPlacement;

use crate::identity::{ClusterId, ClusterRecord, Member as RecordMember, NodeUuid};
use crate::member::NodeDescription;
use crate::placement::{Candidate, place, place_on_cores, shards_for_cores};
use crate::state::MetaState;
use crate::{
    Command, FEATURE_MAX, JobNumber, JobState, Join, MemberState, NodeNumber, Outcome, Setting, ShardNumber,
    StartTransfer, TransferPlan, TransferReason, Version,
};

/// A small seeded random number generator for choosing test cases.
pub struct Dice(u64);

impl Dice {
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x1234_5678_9abc_def1)
    }

    pub fn draw(&mut self) -> u64 {
        // Steele, Lea and Flood, "Fast splittable pseudorandom number generators", 2014.
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    pub fn below(&mut self, bound: u64) -> u64 {
        self.draw() % bound
    }

    pub fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub fn pick<T: Clone>(&mut self, from: &[T]) -> Option<T> {
        let bound = from.len() as u64;
        (bound > 0).then(|| from[self.below(bound) as usize].clone())
    }
}

pub fn uuid(number: u32) -> NodeUuid {
    let mut bytes = [7; 16];
    bytes[..8].copy_from_slice(&Dice::new(u64::from(number)).draw().to_le_bytes());
    NodeUuid(bytes)
}

pub const CLUSTER: ClusterId = ClusterId([9; 16]);

pub fn record(nodes: u32, shards: u32, replication_factor: u32) -> ClusterRecord {
    let member = |number: u32| RecordMember {
        number,
        node_id: format!("n{number}"),
        node_uuid: uuid(number),
        address: format!("10.0.0.{number}:7400"),
    };
    ClusterRecord {
        cluster_name: "colours".to_owned(),
        cluster_id: CLUSTER,
        members: (1..=nodes).map(member).collect(),
        shard_count: shards,
        auto_shards: None,
        founder_cores: Vec::new(),
        start_feature: None,
        placement: KeyPlacement::WholeKey,
        replication_factor: replication_factor.min(nodes),
    }
}

/// The state of a newly formed cluster.
pub fn formed(nodes: u32, shards: u32, replication_factor: u32) -> MetaState {
    formed_from(&record(nodes, shards, replication_factor))
}

/// The state of the cluster that was formed with this record.
pub fn formed_from(record: &ClusterRecord) -> MetaState {
    let candidates: Vec<Candidate> = record
        .members
        .iter()
        .map(|member| Candidate { node_number: member.number, node_uuid: member.node_uuid.0 })
        .collect();
    MetaState::formed(record, &place(&candidates, record.founding_shards(), record.replication_factor))
}

/// The record of a cluster that balances its cores, with one member for each core count.
pub fn record_with_cores(cores: &[u32], replication_factor: u32) -> ClusterRecord {
    let mut record = record(cores.len() as u32, 64, replication_factor);
    // A valid record lists its members in the order of their addresses.
    for member in &mut record.members {
        member.address = format!("node{:04}:7400", member.number);
    }
    let auto_shards = Some(shards_for_cores(cores, record.replication_factor, FEATURE_MAX));
    ClusterRecord { auto_shards, founder_cores: cores.to_vec(), ..record }
}

/// The state of a newly formed cluster that balances its cores.
pub fn formed_with_cores(cores: &[u32], replication_factor: u32) -> MetaState {
    let record = record_with_cores(cores, replication_factor);
    MetaState::formed(&record, &place_on_cores(cores, record.founding_shards(), record.replication_factor))
}

pub fn description(number: u32) -> NodeDescription {
    NodeDescription {
        node_id: format!("n{number}"),
        node_uuid: uuid(number),
        address: format!("10.0.0.{number}:7400"),
        zone: String::new(),
        weight: 1,
        cores: 4,
        feature_min: 1,
        feature_max: FEATURE_MAX,
    }
}

pub fn join(node: NodeDescription) -> Command {
    Command::Join(Join { cluster_name: "colours".to_owned(), cluster_id: None, node })
}

/// Encodes and decodes a command, applies it at the next index, and checks the invariants.
pub fn apply(state: &mut MetaState, command: &Command) -> Outcome {
    let command = Command::decode(&command.encode()).expect("the encoding round-trips");
    let outcome = state.apply(state.applied_index() + 1, &command);
    assert_eq!(state.fault(), None, "after {command:?}");
    outcome
}

/// Upgrades all members, and raises the cluster to the newest feature version.
pub fn raise_feature(state: &mut MetaState) {
    support_all_features(state);
    let (_, expected) = state.feature();
    apply(state, &Command::RaiseFeature { to: FEATURE_MAX, expected }).expect("accepted");
}

/// Upgrades every member, but leaves the cluster's feature version.
pub fn support_all_features(state: &mut MetaState) {
    let members: Vec<_> =
        state.members().map(|member| (member.number, member.version, member.node.clone())).collect();
    for (number, expected, mut node) in members {
        node.feature_max = FEATURE_MAX;
        apply(state, &Command::UpdateMember { number, expected, node }).expect("accepted");
    }
}

pub fn version_of(state: &MetaState, node: u32) -> Version {
    state.member(NodeNumber(node)).expect("a member").version
}

pub fn set_state(state: &mut MetaState, node: u32, to: MemberState) -> Outcome {
    let expected = version_of(state, node);
    apply(state, &Command::SetMemberState { number: NodeNumber(node), expected, to })
}

/// Raises `state` to the newest feature version, and sets `client_level_min` to 2.
pub fn resharding_state(mut state: MetaState) -> MetaState {
    raise_feature(&mut state);
    set_client_level(&mut state, 2).unwrap();
    state
}

pub fn split_at(state: &mut MetaState, shard: u32, position: u64, node: u32) -> Outcome {
    start(state, shard, TransferPlan::Split { position, node: NodeNumber(node) })
}

/// Finishes a job, after cancelling it if the final state requires that.
pub fn end(state: &mut MetaState, job: JobNumber, end: JobState) -> Outcome {
    if end == JobState::Cancelled {
        cancel(state, job)?;
    }
    let expected = state.job(job).unwrap().version;
    apply(state, &Command::FinishJob { job, expected, state: end, failure: String::new() })
}

pub fn remove(state: &mut MetaState, shard: u32) -> Outcome {
    let expected = version(state, shard);
    apply(state, &Command::RemoveShard { shard: ShardNumber(shard), expected })
}

pub fn version(state: &MetaState, shard: u32) -> Version {
    state.map().shard(ShardNumber(shard)).map_or(Version(0), |shard| shard.version)
}

pub fn set_client_level(state: &mut MetaState, value: u64) -> Outcome {
    let setting = Setting::ClientLevelMin;
    let expected = state.settings().version(setting);
    apply(state, &Command::SetSetting { setting, value, expected })
}

pub fn start(state: &mut MetaState, source: u32, plan: TransferPlan) -> Outcome {
    let (expected, reason) = (version(state, source), TransferReason::OPERATOR);
    apply(
        state,
        &Command::StartTransfer(StartTransfer { source: ShardNumber(source), expected, plan, reason }),
    )
}

pub fn cancel(state: &mut MetaState, job: JobNumber) -> Outcome {
    let expected = state.job(job).unwrap().version;
    apply(state, &Command::CancelJob { job, expected })
}
