//! The body of `/v1/cluster/overview`.

use std::num::NonZeroU64;

use krita_node_metadata::MemberState;
use krita_node_request::metrics::interval::UNKNOWN_BYTES;
use krita_node_service::monitoring::diagnosis::{Diagnosis, diagnose};
use krita_node_service::monitoring::overview::{MemberView, Overview, ShardCounts};
use krita_node_service::monitoring::probes::{Liveness, Report};
use krita_node_time::clock::milliseconds;
use krita_proto::encryption_status::{EncryptionStatus, KeyReport, KeyStatus};
use krita_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::admin::Job;
use super::waits::ClusterWait;

#[derive(Serialize, JsonSchema)]
pub(crate) struct ClusterOverview<'a> {
    cluster_name: &'a str,
    /// The node that responded.
    node_id: &'a str,
    /// The cluster's time, in milliseconds since 1970.
    time_ms: u64,
    feature_version: Option<u32>,
    last_backup_ms: Option<NonZeroU64>,
    /// Whether continuous backup is enabled.
    continuous_backup: bool,
    /// The latest time that continuous backup can restore, in milliseconds since 1970.
    recovery_point_ms: Option<NonZeroU64>,
    /// Null if no member can tell, as without a quorum.
    protection: Option<Protection>,
    health: Diagnosis,
    /// What the cluster waits for, most urgent first.
    waits: Vec<ClusterWait<'a>>,
    shards: Shards,
    metadata: Metadata,
    members: Vec<Member<'a>>,
    jobs: Vec<Job<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Shards {
    total: u32,
    without_leader: u32,
    under_replicated: u32,
}

/// Whether a primary is archived, or another site follows its primary.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Protection {
    #[schemars(extend("enum" = ["off", "starting", "current", "lost"]))]
    state: &'static str,
    /// Why it is lost, as a stable name such as no_archiver.
    reason: Option<&'static str>,
    /// The age of a standby's data, or of a primary's recovery point.
    lag_ms: Option<u64>,
}

