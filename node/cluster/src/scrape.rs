//! Renders `/metrics`. Every core returns its own sample, and the core that serves the request adds the metrics of the
//! node and the process. For a core that does not respond, it repeats the last sample.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use krita_engine::{BacklogCause, Statistics};
use krita_net::MemoryBudget;
use krita_node_limits::governor::Governor;
use krita_node_machine::unique::Verification;
use krita_node_request::core_messages::{CoreMessage, NodeRequest};
use krita_node_request::metrics::last_samples::LastSamples;
use krita_node_request::metrics::sample::CoreSample;
use krita_node_request::metrics::table::Id;
use krita_node_request::metrics::{CoreMetrics, count, text};
use krita_node_request::{CoreMesh, LocalNode, MetaView, RunningConfig};
use krita_node_shard::handles::{Handles, LogClock, ReplicaSet, Serving};
use krita_node_shard::peers::Peers;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::source::Counters;
use krita_node_shard::replica::views::Views;
use krita_node_shard::replication::copies::under_replicated;
use krita_node_time::clock::median_ahead_ms;
use krita_proto::protection::Loss;
use krita_proto::safeguards::Safeguard;
use krita_raft::RoleKind;
use krita_runtime::{CoreId, Runtime, join_all};

use crate::host::CoreRequests;
use crate::overload;
use crate::status::{StatusReporter, data_bytes, is_suspect};

/// An upper bound on the size of the files that are read from `/proc`.
const PROCESS_FILE_BYTES_MAX: usize = 64 << 10;

/// The unit of CPU times in `/proc` (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

pub struct Scraper {
    runtime: Runtime,
    cores: u16,
    node: Rc<LocalNode>,
    replicas: Rc<ReplicaSet>,
    clock: Rc<LogClock>,
    meta: Rc<MetaView>,
    running: Rc<RunningConfig>,
    peers: Rc<Peers>,
    counters: Rc<Counters>,
    metrics: Rc<CoreMetrics>,
    governor: Rc<Governor>,
    views: Rc<Views>,
    memory: MemoryBudget,
    status: Rc<StatusReporter>,
    mesh: Rc<CoreMesh>,
    samples_taken: Cell<u64>,
    last_samples: RefCell<LastSamples>,
}

