//! The Rust client for Krita. It routes each request to the leader of its shard, fails over automatically, and reports
//! whether a write was applied, was not applied, or has an unknown outcome.
//!
//! [`Client`] is the async client for tokio, and [`blocking`] is the synchronous one. [`profile`] loads connection
//! settings.
//!
#![cfg_attr(feature = "tokio", doc = include_str!("../README.md"))]
#![forbid(unsafe_code)]
#![allow(clippy::disallowed_methods, reason = "clients use the real clock and file system")]

pub mod admin;
mod aggregate;
mod codec;
mod consistency;
mod error;
mod expiry;
mod finite;
pub mod node_file;
mod options;
pub mod profile;
#[doc(hidden)]
pub mod protocol;
mod query;
mod types;
pub mod v1;

#[cfg(feature = "tokio")]
mod access;
#[cfg(feature = "tokio")]
mod admin_commands;
#[cfg(feature = "tokio")]
pub mod blocking;
#[cfg(feature = "tokio")]
mod client;
#[cfg(feature = "tokio")]
mod cluster;
#[cfg(feature = "tokio")]
mod lifetime;
#[cfg(feature = "tokio")]
mod lock;
#[cfg(feature = "tokio")]
mod pool;
#[cfg(feature = "tokio")]
mod queue;
#[cfg(feature = "tokio")]
mod random;
#[cfg(feature = "tokio")]
mod reachability;
#[cfg(feature = "tokio")]
mod resolver;
#[cfg(feature = "tokio")]
mod scan;
#[cfg(feature = "tokio")]
mod snapshot;
#[cfg(feature = "tokio")]
mod staggered;
#[cfg(feature = "tokio")]
mod throttle;
#[cfg(feature = "tokio")]
mod tls;
#[cfg(feature = "tokio")]
mod tls_error;
#[cfg(feature = "tokio")]
mod token;
#[cfg(feature = "tokio")]
mod trace;
#[cfg(feature = "tokio")]
mod traceparent;
#[cfg(feature = "tokio")]
mod transaction;
#[cfg(feature = "tokio")]
mod transport;
#[cfg(feature = "tokio")]
mod typed;
#[cfg(feature = "tokio")]
mod unresolved;
#[cfg(feature = "tokio")]
mod waiter;
#[cfg(feature = "tokio")]
mod watch;

#[cfg(feature = "tokio")]
pub use access::{JwtBinding, TokenOptions, TokenPermissions};
pub use aggregate::{Aggregates, Group, MeasureValue};
/// The type of keys and values. Strings and byte vectors convert into it.
pub use bytes::Bytes;
#[cfg(feature = "tokio")]
pub use client::Client;
#[cfg(feature = "tokio")]
pub use client::events::Events;
#[cfg(feature = "tokio")]
pub use client::indexes::{Index, IndexCheck, IndexDefinition};
#[cfg(feature = "tokio")]
pub use client::query::QueryResults;
pub use codec::{Codec, CodecError, Json, Protobuf, encode_json};
pub use error::{Detail, Error, Result, WriteId};
pub use expiry::{Deadline, ExpiringPut, Expiry, Record, RecordRead, Touch};
/// Filters, paths and merge patches, as the nodes evaluate them.
pub use krita_json as json;
pub use krita_json::{Aggregation, Field, Filter, Increment, Path, Scalar};
/// The status strings that nodes report.
pub use krita_proto::condition;
pub use krita_proto::error::ErrorCode;
/// The kinds of cluster events, and a filter for them.
pub use krita_proto::events;
/// Bounds of key ranges.
pub use krita_proto::keys;
pub use krita_proto::placement::{KeyPlacement, hash_tag};
pub use krita_proto::queue_keys::is_queue_key;
pub use krita_proto::ring::{HashRange, slice_of};
/// The checksum of a key and its value, as a page of a [`Snapshot`] reports it for omitted values.
pub use krita_proto::routing::value_checksum;
pub use krita_proto::v1::ErrorCause;
#[cfg(feature = "tokio")]
pub use lock::{Fence, Lock};
pub use options::{Options, Security};
pub use profile::Profile;
pub use protocol::lock::LockOptions;
pub use protocol::parts::SnapshotPart;
pub use protocol::query::RangeDelete;
pub use protocol::queue::{Job, JobStatus, JobUpdate, Nack, NewJob, ReceiveOptions, Schedule};
pub use protocol::retry::RetryPolicy;
pub use protocol::topology::Shard;
pub use query::{Direction, Explanation, Query, QueryPage, parse_filter, parse_path};
#[cfg(feature = "tokio")]
pub use queue::{Claimed, Queue, QueueTransaction, Receiver, Shutdown, WorkOptions};
#[cfg(feature = "tokio")]
pub use scan::Scan;
#[cfg(feature = "tokio")]
pub use snapshot::{Snapshot, SnapshotPage};
#[cfg(feature = "tokio")]
pub use trace::{Trace, TraceAttempt};
#[cfg(feature = "tokio")]
pub use traceparent::{with_trace_context, with_traceparent};
#[cfg(feature = "tokio")]
pub use transaction::{
    AtomicBatch, IdempotencyKey, Marker, Once, StepResult, Transaction, TransactionAttempt, TransactionStep,
};
#[cfg(feature = "tokio")]
pub use typed::{Decoded, Typed, TypedChange, TypedItem};
pub use types::{
    Add, AddSpread, Added, BatchOperation, BatchOutcome, Condition, Consistency, Deleted, Entry,
    MemberHealth, Operation, OperationOutcome, Patch, Read, ReadOptions, ScanItem, ScanOptions, ScannedRange,
    ShardVersion, WriteOptions, Written,
};
#[cfg(feature = "tokio")]
pub use watch::{Change, ChangeKind, Pause, Watch, WatchFrom, WatchOptions, WatchPage};
