//! The doors: connections of native clients and of other nodes, gRPC and REST.

pub(crate) mod audited;
pub(crate) mod batching;
pub(crate) mod connections;
pub(crate) mod deadline;
pub(crate) mod doors;
pub(crate) mod grpc;
pub(crate) mod guests;
mod in_flight;
pub(crate) mod rest;
pub(crate) mod scanning;
pub(crate) mod settling;
