//! The reconciliation loop of the leader of shard 0. It runs on core 0 of every node, and acts only on the leader.
//!
//! Each round records which nodes are down ([`health`]), raises the feature version, measures the shards
//! ([`observer`]), advances the running jobs ([`jobs`]) and starts new ones ([`planning`]). It also rebuilds the
//! indexes of earlier releases ([`index_rebuilds`]), and turns on the [`protections`] that need no operator.
//!
//! The loop has no durable state. Every proposal names the versions that it is based on, so a new leader can safely
//! repeat it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join3;
use krita_node_metadata::planner::explain::Source;
use krita_node_metadata::planner::factor::Outages;
use krita_node_metadata::planner::waits::Waits;
use krita_node_metadata::{
    Command, FEATURE_MAX, Member, MemberState, MetaState, NodeDescription, NodeNumber, Setting,
};
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::{Handles, LogClock};
use krita_proto::feature::FEATURE_PREVIOUS;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::CLIENT_LEVEL_HASH_RANGES;
use krita_raft::Term;
use krita_runtime::{Instant, Runtime};

use self::health::{DOWN_AFTER, HealthMonitor, StalledDisks, health_commands};
use self::index_rebuilds::IndexRebuilds;
use self::jobs::{JobCursor, JobDriver};
use self::observer::{Observer, PollSchedule};
use self::planning::{PlanSchedule, Rebalancer};
use self::protections::Protections;
use crate::events::process_commands;
use crate::host::{AuditTrail, MetaGroup, ShardRequests, Splits};

mod decisions;
pub(super) mod health;
mod index_rebuilds;
mod jobs;
mod observer;
pub(super) mod planning;
mod protections;

/// The pause after a round that changed nothing, and after one that did.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(100);

pub struct MetaLeader<H> {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    clock: Rc<LogClock>,
    meta: Rc<MetaView>,
    monitor: HealthMonitor,
    jobs: JobDriver,
    observer: Observer,
    rebalancer: Rebalancer,
    protections: Protections,
    host: H,
}

/// What a leader remembers between rounds. Losing this state only delays the work.
#[derive(Default)]
struct Memory {
    /// The term in which this node leads, and the time of its first round in that term.
    leading: Option<(Term, Instant)>,
    stalled: StalledDisks,
    cursor: JobCursor,
    polls: PollSchedule,
    schedule: PlanSchedule,
    rebuilds: IndexRebuilds,
}

impl<H: MetaGroup + ShardRequests + Splits + AuditTrail> MetaLeader<H> {
    pub fn new(handles: &Handles<'_>, host: H) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            clock: handles.clock.clone(),
            meta: handles.meta.clone(),
            monitor: HealthMonitor::new(handles),
            jobs: JobDriver::new(handles),
            observer: Observer::new(handles),
            rebalancer: Rebalancer::new(handles),
            protections: Protections::new(handles),
            host,
        }
    }

    /// Runs until the node stops.
    pub async fn run(self) {
        let (mut memory, mut is_busy, mut outages) = (Memory::default(), false, Outages::default());
        while !self.lifecycle.is_ending() && !self.lifecycle.is_stopping() {
            // All clients wait for the round that raises the feature version, and a new cluster needs its protections.
            is_busy |= self.meta.is_held() || self.meta.state().as_deref().is_none_or(protections::lacks_key);
            self.runtime.sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
            self.observer.track_members(&mut outages);
            match self.host.leader_state() {
                Some((term, state)) => is_busy = self.round(term, &state, &mut memory).await,
                None => {
                    (memory, is_busy) = (Memory::default(), false);
                    self.observer.forget();
                }
            }
        }
    }

    /// Returns whether anything changed.
    async fn round(&self, term: Term, state: &MetaState, memory: &mut Memory) -> bool {
        let now = self.runtime.now();
        let leads_since = memory.leading.filter(|(known, _)| *known == term).map_or(now, |(_, since)| since);
        memory.leading = Some((term, leads_since));
        let mut health = self.monitor.health(state, leads_since);
        memory.stalled.update(&mut health, now, |node| self.monitor.is_disk_stalled(node));
        let view = self.meta.gossip_view();
        let live_address = |member: &Member| view.live_address(member.node.node_uuid).map(str::to_owned);
        let mut commands = health_commands(state, &health, self.clock.now_ms());
        commands.extend(feature_command(state));
        commands.extend(slice_command(state));
        commands.extend(address_commands(state, live_address));
        let mut is_busy = false;
        for command in &commands {
            is_busy |= self.host.try_command(command).await;
        }
        self.protections.turn_on(&self.host).await;
        for command in process_commands(state, &view) {
            if !self.host.try_command(&command).await {
                break;
            }
        }
        if self.meta.is_held() {
            return is_busy;
        }
        // Run these concurrently, because they may wait for the same leaderless shard.
        let reconcile = self.jobs.reconcile_map(&self.host, state, &mut memory.cursor);
        let rebuild = memory.rebuilds.advance(&self.host, state, now, self.clock.now_ms());
        let poll = self.observer.poll(&self.host, state, &mut memory.polls);
        let (has_reconciled, has_rebuilt, _) = join3(reconcile, rebuild, poll).await;
        is_busy |= has_reconciled || has_rebuilt;
        let progress = self.jobs.drive_all(&self.host, state, &health, &mut memory.cursor).await;
        is_busy |= progress.iter().any(|job| job.has_advanced);
        let waits = Waits::of_jobs(state, progress.iter().filter_map(|job| job.waiting));
        self.meta.waits().update(Source::Jobs, waits, self.clock.now_ms());
        memory.schedule.exclude(progress.iter().filter_map(|job| job.full_node), self.runtime.now());
        // A new leader waits before it plans, because a silent node might be healthy and simply not have contacted this
        // leader yet.
        if leads_since + DOWN_AFTER <= now {
            is_busy |=
                self.rebalancer.plan_if_due(&self.host, &health, leads_since, &mut memory.schedule).await;
        }
        is_busy
    }
}

