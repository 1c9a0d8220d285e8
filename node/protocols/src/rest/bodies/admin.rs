//! The bodies of the admin commands: replica moves, splits, merges, settings, jobs and compactions.

use std::num::{NonZeroU32, NonZeroU64};

use krita_node_metadata as meta;
use krita_node_metadata::planner::preconditions::WAITING_FOR_REPLICAS;
use krita_proto::admin::{JobAim, SETTINGS, TransferAim, job_state};
use krita_proto::v1;
use krita_proto::v1::MetaSnapshot;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::cluster::HashRange;
use super::waits::ClusterWait;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("minProperties" = 1))]
pub(crate) struct MoveBody {
    #[schemars(length(min = 1, max = 128))]
    pub from: Option<String>,
    #[schemars(length(min = 1, max = 128))]
    pub to: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TransferLeaderBody {
    #[schemars(length(min = 1, max = 128))]
    pub to: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SplitBody {
    /// The first ring position of the new shard, in hexadecimal. The default is near the middle of the range.
    #[schemars(pattern("^[0-9a-fA-F]{16}$"))]
    pub at: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct MergeBody {
    /// The adjacent shard that takes the range. The default is the one with the smaller range.
    #[schemars(range(max = u32::MAX))]
    pub(crate) into: Option<NonZeroU32>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct SettingBody {
    pub value: SettingValue,
}

/// A whole number, or text with a unit that fits the setting, such as 16MiB, 5m or on.
#[derive(Deserialize, JsonSchema)]
#[serde(untagged, expecting = "value must be a whole number, or a string such as 16MiB, 5m or on")]
#[schemars(inline)]
pub(crate) enum SettingValue {
    Number(#[schemars(range(max = u64::MAX))] u64),
    Text(String),
}

#[derive(Serialize, JsonSchema, Default)]
#[schemars(rename = "Change", deny_unknown_fields)]
pub(crate) struct Changed {
    changed: bool,
    job: Option<NonZeroU64>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
    /// Only in a dry run: what the change would do. Empty if there is nothing to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    steps: Option<Vec<String>>,
    /// What the change deletes or puts at risk. Absent if there is no such thing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
    /// Only with status 202: what the change is waiting for.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub pending: String,
}

impl Changed {
    pub(crate) fn from_wire(reply: &v1::ClusterChangeReply) -> Self {
        let job = NonZeroU64::new(reply.job);
        Self {
            changed: reply.changed,
            job,
            pending: reply.pending.clone(),
            warnings: reply.findings.clone(),
            ..Self::default()
        }
    }

    pub(crate) fn dry_run(steps: Vec<String>) -> Self {
        Self { dry_run: true, steps: Some(steps), ..Self::default() }
    }

    pub(crate) fn with_warnings(mut self, warnings: Vec<String>) -> Self {
        self.warnings.extend(warnings);
        self
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Plan {
    pub dry_run: bool,
    pub steps: Vec<String>,
    pub findings: Vec<String>,
    pub job: Option<NonZeroU64>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Settings {
    settings: Vec<Setting>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
struct Setting {
    name: &'static str,
    value: u64,
    default: u64,
    /// The value with which this cluster was formed. It may differ from the default.
    initial: u64,
    least: u64,
    most: u64,
    description: &'static str,
}

impl Settings {
    pub(crate) fn from_wire(state: &MetaSnapshot, initial: &meta::Settings) -> Self {
        let settings = SETTINGS.iter().map(|row| Setting {
            name: row.name,
            value: row.value_in(state),
            default: row.default,
            initial: meta::Setting::from_number(row.number)
                .map_or(row.default, |setting| initial.get(setting)),
            least: row.least,
            most: row.most,
            description: meta::Setting::from_number(row.number).map_or("", meta::Setting::description),
        });
        Self { settings: settings.collect() }
    }
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Zones {
    /// The zones that should lead, the most preferred first.
    leader_zones: Vec<String>,
    /// Each measured pair of nodes once, the longest first.
    round_trips: Vec<RoundTrip>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct RoundTrip {
    from: String,
    to: String,
    round_trip_us: u32,
}

impl Zones {
    pub(crate) fn from_wire(report: v1::ZoneReport) -> Self {
        let pairs = report.round_trips.into_iter();
        let round_trips =
            pairs.map(|it| RoundTrip { from: it.from, to: it.to, round_trip_us: it.round_trip_us });
        Self { leader_zones: report.leader_zones, round_trips: round_trips.collect() }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Jobs<'a> {
    pub jobs: Vec<Job<'a>>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Job<'a> {
    job: u64,
    kind: JobKind,
    #[schemars(extend("enum" = ["running", "cancelling", "done", "cancelled", "failed", "unknown"]))]
    state: &'static str,
    done: u64,
    total: u64,
    failure: &'a str,
    /// In milliseconds since 1970; null if the job started before the cluster recorded times.
    started_ms: Option<NonZeroU64>,
    /// Null while the job runs.
    ended_ms: Option<NonZeroU64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    node: Option<String>,
    #[serde(flatten)]
    replica: Option<ReplicaMove>,
    /// Only for a split, a merge or a shift, whose done and total count bytes. Its total equals done if the size is
    /// unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Transfer")]
    transfer: Option<Transfer>,
    /// What the job waits for. Absent if it does not wait.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    waits: Vec<ClusterWait<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
enum JobKind {
    Move,
    Drain,
    Decommission,
    Transfer,
    Unknown,
}

#[derive(Serialize, JsonSchema)]
struct ReplicaMove {
    shard: u32,
    from: Option<String>,
    to: Option<String>,
    reason: &'static str,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Transfer {
    #[schemars(extend("enum" = ["split", "merge", "shift"]))]
    kind: &'static str,
    source: u32,
    target: u32,
    hash_range: HashRange,
    /// Waiting for replicas, then copying until the shard map changes, then purging; null once the job has ended.
    phase: Option<&'static str>,
    reason: &'static str,
}

impl From<TransferAim> for Transfer {
    fn from(TransferAim { kind, source, target, hash_range, phase, reason, .. }: TransferAim) -> Self {
        Self { kind, source, target, hash_range: hash_range.into(), phase, reason }
    }
}

impl<'a> Job<'a> {
    /// Converts a job to its REST form. `waiting_jobs` lists the transfers whose target shards still lack replicas,
    /// which cannot be derived from `state`.
    pub(crate) fn from_wire(state: &MetaSnapshot, waiting_jobs: &[u64], job: &'a v1::MetaJob) -> Self {
        let mut transfer = TransferAim::of(job).map(Transfer::from);
        if let Some(transfer) = transfer.as_mut().filter(|_| waiting_jobs.contains(&job.job)) {
            transfer.phase = transfer.phase.and(Some(WAITING_FOR_REPLICAS));
        }
        let (kind, node, replica) = match JobAim::of(state, job) {
            JobAim::Move { shard, from, to, reason } => {
                (JobKind::Move, None, Some(ReplicaMove { shard, from, to, reason }))
            }
            JobAim::Drain(node) => (JobKind::Drain, Some(node), None),
            JobAim::Decommission(node) => (JobKind::Decommission, Some(node), None),
            JobAim::Unknown if transfer.is_some() => (JobKind::Transfer, None, None),
            JobAim::Unknown => (JobKind::Unknown, None, None),
        };
        let (done, total) = (job.done, job.total);
        Self {
            job: job.job,
            kind,
            state: job_state(job),
            done,
            total,
            failure: &job.failure,
            started_ms: NonZeroU64::new(job.started_ms),
            ended_ms: NonZeroU64::new(job.ended_ms),
            node,
            replica,
            transfer,
            waits: Vec::new(),
        }
    }

    /// Adds those of the cluster's waits that hold up this job.
    pub(crate) fn with_waits(self, waits: &[&'a v1::ClusterWait]) -> Self {
        let is_active = matches!(self.state, "running" | "cancelling");
        let own = waits.iter().filter(|wait| is_active && wait.jobs.contains(&self.job));
        Self { waits: own.map(|wait| ClusterWait::from_wire(wait)).collect(), ..self }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Compaction<'a> {
    node: &'a str,
    state: CompactionState,
    /// Replicas to compact.
    shards_total: u32,
    /// Replicas that were compacted or have failed.
    shards_done: u32,
    /// Size of the node's sorted runs when the compaction started.
    run_bytes_before: u64,
    /// Their size when it ended, or now while it is running.
    run_bytes_after: u64,
    /// Size of the node's log segments when the compaction started.
    log_bytes_before: u64,
    /// Their size when it ended, or now while it is running.
    log_bytes_after: u64,
    /// Error messages.
    problems: &'a [String],
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
enum CompactionState {
    NotStarted,
    Running,
    Done,
    Failed,
}

impl<'a> Compaction<'a> {
    pub(crate) fn from_wire(node: &'a str, status: &'a v1::CompactionStatus) -> Self {
        let state = match (status.started, status.running, status.problems.is_empty()) {
            (false, _, _) => CompactionState::NotStarted,
            (true, true, _) => CompactionState::Running,
            (true, false, true) => CompactionState::Done,
            (true, false, false) => CompactionState::Failed,
        };
        Self {
            node,
            state,
            shards_total: status.shards_total,
            shards_done: status.shards_done,
            run_bytes_before: status.run_bytes_before,
            run_bytes_after: status.run_bytes_after,
            log_bytes_before: status.log_bytes_before,
            log_bytes_after: status.log_bytes_after,
            problems: &status.problems,
        }
    }
}
