//! The work that the cluster postpones, and why. [`super::explain`] describes it for operators.
//!
//! A reason must not diverge from what the planner does. So the planner records a wait where it decides against a step,
//! and the functions here use the planner's own predicates. If a whole stage is paused, that stage runs on a copy of
//! the model: a pause that holds nothing up is not a wait.

use std::collections::{BTreeMap, BTreeSet};

use krita_proto::ordering::CollectTree as _;

use crate::driver::Waiting;
use crate::planner::table::{Node, Table, replicas_wanted, until_lost_ms};
use crate::planner::{Step, balance, factor, preconditions};
use crate::{
    JobKind, JobNumber, META_SHARD, MemberState, MetaState, NodeNumber, Setting, ShardNumber, node_of,
};

/// What is awaited, most urgent first. The value stays the same for as long as the wait lasts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Wait {
    /// Data shards lack a majority of live voters.
    ShardQuorum,
    /// No node can take the replicas of this lost or leaving node, or else those that shards lack.
    Destination(Option<NodeNumber>),
    /// A node is down, but does not count as lost yet.
    Replacement {
        /// The node.
        node: NodeNumber,
        /// Whether another node could take any of its replicas now.
        has_spare: bool,
    },
    /// Shards have fewer replicas than they should, because too few nodes are healthy.
    Nodes,
    /// Shards gain replicas, up to this number, once enough recovering nodes have been up for long enough.
    FactorRise(usize),
    /// Recovering nodes hold less than their share.
    Recovery,
    /// The limits on concurrent moves postpone the repairs of this lost or leaving node, or else other repairs.
    MoveLimit(Option<NodeNumber>),
    /// A replica change waits for its next step.
    Job(JobNumber, Waiting),
    /// A transfer waits for the replicas of its target.
    TargetVoters(JobNumber),
    /// A member has not caught up with shard 0.
    Joining(NodeNumber),
    /// A leaving member holds only its replica of shard 0, which cannot be removed yet.
    MetaReplica(NodeNumber),
    /// Transfers wait for disk space.
    TransferSpace,
    /// Nodes that hold less than their share lack the disk space for more.
    BalanceSpace,
    /// Transfers or balancing wait for impaired nodes.
    Impaired,
    /// Transfers wait for repairs.
    Repairs,
    /// Transfers or balancing wait for the size of some shards.
    Statistics,
    /// Transfers wait for the attempt to turn on hash tags.
    HashTags,
    /// Moves would improve the balance, but the setting `balance` is off.
    BalanceOff,
    /// The feature version waits for members that do not support the next one.
    Feature,
}

/// Why a node does not get a replica of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Obstacle {
    HasReplica,
    /// It receives no replicas at all: it is down, full, joining or leaving.
    Unfit,
    Recovering,
    NoSpace,
    Impaired,
}

impl Obstacle {
    /// Why a node receives no replicas at all.
    pub(super) fn of_unfit(node: &Node) -> Self {
        if node.is_impaired { Self::Impaired } else { Self::Unfit }
    }
}

/// What a wait affects, and what causes it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Extent {
    pub(super) shards: BTreeSet<ShardNumber>,
    /// The nodes that the cluster waits for.
    pub(super) nodes: BTreeSet<NodeNumber>,
    /// The reason of each node that cannot take a replica, unless it has one already.
    pub(super) obstacles: BTreeMap<NodeNumber, Obstacle>,
    pub(super) jobs: BTreeSet<JobNumber>,
    /// The log time at which the wait began, if that is known, and at which a timer ends it.
    pub(super) since_ms: Option<u64>,
    pub(super) until_ms: Option<u64>,
}

/// A set of waits.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Waits(pub(super) BTreeMap<Wait, Extent>);

impl Waits {
    /// The waits of running jobs, given what [`crate::driver`] has returned for them. A drain or a decommission waits
    /// only for other jobs, so its reasons come from the planner.
    pub fn of_jobs(state: &MetaState, waiting: impl Iterator<Item = (JobNumber, Waiting)>) -> Self {
        let mut waits = Self::default();
        for (number, waiting) in waiting {
            let Some(JobKind::Change(change)) = state.job(number).map(|job| job.kind) else { continue };
            let extent = waits.add(Wait::Job(number, waiting), change.shard);
            extent.nodes.extend(change.enters.filter(|_| waiting == Waiting::ForCatchUp).map(node_of));
            extent.jobs.insert(number);
            extent.jobs.extend(change.leaves.and_then(|replica| emptying_job(state, node_of(replica))));
        }
        for (number, transfer) in state.transfers() {
            if preconditions::job_without_voters(state, transfer.source) == Some(number) {
                waits.add(Wait::TargetVoters(number), transfer.target).jobs.insert(number);
            }
        }
        waits
    }

