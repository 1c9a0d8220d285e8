//! The handles that the components of one core share. Those that the front ends need too are in
//! [`krita_node_api::context`].
//!
//! Each handle is a small struct with private fields, held in an `Rc`. A component receives only the handles that it
//! needs, so a unit test can build it without a node; see `testing`.
//!
//! All tasks of a core run on one thread, so the handles use `Cell` and `RefCell`. No borrow is held across an await.

use std::rc::Rc;

use krita_node_api::context::{CoreMesh, Lifecycle, LocalNode, MetaView, RunningConfig};
use krita_node_api::metrics::CoreMetrics;
use krita_runtime::Runtime;

use crate::peers::Peers;
use crate::replica::source::Counters;
use crate::replica::views::Views;

pub(crate) mod bundler;
pub(crate) mod compaction;
pub(crate) mod fan_out;
pub(crate) mod leader_handle;
pub(crate) mod leader_table;
mod log_clock;
pub(crate) mod log_writer;
mod replica_set;
mod shard_tasks;
#[cfg(test)]
pub(crate) mod testing;

pub(crate) use leader_handle::LeaderHandle;
pub(crate) use log_clock::LogClock;
pub(crate) use replica_set::{ReplicaSet, Serving};
pub(crate) use shard_tasks::ShardTasks;

/// The argument of the components' constructors. Each component stores only the handles that it uses.
pub(crate) struct Handles<'a, R: Runtime> {
    pub(crate) runtime: &'a R,
    pub(crate) node: &'a Rc<LocalNode>,
    pub(crate) lifecycle: &'a Rc<Lifecycle>,
    pub(crate) replicas: &'a Rc<ReplicaSet<R>>,
    pub(crate) clock: &'a Rc<LogClock<R>>,
    pub(crate) mesh: &'a Rc<CoreMesh<R>>,
    pub(crate) meta: &'a Rc<MetaView>,
    pub(crate) running: &'a Rc<RunningConfig>,
    pub(crate) peers: &'a Rc<Peers<R>>,
    pub(crate) counters: &'a Rc<Counters>,
    pub(crate) views: &'a Rc<Views<R>>,
    pub(crate) metrics: &'a Rc<CoreMetrics>,
}
