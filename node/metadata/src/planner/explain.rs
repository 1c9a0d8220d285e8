//! Describes [`super::waits`] for operators: what is awaited, for how long, and what they can do. Core 0 of every node
//! has a [`WaitBoard`], and includes its report in the node's status.
//!
//! A message contains no running time, so that it stays the same from one report to the next.

use std::collections::{BTreeMap, BTreeSet};

use krita_proto::ordering::CollectTree as _;
use krita_proto::v1;
use krita_proto::waits::{NO_QUORUM, WAITS_MAX};

use crate::driver::Waiting;
use crate::loss::has_majority;
use crate::planner::factor::{self, RECOVERY_MS};
use crate::planner::waits::{Extent, Obstacle, Wait, Waits};
use crate::{JobNumber, META_SHARD, MemberState, MetaState, NodeNumber, Role};

/// A message names at most this many nodes or shards.
const NAMED_MAX: usize = 4;

/// Older start times are ignored, because a wait may have ended and begun again since.
const STARTS_AGE_MS_MAX: u64 = 5 * 60_000;

const RECOVER: &str = "Start the nodes that are down, or repair the network: that loses no data. Only if their disks \
                       are permanently lost, follow \"Loss of a majority\" in docs/operate/disaster_recovery.md.";
const FREE_SPACE: &str = "Delete keys, enlarge the disks, or add a node.";
const NO_ACTION: &str = "No action is needed.";

/// The part of the node that has found a wait.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Source {
    /// [`super::Plan::waits`]
    Planner,
    /// [`Waits::of_jobs`]
    Jobs,
    /// [`Waits::of_upgrade`]
    Upgrade,
}

/// The current waits, and when each was first seen.
///
/// The times are not replicated. Instead, the nodes pass on the leader's [`Self::starts`], so that a new leader of
/// shard 0 continues the times of the waits that it finds too.
#[derive(Default, Debug)]
pub struct WaitBoard {
    waits: BTreeMap<Source, Waits>,
    /// This node's own while it plans, and otherwise the newest that it has received.
    starts: Option<v1::WaitStarts>,
}

impl WaitBoard {
    /// Replaces the waits of one source. `now_ms` is the log time.
    pub fn update(&mut self, source: Source, mut waits: Waits, now_ms: u64) {
        for (wait, extent) in &mut waits.0 {
            let known = || self.waits.get(&source)?.0.get(wait)?.since_ms;
            extent.since_ms =
                extent.since_ms.or_else(known).or_else(|| self.inherited(wait, now_ms)).or(Some(now_ms));
        }
        self.waits.insert(source, waits);
        if self.is_planning() {
            let starts = self.all().into_iter().take(WAITS_MAX).map(|(wait, extent)| v1::WaitStart {
                id: id(wait),
                since_ms: extent.since_ms.unwrap_or(now_ms),
            });
            self.starts = Some(v1::WaitStarts { at_ms: now_ms, waits: starts.collect() });
        }
    }

    /// Discards the waits that only the leader of shard 0 keeps up to date.
    pub fn step_down(&mut self) {
        self.waits.retain(|source, _| *source == Source::Upgrade);
    }

    /// The start times to pass on to other nodes.
    pub fn starts(&self) -> Option<v1::WaitStarts> {
        self.starts.clone()
    }

    /// Keeps another node's start times, if they are newer than those that this node knows.
    pub fn receive(&mut self, starts: v1::WaitStarts, now_ms: u64) {
        let known = self.starts.as_ref().filter(|known| is_recent(known, now_ms));
        let is_newer = known.is_none_or(|known| known.at_ms < starts.at_ms);
        if !self.is_planning() && is_recent(&starts, now_ms) && is_newer {
            self.starts = Some(starts);
        }
    }

    fn is_planning(&self) -> bool {
        self.waits.contains_key(&Source::Planner)
    }

