//! A load generator that runs the same workloads against Krita (native, gRPC and REST), etcd, NATS and Redis.
//!
//! - [`arguments`] is the command line. [`run`](mod@run) starts the threads, loads the keys, warms up and measures.
//! - [`worker`] is the request loop, generic over the drivers in [`targets`]. [`pace`] schedules an open loop.
//! - [`workload`], [`keys`] and [`sizes`] choose the operations, their keys, and the sizes of keys and values.
//! - [`values`] generates verifiable values, and [`ledger`] verifies every read.
//! - [`accounts`]: the payment workloads, and [`store`]: orders and jobs. [`audit`] checks both at the end.
//! - [`scenarios`]: watches, lock handovers and mass expiry, which have loops of their own.
//! - `shop`: a whole application, for the `checkout` scenario and `benches/peers`.
//! - `tpcc`: a workload derived from TPC-C, for its scenario and `benches/peers`.
//! - [`tally`]: the counts and latencies. [`servers`]: the servers' resource use. [`report`]: the output.
//! - [`timeline`]: how the operations of an open loop with a deadline have ended.
//!
//! A client has as many operations in flight as its pipelining depth. Each starts when the previous one ends (closed
//! loop), or at a scheduled time (open loop). Each thread owns a share of the keys, so it knows their latest values.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a benchmark needs real threads, clocks and files, and is never simulated"
)]

pub mod accounts;
pub mod arguments;
pub mod audit;
mod chart;
pub mod keys;
pub mod ledger;
pub mod pace;
pub mod report;
pub mod run;
pub mod scenarios;
pub mod servers;
mod shop;
pub mod sizes;
pub mod store;
pub mod tally;
pub mod target;
pub mod targets;
pub mod timeline;
mod tpcc;
pub mod values;
pub mod worker;
pub mod workload;

pub use arguments::Arguments;
pub use run::run;

/// A fatal error. The message describes the problem and how to fix it.
#[derive(Debug)]
pub struct Failure(pub String);

impl Failure {
    /// A failure with this text.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }
}

impl From<krita_cli::failure::Failure> for Failure {
    fn from(failure: krita_cli::failure::Failure) -> Self {
        Self::new(failure.message().unwrap_or_default())
    }
}

impl From<kritaclient::Error> for Failure {
    fn from(error: kritaclient::Error) -> Self {
        Self(format!("{error}\n{}", error.advice()))
    }
}

impl From<getrandom::Error> for Failure {
    fn from(error: getrandom::Error) -> Self {
        Self(format!("cannot get random numbers: {error}"))
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Failure {}