impl Scraper {
    pub fn new(handles: &Handles<'_>, memory: MemoryBudget, status: Rc<StatusReporter>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            cores: handles.mesh.cores(),
            node: handles.node.clone(),
            replicas: handles.replicas.clone(),
            clock: handles.clock.clone(),
            meta: handles.meta.clone(),
            running: handles.running.clone(),
            peers: handles.peers.clone(),
            counters: handles.counters.clone(),
            metrics: handles.metrics.clone(),
            governor: handles.governor.clone(),
            views: handles.views.clone(),
            memory,
            status,
            mesh: handles.mesh.clone(),
            samples_taken: Cell::new(0),
            last_samples: RefCell::new(LastSamples::new(handles.mesh.cores())),
        }
    }

    /// All metrics of the node in the Prometheus text format. `shards` adds series for each replica.
    pub async fn render(&self, cores: &impl CoreRequests, shards: bool) -> String {
        let query = |core| cores.query_core(CoreId(core), NodeRequest::CoreMetrics { shards });
        let mut total = self.sum_cores(join_all((0..self.cores).map(query)).await);
        let mut node = CoreSample::default();
        self.sample_node(&mut node);
        self.sample_process(&mut node).await;
        total.merge(node);
        text::render(&total)
    }

    /// Records the samples that another core has reported.
    pub fn on_scraped(&self, samples: LastSamples) {
        self.last_samples.borrow_mut().merge(samples);
    }

    /// Sums the cores' samples, and shares them with the other cores. For a core that did not respond, it uses that
    /// core's last sample.
    fn sum_cores(&self, responses: Vec<Option<CoreSample>>) -> CoreSample {
        let (mut total, mut last_samples) = (CoreSample::default(), self.last_samples.borrow_mut());
        for (core, response) in responses.into_iter().enumerate() {
            total.add(Id::CoreResponsive, &[&core.to_string()], u64::from(response.is_some()));
            if let Some(sample) = &response {
                last_samples.update(core, Arc::new(sample.without_shards()));
            }
            total.merge(response.unwrap_or_else(|| last_samples.of(core)));
        }
        for core in (0..self.cores).map(CoreId).filter(|core| *core != self.runtime.core()) {
            // A full queue means that the core is stalled. The next scrape updates it.
            drop(self.mesh.try_send(core, CoreMessage::Scraped(last_samples.clone())));
        }
        total
    }

    /// This core's part of [`Self::render`].
    pub fn core_sample(&self, shards: bool) -> CoreSample {
        count(&self.samples_taken);
        let mut sample = CoreSample::numbered(self.samples_taken.get());
        self.metrics.sample(&mut sample);
        self.sample_core(&mut sample);
        self.sample_waits(&mut sample);
        if let Some(serving) = self.replicas.serving().as_ref() {
            sample_shards(serving, shards, &mut sample);
            self.sample_history(serving, &mut sample);
            self.sample_indexes(serving, &mut sample);
            self.sample_tags(serving, &mut sample);
            let lacking = under_replicated(&self.peers, &self.meta.gossip_view(), serving);
            sample.add(Id::ShardsUnderReplicated, &[], u64::from(lacking));
            for log in &serving.logs {
                sample_storage(&log.store.statistics(), &mut sample);
            }
        }
        sample
    }

    fn sample_core(&self, sample: &mut CoreSample) {
        let core = self.runtime.core().0.to_string();
        let usage = self.runtime.core_statistics();
        sample.add_fraction(Id::CoreBusy, &[&core], usage.busy.as_secs_f64());
        self.metrics.transactions.sample(&core, sample);
        self.metrics.idempotency.sample(&core, sample);
        sample.add_fraction(Id::ExpiryLag, &[&core], self.metrics.expiry_lag.get().as_secs_f64());
        self.metrics.maintenance.sample(&core, sample);
        self.metrics.queues.sample(&core, sample);
        overload::sample(&self.governor.statistics(), self.meta.state().as_deref(), &core, sample);
        sample.add(Id::CoreTasks, &[&core], usage.task_polls);
        let work =
            [("round", usage.rounds), ("send", usage.sends), ("entry", usage.entries), ("key", usage.keys)];
        for (kind, count) in work {
            sample.add(Id::CoreWork, &[&core, kind], count);
        }
        sample.add(Id::CoreStalls, &[&core], usage.stalls);
        sample.add_fraction(Id::CoreStallLongest, &[&core], usage.stall_longest.as_secs_f64());
        sample.add(Id::Connections, &[&core], u64::from(self.metrics.connections_open.get()));
        sample.add(Id::ScanViews, &[], self.views.count() as u64);
        sample.add(Id::ScanViewsEvicted, &[], self.views.evicted());
        for lane in krita_net::Lane::IN_FLIGHT {
            sample.add(Id::InFlightBytes, &[lane.name()], self.memory.used_bytes(lane) as u64);
        }
        let memory = self.memory.statistics();
        sample.add(Id::InFlightLimit, &[], memory.limit_bytes as u64);
        sample.add(Id::InFlightWaiting, &[], memory.waiting as u64);
        sample.add(Id::InFlightRejected, &[], memory.rejected);
        for lane in krita_net::Lane::POOLS {
            sample.add(Id::PoolBytes, &[lane.name()], self.memory.used_bytes(lane) as u64);
        }
        sample.add(Id::PoolLimit, &[], memory.pool_limit_bytes as u64);
        let flow = self.replicas.flow();
        for (kind, bytes) in flow.usage() {
            sample.add(Id::ReplicationBytes, &[kind], bytes as u64);
        }
        sample.add(Id::ReplicationPauses, &[], flow.pauses());
        sample.add(Id::TasksFailing, &[], self.replicas.failing_tasks(self.runtime.now()).len() as u64);
        sample.add(Id::ErasureCores, &[], u64::from(self.counters.is_erasing.get()));
        sample.add(Id::ErasureLogs, &[], self.counters.logs_erased.get());
        sample.add(Id::ErasureProblems, &[], self.counters.erasure_problems.get());
        sample.add(Id::Repaired, &[], self.counters.values_repaired.get());
        sample.add(Id::RangesRepaired, &[], self.counters.ranges_repaired.get());
        sample.add(Id::RangeRepairBytes, &[], self.counters.range_repair_bytes.get());
        let serving = self.replicas.serving();
        let lost =
            serving.iter().flat_map(|it| it.replicas.values()).flat_map(|it| it.health().lost_ranges());
        sample.add(Id::LostRanges, &[], lost.count() as u64);
        sample.add(Id::Divergences, &[], self.counters.divergences.get());
        for member in self.replicas.cluster().iter().flat_map(|cluster| cluster.others()) {
            let totals = self.peers.link_totals(member.number);
            sample.add(Id::PeerConnections, &[&member.node_id], totals.connections);
            sample.add(Id::PeerBurstsDropped, &[&member.node_id], totals.bursts_dropped);
            if let Some(distance) =
                self.peers.distance_to(member.number).filter(|_| self.node.is_first_core())
            {
                let seconds = f64::from(distance.round_trip_us) / 1e6;
                sample.add_fraction(Id::PeerRoundTrip, &[&member.node_id], seconds);
            }
        }
        let links = self.peers.usage();
        sample.add(Id::PeerLinks, &["kept"], links.kept);
        sample.add(Id::PeerLinks, &["on_demand"], links.on_demand);
        sample.add(Id::PeerDetours, &[], self.peers.detours().len() as u64);
        if self.node.is_first_core() {
            sample.add(Id::NodeImpaired, &[], u64::from(self.peers.health().impairment().is_some()));
        }
        sample.add(Id::PeerKeepAlives, &[], links.keep_alives_sent);
        sample.add(Id::PeerRequestsRelayed, &[], links.requests_relayed);
        // Only core 0 reports the start time: the cores start at slightly different times, and a change of this value
        // means a restart.
        if self.node.is_first_core() {
            sample.add_fraction(Id::ProcessStart, &[], self.node.started_wall().0 as f64 / 1e3);
        }
    }

    /// Only core 0 knows the cluster's waits.
    fn sample_waits(&self, sample: &mut CoreSample) {
        let Some(cluster) = self.replicas.cluster().filter(|_| self.node.is_first_core()) else { return };
        let mut longest_ms: BTreeMap<String, u64> = BTreeMap::new();
        for wait in self.status.waits(&cluster) {
            let longest = longest_ms.entry(wait.kind).or_default();
            *longest = wait.waited_ms.max(*longest);
        }
        for (kind, waited_ms) in longest_ms {
            sample.add_fraction(Id::ClusterWait, &[&kind], waited_ms as f64 / 1e3);
        }
    }

    fn sample_indexes(&self, serving: &Serving, sample: &mut CoreSample) {
        let led = serving.replicas.values().filter_map(Replica::led_machine);
        let building = led.flat_map(|machine| machine.indexes().live()).filter(|index| index.is_building());
        sample.add(Id::IndexesBuilding, &[], building.count() as u64);
        let unique =
            serving.replicas.values().filter_map(Replica::led_machine).flat_map(|it| it.unique().all());
        let failed = unique.filter(|index| matches!(index.verification, Verification::Failed(_)));
        sample.add(Id::UniqueIndexesFailed, &[], failed.count() as u64);
        let bytes = serving.replicas.values().map(|replica| replica.state().index_bytes());
        sample.add(Id::IndexBytes, &[], bytes.sum());
    }

    fn sample_tags(&self, serving: &Serving, sample: &mut CoreSample) {
        let settings = serving.cluster.state.settings();
        let tags: Vec<_> =
            serving.replicas.values().flat_map(|replica| replica.oversized_tags(settings)).collect();
        let large = tags.iter().filter(|tag| tag.bytes != 0).count();
        sample.add(Id::OversizedTags, &["shard_bytes_max"], large as u64);
        sample.add(Id::OversizedTags, &["shard_load_max"], (tags.len() - large) as u64);
    }

    fn sample_history(&self, serving: &Serving, sample: &mut CoreSample) {
        let histories = || serving.replicas.values().filter_map(|replica| replica.state().history());
        sample.add(Id::HistoryBytes, &[], histories().map(|history| history.buckets().bytes()).sum());
        let recordings = histories().map(|history| history.recordings().len() as u64);
        sample.add(Id::HistoryRecordings, &[], recordings.sum());
        sample.add(Id::HistorySpaceTrims, &[], self.counters.history_trims_for_space.get());
        let oldest_ms = histories().filter_map(|history| history.buckets().oldest_ms()).min();
        let age_ms = oldest_ms.map_or(0, |oldest_ms| self.clock.now_ms().saturating_sub(oldest_ms));
        sample.add_fraction(Id::HistoryAge, &[&self.runtime.core().0.to_string()], age_ms as f64 / 1e3);
    }

    fn sample_node(&self, sample: &mut CoreSample) {
        let (config, input) = (self.node.config(), self.node.input());
        let space = self.peers.own_space();
        let guard = self.replicas.serving();
        sample.add(Id::Serving, &[], u64::from(guard.is_some()));
        if let Some(serving) = guard.as_ref() {
            sample.add(Id::DiskFree, &[], space.free_bytes);
            sample.add(Id::DiskFull, &[], u64::from(space.is_full()));
            for member in serving.cluster.others() {
                let connected = self.peers.is_connected(member.number);
                sample.add(Id::PeerConnected, &[&member.node_id], u64::from(connected));
            }
            let (ahead_ms, _) = median_ahead_ms(self.peers.clocks_ahead_ms());
            sample.add_fraction(Id::ClockOffset, &[], -ahead_ms as f64 / 1e3);
            for quota in serving.cluster.state.quotas.all() {
                let prefix = quota_label(&quota.prefix);
                sample.add(Id::QuotaUsed, &[&prefix], quota.used_bytes);
                sample.add(Id::QuotaLimit, &[&prefix], quota.limit_bytes);
            }
            sample.add(Id::LastBackup, &[], serving.cluster.state.last_backup_ms / 1_000);
            let archive = serving.cluster.state.archive.status(self.clock.now_ms()).unwrap_or_default();
            sample.add_fraction(Id::RecoveryPointAge, &[], archive.age_ms as f64 / 1e3);
            sample.add(Id::LastArchiveGap, &[], archive.last_gap_ms / 1_000);
            let standby = &serving.cluster.state.standby;
            sample.add(Id::ClusterMode, &[], standby.mode() as u64);
            sample.add_fraction(Id::StandbyLag, &[], standby.lag_ms(self.clock.now_ms()) as f64 / 1e3);
            let lost = serving.cluster.state.protection(self.clock.now_ms()).loss();
            for &loss in Loss::ALL {
                sample.add(Id::ProtectionLost, &[loss.describe().reason], u64::from(lost == Some(loss)));
            }
            for (token, rate) in serving.cluster.state.rates() {
                let totals = input.rates.totals(token);
                sample.add(Id::TokenRateLimit, &[token], rate.into());
                sample.add(Id::TokenRateUnits, &[token], totals.units);
                sample.add(Id::TokenRateRejections, &[token], totals.rejections);
            }
            let node_id = serving.cluster.identity().node_id;
            sample.add(Id::NodeInfo, &[&config.cluster_name, &node_id], 1);
        }
        if let Some(expiry) = self.running.certificate_expiry() {
            sample.add(Id::CertificateExpiry, &[], expiry);
        }
        let clients_max = input.descriptors.clients_max(self.running.config().connections_max);
        sample.add(Id::ConnectionsMax, &[], u64::from(clients_max));
        if let Some(limit) = input.descriptors.limit() {
            sample.add(Id::ProcessFilesMax, &[], limit);
        }
        if let Some(bytes) = self.running.config().memory_bytes {
            sample.add(Id::MemoryLimit, &[], bytes);
        }
        sample.add(Id::AuditDropped, &[], input.audit.dropped());
        sample.add(Id::AuditFailing, &[], u64::from(input.audit.problem().is_some()));
        for safeguard in Safeguard::ALL {
            let is_on = !input.safeguards.missing().contains(safeguard);
            sample.add(Id::SafeguardEnabled, &[safeguard.label()], u64::from(is_on));
        }
        let spans = input.spans.counts();
        sample.add(Id::SpansExported, &[], spans.exported);
        sample.add(Id::SpansDropped, &[], spans.dropped);
        sample.add(Id::TracesSkipped, &[], spans.skipped);
        let jwts = input.jwts.as_ref().map(|it| it.counts()).unwrap_or_default();
        sample.add(Id::JwtVerifications, &[], jwts.verifications);
        sample.add(Id::JwtRejections, &[], jwts.rejections);
        sample.add(Id::JwtIssuersFailing, &[], jwts.issuers_failing);
        sample.add(Id::ConfigurationRefused, &[], u64::from(self.running.is_refused()));
        let uptime = self.runtime.now().since(self.node.started_at());
        sample.add(Id::Cores, &[], u64::from(self.cores));
        sample.add_fraction(Id::Uptime, &[], uptime.as_secs_f64());
        sample.add(Id::BuildInfo, &[input.build.version], 1);
        let encryption = input.encryption.status().unwrap_or_default();
        sample.add(Id::EncryptionDataKey, &[], encryption.data_key);
        sample.add(Id::MasterKeyUnusable, &[], u64::from(input.encryption.keys().problem.is_some()));
        sample.add(Id::EncryptionRemaining, &["plaintext"], encryption.plaintext_bytes);
        sample.add(Id::EncryptionRemaining, &["old_key"], encryption.old_key_bytes);
        sample.add(Id::LeaderLease, &[], u64::from(self.running.config().leader_lease.is_on()));
        if let Some(io) = self.runtime.io_choice() {
            sample.add(Id::IoBackendInfo, &[io.backend.name(), io.reason.name()], 1);
        }
    }

    /// Adds the kernel's statistics of this process, if `/proc` is available.
    async fn sample_process(&self, sample: &mut CoreSample) {
        let read = |path| self.runtime.read_small_file(Path::new(path), PROCESS_FILE_BYTES_MAX);
        if let Some(seconds) = read("/proc/self/stat").await.ok().and_then(|stat| cpu_seconds(&stat)) {
            sample.add_fraction(Id::ProcessCpu, &[], seconds);
        }
        if let Some((all, resident)) = read("/proc/self/status").await.ok().and_then(|text| memory(&text)) {
            sample.add(Id::ProcessVirtual, &[], all);
            sample.add(Id::ProcessMemory, &[], resident);
        }
        if let Ok(files) = self.runtime.list_directory(Path::new("/proc/self/fd")).await {
            sample.add(Id::ProcessFiles, &[], files.len() as u64);
        }
    }
}

