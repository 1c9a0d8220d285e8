//! The planner: decides which replicas and leaderships to move, and which shards to split or merge.
//!
//! It is a pure function from the metadata and the nodes' health to a bounded number of [`Step`]s. The meta leader
//! calls it periodically and proposes the steps as commands. It keeps no state between calls. It treats running jobs as
//! completed, and leaves their shards alone.
//!
//! A plan starts from the current placement and fixes problems in this order: lost replicas, leaving nodes, the number
//! of replicas ([`factor`]), zones, splits and merges ([`sharding`]), uneven data, uneven leaderships. It avoids
//! needless moves:
//!
//! - A new replica's node is chosen by weighted rendezvous hashing with bounded load: the best-scoring node for the
//!   shard among those that are below their share and whose zone can take it (Thaler and Ravishankar, "Using name-based
//!   mappings to increase hit rates", 1998; weights by the logarithm of the hash, as in Schindelhauer and Schomaker,
//!   "Weighted distributed hash tables", 2005; the bound as in Mirrokni, Thorup and Zadimoghaddam, "Consistent hashing
//!   with bounded loads", 2018).
//! - A node may differ from its share by 5% or by one replica. Beyond that, single replicas move from the fullest node
//!   to the emptiest. Each move lowers the sum of the squared differences, so balancing terminates.
//!
//! A node's share of the replicas is proportional to its weight, within the limits of zones and of the number of shards
//! ([`quota`]). If shards differ, a replica is weighted by its size ([`statistics`]), and range boundaries shift if
//! replica moves are too coarse.
//!
//! With `balance_cores` and `auto_shard`, the unit of balance is the core. Shards are kept equally wide and count as
//! equal, each node's replicas are spread over its cores ([`core_replicas`]), and so are the leaderships of the whole
//! cluster ([`core_leaders`]). Each of these stages keeps what the earlier ones have achieved, so none oscillates.
//!
//! A step never leaves a shard with fewer live voters than a majority, and never starts a second change of a shard. The
//! state machine checks both again when it applies the command, because the plan may be stale by then.
//!
//! A plan also lists the work that it has to postpone, and why ([`waits`]).
//!
//! The planner does no I/O and uses no randomness, and the time is an argument. The same input gives the same plan.
//!
//! CockroachDB and TiKV also start from the current placement. Computing it from scratch, as Ceph's CRUSH does, needs
//! no map but moves more data.

mod balance;
mod byte_sample;
mod core_leaders;
mod core_replicas;
pub mod explain;
pub mod factor;
mod footprint;
mod leader_load;
mod leader_sites;
mod leaders;
mod meta_group;
pub mod pins;
pub mod preconditions;
mod quota;
mod repair;
mod score;
pub mod sharding;
mod shift;
pub mod statistics;
mod table;
pub mod waits;

use std::collections::BTreeMap;

use krita_raft::ReplicaId;
use statistics::Statistics;
use table::Table;
use waits::Waits;

use crate::{
    Command, JobKind, MemberState, MetaState, NodeNumber, Setting, ShardNumber, StartChange, StartTransfer,
    Version,
};

/// A node's current health, as the meta leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NodeView {
    /// True if the node is reachable.
    pub alive: bool,
    /// True if the node's disk has no space for more replicas.
    pub full: bool,
    /// True if the node is too slow or unhealthy to receive replicas.
    pub impaired: bool,
    /// True if the node's replica of the meta group has caught up.
    pub follows_meta: bool,
}

/// What the leader of shard 0 has measured over time.
#[derive(Clone, Default, Debug)]
pub struct Observed {
    /// The size and load of the shards.
    pub statistics: Statistics,
    /// Each node's free disk space beyond its reserve, where that is known.
    pub free_bytes: BTreeMap<NodeNumber, u64>,
    /// The nodes that were lost recently; see [`factor::Outages::recovering`].
    pub recovering: BTreeMap<NodeNumber, u64>,
    /// The distances between the nodes.
    pub round_trips: crate::zones::RoundTrips,
}

/// The input of the planner.
pub struct Input<'a> {
    /// Members, map, settings and jobs.
    pub state: &'a MetaState,
    /// The health of each node. A missing node counts as not alive.
    pub nodes: &'a BTreeMap<NodeNumber, NodeView>,
    /// The measurements of the shards and the nodes.
    pub observed: &'a Observed,
    /// Log time, in milliseconds since 1970.
    pub now_ms: u64,
    /// How long the meta leader has been monitoring the nodes' health.
    pub watched_ms: u64,
    /// The maximum number of steps in the plan.
    pub steps_max: usize,
    /// The core that owns a shard on a node, if known. It is used to spread leaderships over cores.
    pub core_of: Option<&'a dyn Fn(ShardNumber, NodeNumber) -> Option<u16>>,
}