/// Releases the recorded address of a member that has moved, if another member is there now. Two members that swap
/// addresses would otherwise block each other's updates permanently. The member soon reports its new address itself.
fn address_commands(state: &MetaState, live_address: impl Fn(&Member) -> Option<String>) -> Vec<Command> {
    let members = || state.members().filter(|member| member.state != MemberState::Retired);
    let live: BTreeMap<NodeNumber, String> =
        members().filter_map(|member| Some((member.number, live_address(member)?))).collect_tree();
    let must_release = |member: &&Member| {
        let has_moved = live.get(&member.number).is_some_and(|address| *address != member.node.address);
        has_moved && live.values().any(|address| *address == member.node.address)
    };
    let release = |member: &Member| {
        let address = format!("moved-{}.invalid:1", member.number);
        let node = NodeDescription { address, ..member.node.clone() };
        Command::UpdateMember { number: member.number, expected: member.version, node }
    };
    members().filter(must_release).map(release).collect()
}

/// Raises the feature version to the highest that every member supports. A raise that does not end the hold would only
/// prevent a rollback.
fn feature_command(state: &MetaState) -> Option<Command> {
    let (active, expected) = state.feature();
    let to = state.supported_features().map(|(_, feature)| feature).min()?.min(FEATURE_MAX);
    (to > active && to >= FEATURE_PREVIOUS).then_some(Command::RaiseFeature { to, expected })
}

/// Allows shard boundaries inside slices in a cluster of an earlier release, which forbade them for its oldest clients.
fn slice_command(state: &MetaState) -> Option<Command> {
    let (setting, value) = (Setting::ClientLevelMin, CLIENT_LEVEL_HASH_RANGES.into());
    let is_due = state.feature >= FEATURE_PREVIOUS && state.settings().get(setting) < value;
    is_due.then(|| Command::SetSetting { setting, value, expected: state.settings().version(setting) })
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::testing::{apply, description, formed, raise_feature};

    use super::*;

    #[test]
    fn members_can_swap_addresses() {
        let mut state = formed(3, 8, 3);
        let address = |number| description(number).address;
        // Nodes 1 and 2 have swapped addresses.
        let live = [address(2), address(1), address(3)];
        let live_address = |member: &Member| Some(live[member.number.0 as usize - 1].clone());
        for command in address_commands(&state, live_address) {
            apply(&mut state, &command).expect("the placeholder is unique");
        }
        for (number, address) in (1..).zip(&live) {
            let node = NodeDescription { address: address.clone(), ..description(number) };
            let expected = state.member(NodeNumber(number)).expect("a member").version;
            let update = Command::UpdateMember { number: NodeNumber(number), expected, node };
            apply(&mut state, &update).expect("its address is free");
        }
        assert_eq!(address_commands(&state, live_address), []);
    }

    #[test]
    fn the_feature_version_rises_once_all_members_support_it() {
        let mut state = formed(2, 8, 3);
        for number in [1, 2] {
            assert_eq!(feature_command(&state), None, "node {number} has not described itself");
            let node = NodeDescription { feature_max: FEATURE_MAX, ..description(number) };
            let expected = state.member(NodeNumber(number)).expect("a member").version;
            let update = Command::UpdateMember { number: NodeNumber(number), expected, node };
            apply(&mut state, &update).expect("accepted");
        }
        let raise = feature_command(&state).expect("all support it");
        apply(&mut state, &raise).expect("accepted");
        assert_eq!(state.feature().0, FEATURE_MAX);
        assert_eq!(feature_command(&state), None);
    }

    #[test]
    fn upgraded_cluster_is_allowed_to_divide_slices_once() {
        let mut state = formed(3, 8, 3);
        assert_eq!(slice_command(&state), None, "an older node may still serve old clients");
        raise_feature(&mut state);
        let allow = slice_command(&state).expect("the cluster has been upgraded");
        apply(&mut state, &allow).expect("accepted");
        assert!(state.may_divide_slices() && slice_command(&state).is_none());
    }
}
