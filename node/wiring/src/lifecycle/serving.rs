//! Brings a core into service: opens its logs and replicas, and starts its background tasks.

use std::rc::Rc;
use std::sync::Arc;

use krita_node_cluster::groups::ShardGroups;
use krita_node_cluster::hold::Hold;
use krita_node_cluster::host::Startup;
use krita_node_cluster::host::is_archived;
use krita_node_cluster::meta_leader::MetaLeader;
use krita_node_cluster::quotas::{Meter, collect_usage};
use krita_node_cluster::rate_reports::RateReporter;
use krita_node_cluster::rebuild_check::RebuildCheck;
use krita_node_cluster::refresh::MembershipRefresher;
use krita_node_cluster::reports::Reporter;
use krita_node_cluster::requirements::saved_cursor_key;
use krita_node_failure::NodeFailure;
use krita_node_features::expiry::return_postponed_reads;
use krita_node_metadata::META_SHARD;
use krita_node_request::core_messages::Serve;
use krita_node_shard::replica::suspect::log_data_loss;
use krita_node_shard::replication::health_monitor::HealthMonitor;
use krita_node_shard::replication::stall_monitor::StallMonitor;
use krita_node_shard::storage::size_sampler::sample_sizes;
use krita_proto::condition;
use krita_proto::feature::Feature;
use krita_runtime::TaskClass;

use crate::event_loop::{Core, CoreHost};

impl Startup for CoreHost {
    fn start_serving(&self, serve: Arc<Serve>) {
        self.begin_serving(serve);
        let refresher = MembershipRefresher::new(&self.handles(), self.clone());
        self.runtime.spawn(TaskClass::Background, "refresh-membership", refresher.run());
    }
}