/// The state of this node's copy of shard 0, from which the members and the jobs come.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Metadata {
    /// Shard 0 has a leader.
    current: bool,
    /// The time since it had one; null if unknown.
    age_ms: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Member<'a> {
    node_id: &'a str,
    node_number: u32,
    address: &'a str,
    zone: &'a str,
    capacity: u32,
    #[schemars(extend("enum" = ["joining", "active", "draining", "decommissioning", "retired"]))]
    membership: &'static str,
    /// unknown: the member has not responded to a recent request yet.
    #[schemars(extend("enum" = ["up", "unreachable", "unknown"]))]
    liveness: &'static str,
    healthy: bool,
    down_for_ms: Option<u64>,
    problems: &'a [String],
    /// The number of data shards of which it has a replica.
    replicas: u32,
    version: Option<&'a str>,
    /// The member's last report, which is outdated unless the member is up.
    status: Option<Status<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Status<'a> {
    age_ms: u64,
    state: &'a str,
    uptime_ms: u64,
    cores: u32,
    shards_led: u32,
    stored_bytes: u64,
    free_bytes: Option<u64>,
    disk_full: bool,
    certificate_expires_ms: Option<NonZeroU64>,
    config: Option<Config<'a>>,
    encryption: Option<Encryption>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Encryption {
    data_key: u64,
    plaintext_bytes: u64,
    old_key_bytes: u64,
    /// The master key, followed by the data keys.
    keys: Vec<Key>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Key {
    name: String,
    fingerprint: String,
    /// When the node first used the key.
    since_ms: u64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Config<'a> {
    #[schemars(extend("enum" = ["current", "restart_needed", "rejected"]))]
    state: &'static str,
    /// Changed keys that take effect at the next start.
    restart_keys: &'a [String],
    /// Why the configuration files were rejected.
    error: Option<&'a str>,
}

impl<'a> ClusterOverview<'a> {
    pub(crate) fn new(cluster_name: &'a str, overview: &'a Overview) -> Self {
        let metadata = overview.metadata.as_ref();
        let summary = metadata.map(|metadata| &metadata.summary);
        let jobs = metadata.into_iter().flat_map(|metadata| {
            let (state, waiting_jobs) = (&metadata.summary, &metadata.waiting_jobs);
            state.jobs.iter().map(move |job| Job::from_wire(state, waiting_jobs, job))
        });
        let (age_ms, waits) = (metadata.and_then(|metadata| metadata.age_ms), overview.waits());
        let ShardCounts { total, without_leader, under_replicated } = overview.shards;
        Self {
            cluster_name,
            node_id: &overview.node_id,
            time_ms: overview.time_ms,
            feature_version: metadata.map(|metadata| metadata.feature_version),
            last_backup_ms: summary.and_then(|state| NonZeroU64::new(state.last_backup_ms)),
            continuous_backup: summary.is_some_and(|state| state.archive.is_some()),
            recovery_point_ms: summary.and_then(|state| NonZeroU64::new(state.archive?.recovery_point_ms)),
            protection: overview.protection().map(|it| Protection {
                state: it.state.name(),
                reason: it.loss().map(|loss| loss.describe().reason),
                lag_ms: it.lag_ms,
            }),
            health: diagnose(overview),
            waits: waits.iter().map(|wait| ClusterWait::from_wire(wait)).collect(),
            shards: Shards { total, without_leader, under_replicated },
            metadata: Metadata {
                current: age_ms == Some(0) && metadata.is_some_and(|it| it.has_quorum),
                age_ms,
            },
            members: overview.members.iter().map(Member::new).collect(),
            jobs: jobs.map(|job| job.with_waits(&waits)).collect(),
        }
    }
}

impl<'a> Member<'a> {
    fn new(member: &'a MemberView) -> Self {
        Self {
            node_id: &member.node_id,
            node_number: member.node_number,
            address: &member.address,
            zone: &member.zone,
            capacity: member.capacity,
            membership: match member.membership {
                MemberState::Joining => "joining",
                MemberState::Active => "active",
                MemberState::Draining => "draining",
                MemberState::Decommissioning => "decommissioning",
                MemberState::Retired => "retired",
            },
            liveness: match member.liveness {
                Liveness::Up => "up",
                Liveness::Unreachable(_) => "unreachable",
                Liveness::Unknown => "unknown",
            },
            healthy: member.is_healthy(),
            down_for_ms: member.down_for_ms,
            problems: &member.problems,
            replicas: member.replicas,
            version: member.version.as_deref(),
            status: member.report.as_ref().map(Status::new),
        }
    }
}

impl<'a> Status<'a> {
    fn new(Report { age, status }: &'a Report) -> Self {
        let storage = status.storage.unwrap_or_default();
        Self {
            age_ms: milliseconds(*age),
            state: &status.state,
            uptime_ms: status.uptime_ms,
            cores: status.cores,
            shards_led: status.shards_led,
            stored_bytes: storage.stored_bytes,
            free_bytes: status.storage.map(|it| it.free_bytes).filter(|bytes| *bytes != UNKNOWN_BYTES),
            disk_full: storage.full,
            certificate_expires_ms: NonZeroU64::new(status.certificate_expires_ms),
            config: status.config.as_ref().map(Config::from_wire),
            encryption: status.diagnostics.as_ref().and_then(EncryptionStatus::of).map(|it| Encryption {
                data_key: it.data_key,
                plaintext_bytes: it.plaintext_bytes,
                old_key_bytes: it.old_key_bytes,
                keys: (KeyReport::of(status.diagnostics.as_ref()).keys.into_iter())
                    .map(|KeyStatus { name, fingerprint, since_ms }| Key { name, fingerprint, since_ms })
                    .collect(),
            }),
        }
    }
}

impl<'a> Config<'a> {
    fn from_wire(config: &'a v1::ConfigStatus) -> Self {
        let error = Some(&*config.refused).filter(|reason| !reason.is_empty());
        let state = match (error, &config.waiting[..]) {
            (Some(_), _) => "rejected",
            (None, []) => "current",
            (None, _) => "restart_needed",
        };
        Self { state, restart_keys: &config.waiting, error }
    }
}
