//! The planner's working model of the cluster: where replicas will be once all running and planned changes are done,
//! and how full each node will be.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use krita_proto::ordering::CollectTree as _;
use krita_raft::ReplicaId;

use crate::grid::Grid;
use crate::planner::footprint::{Footprint, footprints};
use crate::planner::quota::{Holder, SCALE, shares, zone_replicas_max};
use crate::planner::statistics::{ShardStatistics, Statistics};
use crate::planner::waits::{Obstacle, Waits};
use crate::planner::{Finding, Input, NodeView, Step, changes_running, factor, score, sharding};
use crate::{
    Enters, JobKind, META_SHARD, MemberState, MetaState, NodeNumber, Reason, Role, Setting, Shard,
    ShardNumber, StartChange, StartTransfer, TransferCause, TransferPlan, TransferReason, node_of,
};

/// The maximum number of preferred-leader changes in one plan. A leadership transfer is cheap, but not free.
const LEADER_STEPS_MAX: usize = 256;

/// A copy needs this many times its size in free disk space: it passes through the log, and is then compacted.
const SPACE_FACTOR: u64 = 2;

/// One member.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) number: NodeNumber,
    pub(super) zone: usize,
    pub(super) weight: u32,
    pub(super) cores: u64,
    pub(super) seed: u64,
    /// True if the node is reachable and not reported down.
    pub(super) live: bool,
    /// True if the node's replicas may stay on it.
    pub(super) holds: bool,
    /// True if the node may receive new replicas.
    pub(super) receives: bool,
    /// True if the node would receive replicas, were it not impaired.
    pub(super) is_impaired: bool,
    /// True if the node's replicas are lost, or are treated as lost.
    pub(super) lost: bool,
    /// True if the node was lost recently and the replication factor floats.
    pub(super) is_recovering: bool,
    pub(super) free_bytes: u64,
    /// The node's share of the data, and the data that it holds, both as sums of [`Footprint::size`].
    pub(super) share: i64,
    stored: i64,
    /// The number of the node's replicas. Like `leaders`, this counts only shards that will own a range.
    pub(super) replicas: u64,
    /// The same for each core. Empty unless the planner balances cores.
    pub(super) core_replicas: Vec<i64>,
    /// Its share of leaderships, times SCALE.
    pub(super) leader_share: i64,
    pub(super) leaders: u64,
    /// The number of running jobs that move a replica to or from the node.
    pub(super) moves: u64,
}

impl Node {
    /// How far the node is above its share, times [`SCALE`].
    pub(super) fn surplus(&self) -> i64 {
        self.stored - self.share
    }

    pub(super) fn leader_surplus(&self) -> i64 {
        (self.leaders * SCALE) as i64 - self.leader_share
    }

    pub(super) fn has_space_for(&self, bytes: u64) -> bool {
        self.free_bytes >= bytes.saturating_mul(SPACE_FACTOR)
    }
}

/// The tolerated deviation from a share: 5%, or one replica if that is more.
pub(super) fn band(share: i64) -> i64 {
    (SCALE as i64).max(share / 20)
}

/// One data shard.
#[derive(Clone)]
pub(super) struct ShardRow {
    number: ShardNumber,
    pub(super) footprint: Footprint,
    /// The size of a new replica of the shard in bytes, as far as it is known.
    bytes: u64,
    /// True if the shard is the source or the target of a running or planned transfer.
    pub(super) is_transferring: bool,
    pub(super) seed: u64,
    /// The indexes of the nodes that will hold a voter.
    pub(super) holders: Vec<u32>,
    /// The index of the preferred leader's node.
    pub(super) leader: u32,
    /// The holders that must not receive the leadership, because another is in a better zone or nearer to a majority.
    pub(super) outranked: Vec<u32>,
    /// True if the shard has a running job, a joint configuration, or a step in this plan.
    pub(super) is_busy: bool,
    /// True if a majority of the shard's current voters is live.
    pub(super) has_quorum: bool,
}

impl ShardRow {
    /// 1 if the shard will own a range, and so counts in the nodes' numbers of replicas and leaderships; otherwise 0.
    fn count(&self) -> u64 {
        u64::from(self.footprint.range.is_some())
    }
}

