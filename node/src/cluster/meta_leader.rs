//! The regular work of the meta group's leader: it compares the nodes with what the state says, and proposes the
//! differences. Runs on core 0 of every node, but does something only on the leader.
//!
//! It keeps no state: every proposal names the versions that it is based on, so a new leader may propose the same
//! again.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use krita_raft::{FollowerStatus, ReplicationMode, Term};
use krita_runtime::{Instant, Runtime};

use crate::base::failure::Failure;
use crate::cluster::meta_driving::Rounds;
use crate::core::Core;
use crate::meta::{
    self, Command, Effect, FEATURE_MAX, META_SHARD, Member, MemberState, MetaState, NodeDescription,
    NodeNumber, node_of,
};
use crate::peers::view::Standing;
use crate::planner::NodeView;

/// A node that gossip does not know counts as down if it is not heard for this long. A leader says of nobody that it
/// is down before it has led for so long.
pub(crate) const DOWN_AFTER: Duration = Duration::from_secs(4);

/// A replica of shard 0 that is no further behind than this many entries follows it.
const FOLLOWS_WITHIN: u64 = 100;

/// How long a command may take from its proposal to its outcome.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Since when this node leads the meta group.
#[derive(Clone, Copy, Debug)]
struct Leading {
    term: Term,
    since: Instant,
}

impl<R: Runtime> Core<R> {
    /// Leads the meta group whenever this node is its leader.
    pub(crate) async fn lead_meta_group(self: Rc<Self>) {
        let mut leading: Option<Leading> = None;
        let mut rounds = Rounds::default();
        while !self.lifecycle.is_ending() && !self.lifecycle.is_stopping() {
            self.runtime.sleep(rounds.pause()).await;
            let Some((term, state)) = self.replication.metadata.leader_state() else {
                (leading, rounds) = (None, Rounds::default());
                continue;
            };
            let now = self.runtime.now();
            let led = leading.filter(|led| led.term == term).unwrap_or(Leading { term, since: now });
            leading = Some(led);
            let mut health = self.health(&state, led.since);
            let view = self.meta.gossip_view();
            let own_number = self.replicas.serving().as_ref().map(|serving| serving.cluster.node_number);
            rounds.count_hanging(&mut health, now, |node| {
                // A full disk answers.
                Some(node.0) != own_number && view.is_failing(node.0) && !self.peers.is_full(node.0)
            });
            let commands = health_commands(&state, &health, self.clock.now_ms());
            let mut is_busy = false;
            let lives_at = |member: &Member| view.live_address(member.node.node_uuid).map(str::to_owned);
            let moved = address_commands(&state, lives_at);
            for command in commands.into_iter().chain(feature_command(&state)).chain(moved) {
                is_busy |= self.try_command(&command).await;
            }
            is_busy |= self.follow_shards(&state, &mut rounds).await;
            is_busy |= self.drive_jobs(&state, &health, &mut rounds).await;
            // Before that, whoever has not been heard may only not have been heard yet.
            if led.since + DOWN_AFTER <= now {
                is_busy |= self.plan_when_due(&health, led.since, &mut rounds).await;
            }
            rounds.is_busy = is_busy;
        }
    }

    /// Proposes a command; true if it did something.
    pub(crate) async fn try_command(&self, command: &Command) -> bool {
        match self.propose_meta(command).await {
            Ok(Ok(effect)) => {
                tracing::info!(?command, ?effect, "cluster metadata changed");
                effect != Effect::Unchanged
            }
            Ok(Err(refusal)) => {
                tracing::debug!(?command, %refusal, "rejected a metadata change");
                false
            }
            Err(failure) => {
                tracing::debug!(?command, reason = failure.message, "cannot propose a metadata change");
                false
            }
        }
    }

    /// Proposes a command of the meta group, and waits until it is applied here.
    ///
    /// # Errors
    /// This node does not lead, or it is not known what became of the command.
    pub(crate) async fn propose_meta(&self, command: &Command) -> Result<meta::Outcome, Failure> {
        let now = self.runtime.now();
        let proposed = self
            .replicas
            .with_replica(META_SHARD.0, |replica| replica.propose_meta(now, command, now + PROPOSE_TIMEOUT));
        let outcome = proposed
            .ok_or_else(|| Failure::not_ready("shard 0 (cluster metadata) is not open on this node"))?;
        outcome.await.unwrap_or_else(|_| {
            Err(Failure::unknown_outcome("shard 0 (cluster metadata) was closed on this node"))
        })
    }

    /// The health of all members, as far as this node can tell. Gossip says who is down, since it asks others before
    /// it declares a node dead.
    pub(crate) fn health(&self, state: &MetaState, leads_since: Instant) -> Health {
        let guard = self.replicas.serving();
        let Some(serving) = guard.as_ref() else { return Health::new() };
        let (now, view) = (self.runtime.now(), self.meta.gossip_view());
        let own = serving.cluster.node_number;
        let status = serving.replicas.get(META_SHARD.0).map(|replica| replica.raft.status());
        let mut health = Health::new();
        for member in state.members().filter(|member| member.state != MemberState::Retired) {
            let number = member.number;
            let is_heard = self.peers.heard_at(number.0).is_some_and(|at| now < at + DOWN_AFTER);
            let is_up = number.0 == own || is_up(view.standing(member.node.node_uuid), is_heard);
            if !is_up && now < leads_since + DOWN_AFTER {
                continue;
            }
            let room = match number.0 == own {
                true => self.peers.own_room(),
                false => self.peers.room_of(number.0, META_SHARD.0),
            };
            let follows_meta = number.0 == own
                || status.as_ref().is_some_and(|status| {
                    let here = |follower: &&FollowerStatus| node_of(follower.id) == number;
                    status.followers.iter().find(here).is_some_and(|follower| {
                        // One that has forgotten something may have to wait for a voter that is gone.
                        let follows = follower.is_caught_up
                            || (follower.mode == ReplicationMode::Pipeline
                                && follower.matched.0 + FOLLOWS_WITHIN > status.commit.0);
                        follows && !follower.suspect
                    })
                });
            health.insert(number, NodeView { alive: is_up, full: room.is_full(), follows_meta });
        }
        health
    }
}