/// A prefix as text. Invalid UTF-8 is escaped instead of replaced, so that two quotas do not share a series.
fn quota_label(prefix: &[u8]) -> String {
    std::str::from_utf8(prefix).map_or_else(|_| prefix.escape_ascii().to_string(), str::to_owned)
}

/// User and system time in `/proc/<pid>/stat`: fields 14 and 15. The name, field 2, may contain any character.
fn cpu_seconds(stat: &[u8]) -> Option<f64> {
    let (_, after_name) = std::str::from_utf8(stat).ok()?.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some((user + system) as f64 / TICKS_PER_SECOND)
}

/// Virtual and resident memory in `/proc/<pid>/status`, in bytes. Unlike `statm`, it does not depend on the page size.
fn memory(status: &[u8]) -> Option<(u64, u64)> {
    let status = String::from_utf8_lossy(status);
    let bytes = |name: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(name))?;
        value.trim().strip_suffix("kB")?.trim_end().parse::<u64>().ok()?.checked_mul(1024)
    };
    Some((bytes("VmSize:")?, bytes("VmRSS:")?))
}

/// The names of roles, in the order of their counts.
const ROLES: [(RoleKind, &str); 4] = [
    (RoleKind::Leader, "leader"),
    (RoleKind::Follower, "follower"),
    (RoleKind::Candidate, "candidate"),
    (RoleKind::PreCandidate, "pre_candidate"),
];