/// The working model, with the steps planned so far. A parameter `row` indexes `rows`, and `at` indexes `nodes`.
#[derive(Clone)]
pub(super) struct Table<'a> {
    pub(super) input: &'a Input<'a>,
    pub(super) state: &'a MetaState,
    pub(super) nodes: Vec<Node>,
    /// The data shards, by ascending number.
    pub(super) rows: Vec<ShardRow>,
    /// For each node, the rows of the shards that it held when planning began. A shard that has moved since then is
    /// marked as busy.
    pub(super) held: Vec<Vec<u32>>,
    /// The wanted number of replicas per shard. A shard with fewer gains one.
    pub(super) wanted: usize,
    /// The lower bound of the replication factor, if it floats.
    pub(super) floor: Option<usize>,
    /// The number of nodes that may hold data, by zone.
    zone_nodes: Vec<u64>,
    /// True if balancing weighs shards by their statistics, and false if all shards count as equal.
    pub(super) is_weighted: bool,
    /// True if `balance_cores` and `auto_shard` are on.
    pub(super) balances_cores: bool,
    /// The grid to which the shards are aligned, if any. There is none unless `balances_cores`.
    pub(super) grid: Option<Rc<Grid>>,
    /// True unless the plan needs statistics and some measurable shard has none.
    pub(super) has_statistics: bool,
    /// True if some shard that owns a range lacks a replica, or has one on a node that is down or leaving.
    pub(super) has_pending_repairs: bool,
    /// The number of bytes that the running and planned transfers copy.
    transfer_bytes: u64,
    pub(super) steps: Vec<Step>,
    pub(super) findings: Vec<Finding>,
    pub(super) waits: Waits,
    pub(super) operations: u64,
    changes_left: usize,
    leader_steps_left: usize,
    steps_left: usize,
    moves_per_node_max: u64,
}

impl<'a> Table<'a> {
    pub(super) fn new(input: &'a Input<'a>, steps_before: usize) -> Self {
        let state = input.state;
        let settings = state.settings();
        let nodes = nodes(input);
        let zones = nodes.iter().map(|node| node.zone + 1).max().unwrap_or(0);
        let mut zone_nodes = vec![0; zones];
        for node in nodes.iter().filter(|node| node.holds) {
            zone_nodes[node.zone] += 1;
        }
        let wanted = replicas_wanted(state, &nodes, |node| node.is_recovering);
        let floor = settings.replicas_min() as usize;
        let mut findings = Vec::new();
        if wanted < floor {
            findings.push(Finding::TooFewNodes { nodes: wanted as u64, wanted: floor as u64 });
        }
        let moves_max = settings.get(Setting::MovesMax) as usize;
        let steps_left = input.steps_max.saturating_sub(steps_before);
        let balances_cores =
            settings.get(Setting::BalanceCores) == 1 && settings.get(Setting::AutoShard) == 1;
        let mut table = Self {
            input,
            state,
            held: vec![Vec::new(); nodes.len()],
            nodes,
            rows: Vec::new(),
            wanted,
            floor: factor::is_floating(settings).then_some(floor),
            zone_nodes,
            is_weighted: Statistics::are_needed(state),
            balances_cores,
            grid: balances_cores.then(|| sharding::target_grid(input)).flatten().map(Rc::new),
            has_statistics: true,
            has_pending_repairs: false,
            transfer_bytes: state.transfers().filter_map(|(job, _)| Some(state.job(job)?.total)).sum(),
            steps: Vec::new(),
            findings,
            waits: Waits::default(),
            operations: 0,
            changes_left: moves_max.saturating_sub(changes_running(state)),
            leader_steps_left: LEADER_STEPS_MAX,
            steps_left,
            moves_per_node_max: settings.get(Setting::MovesPerNodeMax),
        };
        table.add_shard_rows();
        table.count_core_replicas();
        table.set_shares();
        table.check_shards();
        table
    }

