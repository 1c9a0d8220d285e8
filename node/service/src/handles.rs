//! What the protocols of a core are built from.

use std::rc::Rc;

use krita_net::{MemoryBudget, TlsConfig};
use krita_node_limits::governor::Governor;
use krita_node_request::metrics::CoreMetrics;
use krita_node_request::{CoreMesh, Lifecycle, LocalNode, MetaView, RunningConfig};
use krita_runtime::Runtime;

use crate::chain::Chain;

/// The constructor arguments of a core's front ends. Each of them clones the handles that it needs.
pub struct Handles<'a> {
    pub runtime: &'a Runtime,
    pub node: &'a Rc<LocalNode>,
    pub lifecycle: &'a Rc<Lifecycle>,
    pub running: &'a Rc<RunningConfig>,
    pub meta: &'a Rc<MetaView>,
    pub mesh: &'a Rc<CoreMesh>,
    pub chain: &'a Rc<Chain>,
    pub metrics: &'a Rc<CoreMetrics>,
    pub governor: &'a Rc<Governor>,
    pub memory: &'a MemoryBudget,
    pub tls: Option<&'a TlsConfig>,
}
