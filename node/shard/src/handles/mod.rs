//! The handles that the components of one core share. Those that the front ends need too are in
//! [`krita_node_request`].
//!
//! Each handle is a small struct with private fields, held in an `Rc`. A component receives only the handles that it
//! needs, so a unit test can build it without a node; see `testing`.
//!
//! All tasks of a core run on one thread, so the handles use `Cell` and `RefCell`. No borrow is held across an await.

use std::rc::Rc;

use krita_net::MemoryBudget;
use krita_node_limits::governor::Governor;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::{CoreMesh, Lifecycle, LocalNode, MetaView, RunningConfig};
use krita_runtime::Runtime;

use crate::peers::Peers;
use crate::replica::source::Counters;
use crate::replica::views::Views;

pub mod bundler;
pub mod compaction;
pub mod fan_out;
pub mod flow_control;
pub mod leader_handle;
pub mod leader_table;
mod log_clock;
pub mod log_writer;
mod prover;
mod replica_set;
mod shard_tasks;
pub mod testing;

pub use leader_handle::LeaderHandle;
pub use log_clock::LogClock;
pub use prover::Prover;
pub use replica_set::{ReplicaSet, Serving};
pub use shard_tasks::ShardTasks;

/// The argument of the components' constructors. Each component stores only the handles that it uses.
pub struct Handles<'a> {
    pub runtime: &'a Runtime,
    pub node: &'a Rc<LocalNode>,
    pub lifecycle: &'a Rc<Lifecycle>,
    pub replicas: &'a Rc<ReplicaSet>,
    pub clock: &'a Rc<LogClock>,
    pub mesh: &'a Rc<CoreMesh>,
    pub meta: &'a Rc<MetaView>,
    pub running: &'a Rc<RunningConfig>,
    pub peers: &'a Rc<Peers>,
    pub counters: &'a Rc<Counters>,
    pub views: &'a Rc<Views>,
    pub governor: &'a Rc<Governor>,
    pub metrics: &'a Rc<CoreMetrics>,
    pub memory: &'a MemoryBudget,
}