    fn add_shard_rows(&mut self) {
        let position: BTreeMap<NodeNumber, u32> =
            (0..).zip(&self.nodes).map(|(at, node)| (node.number, at)).collect_tree();
        let footprints = footprints(self.input, self.grid.as_deref());
        for (number, shard) in self.state.map().shards().skip(1) {
            let footprint = footprints.get(&number).copied().unwrap_or_default();
            let count = u64::from(footprint.range.is_some());
            let change = shard.job.and_then(|job| self.state.job(job)).and_then(|job| match job.kind {
                JobKind::Change(change) => Some(change),
                JobKind::Drain(_) | JobKind::Decommission(_) | JobKind::Transfer(_) => None,
            });
            let target = change.map(|change| change.target(&shard.replicas));
            let replicas = target.as_ref().unwrap_or(&shard.replicas);
            let voters = replicas.iter().filter(|replica| replica.role.votes_next());
            let holders: Vec<u32> = voters.map(|replica| position[&replica.node()]).collect();
            for holder in &holders {
                self.nodes[*holder as usize].replicas += count;
                self.nodes[*holder as usize].stored += footprint.size;
                self.held[*holder as usize].push(self.rows.len() as u32);
            }
            let mut leader = shard.preferred_leader;
            if let Some(change) = change {
                for replica in change.enters.iter().chain(&change.leaves) {
                    // The leaving replica may already be gone, and its node may no longer be a member.
                    if let Some(at) = position.get(&node_of(*replica)) {
                        self.nodes[*at as usize].moves += 1;
                    }
                }
                let leaves = change.leaves == Some(leader);
                leader = change.enters.filter(|_| leaves).unwrap_or(leader);
            }
            let leader = position[&node_of(leader)];
            let leader = if holders.contains(&leader) { leader } else { holders[0] };
            self.nodes[leader as usize].leaders += count;
            let live = |replica: &crate::Replica| self.nodes[position[&replica.node()] as usize].live;
            let now = shard.voters().count();
            let has_quorum = shard.voters().filter(live).count() > now / 2;
            let is_busy = shard.job.is_some() || shard.is_joint();
            let seed = score::seed(&number.0.to_le_bytes());
            let is_transferring = shard.transfer.is_some();
            let bytes = self.replica_bytes(number, shard);
            self.rows.push(ShardRow {
                number,
                footprint,
                bytes,
                is_transferring,
                seed,
                holders,
                leader,
                outranked: Vec::new(),
                is_busy,
                has_quorum,
            });
        }
    }

    fn count_core_replicas(&mut self) {
        if !self.balances_cores {
            return;
        }
        for at in 0..self.nodes.len() {
            let mut counts = vec![0; self.nodes[at].cores.max(1) as usize];
            for row in self.held[at].iter().map(|row| *row as usize) {
                counts[self.assigned_core(row, at as u32)] += self.rows[row].count() as i64;
            }
            self.nodes[at].core_replicas = counts;
        }
    }

    /// The measured size of a shard or, for the new shard of a split, the number of bytes that the split will copy into
    /// it.
    fn replica_bytes(&self, number: ShardNumber, shard: &Shard) -> u64 {
        let bytes = match self.state.map().range_of(number) {
            Some(range) => self.input.observed.statistics.get(number, range).map(|known| known.bytes),
            None => shard.transfer.and_then(|job| self.state.job(job)).map(|job| job.total),
        };
        bytes.unwrap_or(0)
    }

    /// Finds out whether statistics are missing, and whether repairs are pending.
    fn check_shards(&mut self) {
        if !self.is_weighted {
            return;
        }
        let healthy: BTreeSet<NodeNumber> =
            self.nodes.iter().filter(|node| node.holds && node.live).map(|node| node.number).collect_tree();
        for row in 0..self.rows.len() {
            let shard = self.shard(row);
            if shard.arc_start.is_some() {
                let is_measurable = shard.transfer.is_none() && self.rows[row].has_quorum;
                self.has_statistics &= !is_measurable || self.statistics(row).is_some();
                self.has_pending_repairs |= shard.voters().count() < self.wanted
                    || shard.voters().any(|voter| !healthy.contains(&voter.node()));
            }
        }
    }

    /// The number of shards that will own a range.
    pub(super) fn owner_count(&self) -> u64 {
        self.rows.iter().map(ShardRow::count).sum()
    }