    /// When an earlier leader first saw this wait.
    fn inherited(&self, wait: &Wait, now_ms: u64) -> Option<u64> {
        let starts =
            self.starts.as_ref().filter(|starts| !self.is_planning() && is_recent(starts, now_ms))?;
        let id = id(wait);
        starts.waits.iter().find(|start| start.id == id).map(|start| start.since_ms.min(now_ms))
    }

    /// All waits, most urgent first.
    fn all(&self) -> BTreeMap<&Wait, &Extent> {
        self.waits.values().flat_map(|waits| &waits.0).collect_tree()
    }

    /// Describes the waits, most urgent first.
    pub fn report(&self, state: &MetaState, now_ms: u64) -> Vec<v1::ClusterWait> {
        let described = self.all().into_iter().filter_map(|(wait, extent)| {
            let (describer, mut nodes) = (Describer { state, extent }, extent.nodes.clone());
            let (kind, message, advice, command) = describer.describe(*wait)?;
            nodes.extend(subject(*wait).iter().chain(extent.obstacles.keys()));
            Some(v1::ClusterWait {
                kind: kind.to_owned(),
                message,
                advice,
                command,
                jobs: extent.jobs.iter().map(|job| job.0).collect(),
                nodes: nodes.iter().map(|node| name(state, *node)).collect(),
                waited_ms: now_ms.saturating_sub(extent.since_ms.unwrap_or(now_ms)),
                remaining_ms: extent.until_ms.map(|at_ms| at_ms.saturating_sub(now_ms)),
            })
        });
        described.take(WAITS_MAX).collect()
    }
}

/// Identifies a wait among nodes. If a release changes the text, the wait's time only starts again.
fn id(wait: &Wait) -> String {
    format!("{wait:?}")
}

/// A time far in the future comes from a wrong clock.
fn is_recent(starts: &v1::WaitStarts, now_ms: u64) -> bool {
    starts.at_ms.abs_diff(now_ms) <= STARTS_AGE_MS_MAX
}

/// The wait for a quorum of shard 0, if its reachable voters are no majority. It holds up every job.
pub fn without_quorum(
    state: &MetaState,
    is_reachable: impl Fn(NodeNumber) -> bool,
    waited_ms: u64,
) -> Option<v1::ClusterWait> {
    let shard = state.map().shard(META_SHARD).filter(|it| !has_majority(it, |node| !is_reachable(node)))?;
    let voters = || shard.replicas.iter().filter(|it| it.role != Role::Learner).map(|it| it.node());
    let missing: BTreeSet<NodeNumber> = voters().filter(|node| !is_reachable(*node)).collect_tree();
    // A recovery must name every lost node, whether or not it votes in shard 0.
    let members = state.members().filter(|member| member.state != MemberState::Retired);
    let lost: BTreeSet<NodeNumber> =
        members.map(|it| it.number).filter(|it| !is_reachable(*it)).collect_tree();
    Some(v1::ClusterWait {
        kind: NO_QUORUM.to_owned(),
        message: format!(
            "The cluster has no quorum: {} of the {} voters of shard 0 cannot be reached ({}). Until a majority is \
             back, no replica is rebuilt, no job advances and no setting can change.",
            missing.len(),
            voters().count(),
            names(state, &missing)
        ),
        advice: RECOVER.to_owned(),
        command: recover_command(state, &lost),
        jobs: state.jobs().filter(|job| !job.state.has_ended()).map(|job| job.number.0).collect(),
        nodes: lost.iter().map(|node| name(state, *node)).collect(),
        waited_ms,
        remaining_ms: None,
    })
}

/// The kind, the message, the advice and the command of a wait.
type Description = (&'static str, String, String, String);

fn description(kind: &'static str, message: String, advice: &str, command: &str) -> Description {
    (kind, message, advice.to_owned(), command.to_owned())
}

struct Describer<'a> {
    state: &'a MetaState,
    extent: &'a Extent,
}