    /// The wait of a rolling upgrade, if some members support a feature version that others do not.
    pub fn of_upgrade(state: &MetaState) -> Self {
        let newest = state.supported_features().map(|(_, feature)| feature).max().unwrap_or(0);
        let mut waits = Self::default();
        for (node, _) in state.supported_features().filter(|(_, feature)| *feature < newest) {
            waits.entry(Wait::Feature).nodes.insert(node);
        }
        waits
    }

    /// Records that a shard waits.
    pub(super) fn add(&mut self, wait: Wait, shard: ShardNumber) -> &mut Extent {
        let extent = self.entry(wait);
        extent.shards.insert(shard);
        extent
    }

    /// Records that a shard's transfer waits for these nodes, which cannot take its data.
    pub(super) fn add_unfit<'a>(&mut self, shard: ShardNumber, nodes: impl Iterator<Item = &'a Node>) {
        let (impaired, full): (Vec<_>, Vec<_>) = nodes.partition(|node| node.is_impaired);
        if impaired.is_empty() || !full.is_empty() {
            self.add(Wait::TransferSpace, shard).nodes.extend(full.iter().map(|node| node.number));
        }
        for node in impaired {
            self.add(Wait::Impaired, shard).nodes.insert(node.number);
        }
    }

    fn entry(&mut self, wait: Wait) -> &mut Extent {
        self.0.entry(wait).or_default()
    }
}

/// Records that no node can take the replica that a shard needs. It would replace the one on the node `from`.
pub(super) fn for_destination(table: &mut Table<'_>, row: usize, from: Option<u32>) {
    let obstacles = (0..table.nodes.len() as u32)
        .filter_map(|to| Some((table.nodes[to as usize].number, table.obstacle(row, to)?)));
    let obstacles: Vec<_> = obstacles.filter(|(_, obstacle)| *obstacle != Obstacle::HasReplica).collect();
    let recovering = obstacles.iter().filter(|(_, obstacle)| *obstacle == Obstacle::Recovering);
    let until_ms =
        recovering.filter_map(|(node, _)| table.input.observed.recovering.get(node)).min().copied();
    let extent = for_repair(table, Wait::Destination, row, from);
    extent.obstacles.extend(obstacles);
    extent.until_ms = extent.until_ms.max(until_ms);
}

/// Records that the limits on concurrent moves postpone a shard's repair.
pub(super) fn for_move_limit(table: &mut Table<'_>, row: usize, from: Option<u32>) {
    for_repair(table, Wait::MoveLimit, row, from);
}

fn for_repair<'t>(
    table: &'t mut Table<'_>,
    wait: fn(Option<NodeNumber>) -> Wait,
    row: usize,
    from: Option<u32>,
) -> &'t mut Extent {
    let (state, number, shard) = (table.state, table.shard_number(row), table.shard(row));
    let from = from.map(|at| table.nodes[at as usize].number);
    let extent = table.waits.add(wait(from), number);
    if extent.shards.len() == 1 {
        extent.jobs.extend(from.and_then(|node| emptying_job(state, node)));
    }
    // The target of a split needs its replicas before the split can copy anything.
    extent.jobs.extend(shard.transfer.filter(|_| shard.arc_start.is_none()));
    extent
}

/// Records that `wait` pauses a transfer of this shard.
pub(super) fn for_pause(table: &mut Table<'_>, wait: Wait, shard: ShardNumber) {
    let unhealthy = (0..table.nodes.len()).filter(|at| {
        let node = &table.nodes[*at];
        wait == Wait::Repairs && !(node.holds && node.live) && !table.held[*at].is_empty()
    });
    let nodes: Vec<NodeNumber> = unhealthy.map(|at| table.nodes[at].number).collect();
    table.waits.add(wait, shard).nodes.extend(nodes);
}