    fn set_shares(&mut self) {
        let shards = self.owner_count();
        // Under a floating factor, shards keep the replicas that they have gained, even if `wanted` is lower now.
        let kept = self.floor.and_then(|_| (0..self.rows.len()).map(|row| self.staying(row)).max());
        let replicas = self.wanted.max(kept.unwrap_or(0));
        let holding: Vec<usize> = (0..self.nodes.len()).filter(|at| self.nodes[*at].holds).collect();
        let holders: Vec<Holder> = holding
            .iter()
            .map(|at| Holder { zone: self.nodes[*at].zone, weight: u64::from(self.nodes[*at].weight) })
            .collect();
        for (at, share) in holding.iter().zip(shares(&holders, shards, replicas as u64)) {
            self.nodes[*at].share = share as i64;
        }
    }

    /// Whether the plan has reached its limit of steps or of replica changes.
    pub(super) fn is_limit_reached(&self) -> bool {
        self.steps_left == 0 || self.changes_left == 0
    }

    /// Whether a node has reached its limit of concurrent moves.
    pub(super) fn is_saturated(&self, at: u32) -> bool {
        self.nodes[at as usize].moves >= self.moves_per_node_max
    }

    /// Whether the limits of the plan and of a node allow this many more moves to or from that node.
    pub(super) fn has_room_for_moves(&self, at: u32, moves: usize) -> bool {
        self.steps_left.min(self.changes_left) >= moves
            && self.nodes[at as usize].moves + moves as u64 <= self.moves_per_node_max
    }

    /// Whether the plan has reached its limit of steps or of leader changes.
    pub(super) fn is_leader_limit_reached(&self) -> bool {
        self.leader_steps_left == 0 || self.steps_left == 0
    }

    pub(super) fn leader_steps_left(&self) -> usize {
        self.leader_steps_left.min(self.steps_left)
    }

    pub(super) fn shard_number(&self, row: usize) -> ShardNumber {
        self.rows[row].number
    }

