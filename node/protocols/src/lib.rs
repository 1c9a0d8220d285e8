//! The native protocol, gRPC and REST. Every core serves all of them on the node's one port.
//!
//! ```text
//! listener ─┬─▶ native ────────────────────────┬─▶ chain ─▶ Backend
//!           └─▶ http ─▶ grpc, rest ─▶ gateway ─┘
//! ```
//!
//! A protocol authenticates its clients, decodes their requests and encodes the replies. The gateway and the chain are
//! in [`krita_node_service`].

#![allow(missing_docs, reason = "only the node uses it, so items whose names suffice have no comment")]

mod connection_gate;
mod grpc;
mod headers;
mod host_check;
pub mod http;
mod http_auth;
mod lineage;
pub mod listener;
mod native;
mod rest;
mod routing;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod unfinished;