/// Whether a node is up, by what gossip says of it and by whether its connection is not silent.
fn is_up(standing: Option<Standing>, is_heard: bool) -> bool {
    standing.map_or(is_heard, |standing| standing.down_since().is_none())
}

/// The health of members. Those that are missing have not been heard yet.
pub(crate) type Health = BTreeMap<NodeNumber, NodeView>;

/// Says who has gone down and who is up again.
fn health_commands(state: &MetaState, health: &Health, now_ms: u64) -> Vec<Command> {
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

/// Makes way for members that live where the state has others, which have moved: two that exchange their addresses
/// would each wait for the other for ever. Who gives way says soon where it is.
fn address_commands(state: &MetaState, lives_at: impl Fn(&Member) -> Option<String>) -> Vec<Command> {
    let members = || state.members().filter(|member| member.state != MemberState::Retired);
    let homes: BTreeMap<NodeNumber, String> =
        members().filter_map(|member| Some((member.number, lives_at(member)?))).collect();
    let gives_way = |member: &&Member| {
        let has_moved = homes.get(&member.number).is_some_and(|home| *home != member.node.address);
        has_moved && homes.values().any(|home| *home == member.node.address)
    };
    let update = |member: &Member| {
        let address = format!("moved-{}.invalid:1", member.number);
        let node = NodeDescription { address, ..member.node.clone() };
        Command::UpdateMember { number: member.number, expected: member.version, node }
    };
    members().filter(gives_way).map(update).collect()
}

/// Raises the feature version to the highest in which every member takes part.
fn feature_command(state: &MetaState) -> Option<Command> {
    let (active, expected) = state.feature();
    let members = state.members().filter(|member| member.state != MemberState::Retired);
    let to = members.map(|member| member.node.feature_max).min()?.min(FEATURE_MAX);
    (to > active).then_some(Command::RaiseFeature { to, expected })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::Version;
    use crate::meta::tests::{apply, description, formed};

    fn view(alive: bool) -> NodeView {
        NodeView { alive, full: false, follows_meta: true }
    }

    #[test]
    fn gossip_says_who_is_down_and_silence_only_where_it_knows_nothing() {
        let since = Instant::default();
        for (standing, up) in [
            (Standing::Up { since }, true),
            (Standing::Suspect { since }, true),
            (Standing::Dead { since }, false),
            (Standing::Left { since }, false),
        ] {
            assert_eq!([true, false].map(|is_heard| is_up(Some(standing), is_heard)), [up; 2]);
        }
        assert_eq!([true, false].map(|is_heard| is_up(None, is_heard)), [true, false]);
    }

    #[test]
    fn members_that_exchange_their_addresses_make_way_for_each_other() {
        let mut state = formed(3, 8, 3);
        let address = |number| description(number).address;
        // Nodes 1 and 2 have exchanged theirs.
        let homes = [address(2), address(1), address(3)];
        let lives_at = |member: &Member| Some(homes[member.number.0 as usize - 1].clone());
        for command in address_commands(&state, lives_at) {
            apply(&mut state, &command).expect("nobody else has that address");
        }
        for (number, home) in (1..).zip(&homes) {
            let node = NodeDescription { address: home.clone(), ..description(number) };
            let expected = state.member(NodeNumber(number)).expect("a member").version;
            let update = Command::UpdateMember { number: NodeNumber(number), expected, node };
            apply(&mut state, &update).expect("its address is free");
        }
        assert_eq!(address_commands(&state, lives_at), []);
    }

    #[test]
    fn only_what_differs_is_reported() {
        let mut state = formed(3, 8, 3);
        let health = Health::from([(NodeNumber(1), view(true)), (NodeNumber(2), view(false))]);
        let commands = health_commands(&state, &health, 500);
        let down = Command::ReportDown { number: NodeNumber(2), expected: Version(0), down_since_ms: 500 };
        assert_eq!(commands, [down], "nobody knows of node 3 yet");
        assert!(apply(&mut state, &commands[0]).is_ok());
        assert_eq!(health_commands(&state, &health, 900), []);
        let well = Health::from([(NodeNumber(2), view(true))]);
        let commands = health_commands(&state, &well, 900);
        assert!(apply(&mut state, &commands[0]).is_ok());
        assert!(!state.member(NodeNumber(2)).expect("a member").is_down());
    }

    #[test]
    fn the_feature_version_rises_once_everybody_knows_it() {
        let mut state = formed(2, 8, 3);
        for number in [1, 2] {
            assert_eq!(feature_command(&state), None, "node {number} has not said that it knows more");
            let node = NodeDescription { feature_max: FEATURE_MAX, ..description(number) };
            let expected = state.member(NodeNumber(number)).expect("a member").version;
            let update = Command::UpdateMember { number: NodeNumber(number), expected, node };
            apply(&mut state, &update).expect("accepted");
        }
        let raise = feature_command(&state).expect("all know it");
        apply(&mut state, &raise).expect("accepted");
        assert_eq!(state.feature().0, FEATURE_MAX);
        assert_eq!(feature_command(&state), None);
    }
}