    pub(super) fn shard(&self, row: usize) -> &'a Shard {
        self.state.map().shard(self.shard_number(row)).expect("every row has a shard")
    }

    /// The statistics of a shard that owns a range and is in no running transfer.
    pub(super) fn statistics(&self, row: usize) -> Option<&'a ShardStatistics> {
        let range = self.rows[row].footprint.range.filter(|_| self.shard(row).transfer.is_none())?;
        self.input.observed.statistics.get(self.shard_number(row), range)
    }

    /// The core that runs a shard's replica on a node, if that is known.
    pub(super) fn core_of(&self, row: usize, at: u32) -> Option<u16> {
        match self.balances_cores {
            true => u16::try_from(self.assigned_core(row, at)).ok(),
            false => self.reported_core(row, at),
        }
    }

    /// The core that runs or would run a shard's replica on a node. If the node has not reported it, this is the core
    /// that follows from the shard's number. It is always below the node's core count.
    pub(super) fn assigned_core(&self, row: usize, at: u32) -> usize {
        let core = self.reported_core(row, at).map_or(u64::from(self.shard_number(row).0 - 1), u64::from);
        (core % self.nodes[at as usize].cores.max(1)) as usize
    }

    fn reported_core(&self, row: usize, at: u32) -> Option<u16> {
        (self.input.core_of?)(self.shard_number(row), self.nodes[at as usize].number)
    }

    /// The number of replicas on a shard's core of a node; 0 unless the planner balances cores.
    pub(super) fn core_replicas(&self, row: usize, at: u32) -> i64 {
        if self.balances_cores {
            self.nodes[at as usize].core_replicas[self.assigned_core(row, at)]
        } else {
            0
        }
    }

    fn add_core_replicas(&mut self, row: usize, at: u32, change: i64) {
        if self.balances_cores {
            let core = self.assigned_core(row, at);
            self.nodes[at as usize].core_replicas[core] += change;
        }
    }

    /// Whether a shard's replicas, leadership or range may move for a reason other than repair.
    pub(super) fn may_move(&self, row: usize) -> bool {
        let row = &self.rows[row];
        !row.is_busy && row.has_quorum && !row.is_transferring && row.footprint.range.is_some()
    }

    /// How far a node's data may be from its share. If shards count as equal, the tolerance is at least one replica.
    /// On a grid it is less than one replica, because all cores must be able to hold equally many.
    pub(super) fn data_band(&self, share: i64) -> i64 {
        match (self.grid.is_some(), self.is_weighted) {
            (true, _) => (share / 20).min(SCALE as i64 - 1),
            (false, true) => share / 20,
            (false, false) => band(share),
        }
    }

    /// How many of a shard's replicas are on nodes where they may stay.
    pub(super) fn staying(&self, row: usize) -> usize {
        self.rows[row].holders.iter().filter(|at| self.nodes[**at as usize].holds).count()
    }

    /// How many replicas of a shard one zone may have.
    pub(super) fn zone_max(&self, row: usize) -> usize {
        let replicas = self.floor.map_or(0, |_| self.rows[row].holders.len()).max(self.wanted);
        zone_replicas_max(&self.zone_nodes, replicas as u64) as usize
    }

    /// Whether a node may get a new replica of a shard, ignoring zones.
    pub(super) fn may_receive(&self, row: usize, to: u32) -> bool {
        self.obstacle(row, to).is_none()
    }

    /// Why a node may not get a new replica of a shard, ignoring zones.
    pub(super) fn obstacle(&self, row: usize, to: u32) -> Option<Obstacle> {
        let (node, shard) = (&self.nodes[to as usize], self.shard(row));
        // A needed repair is attempted even on a recovering node, or one that seems to lack the disk space.
        let is_needed = || self.staying(row) < self.floor.unwrap_or(self.wanted);
        if self.rows[row].holders.contains(&to) || shard.replica_on(node.number).is_some() {
            Some(Obstacle::HasReplica)
        } else if !node.receives {
            Some(Obstacle::of_unfit(node))
        } else if node.is_recovering && !is_needed() {
            // Otherwise a node that keeps failing would be refilled repeatedly.
            Some(Obstacle::Recovering)
        } else if node.has_space_for(self.rows[row].bytes) || (shard.arc_start.is_some() && is_needed()) {
            None
        } else {
            Some(Obstacle::NoSpace)
        }
    }

    /// How many replicas of a shard a zone will have, not counting the replica on the node `except`.
    pub(super) fn in_zone(&self, row: usize, zone: usize, except: Option<u32>) -> usize {
        let holders = self.rows[row].holders.iter().filter(|holder| Some(**holder) != except);
        holders.filter(|holder| self.nodes[**holder as usize].zone == zone).count()
    }

    /// Whether nodes and zones allow a new replica on `to`, which replaces the one on `from` or is an additional one.
    pub(super) fn fits(&self, row: usize, from: Option<u32>, to: u32) -> bool {
        let zone = self.nodes[to as usize].zone;
        self.may_receive(row, to)
            && (from.is_some_and(|from| self.nodes[from as usize].zone == zone)
                || self.in_zone(row, zone, from) < self.zone_max(row))
    }

    /// Plans a replica change. The model always shows it as done, but the step is emitted only if the limits allow it.
    pub(super) fn change(&mut self, row: usize, leaves: Option<u32>, enters: Option<u32>, reason: Reason) {
        let (number, shard) = (self.shard_number(row), self.shard(row));
        let on = |at: u32| shard.replica_on(self.nodes[at as usize].number).map(|replica| replica.id);
        let start = StartChange {
            shard: number,
            expected: shard.version,
            enters: enters.map_or(Enters::Nobody, |at| Enters::NewOn(self.nodes[at as usize].number)),
            enters_as_learner: false,
            leaves: leaves.and_then(on),
            leaves_to_learner: false,
            reason,
        };
        self.emit_change(start, &leaves.into_iter().chain(enters).collect::<Vec<u32>>());
        self.rows[row].is_busy = true;
        let (count, size) = (self.rows[row].count(), self.rows[row].footprint.size);
        if let Some(at) = leaves {
            self.nodes[at as usize].replicas -= count;
            self.nodes[at as usize].stored -= size;
            self.add_core_replicas(row, at, -(count as i64));
            self.rows[row].holders.retain(|holder| *holder != at);
        }
        if let Some(at) = enters {
            self.nodes[at as usize].replicas += count;
            self.nodes[at as usize].stored += size;
            self.add_core_replicas(row, at, count as i64);
            self.rows[row].holders.push(at);
        }
        let leader = self.rows[row].leader;
        if !self.rows[row].holders.contains(&leader) {
            let next = enters.unwrap_or(self.rows[row].holders[0]);
            self.nodes[leader as usize].leaders -= count;
            self.nodes[next as usize].leaders += count;
            self.rows[row].leader = next;
        }
    }

    /// Plans to remove a learner that no job needs.
    pub(super) fn remove_leftover(&mut self, row: usize, learner: ReplicaId) {
        let number = self.shard_number(row);
        let expected = self.shard(row).version;
        let start = StartChange {
            shard: number,
            expected,
            enters: Enters::Nobody,
            enters_as_learner: false,
            leaves: Some(learner),
            leaves_to_learner: false,
            reason: Reason::Leftover,
        };
        self.emit_change(start, &[]);
        self.rows[row].is_busy = true;
    }

    fn emit_change(&mut self, start: StartChange, nodes: &[u32]) {
        // A lost node does no work when its replicas are replaced, so its moves are not counted.
        let is_counted = |at: &&u32| !self.nodes[**at as usize].lost;
        let counted: Vec<usize> = nodes.iter().filter(is_counted).map(|at| *at as usize).collect();
        let is_within_limits = counted.iter().all(|at| self.nodes[*at].moves < self.moves_per_node_max);
        if self.is_limit_reached() || !is_within_limits {
            return;
        }
        for at in counted {
            self.nodes[at].moves += 1;
        }
        self.changes_left -= 1;
        self.steps_left -= 1;
        self.steps.push(Step::Change(start));
    }

    /// Plans to transfer about `bytes` bytes from a shard, if the target's replicas have the disk space. The model does
    /// not reflect the transfer, so this plan must not contain balancing steps after it.
    pub(super) fn transfer(
        &mut self,
        row: usize,
        plan: TransferPlan,
        cause: TransferCause,
        bytes: u64,
    ) -> bool {
        let target = match plan {
            TransferPlan::Split { .. } => None,
            TransferPlan::Merge { target, .. } | TransferPlan::Shift { target, .. } => {
                self.rows.binary_search_by_key(&target, |row| row.number).ok()
            }
        };
        // Concurrent transfers may all fill the same disk.
        let all_bytes = self.transfer_bytes.saturating_add(bytes);
        let has_space = |node: &Node| node.receives && node.has_space_for(all_bytes);
        let fits = match target {
            Some(target) => self.rows[target].holders.iter().all(|at| has_space(&self.nodes[*at as usize])),
            None => self.nodes.iter().filter(|node| has_space(node)).count() >= self.wanted,
        };
        let source = self.shard_number(row);
        if !fits && !self.findings.iter().any(|it| matches!(it, Finding::NoSpaceForTransfer { .. })) {
            self.findings.push(Finding::NoSpaceForTransfer { shard: source });
        }
        if !fits {
            let candidates = target.map_or_else(
                || (0..self.nodes.len() as u32).collect(),
                |target| self.rows[target].holders.clone(),
            );
            let lacking = candidates.iter().map(|at| &self.nodes[*at as usize]);
            self.waits.add_unfit(source, lacking.filter(|node| node.holds && !has_space(node)));
        }
        let Some(known) = self.statistics(row).filter(|_| fits && self.steps_left > 0) else {
            return false;
        };
        let reason = TransferReason { cause, bytes: known.bytes, load: known.load };
        self.steps.push(Step::Transfer(StartTransfer {
            source,
            expected: self.shard(row).version,
            plan,
            reason,
        }));
        (self.steps_left, self.transfer_bytes) = (self.steps_left - 1, all_bytes);
        for row in target.into_iter().chain([row]) {
            self.rows[row].is_transferring = true;
        }
        true
    }

    /// Plans to make another voter the preferred leader.
    pub(super) fn lead(&mut self, row: usize, to: u32) {
        let (number, shard) = (self.shard_number(row), self.shard(row));
        let replica = shard.replica_on(self.nodes[to as usize].number);
        let replica = replica.expect("the new leader is a current voter").id;
        if self.leader_steps_left > 0 && self.steps_left > 0 {
            self.leader_steps_left -= 1;
            self.steps_left -= 1;
            self.steps.push(Step::PreferLeader { shard: number, expected: shard.version, replica });
        }
        let from = self.rows[row].leader;
        self.nodes[from as usize].leaders -= self.rows[row].count();
        self.nodes[to as usize].leaders += self.rows[row].count();
        self.rows[row].leader = to;
        self.rows[row].is_busy = true;
    }
}