/// One step of a plan, which becomes one command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Starts a job that changes a shard's replicas; see [`crate::driver`].
    Change(StartChange),
    /// Starts a job that moves a hash range to another shard.
    Transfer(StartTransfer),
    /// Changes a shard's preferred leader.
    PreferLeader {
        /// The shard.
        shard: ShardNumber,
        /// Its version.
        expected: Version,
        /// The new preferred leader.
        replica: ReplicaId,
    },
    /// Activates a joining member that has caught up with the meta group, so that it receives data.
    Activate {
        /// The member.
        number: NodeNumber,
        /// Its version.
        expected: Version,
    },
    /// Removes a leaving member that has no replicas left.
    Remove {
        /// The member.
        number: NodeNumber,
        /// Its version.
        expected: Version,
    },
}

impl Step {
    /// The command that executes or starts the step.
    pub fn command(&self) -> Command {
        match *self {
            Self::Change(start) => Command::StartChange(start),
            Self::Transfer(start) => Command::StartTransfer(start),
            Self::PreferLeader { shard, expected, replica } => {
                Command::PreferLeader { shard, expected, replica }
            }
            Self::Activate { number, expected } => {
                Command::SetMemberState { number, expected, to: MemberState::Active }
            }
            Self::Remove { number, expected } => Command::RemoveMember { number, expected },
        }
    }
}

/// A problem that the planner cannot fix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finding {
    /// Shards without a quorum. They cannot be changed until nodes return.
    WithoutQuorum {
        /// The number of such shards.
        shards: u64,
        /// One of them.
        first: ShardNumber,
    },
    /// Shards that need a new replica which no node can take.
    NoRoom {
        /// The number of such shards.
        shards: u64,
        /// One of them.
        first: ShardNumber,
    },
    /// Fewer nodes than the replication factor.
    TooFewNodes {
        /// Nodes that hold data.
        nodes: u64,
        /// The replication factor.
        wanted: u64,
    },
    /// Nodes that stay unbalanced because no single move helps.
    Uneven {
        /// The number of such nodes.
        nodes: u64,
    },
    /// A shard's range should move, but the replicas that would receive it lack the disk space.
    NoSpaceForTransfer {
        /// The first such shard.
        shard: ShardNumber,
    },
}

/// The output of the planner.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// The steps, in the order in which to propose them.
    pub steps: Vec<Step>,
    /// The remaining problems, for operators.
    pub findings: Vec<Finding>,
    /// The work that is postponed.
    pub waits: Waits,
    /// The number of (shard, node) pairs examined: a machine-independent measure of the planning work.
    pub operations: u64,
}

/// Plans the next steps.
pub fn plan(input: &Input<'_>) -> Plan {
    let mut steps = meta_group::steps(input);
    steps.truncate(input.steps_max);
    let mut table = Table::new(input, steps.len());
    waits::of_members(&mut table, &steps);
    let misplaced = leader_sites::rank(&mut table);
    leaders::move_off_leaving_nodes(&mut table);
    repair::repair(&mut table);
    leader_sites::relocate(&mut table, misplaced);
    let is_resharding = sharding::split_and_merge(&mut table);
    let balances = input.state.settings().get(Setting::Balance) == 1 && table.has_statistics;
    if balances && !is_resharding && !table.is_limit_reached() {
        balance::balance(&mut table);
        match table.grid.is_some() {
            true => core_replicas::spread(&mut table),
            false => shift::shift(&mut table),
        }
    }
    if pins::may_balance(input.state, input.now_ms) && !table.is_limit_reached() {
        leaders::balance(&mut table);
    }
    waits::of_placement(&mut table);
    let Table { steps: more, findings, waits, operations, .. } = table;
    steps.extend(more);
    Plan { steps, findings, waits, operations }
}

/// The number of running replica changes of data shards.
fn changes_running(state: &MetaState) -> usize {
    let is_change = |kind: &JobKind| match kind {
        JobKind::Change(change) => change.shard != crate::META_SHARD,
        JobKind::Drain(_) | JobKind::Decommission(_) | JobKind::Transfer(_) => false,
    };
    state.jobs().filter(|job| !job.state.has_ended() && is_change(&job.kind)).count()
}

#[cfg(test)]
mod tests;
