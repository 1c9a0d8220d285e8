//! Decides which members are up, have disk space and keep up with shard 0, as the leader of shard 0 sees them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_node_metadata::planner::{NodeView, factor};
use krita_node_metadata::{Command, META_SHARD, Member, MemberState, MetaState, NodeNumber, node_of};
use krita_node_request::MetaView;
use krita_node_request::topology::view::Standing;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_node_shard::peers::Peers;
use krita_raft::{FollowerStatus, Index, ReplicationMode};
use krita_runtime::{Instant, Runtime};

/// A node that is unknown to gossip counts as down after it has been silent for this long. A new leader also waits this
/// long before it reports any node as down.
pub(crate) const DOWN_AFTER: Duration = Duration::from_secs(4);

/// A replica of shard 0 keeps up if it lags by fewer entries than this.
const LAG_ENTRIES_MAX: u64 = 100;

/// A node whose disk has been stalled for this long is down.
const STALL_MAX: Duration = Duration::from_secs(30);

/// The health of each member. A member is omitted until a new leader has received a message from it.
pub(super) type Health = BTreeMap<NodeNumber, NodeView>;

/// Combines gossip, the peer connections and Raft's progress into a [`Health`].
pub(super) struct HealthMonitor {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    meta: Rc<MetaView>,
    peers: Rc<Peers>,
}

/// The nodes whose disks are stalled, and since when.
#[derive(Default)]
pub(super) struct StalledDisks(BTreeMap<NodeNumber, Instant>);

impl HealthMonitor {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            meta: handles.meta.clone(),
            peers: handles.peers.clone(),
        }
    }

    /// The health of all members that are not retired.
    pub(super) fn health(&self, state: &MetaState, leads_since: Instant) -> Health {
        let Some(cluster) = self.replicas.cluster() else { return Health::new() };
        let (now, view) = (self.runtime.now(), self.meta.gossip_view());
        let status = self.replicas.inspect(META_SHARD, |replica| replica.raft().status());
        let mut health = Health::new();
        for member in state.members().filter(|member| member.state != MemberState::Retired) {
            let number = member.number;
            if number.0 == cluster.node_number {
                let full = self.peers.own_space().is_full();
                health.insert(number, NodeView { alive: true, full, impaired: false, follows_meta: true });
                continue;
            }
            let alive = is_up(view.standing(member.node.node_uuid), is_in_contact(&self.peers, number, now));
            if !alive && now < leads_since + DOWN_AFTER {
                continue;
            }
            let full = self.peers.space_of(number.0, META_SHARD).is_full();
            let follows_meta = status.as_ref().is_some_and(|status| {
                let follower = status.followers.iter().find(|follower| node_of(follower.id) == number);
                follower.is_some_and(|follower| keeps_up(follower, status.commit))
            });
            health.insert(number, NodeView { alive, full, impaired: false, follows_meta });
        }
        health
    }

    /// Keeps new replicas off slow and stalled nodes, if the other nodes can hold a whole shard.
    pub(super) fn exclude_impaired(&self, state: &MetaState, health: &mut Health) {
        let is_fit = |member: &&Member| {
            member.state == MemberState::Active
                && health.get(&member.number).is_some_and(|view| view.alive && !view.full)
                && !self.peers.is_best_avoided(member.number.0)
        };
        if state.members().filter(is_fit).count() >= factor::target(state) {
            health.iter_mut().for_each(|(node, view)| view.impaired = self.peers.is_best_avoided(node.0));
        }
    }

    /// Whether another node reports that it cannot write although its disk is not full.
    pub(super) fn is_disk_stalled(&self, node: NodeNumber) -> bool {
        let is_own = self.replicas.cluster().is_some_and(|cluster| cluster.node_number == node.0);
        !is_own && self.meta.gossip_view().is_failing(node.0) && !self.peers.is_full(node.0)
    }
}

impl StalledDisks {
    /// Marks a node as down once its disk has been stalled for [`STALL_MAX`]: it responds, but makes no progress.
    pub(super) fn update(
        &mut self,
        health: &mut Health,
        now: Instant,
        is_failing: impl Fn(NodeNumber) -> bool,
    ) {
        // A disk that fails writes because it is full does not count as stalled.
        let is_stalled = |node: NodeNumber, view: &NodeView| view.alive && !view.full && is_failing(node);
        self.0.retain(|node, _| health.get(node).is_some_and(|view| is_stalled(*node, view)));
        for (node, view) in health.iter_mut().filter(|(node, view)| is_stalled(**node, view)) {
            let since = *self.0.entry(*node).or_insert(now);
            view.alive = now < since + STALL_MAX;
        }
    }
}