impl Core {
    /// Spawns a task that opens this core's logs and starts serving.
    pub(super) fn begin_serving(self: &Rc<Self>, serve: Arc<Serve>) {
        self.running.promise(serve.promised);
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "open", async move {
            if let Err(failure) = core.open(&serve).await {
                core.lifecycle.fail(failure.0);
            }
        });
    }

    /// Opens the logs of this core, and starts its replicas and their background work.
    async fn open(self: &Rc<Self>, serve: &Serve) -> Result<(), NodeFailure> {
        let cluster = Arc::new(serve.cluster.clone());
        let check = RebuildCheck::new(&self.handles());
        let can_rebuild = async |log: u16| check.can_rebuild(&cluster, log).await;
        let timing = || self.replication.timing.current();
        let Some(serving) = self.opener.open_logs(cluster.clone(), timing, can_rebuild).await? else {
            self.lifecycle.finish();
            return Ok(());
        };
        for replica in serving.replicas.values() {
            if let Some(mark) = replica.lifecycle().suspect_mark() {
                tracing::error!(
                    shard = replica.shard().0,
                    reason = mark.reason(),
                    "this replica is suspect (it may have lost data) and cannot vote until it is repaired"
                );
                log_data_loss(replica.group(), replica.state(), replica.lifecycle());
            }
        }
        let (logs, shards) = (serving.logs.len(), serving.replicas.len());
        tracing::info!(core = self.runtime.core().0, logs, shards, "serving");
        self.repair.lost_writes.load_positions().await;
        let saved = saved_cursor_key(&self.runtime, self.node.input()).await;
        let is_required = cluster.genesis.feature >= Feature::DefaultProtections.version();
        self.authorizer.start_cursors(saved, is_required);
        self.peers.begin(&serving.cluster);
        self.replicas.start_serving(serving);
        // The configuration may have changed while the logs were opened, and a peer may have reported a shorter
        // election timeout since the first replicas were restored.
        self.apply_memory_budgets();
        self.replication.timing.reapply();
        // Apply the metadata that core 0 has already sent. On core 0, publish the metadata that was restored from disk.
        self.replication.metadata.reload(&**self);
        self.replication.metadata.publish(&**self);
        let hold = Hold::begin(&self.handles(), serve.is_released.clone());
        // No request has been served yet, so this node's own clock cannot have entered a log unchecked.
        self.clock.adjust(&self.peers, &self.replicas);
        self.repair.lost_writes.check_early_reports();
        self.replication.group_commit.publish_log_marks();
        self.replicas.set_status(condition::SERVING.to_owned(), Vec::new());
        self.start_background();
        if hold.released().await {
            self.start_data_work();
        }
        Ok(())
    }

    /// Starts the tasks that shard 0 and the reports need. They also run on a held core.
    fn start_background(self: &Rc<Self>) {
        let core = self.clone();
        self.runtime.spawn(TaskClass::Control, "tick", async move {
            core.clone().tick().await;
            if !core.lifecycle.is_ending() {
                core.shut_down().await;
            }
        });
        self.runtime.spawn(TaskClass::Background, "checkpoint", self.replication.checkpointer.clone().run());
        self.runtime.spawn(TaskClass::Foreground, "disk-space", self.replication.disk_space.clone().run());
        self.runtime.spawn(TaskClass::Foreground, "pace", self.replication.catch_up_pacer.clone().run());
        self.runtime.spawn(TaskClass::Background, "memory", self.repair.lost_writes.clone().save_positions());
        self.sweeper.start();
        // This marks the replica dirty, so that it applies its committed entries.
        self.replicas.with_replica(META_SHARD, |_| ());
        self.runtime.spawn(TaskClass::Foreground, "health", HealthMonitor::new(&self.handles()).run());
        if self.node.is_first_core() {
            let leader = MetaLeader::new(&self.handles(), self.host());
            self.runtime.spawn(TaskClass::Foreground, "lead", leader.run());
            let reporter = Reporter::new(&self.handles(), self.host());
            self.runtime.spawn(TaskClass::Background, "describe", reporter.report_description());
            let record = self.cluster.recent_metrics.clone().run(self.host());
            self.runtime.spawn(TaskClass::Foreground, "recent-metrics", record);
            self.runtime.spawn(
                TaskClass::Background,
                "copy-metrics",
                self.cluster.metrics_copies.clone().run(),
            );
            self.runtime.spawn(
                TaskClass::Background,
                "promise",
                self.cluster.promises.clone().expire_earlier(),
            );
        }
    }

    /// Starts the tasks that read or change the data shards.
    fn start_data_work(self: &Rc<Self>) {
        self.runtime.spawn(TaskClass::Background, "rebuild", self.replication.rebuilder.clone().run());
        let core = self.clone();
        let upkeep = self.history.upkeep.clone().run(async move || is_archived(&core.host()).await);
        self.runtime.spawn(TaskClass::Foreground, "history-upkeep", upkeep);
        self.runtime.spawn(TaskClass::Background, "compare", self.repair.divergence.clone().run());
        self.runtime.spawn(
            TaskClass::Background,
            "ask-membership",
            self.replication.membership.clone().query_removals(),
        );
        let groups = ShardGroups::new(&self.handles(), self.replication.membership.clone(), self.host());
        self.runtime.spawn(TaskClass::Foreground, "shard-groups", groups.run());
        let core = self.clone();
        let reporter = Reporter::new(&self.handles(), self.host());
        let report = reporter.report_token_uses(move || core.authorizer.take_used());
        self.runtime.spawn(TaskClass::Background, "token-uses", report);
        let core = self.clone();
        self.runtime.spawn(TaskClass::Foreground, "transactions", core.transactions.resolver.clone().run());
        let stalls = StallMonitor::new(&self.handles(), self.replication.read_errors.clone());
        self.runtime.spawn(TaskClass::Foreground, "stalls", stalls.run());
        self.runtime.spawn(TaskClass::Foreground, "quota-meter", Meter::new(&self.handles()).run());
        let return_reads = return_postponed_reads(&self.handles(), self.opener.postponed_reads());
        self.runtime.spawn(TaskClass::Foreground, "postponed-reads", return_reads);
        if self.node.is_first_core() {
            let collect = collect_usage(self.runtime.clone(), self.lifecycle.clone(), self.host());
            self.runtime.spawn(TaskClass::Foreground, "quota-usage", collect);
            let rates = RateReporter::new(&self.handles(), self.host());
            self.runtime.spawn(TaskClass::Foreground, "rate-reports", rates.run());
        }
        if let Some(serving) = self.replicas.serving().as_ref() {
            for log in &serving.logs {
                self.runtime.spawn(
                    TaskClass::Background,
                    "damages",
                    self.repair.repairer.clone().run(log.store.clone()),
                );
                let sample = sample_sizes(self.runtime.clone(), self.lifecycle.clone(), log.store.clone());
                self.runtime.spawn(TaskClass::Background, "sample-sizes", sample);
                self.repair.scrubber.start(log.store.clone(), serving.cluster.logs_total);
            }
        }
        self.runtime.spawn(TaskClass::Foreground, "balance", self.replication.leader_balancer.clone().run());
        // A restored replica has committed entries to apply.
        let mut guard = self.replicas.serving_mut();
        if let Some(serving) = guard.as_mut() {
            for replica in serving.replicas.values_mut() {
                self.replicas.mark_dirty(replica);
            }
        }
    }
}
