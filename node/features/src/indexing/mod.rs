//! Maintains the secondary indexes of the shards that one core leads. `krita_node_machine::indexes` describes the
//! design.
//!
//! The core's tick asks the [`Indexer`] for work. A shard that has some gets a background task, which ends when the
//! work is done, so an idle shard causes no read and no log entry.
//!
//! | Module | Role |
//! |---|---|
//! | `plan` | Decides what a shard needs: reconciles its indexes with shard 0, and lists its other jobs |
//! | `worker` | The task of one shard |
//! | `builder` | Indexes the keys that existed before an index was added |
//! | `sweep` | Removes the stale entries that are older than the cleaning by checkpoints |
//! | `view` | Reads values from a pinned view, and computes their entries |
//! | `inspect` | Serves `IndexProgress` and `VerifyIndex` |

use std::rc::Rc;

use krita_net::{Lane, Pool};
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::{Lifecycle, MetaView};
use krita_node_shard::handles::{Handles, LeaderHandle, ReplicaSet, ShardTasks};
use krita_node_shard::replica::Replica;
use krita_node_shard::replication::disk_space::DiskSpaceMonitor;
use krita_runtime::{Runtime, TaskClass};

use crate::indexing::plan::Job;
use crate::indexing::worker::Worker;

mod builder;
mod inspect;
mod plan;
mod sweep;
#[cfg(test)]
mod tests;
mod view;
mod worker;

/// Starts the tasks that maintain indexes, and holds their shared state.
pub struct Indexer {
    runtime: Runtime,
    lifecycle: Rc<Lifecycle>,
    replicas: Rc<ReplicaSet>,
    leader: LeaderHandle,
    meta: Rc<MetaView>,
    metrics: Rc<CoreMetrics>,
    disk_space: Rc<DiskSpaceMonitor>,
    reading: Pool,
    tasks: ShardTasks,
}

impl Indexer {
    pub fn new(handles: &Handles<'_>, disk_space: Rc<DiskSpaceMonitor>) -> Self {
        Self {
            runtime: handles.runtime.clone(),
            lifecycle: handles.lifecycle.clone(),
            replicas: handles.replicas.clone(),
            leader: LeaderHandle::new(handles),
            meta: handles.meta.clone(),
            metrics: handles.metrics.clone(),
            disk_space,
            reading: handles.memory.pool(Lane::IndexReads),
            tasks: ShardTasks::default(),
        }
    }

    /// Starts a task for each shard that has work. Reads nothing from disk, and proposes nothing.
    pub fn tick(self: &Rc<Self>) {
        let workers = self.tasks.begin(&self.replicas, |replica| {
            (!self.jobs(replica).is_empty()).then(|| Worker::new(self.clone(), replica))
        });
        for worker in workers {
            self.runtime.spawn(TaskClass::Background, "indexing", worker.run());
        }
    }

    /// What the replica's shard needs now; nothing if the replica does not lead it.
    fn jobs(&self, replica: &Replica) -> Vec<Job> {
        let state = self.meta.state();
        let Some(catalog) = state.as_ref().map(|state| state.indexes()) else { return Vec::new() };
        let Some(machine) = replica.led_machine() else { return Vec::new() };
        plan::jobs(catalog, machine.indexes(), || self.disk_space.rejection_of_values(replica).is_some())
    }
}
