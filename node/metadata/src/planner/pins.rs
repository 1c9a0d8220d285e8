//! The leaderships that an operator has placed, which the planner leaves where they are.
//!
//! A pin is the shard's latest `leader_pinned` event, so replicas of every release store it. It ends when the preferred
//! leader changes, or the event is evicted.

use std::collections::{BTreeMap, BTreeSet};

use krita_proto::events::EventKind;
use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use krita_raft::ReplicaId;

use crate::{Command, MetaState, Setting, ShardNumber, node_of};

/// How long after a pin no other leadership is balanced either. An operator who moves several leaderships off a node
/// does not want it to get others instead.
const PAUSE_MS: u64 = 600_000;

/// Whether an operator has pinned a leader so recently that balancing pauses.
pub fn is_paused(state: &MetaState, now_ms: u64) -> bool {
    events(state).next_back().is_some_and(|event| now_ms < event.at_ms.saturating_add(PAUSE_MS))
}

/// The command that pins a shard's leadership to one of its replicas; `None` if nothing would change.
pub(crate) fn command(state: &MetaState, shard: ShardNumber, replica: ReplicaId) -> Option<Command> {
    let entry = state.map().shard(shard)?;
    if entry.preferred_leader != replica {
        return Some(Command::PinLeader { shard, expected: entry.version, replica });
    }
    let (balance, expected) =
        (state.settings().get(Setting::Balance), state.settings().version(Setting::Balance));
    let is_needed = state.records_events() && !pinned_shards(state).contains(&shard);
    is_needed.then_some(Command::KeepLeader { shard, replica, balance, expected })
}

/// Whether the planner may move leaderships merely to even them out.
pub(super) fn may_balance(state: &MetaState, now_ms: u64) -> bool {
    state.settings().get(Setting::Balance) == 1 && !is_paused(state, now_ms)
}

/// The shards whose preferred leader is the operator's choice.
pub(super) fn pinned_shards(state: &MetaState) -> BTreeSet<ShardNumber> {
    // A later event replaces an earlier one.
    let chosen: BTreeMap<ShardNumber, &String> = events(state)
        .filter_map(|event| Some((ShardNumber(*event.shards.first()?), event.nodes.first()?)))
        .collect_tree();
    let preferred =
        |shard| Some(&state.member(node_of(state.map().shard(shard)?.preferred_leader))?.node.node_id);
    chosen
        .into_iter()
        .filter(|(shard, name)| preferred(*shard) == Some(name))
        .map(|(shard, _)| shard)
        .collect_tree()
}

fn events(state: &MetaState) -> impl DoubleEndedIterator<Item = &v1::ClusterEvent> {
    state.events.iter().filter(|event| event.kind == EventKind::LeaderPinned.name())
}
