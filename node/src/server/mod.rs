//! The front ends: the native protocol, gRPC and REST. Every core serves all of them on the node's one port.
//!
//! ```text
//! listener ─┬─▶ native ────────────────────────────────────┬─▶ Backend
//!           └─▶ http ─▶ grpc, rest ─▶ gateway ─▶ executor ─┘
//! ```
//!
//! A front end authenticates its clients (`admission`), authorizes and audits each request (`access`), and passes it to
//! a [`Backend`](backend::Backend). It knows nothing about replicas or routing, so its tests use a fake backend.
//! Requests that wait for a change take a path of their own, through `long_polls`. `monitoring` combines the status
//! of all members.

mod admission;
pub(crate) mod backend;
mod batch_audit;
mod batch_plan;
mod batching;
#[cfg(test)]
mod counting_tests;
mod deadline;
pub(crate) mod executor;
mod gateway;
mod grpc;
mod host_check;
pub(crate) mod http;
mod idempotency;
mod in_flight;
mod index_listing;
pub(crate) mod listener;
mod lock_listing;
mod locking;
pub(crate) mod long_polls;
mod monitoring;
#[cfg(test)]
mod moves_tests;
mod native;
pub(crate) mod range_request;
mod rest;
mod scanning;
mod settling;
mod slice_view;
mod snapshots;
mod survey;
#[cfg(test)]
mod testing;
mod watch_memory;
mod watching;

use std::rc::Rc;

use krita_net::{MemoryBudget, TlsConfig};
use krita_runtime::Runtime;

use crate::access::{Auditor, Authorizer};
use crate::context::{CoreMesh, Lifecycle, LocalNode, MetaView, RunningConfig};
use crate::metrics::CoreMetrics;
use crate::peers::Peers;

/// The constructor arguments of a core's front ends. Each of them clones the handles that it needs.
pub(crate) struct Handles<'a, R: Runtime> {
    pub(crate) runtime: &'a R,
    pub(crate) node: &'a Rc<LocalNode>,
    pub(crate) lifecycle: &'a Rc<Lifecycle>,
    pub(crate) running: &'a Rc<RunningConfig>,
    pub(crate) meta: &'a Rc<MetaView>,
    pub(crate) mesh: &'a Rc<CoreMesh<R>>,
    pub(crate) peers: &'a Rc<Peers<R>>,
    pub(crate) authorizer: &'a Rc<Authorizer>,
    pub(crate) auditor: &'a Rc<Auditor>,
    pub(crate) executor: &'a Rc<executor::Executor<R>>,
    pub(crate) long_polls: &'a Rc<long_polls::LongPolls<R>>,
    pub(crate) metrics: &'a Rc<CoreMetrics>,
    pub(crate) memory: &'a MemoryBudget,
    pub(crate) tls: Option<&'a TlsConfig>,
}