impl Describer<'_> {
    /// `None` if the wait has ended since it was recorded.
    fn describe(&self, wait: Wait) -> Option<Description> {
        let (shards, nodes) = (self.shards(), names(self.state, &self.extent.nodes));
        let transfers = format!("Splitting or merging {shards} waits");
        let minutes = RECOVERY_MS / 60_000;
        Some(match wait {
            Wait::ShardQuorum => description(
                "shards_without_quorum",
                format!(
                    "Without {nodes}, {shards} cannot serve requests or be repaired: there is no majority."
                ),
                RECOVER,
                &recover_command(self.state, &self.extent.nodes),
            ),
            Wait::Destination(from) => self.destination(from),
            Wait::Replacement { node, has_spare } => self.replacement(node, has_spare),
            Wait::Nodes => self.too_few_nodes(),
            Wait::FactorRise(factor) => description(
                "recovery_delay",
                format!(
                    "The replication factor rises to {factor} after {minutes} minutes without another failure of \
                     {nodes}. The delay avoids copying data to a node that keeps failing."
                ),
                "No action is needed. A new node would receive replicas at once.",
                "",
            ),
            Wait::Recovery => description(
                "recovery_delay",
                format!("Replicas move back to {nodes} after {minutes} minutes without another failure."),
                NO_ACTION,
                "",
            ),
            Wait::MoveLimit(from) => description(
                "move_limit",
                format!("{} waits for other moves to end, for {shards}.", self.repair_of(from)),
                "To allow more moves at once, raise moves_max and moves_per_node_max.",
                "kritactl cluster settings",
            ),
            Wait::Job(job, waiting) => self.job_step(job, waiting)?,
            Wait::TargetVoters(job) => self.job(
                job,
                &format!("{shards} to get its replicas"),
                "It needs as many active nodes as replicas.",
            )?,
            Wait::Joining(_) => description(
                "joining",
                format!("{nodes} is joining, and receives replicas once it has caught up with shard 0."),
                "If this lasts, check that the node runs and reaches the other nodes.",
                "kritactl doctor",
            ),
            Wait::MetaReplica(node) => description(
                "meta_voters",
                format!(
                    "The removal of {} waits for enough other voters of shard 0.",
                    name(self.state, node)
                ),
                "Start the nodes that are down, or add a node.",
                "kritactl shard show 0",
            ),
            Wait::TransferSpace => {
                description("disk_space", format!("{transfers} for disk space on {nodes}."), FREE_SPACE, "")
            }
            Wait::BalanceSpace => description(
                "disk_space",
                format!("Balancing waits for disk space on {nodes}."),
                FREE_SPACE,
                "",
            ),
            Wait::Impaired => description(
                "impaired_node",
                format!("No data moves to a slow or unhealthy node: {nodes}."),
                "Fix the problem that the node's status reports, or drain the node.",
                "kritactl status",
            ),
            Wait::Repairs => description(
                "repairs",
                format!("{transfers} until all shards have their replicas on healthy, active nodes."),
                "Start or replace the nodes that are down, and let repairs and drains finish.",
                "kritactl job list",
            ),
            Wait::Statistics => description(
                "statistics",
                "Splits, merges and balancing wait for the leaders of all shards to report their sizes."
                    .to_owned(),
                "This takes a few seconds. If it lasts, look for shards without a leader.",
                "kritactl shard list",
            ),
            Wait::HashTags => description(
                "hash_tags",
                format!("{transfers} while hash tags are being turned on."),
                NO_ACTION,
                "",
            ),
            Wait::BalanceOff => description(
                "balance_off",
                format!(
                    "Moving replicas to {nodes} would even out the nodes, but the setting balance is off."
                ),
                "Turn the setting on, or rebalance by hand.",
                "kritactl cluster rebalance --dry-run",
            ),
            Wait::Feature => self.feature()?,
        })
    }

    fn destination(&self, from: Option<NodeNumber>) -> Description {
        let reasons = self.obstacles().unwrap_or_else(|| "every other node already has one".to_owned());
        let message = format!(
            "{} waits for a node that can take a replica of {}: {reasons}.",
            self.repair_of(from),
            self.shards()
        );
        let member = from.and_then(|node| self.state.member(node));
        let (advice, command) = match member.map(|member| (member.state, argument(self.state, member.number)))
        {
            Some((MemberState::Draining | MemberState::Decommissioning, node)) => (
                "Add a node, lower replication_factor, or return the node to service.",
                format!("kritactl node recommission {node}"),
            ),
            Some((MemberState::Joining | MemberState::Active, _)) => {
                ("Start the node again, or add a node.", String::new())
            }
            Some((MemberState::Retired, _)) | None => {
                ("Add a node, or lower replication_factor.", String::new())
            }
        };
        description("no_destination", message, advice, &command)
    }

    fn replacement(&self, node: NodeNumber, has_spare: bool) -> Description {
        let down = format!("{} is down. Its replicas of {}", name(self.state, node), self.shards());
        let retire = format!("kritactl node retire {} --dry-run", argument(self.state, node));
        match has_spare {
            true => description(
                "replacement_delay",
                format!("{down} are rebuilt on other nodes once replace_after_ms has passed."),
                "Start the node. If its data is permanently lost, retire it to rebuild the replicas now.",
                &retire,
            ),
            false => description(
                "replacement_delay",
                format!(
                    "{down} count as lost once replace_after_ms has passed, but no other node can take them."
                ),
                "Start the node, or add a node.",
                "",
            ),
        }
    }

    fn too_few_nodes(&self) -> Description {
        let goal = factor::goal(self.state);
        let members = || format!("the cluster has only {} nodes", self.state.members().count());
        let reasons = self.obstacles().unwrap_or_else(members);
        let message =
            format!("Giving {} {goal} replicas waits for more healthy nodes: {reasons}.", self.shards());
        description("too_few_nodes", message, "Add or start nodes, or lower replication_factor.", "")
    }

    fn job_step(&self, job: JobNumber, waiting: Waiting) -> Option<Description> {
        let (shard, node) = (self.shards(), names(self.state, &self.extent.nodes));
        let (awaited, advice) = match waiting {
            Waiting::ForLeader => {
                (format!("the leader of {shard}"), "If this lasts, check the shard's nodes.")
            }
            Waiting::ForCatchUp => (
                format!("the new replica of {shard} on {node} to catch up"),
                "A large shard takes a while. If the node is down, start it or cancel the job.",
            ),
            Waiting::ForSeed => {
                (format!("a split to fill the first replica of {shard}"), "A large shard takes a while.")
            }
            Waiting::ForJointEnd => {
                (format!("{shard} to commit its change of voters"), "If this lasts, check the shard's nodes.")
            }
            Waiting::ForVoters => (
                format!("more live voters of {shard}"),
                "Start the shard's nodes that are down, or cancel the job.",
            ),
            Waiting::ForOthers | Waiting::HasEnded => return None,
        };
        self.job(job, &awaited, advice)
    }

    fn job(&self, job: JobNumber, awaited: &str, advice: &str) -> Option<Description> {
        self.state.job(job).filter(|job| !job.state.has_ended())?;
        let command = format!("kritactl shard show {}", self.extent.shards.first()?);
        Some(description("job_step", format!("Job {} waits for {awaited}.", job.0), advice, &command))
    }

    fn feature(&self) -> Option<Description> {
        let newest = self.state.supported_features().map(|(_, feature)| feature).max()?;
        let message = format!(
            "Feature version {newest} waits for an upgrade of {}. The cluster is at version {}.",
            names(self.state, &self.extent.nodes),
            self.state.feature().0
        );
        let advice = "Upgrade these nodes, or remove feature_version_max from their configuration. Retire a node that \
                      will not return.";
        Some(description("feature_version", message, advice, "kritactl node list"))
    }

    /// The subject of a sentence about the repairs for a lost or leaving node, or about other repairs.
    fn repair_of(&self, from: Option<NodeNumber>) -> String {
        let Some(member) = from.and_then(|node| self.state.member(node)) else {
            return "Restoring the replication factor".to_owned();
        };
        let what = match member.state {
            MemberState::Draining => "drain",
            MemberState::Decommissioning => "decommission",
            MemberState::Joining | MemberState::Active | MemberState::Retired => "replacement",
        };
        format!("The {what} of {}", member.node.node_id)
    }

    /// Why nodes cannot take replicas; `None` if no node is in question.
    fn obstacles(&self) -> Option<String> {
        let reasons = self.extent.obstacles.iter().filter_map(|(node, obstacle)| {
            let member = self.state.member(*node)?;
            let reason = match (obstacle, member.state) {
                (Obstacle::HasReplica, _) => "has a replica already",
                (Obstacle::Recovering, _) => "was lost recently",
                (Obstacle::Impaired, _) => "is slow or unhealthy",
                (Obstacle::NoSpace, _) => "lacks the disk space",
                (Obstacle::Unfit, MemberState::Retired) => "is retired",
                (Obstacle::Unfit, _) if member.is_down() => "is down",
                (Obstacle::Unfit, MemberState::Joining) => "is still joining",
                (Obstacle::Unfit, MemberState::Draining) => "is drained",
                (Obstacle::Unfit, MemberState::Decommissioning) => "is leaving",
                (Obstacle::Unfit, MemberState::Active) => "has a full or failing disk",
            };
            Some(format!("{} {reason}", member.node.node_id))
        });
        Some(listed(reasons.collect())).filter(|text| !text.is_empty())
    }

    fn shards(&self) -> String {
        let numbers = || listed(self.extent.shards.iter().map(ToString::to_string).collect());
        match self.extent.shards.len() {
            1 => format!("shard {}", numbers()),
            2..=NAMED_MAX => format!("shards {}", numbers()),
            count => format!("{count} shards"),
        }
    }
}

