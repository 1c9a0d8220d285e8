//! Gives a core's background tasks the CPU share that their worst backlog needs, like ScyllaDB's backlog controllers.
//!
//! Every backlog uses the scale of [`krita_engine::Backlog`]. At level 1, where a log begins to throttle writes,
//! maintenance already has as much CPU time as the requests.

use std::rc::Rc;

use krita_engine::BacklogCause;
use krita_node_request::metrics::CoreMetrics;
use krita_node_shard::handles::{Handles, ReplicaSet};
use krita_runtime::Runtime;

/// The weight of the background without a backlog, and what each level adds. The foreground has 1,000.
const SHARE_MIN: f64 = 100.0;
const SHARE_PER_LEVEL: f64 = 900.0;

/// Higher levels add nothing, so that requests keep a third of the core, or half of it if only a task lags.
const STORAGE_LEVEL_MAX: f64 = 2.0;
const TASK_LEVEL_MAX: f64 = 1.0;

pub(super) struct MaintenanceController {
    runtime: Runtime,
    replicas: Rc<ReplicaSet>,
    metrics: Rc<CoreMetrics>,
}

impl MaintenanceController {
    pub(super) fn new(handles: &Handles<'_>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            replicas: handles.replicas.clone(),
            metrics: handles.metrics.clone(),
        }
    }

    /// Sets the share, and returns it. `tasks` has the names and levels of the backlogs outside the storage engine.
    pub(super) fn adjust(&self, tasks: &[(&'static str, f64)]) -> u32 {
        let serving = self.replicas.serving();
        let logs = || serving.iter().flat_map(|serving| &serving.logs);
        let storage = BacklogCause::ALL.map(|cause| {
            (cause.name(), logs().map(|log| log.store.backlog().level_of(cause)).fold(0.0, f64::max))
        });
        let worst = |levels: &[(&str, f64)]| levels.iter().map(|(_, level)| *level).fold(0.0, f64::max);
        let level = worst(&storage).min(STORAGE_LEVEL_MAX).max(worst(tasks).min(TASK_LEVEL_MAX));
        let share = (SHARE_MIN + SHARE_PER_LEVEL * level) as u32;
        self.runtime.set_maintenance_share(share);
        self.metrics.maintenance.set([&storage[..], tasks].concat(), share);
        share
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use krita_engine::Budgets;
    use krita_node_features::expiry::testing::{SHARD, operation, run};
    use krita_node_features::writes::log_pressure::LogPressure;
    use krita_node_limits::governor::{Resource, Storage as _};
    use krita_node_machine::command::Action;
    use krita_node_shard::handles::LeaderHandle;
    use krita_node_shard::replication::catch_up_pacer::CatchUpPacer;

    use super::*;

    #[test]
    fn share_follows_the_worst_task_up_to_that_of_the_requests() {
        run(async |shard| {
            let controller = MaintenanceController::new(&shard.context.handles());
            assert_eq!(
                [0.0, 0.5, 99.0].map(|level| controller.adjust(&[("a", level), ("b", 0.0)])),
                [100, 550, 1_000]
            );
        });
    }

    #[test]
    fn share_rises_before_writes_are_throttled_and_the_disk_is_not_blamed() {
        run(async |shard| {
            let controller = MaintenanceController::new(&shard.context.handles());
            let store = shard.context.store();
            store.enable_compression().await.unwrap();
            store.set_budgets(Budgets { memtable: 0, value_cache: 0, block_cache: 0 });
            let value = Bytes::from(vec![0; 30_000]);
            let mut share_before = 0;
            for batch in 0..40 {
                if store.throttled_time().is_zero() {
                    share_before = controller.adjust(&[]);
                }
                let puts = (0..35).map(|key| operation(format!("{batch}/{key}"), Action::Put(value.clone())));
                shard.write_all(puts.collect()).await.unwrap();
                shard.pass(20).await;
            }
            assert!(share_before >= 1_000 && controller.adjust(&[]) == 1_900, "{share_before}");
            let now = shard.context.runtime.now();
            let disk_time = shard.context.replicas.serving().as_ref().unwrap().logs[0].write_time(now);
            let throttled = store.throttled_time();
            assert!(Duration::ZERO < disk_time && disk_time < throttled / 2, "{disk_time:?}, {throttled:?}");
            let handles = shard.context.handles();
            let logs = LogPressure::new(&handles, Rc::new(CatchUpPacer::new(&handles)));
            shard.write(operation("small", Action::Put("1".into()))).await;
            assert!(logs.hold(SHARD, 20_000).is_none() && logs.hold(SHARD, 20_000).is_some());
            assert_eq!(logs.bottleneck(SHARD), Resource::Maintenance);
            let leader = LeaderHandle::new(&shard.context.handles());
            let term = shard.context.replicas.inspect(SHARD, |it| leader.term_of(it)).unwrap();
            let delay = store.backlog().large_write_delay(1_000);
            let began = shard.context.runtime.now();
            futures_util::future::try_join(term.pace(1_000), term.pace(1_000)).await.unwrap();
            assert!(shard.context.runtime.now() >= began + 2 * delay, "background tasks share one rate");
            shard.checkpoint().await;
            shard.pass(20).await;
            assert_eq!(store.backlog().level_of(BacklogCause::Memtables), 0.0);
        });
    }
}
