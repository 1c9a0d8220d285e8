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

#![allow(missing_docs, reason = "only the node uses it, so items whose names suffice have no comment")]

mod admission;
mod aggregating;
mod anchors;
mod attempts;
pub mod backend;
mod batch_atomic;
mod batch_audit;
mod batch_coordinator;
mod batch_gets;
mod batch_operations;
mod batch_outcomes;
mod batch_plan;
mod batch_rounds;
mod batch_sender;
mod batching;
mod bundles;
mod counters;
#[cfg(test)]
mod counting_tests;
mod deadline;
mod divided_writes;
pub mod executor;
mod gateway;
mod grpc;
mod host_check;
pub mod http;
mod idempotency;
mod in_flight;
mod index_listing;
mod lineage;
pub mod listener;
mod lock_listing;
mod locking;
pub mod long_polls;
mod monitoring;
#[cfg(test)]
mod moves_tests;
mod native;
mod observed_sink;
mod query_loop;
mod queues;
pub mod range_request;
mod rest;
mod routing;
mod scanning;
mod settling;
mod snapshots;
mod survey;
#[cfg(test)]
mod testing;
mod throttle;
mod unfinished;
mod version_floors;
mod watch_memory;
mod watching;

use std::rc::Rc;

use krita_net::{MemoryBudget, TlsConfig};
use krita_node_api::access::{Auditor, Authorizer};
use krita_node_api::context::{CoreMesh, Lifecycle, LocalNode, MetaView, RunningConfig};
use krita_node_api::metrics::CoreMetrics;
use krita_node_base::governor::Governor;
use krita_runtime::Runtime;

/// The constructor arguments of a core's front ends. Each of them clones the handles that it needs.
pub struct Handles<'a> {
    pub runtime: &'a Runtime,
    pub node: &'a Rc<LocalNode>,
    pub lifecycle: &'a Rc<Lifecycle>,
    pub running: &'a Rc<RunningConfig>,
    pub meta: &'a Rc<MetaView>,
    pub mesh: &'a Rc<CoreMesh>,
    pub authorizer: &'a Rc<Authorizer>,
    pub auditor: &'a Rc<Auditor>,
    pub executor: &'a Rc<executor::Executor>,
    pub long_polls: &'a Rc<long_polls::LongPolls>,
    pub metrics: &'a Rc<CoreMetrics>,
    pub governor: &'a Rc<Governor>,
    pub memory: &'a MemoryBudget,
    pub tls: Option<&'a TlsConfig>,
}
