//! The Rust client of Krita: shard-aware, failing over, with honest outcomes.
//!
//! [`core`] is the protocol without I/O, for other executors; [`Client`] is async on tokio; [`blocking`] needs no
//! executor of the caller's. [`profile`] finds out how a cluster is reached.
//!
#![cfg_attr(feature = "tokio", doc = include_str!("../README.md"))]
#![forbid(unsafe_code)]
#![allow(
    clippy::disallowed_methods,
    reason = "a client runs anywhere, with the machine's own clock and files"
)]

pub mod core;
mod error;
pub mod node_file;
mod options;
pub mod profile;
mod types;

#[cfg(feature = "tokio")]
mod access;
#[cfg(feature = "tokio")]
pub mod blocking;
#[cfg(feature = "tokio")]
mod client;
#[cfg(feature = "tokio")]
mod cluster;
#[cfg(feature = "tokio")]
mod orders;
#[cfg(feature = "tokio")]
mod pool;
#[cfg(feature = "tokio")]
mod random;
#[cfg(feature = "tokio")]
mod reachability;
#[cfg(feature = "tokio")]
mod scan;
#[cfg(feature = "tokio")]
mod scanned;
#[cfg(feature = "tokio")]
mod snapshot;
#[cfg(feature = "tokio")]
mod staggered;
#[cfg(feature = "tokio")]
mod tls_error;
#[cfg(feature = "tokio")]
mod trace;
#[cfg(feature = "tokio")]
mod transaction;
#[cfg(feature = "tokio")]
mod transport;
#[cfg(feature = "tokio")]
mod unsettled;

#[cfg(feature = "tokio")]
pub use access::TokenRights;
/// What keys and values are; text and byte vectors become it by themselves.
pub use bytes::Bytes;
#[cfg(feature = "tokio")]
pub use client::Client;
pub use core::retry::RetryPolicy;
pub use error::{Detail, Error, Result};
/// What the cluster's own state says, in words.
pub use krita_proto::admin;
/// How a node is, in the words that it says it with.
pub use krita_proto::condition;
pub use krita_proto::error::ErrorCode;
/// The shard of a key, in a cluster with so many.
pub use krita_proto::routing::shard_of;
/// The checksum of a key and its value, as a page of a [`Snapshot`] reports it for omitted values.
pub use krita_proto::routing::value_checksum;
/// The published messages, as status calls return them.
pub use krita_proto::v1;
pub use options::{Options, Security};
pub use profile::Profile;
#[cfg(feature = "tokio")]
pub use scan::Scan;
#[cfg(feature = "tokio")]
pub use snapshot::{Snapshot, SnapshotPage};
#[cfg(feature = "tokio")]
pub use trace::{Trace, TraceAttempt};
#[cfg(feature = "tokio")]
pub use transaction::Transaction;
pub use types::{
    Condition, Consistency, Deleted, Entry, MemberHealth, Operation, OperationOutcome, Read, ReadOptions,
    ScanItem, ScanOptions, ScannedRange, ShardVersion, WriteOptions, Written,
};