/// Whether a node's keep-alives arrive, or are less than [`DOWN_AFTER`] late.
pub(crate) fn is_in_contact(peers: &Peers, node: NodeNumber, now: Instant) -> bool {
    peers.is_in_contact(node.0, now, DOWN_AFTER)
}

/// The commands that record which members have gone down or come back.
pub(super) fn health_commands(state: &MetaState, health: &Health, now_ms: u64) -> Vec<Command> {
    let report = |member: &Member, down_since_ms: u64| Command::ReportDown {
        number: member.number,
        expected: member.version,
        down_since_ms,
    };
    let change = |member: &Member| match (health.get(&member.number)?.alive, member.down_since_ms) {
        (true, down) if down != 0 => Some(report(member, 0)),
        (false, 0) => Some(report(member, now_ms.max(1))),
        (true | false, _) => None,
    };
    state.members().filter_map(change).collect()
}

/// Gossip takes precedence over the direct connection, because it probes through other nodes too.
fn is_up(standing: Option<Standing>, is_in_contact: bool) -> bool {
    standing.map_or(is_in_contact, |standing| standing.down_since().is_none())
}

fn keeps_up(follower: &FollowerStatus, commit: Index) -> bool {
    let is_close =
        follower.mode == ReplicationMode::Pipeline && follower.matched.0 + LAG_ENTRIES_MAX > commit.0;
    // A suspect replica does not count as caught up, because its repair may have to wait for a voter that is gone.
    (follower.is_caught_up || is_close) && !follower.suspect
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::Version;
    use krita_node_metadata::testing::{apply, formed};

    use super::*;

    fn view(alive: bool) -> NodeView {
        NodeView { alive, full: false, impaired: false, follows_meta: true }
    }

    #[test]
    fn gossip_takes_precedence_over_the_connection() {
        let since = Instant::default();
        for (standing, up) in [
            (Standing::Up { since }, true),
            (Standing::Suspect { since }, true),
            (Standing::Dead { since }, false),
            (Standing::Left { since }, false),
        ] {
            assert_eq!([true, false].map(|is_in_contact| is_up(Some(standing), is_in_contact)), [up; 2]);
        }
        assert_eq!([true, false].map(|is_in_contact| is_up(None, is_in_contact)), [true, false]);
    }

    #[test]
    fn node_health_is_proposed_only_when_it_changes() {
        let mut state = formed(3, 8, 3);
        let health = Health::from([(NodeNumber(1), view(true)), (NodeNumber(2), view(false))]);
        let commands = health_commands(&state, &health, 500);
        let down = Command::ReportDown { number: NodeNumber(2), expected: Version(0), down_since_ms: 500 };
        assert_eq!(commands, [down], "the health of node 3 is unknown");
        assert!(apply(&mut state, &commands[0]).is_ok());
        assert_eq!(health_commands(&state, &health, 900), []);
        let recovered = Health::from([(NodeNumber(2), view(true))]);
        let commands = health_commands(&state, &recovered, 900);
        assert!(apply(&mut state, &commands[0]).is_ok());
        assert!(!state.member(NodeNumber(2)).expect("a member").is_down());
    }

    #[test]
    fn a_long_disk_stall_marks_the_node_down() {
        let (mut stalled, began) = (StalledDisks::default(), Instant::default());
        let mut alive = |after: Duration, full: bool, fails: bool| {
            let mut health = Health::from([(
                NodeNumber(4),
                NodeView { alive: true, full, impaired: false, follows_meta: true },
            )]);
            stalled.update(&mut health, began + after, |_| fails);
            health[&NodeNumber(4)].alive
        };
        let second = Duration::from_secs(1);
        assert!(alive(second, false, true));
        assert!(alive(STALL_MAX, false, true));
        assert!(!alive(STALL_MAX + second, false, true));
        assert!(alive(STALL_MAX + 2 * second, false, false), "the stall has ended");
        assert!(alive(STALL_MAX + 3 * second, false, true));
        assert!(alive(3 * STALL_MAX, true, true), "a full disk is not stalled");
    }
}