/// The number of replicas that each shard should have, if these nodes count as recovering.
pub(super) fn replicas_wanted(
    state: &MetaState,
    nodes: &[Node],
    is_recovering: impl Fn(&Node) -> bool,
) -> usize {
    let holding = || nodes.iter().filter(|node| node.holds);
    let mut healthy_zone_nodes = vec![0; nodes.iter().map(|node| node.zone + 1).max().unwrap_or(0)];
    for node in holding().filter(|node| node.receives && !is_recovering(node)) {
        healthy_zone_nodes[node.zone] += 1;
    }
    factor::allowed(state.settings(), &healthy_zone_nodes).min(holding().count())
}

/// Builds the model of each member.
fn nodes(input: &Input<'_>) -> Vec<Node> {
    let state = input.state;
    let zones: BTreeSet<&str> = state.members().map(|member| member.node.zone.as_str()).collect_tree();
    let replace_after = state.settings().get(Setting::ReplaceAfterMs);
    let is_floating = factor::is_floating(state.settings());
    let node = |member: &crate::Member| {
        let view = input.nodes.get(&member.number).copied().unwrap_or_default();
        let lost = is_lost(input, member, replace_after);
        let live = view.alive && !member.is_down();
        let active = member.state == MemberState::Active;
        Node {
            number: member.number,
            zone: zones
                .iter()
                .position(|zone| *zone == member.node.zone)
                .expect("every member's zone is listed"),
            weight: member.node.weight,
            cores: u64::from(member.node.cores),
            seed: score::seed(&member.node.node_uuid.0),
            live,
            holds: active && !lost,
            receives: receives(member, view) && !view.impaired,
            is_impaired: receives(member, view) && view.impaired,
            lost,
            is_recovering: is_floating && input.observed.recovering.contains_key(&member.number),
            free_bytes: input.observed.free_bytes.get(&member.number).copied().unwrap_or(u64::MAX),
            share: 0,
            stored: 0,
            replicas: 0,
            core_replicas: Vec::new(),
            leader_share: 0,
            leaders: 0,
            moves: 0,
        }
    };
    state.members().map(node).collect()
}