/// Runs a stage of the planner on a copy of the model. Returns the shards that it would change, or would like to.
pub(super) fn postponed<T>(table: &Table<'_>, stage: impl FnOnce(&mut Table<'_>) -> T) -> Vec<ShardNumber> {
    let mut trial = table.clone();
    trial.waits = Waits::default();
    stage(&mut trial);
    let changed = trial.steps[table.steps.len()..].iter().filter_map(|step| match step {
        Step::Change(start) => Some(start.shard),
        Step::Transfer(start) => Some(start.source),
        Step::PreferLeader { .. } | Step::Activate { .. } | Step::Remove { .. } => None,
    });
    changed.chain(trial.waits.0.into_values().flat_map(|extent| extent.shards)).collect()
}

/// Records the members that wait to be activated, removed or replaced. `meta_steps` are the steps for shard 0 and for
/// the states of members.
pub(super) fn of_members(table: &mut Table<'_>, meta_steps: &[Step]) {
    let (input, state) = (table.input, table.state);
    let is_meta_idle =
        meta_steps.is_empty() && state.map().shard(META_SHARD).is_some_and(|it| it.job.is_none());
    for (at, member) in state.members().enumerate() {
        let (node, expected) = (member.number, member.version);
        if member.state == MemberState::Joining
            && !meta_steps.contains(&Step::Activate { number: node, expected })
        {
            table.waits.entry(Wait::Joining(node)).nodes.insert(node);
        }
        if member.state.is_leaving() && is_meta_idle && state.map().held_by(node) == (1, 1) {
            table.waits.entry(Wait::MetaReplica(node)).jobs.extend(emptying_job(state, node));
        }
        let after_ms = state.settings().get(Setting::ReplaceAfterMs);
        let Some(left_ms) = until_lost_ms(input, member, after_ms).filter(|_| table.nodes[at].holds) else {
            continue;
        };
        // A shard without a quorum is not repaired when the delay ends.
        let rows = table.held[at].iter().map(|row| *row as usize).filter(|row| table.rows[*row].has_quorum);
        let rows: Vec<usize> = rows.collect();
        let is_spare =
            |row: usize, to: &Node| to.receives && table.shard(row).replica_on(to.number).is_none();
        let has_spare = rows.iter().any(|row| table.nodes.iter().any(|to| is_spare(*row, to)));
        for row in rows {
            let shard = table.shard_number(row);
            let extent = table.waits.add(Wait::Replacement { node, has_spare }, shard);
            extent.since_ms = Some(member.down_since_ms);
            extent.until_ms = Some(input.now_ms.saturating_add(left_ms));
        }
    }
}

/// Records what the placement still waits for once all steps are planned.
pub(super) fn of_placement(table: &mut Table<'_>) {
    shards_without_quorum(table);
    let is_factor_rising = missing_replicas(table);
    nodes_below_their_share(table, is_factor_rising);
}

fn shards_without_quorum(table: &mut Table<'_>) {
    let is_live = |node: &NodeNumber| {
        table.nodes.binary_search_by_key(node, |it| it.number).is_ok_and(|at| table.nodes[at].live)
    };
    let (mut extent, mut holders) = (Extent::default(), BTreeSet::new());
    for row in (0..table.rows.len()).filter(|row| !table.rows[*row].has_quorum) {
        let shard = table.shard(row);
        extent.shards.insert(table.shard_number(row));
        extent.jobs.extend(shard.job.into_iter().chain(shard.transfer));
        holders.extend(shard.voters().map(|voter| voter.node()));
    }
    extent.jobs.extend(holders.iter().filter_map(|node| emptying_job(table.state, *node)));
    extent.nodes = holders.into_iter().filter(|node| !is_live(node)).collect_tree();
    if !extent.shards.is_empty() {
        table.waits.0.insert(Wait::ShardQuorum, extent);
    }
}