fn sample_shards(serving: &Serving, detail: bool, sample: &mut CoreSample) {
    let mut roles = [0; ROLES.len()];
    let (mut terms, mut uncommitted, mut unapplied, mut unreplicated) = (0, 0, 0, 0);
    for replica in serving.replicas.values() {
        let status = replica.raft().status();
        for ((role, _), count) in ROLES.iter().zip(&mut roles) {
            *count += u64::from(*role == status.role);
        }
        terms += status.term.0;
        uncommitted += status.last.0.saturating_sub(status.commit.0);
        unapplied += status.commit.0.saturating_sub(replica.applied().0);
        // Until a follower responds, a new leader does not know how much of the log it has.
        let followers = status.followers.iter().filter(|it| it.is_member && it.matched.0 > 0);
        unreplicated += followers.map(|it| status.commit.0.saturating_sub(it.matched.0)).sum::<u64>();
        if let Some(stalled) = replica.progress.stalled() {
            sample.add(Id::ReplicaStalled, &[&replica.shard().to_string(), stalled.wait.name()], 1);
        }
        if detail {
            sample_replica(replica, sample);
        }
    }
    for ((_, role), count) in ROLES.iter().zip(roles) {
        sample.add(Id::Shards, &[role], count);
    }
    let count = |is: fn(&Replica) -> bool| serving.replicas.values().filter(|it| is(it)).count() as u64;
    sample.add(Id::ShardsWithoutLeader, &[], count(|replica| replica.group().leader().is_none()));
    sample.add(Id::ShardsSuspect, &[], count(is_suspect));
    sample.add(Id::ShardsStopped, &[], count(|replica| replica.lifecycle().is_stopped()));
    sample.add(Id::RaftTerms, &[], terms);
    sample.add(Id::RaftUncommitted, &[], uncommitted);
    sample.add(Id::RaftUnreplicated, &[], unreplicated);
    sample.add(Id::RaftUnapplied, &[], unapplied);
}

