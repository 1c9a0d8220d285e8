//! The protocol without I/O, which Krita's own tools and simulator drive. It is not part of the API.
//!
//! | module | provides |
//! |---|---|
//! | [`message`] | request and response types, and size limits |
//! | [`connection`] | the handshake, framing and pipelining of one connection |
//! | [`topology`] | the shard map, and the choice of node and core |
//! | [`routing`] | the shard and the session of a request |
//! | [`session`] | the request ids that make a retried write apply at most once |
//! | [`call`] | the decision to retry or fail after each attempt |
//! | [`retry`] | backoff and the retry budget |
//! | [`batch`] | the grouping of operations by shard |
//! | [`merge`] | the ordered merge of a scan across shards |
//! | [`parts`] | the views of a snapshot, and pages by hash range |
//! | [`query`] | the paging of queries, counts and range deletes |
//! | [`transaction`] | a transaction's reads, writes, locks and retries |
//! | [`queue`] | jobs, and the requests that send, claim and update them |
//! | [`lock`] | the acquisition, renewal and validity of a distributed lock |
//!
//! Nothing here uses a clock, a socket or a random source. Time and randomness are arguments, so every decision can be
//! tested and replayed.

pub mod abandoned;
mod accessors;
pub mod batch;
pub mod call;
pub mod connection;
pub(crate) mod floor;
pub mod lock;
pub mod merge;
pub mod message;
pub mod parts;
pub mod query;
pub mod queue;
pub mod retry;
pub mod routing;
pub mod session;
pub mod topology;
pub mod transaction;
pub(crate) mod wait_limit;

/// A point in time, in milliseconds since an origin chosen by the caller.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Returns the point `milliseconds` later.
    #[must_use]
    pub fn after(self, milliseconds: u64) -> Self {
        Self(self.0.saturating_add(milliseconds))
    }

    /// Returns the milliseconds since `earlier`, or 0 if `earlier` is later.
    pub fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}