/// The node that a wait is about, if its value names one.
fn subject(wait: Wait) -> Option<NodeNumber> {
    match wait {
        Wait::Destination(from) | Wait::MoveLimit(from) => from,
        Wait::Replacement { node, .. } | Wait::Joining(node) | Wait::MetaReplica(node) => Some(node),
        Wait::ShardQuorum
        | Wait::Nodes
        | Wait::FactorRise(_)
        | Wait::Recovery
        | Wait::Job(..)
        | Wait::TargetVoters(_)
        | Wait::TransferSpace
        | Wait::BalanceSpace
        | Wait::Impaired
        | Wait::Repairs
        | Wait::Statistics
        | Wait::HashTags
        | Wait::BalanceOff
        | Wait::Feature => None,
    }
}

fn recover_command(state: &MetaState, lost: &BTreeSet<NodeNumber>) -> String {
    let flags: String = lost.iter().map(|node| format!(" --lost {}", argument(state, *node))).collect();
    format!("kritactl shard recover{flags} --dry-run")
}

fn name(state: &MetaState, node: NodeNumber) -> String {
    state.member(node).map_or_else(|| format!("node {node}"), |member| member.node.node_id.clone())
}

/// Names a node in a command: by its number, if a shell or the command would interpret its name.
fn argument(state: &MetaState, node: NodeNumber) -> String {
    let name = name(state, node);
    let is_plain = name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter));
    if is_plain && !name.starts_with('-') { name } else { node.to_string() }
}

fn names(state: &MetaState, nodes: &BTreeSet<NodeNumber>) -> String {
    listed(nodes.iter().map(|node| name(state, *node)).collect())
}

/// Joins the first few items as in a sentence, and counts the rest.
fn listed(mut items: Vec<String>) -> String {
    if items.len() > NAMED_MAX {
        let more = items.split_off(NAMED_MAX - 1).len();
        items.push(format!("{more} more"));
    }
    match items.pop() {
        Some(last) if !items.is_empty() => format!("{} and {last}", items.join(", ")),
        last => last.unwrap_or_default(),
    }
}