/// Records the shards that have fewer replicas than they should, although the planner wants no more for them now.
/// Returns whether they wait only for a timer.
fn missing_replicas(table: &mut Table<'_>) -> bool {
    let goal = factor::goal(table.state);
    let replicas = |row: &usize| table.rows[*row].holders.len();
    let is_short = |row: &usize| {
        table.rows[*row].footprint.range.is_some() && (table.wanted..goal).contains(&replicas(row))
    };
    let short: Vec<usize> = (0..table.rows.len()).filter(is_short).collect();
    // A cluster of one node is not expected to replicate.
    let Some(fewest) = short.iter().map(replicas).min().filter(|_| table.nodes.len() > 1) else {
        return false;
    };
    let recovered_at = |node: &Node| table.input.observed.recovering.get(&node.number).copied();
    let recovering = || table.nodes.iter().filter(|node| node.is_recovering && node.receives);
    let times: BTreeSet<u64> = recovering().filter_map(recovered_at).collect_tree();
    let rise = times.into_iter().find_map(|at_ms| {
        let is_recovering = |node: &Node| node.is_recovering && recovered_at(node) > Some(at_ms);
        let wanted = replicas_wanted(table.state, &table.nodes, is_recovering);
        (wanted > fewest).then_some((wanted, at_ms))
    });
    let mut extent = Extent {
        shards: short.iter().map(|row| table.shard_number(*row)).collect_tree(),
        ..Extent::default()
    };
    // A split copies nothing until its new shard has enough replicas.
    let waiting = preconditions::jobs_without_voters(table.state);
    let targets = short.iter().map(|row| table.shard(*row)).filter(|shard| shard.arc_start.is_none());
    extent.jobs.extend(targets.filter_map(|shard| shard.transfer).filter(|job| waiting.contains(&job.0)));
    let wait = if let Some((wanted, at_ms)) = rise {
        extent.nodes =
            recovering().filter(|it| recovered_at(it) <= Some(at_ms)).map(|it| it.number).collect_tree();
        (extent.since_ms, extent.until_ms) = (Some(at_ms.saturating_sub(factor::RECOVERY_MS)), Some(at_ms));
        Wait::FactorRise(wanted)
    } else {
        let unfit = table.nodes.iter().filter(|node| !node.receives);
        extent.obstacles = unfit.map(|node| (node.number, Obstacle::of_unfit(node))).collect_tree();
        Wait::Nodes
    };
    table.waits.0.insert(wait, extent);
    rise.is_some()
}

/// Records why balancing does not fill the nodes that hold less than their share.
fn nodes_below_their_share(table: &mut Table<'_>, is_factor_rising: bool) {
    let is_below = |node: &Node| node.holds && node.live && -node.surplus() > table.data_band(node.share);
    let below: Vec<u32> = (0..).zip(&table.nodes).filter(|(_, it)| is_below(it)).map(|(at, _)| at).collect();
    let is_off = table.state.settings().get(Setting::Balance) == 0;
    let mut ready = Vec::new();
    for at in below {
        let number = table.nodes[at as usize].number;
        let mut obstacles = (0..table.rows.len()).map(|row| table.obstacle(row, at));
        if obstacles.clone().any(|obstacle| obstacle.is_none()) {
            ready.push(number);
            continue;
        }
        match obstacles.find(|obstacle| *obstacle != Some(Obstacle::HasReplica)).flatten() {
            Some(Obstacle::Unfit | Obstacle::NoSpace) => {
                table.waits.entry(Wait::BalanceSpace).nodes.insert(number);
            }
            Some(Obstacle::Impaired) => {
                table.waits.entry(Wait::Impaired).nodes.insert(number);
            }
            Some(Obstacle::Recovering) if !is_factor_rising && !is_off => {
                let until_ms = table.input.observed.recovering.get(&number).copied();
                let extent = table.waits.entry(Wait::Recovery);
                extent.nodes.insert(number);
                extent.until_ms = extent.until_ms.max(until_ms);
                extent.since_ms = extent.until_ms.map(|at_ms| at_ms.saturating_sub(factor::RECOVERY_MS));
            }
            Some(Obstacle::Recovering | Obstacle::HasReplica) | None => {}
        }
    }
    let pause =
        if is_off { Some(Wait::BalanceOff) } else { (!table.has_statistics).then_some(Wait::Statistics) };
    if let Some(wait) = pause.filter(|_| !ready.is_empty() && !postponed(table, balance::balance).is_empty())
    {
        table.waits.entry(wait).nodes.extend(ready);
    }
}

/// The running drain or decommission of a node.
fn emptying_job(state: &MetaState, node: NodeNumber) -> Option<JobNumber> {
    let kinds = [JobKind::Drain(node), JobKind::Decommission(node)];
    state.jobs().find(|job| !job.state.has_ended() && kinds.contains(&job.kind)).map(|job| job.number)
}
