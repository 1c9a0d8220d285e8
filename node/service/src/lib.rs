//! Serves the typed requests of all protocols.
//!
//! The [`chain`] limits, authorizes, deduplicates and audits each request, and passes it to a
//! [`Backend`](backend::Backend). The gateway divides batches, scans and locks among the shards. Neither knows about
//! replicas, so the tests use a fake backend. `monitoring` combines the status of all members.

#![allow(missing_docs, reason = "only the node uses it, so items whose names suffice have no comment")]

pub mod aggregating;
mod attempts;
pub mod backend;
pub mod batches;
pub mod bundles;
pub mod chain;
pub mod compaction;
pub mod counters;
mod deadline;
pub mod gateway;
pub mod handles;
pub mod idempotency;
pub mod in_flight;
pub mod index_builds;
pub mod long_polls;
pub mod monitoring;
#[cfg(test)]
mod moves_tests;
mod observed_sink;
pub mod patches;
mod query_loop;
pub mod queues;
pub mod range_request;
pub mod scanning;
pub mod settling;
pub mod snapshots;
pub mod testing;
pub mod throttle;
pub mod version_floors;
mod watch_memory;
pub mod watching;
