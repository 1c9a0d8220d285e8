//! The front ends: the native protocol, gRPC and REST. Every core serves all of them on the node's one port.
//!
//! ```text
//! listener ─┬─▶ native ────────────────────────┬─▶ chain ─▶ Backend
//!           └─▶ http ─▶ grpc, rest ─▶ gateway ─┘
//! ```
//!
//! A protocol authenticates its clients, decodes their requests and encodes the replies. The [`chain`] limits,
//! authorizes, deduplicates and audits each request, and passes it to a [`Backend`](backend::Backend). Neither knows
//! about replicas or routing, so the tests use a fake backend. `monitoring` combines the status of all members.

#![allow(missing_docs, reason = "only the node uses it, so items whose names suffice have no comment")]

mod admission;
mod aggregating;
mod attempts;
pub mod backend;
mod batches;
mod bundles;
pub mod chain;
mod counters;
#[cfg(test)]
mod counting_tests;
mod deadline;
mod gateway;
mod grpc;
pub mod handles;
mod headers;
mod host_check;
pub mod http;
mod http_auth;
mod idempotency;
mod in_flight;
mod index_builds;
mod lineage;
pub mod listener;
mod long_polls;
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
#[cfg(test)]
mod testing;
mod throttle;
mod unfinished;
mod version_floors;
mod watch_memory;
mod watching;