fn sample_replica(replica: &Replica, sample: &mut CoreSample) {
    let status = replica.raft().status();
    let shard = replica.shard().to_string();
    sample.add(Id::ShardLeader, &[&shard], u64::from(replica.is_leader()));
    sample.add(Id::ShardTerm, &[&shard], status.term.0);
    sample.add(Id::ShardCommit, &[&shard], status.commit.0);
    sample.add(Id::ShardApplied, &[&shard], replica.applied().0);
    sample.add(Id::ShardKeys, &[&shard], replica.state().owned_keys_estimate());
    sample.add(Id::ShardBytes, &[&shard], data_bytes(replica));
    let load = replica.source().load.rates();
    sample.add(Id::ShardLoad, &[&shard], load.reads_per_second + load.writes_per_second);
}

/// Adds the metrics of one log. The pattern is exhaustive, so that a new counter of the engine cannot be overlooked.
fn sample_storage(statistics: &Statistics, sample: &mut CoreSample) {
    let Statistics {
        batches,
        log_bytes,
        padding_bytes,
        seals: _,
        checkpoints,
        manifest_frames,
        segments,
        zeroed_bytes,
        segments_recycled,
        segments_spare,
        cache_bytes,
        cache_hits,
        cache_misses,
        queue_bytes,
        throttled,
        merges,
        merges_partial: _,
        run_bytes_written,
        runs,
        run_files: _,
        run_bytes,
        run_plain_bytes,
        outdated_bytes,
        retained_bytes,
        stale_entries_removed,
        run_memory_bytes,
        filter_bytes,
        memtable_bytes,
        block_cache_bytes,
        block_cache_hits,
        block_cache_misses,
        segments_awaiting_reuse,
        segments_compacted,
        relocated_values,
        relocated_bytes,
        dead_bytes,
        scrub_bytes,
        scrub_passes,
        corruptions,
        tombstones,
        tombstones_skipped,
        keys_written,
        entries_to_replay,
    } = *statistics;
    for (cause, time) in BacklogCause::ALL.into_iter().zip(throttled) {
        sample.add_fraction(Id::LogThrottled, &[cause.name()], time.as_secs_f64());
    }
    let in_use = segments.saturating_sub(segments_spare).saturating_sub(segments_awaiting_reuse);
    let block_indexes = run_memory_bytes.saturating_sub(filter_bytes);
    for (id, labels, value) in [
        (Id::LogWrites, &[][..], batches),
        (Id::LogBytes, &[], log_bytes),
        (Id::LogPadding, &[], padding_bytes),
        (Id::LogZeroed, &[], zeroed_bytes),
        (Id::LogQueue, &[], queue_bytes),
        (Id::LogSegments, &["used"], in_use),
        (Id::LogSegments, &["spare"], segments_spare),
        (Id::LogSegments, &["evacuated"], segments_awaiting_reuse),
        (Id::LogSegmentsRecycled, &[], segments_recycled),
        (Id::LogDead, &[], dead_bytes),
        (Id::Checkpoints, &[], checkpoints),
        (Id::ReplayEntries, &[], entries_to_replay),
        (Id::Tombstones, &[], tombstones),
        (Id::TombstonesSkipped, &[], tombstones_skipped),
        (Id::KeysWritten, &[], keys_written),
        (Id::ManifestFrames, &[], manifest_frames),
        (Id::IndexRuns, &[], runs),
        (Id::IndexRunBytes, &[], run_bytes),
        (Id::IndexRunPlainBytes, &[], run_plain_bytes),
        (Id::MigrationPendingBytes, &[], outdated_bytes),
        (Id::LogRetainedBytes, &[], retained_bytes),
        (Id::IndexEntriesRemoved, &[], stale_entries_removed),
        (Id::IndexWritten, &[], run_bytes_written),
        (Id::IndexMerges, &[], merges),
        (Id::IndexMemory, &["memtables"], memtable_bytes),
        (Id::IndexMemory, &["filters"], filter_bytes),
        (Id::IndexMemory, &["block_indexes"], block_indexes),
        (Id::BlockCacheBytes, &[], block_cache_bytes),
        (Id::BlockCacheRequests, &["hit"], block_cache_hits),
        (Id::BlockCacheRequests, &["miss"], block_cache_misses),
        (Id::ValueCacheBytes, &[], cache_bytes),
        (Id::ValueCacheRequests, &["hit"], cache_hits),
        (Id::ValueCacheRequests, &["miss"], cache_misses),
        (Id::CompactedSegments, &[], segments_compacted),
        (Id::CompactedValues, &[], relocated_values),
        (Id::CompactedBytes, &[], relocated_bytes),
        (Id::ScrubBytes, &[], scrub_bytes),
        (Id::ScrubPasses, &[], scrub_passes),
        (Id::Damages, &[], corruptions),
    ] {
        sample.add(id, labels, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_and_memory_are_parsed_from_proc_files() {
        let stat = b"7 (a) b) S 1 2 3 4 5 6 7 8 9 10 500 25 0 0 20";
        assert_eq!(cpu_seconds(stat), Some(5.25));
        assert_eq!(cpu_seconds(b"7 (short) S"), None);
        let status = b"Name:\tkritad\nVmPeak:\t  900 kB\nVmSize:\t  300 kB\nVmRSS:\t   20 kB\n";
        assert_eq!(memory(status), Some((300 << 10, 20 << 10)));
        assert_eq!(memory(b""), None);
    }
}