/// How long a new meta leader waits before it treats a node as lost. After a full cluster outage, a node that starts
/// late seems to have been down the whole time.
const LATE_MAX_MS: u64 = 60_000;

/// Whether a member's replicas count as lost: it is retired, or has been down for too long.
pub(super) fn is_lost(input: &Input<'_>, member: &crate::Member, after_ms: u64) -> bool {
    member.state == MemberState::Retired || until_lost_ms(input, member, after_ms) == Some(0)
}

/// How much longer a member must stay down until its replicas count as lost; `None` if it is up.
pub(super) fn until_lost_ms(input: &Input<'_>, member: &crate::Member, after_ms: u64) -> Option<u64> {
    let down_for = input.now_ms.saturating_sub(member.down_since_ms);
    let may_be_late_ms = after_ms.min(LATE_MAX_MS).saturating_sub(input.watched_ms);
    (member.down_since_ms != 0).then(|| after_ms.saturating_sub(down_for).max(may_be_late_ms))
}

fn receives(member: &crate::Member, view: NodeView) -> bool {
    member.state == MemberState::Active && !member.is_down() && view.alive && !view.full
}

/// A learner of a data shard, if it has one. A data shard should have a learner only while a job runs.
pub(super) fn leftover(state: &MetaState, shard: ShardNumber) -> Option<ReplicaId> {
    assert!(shard != META_SHARD, "the meta group keeps learners");
    let shard = state.map().shard(shard)?;
    shard.replicas.iter().find(|replica| replica.role == Role::Learner).map(|replica| replica.id)
}
