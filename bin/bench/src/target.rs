//! The interface to a database under test: requests, replies and an executor. The loop in `worker` is generic over
//! [`Target`].

use std::future::Future;
use std::time::Duration;

use bytes::Bytes;

use crate::accounts::Posting;

/// A value that a read returned.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    /// The value.
    pub value: Bytes,
    /// The value's version, for use in a swap; 0 if the database has no versions.
    pub version: u64,
}

/// A conditional write of one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The expected current value; `None` if the key must not exist.
    pub found: Option<Found>,
    /// The new value.
    pub value: Bytes,
}

impl Change {
    /// Returns one change per posting. Each change applies its posting to the corresponding balance in `found`.
    ///
    /// # Errors
    /// A balance is missing from the response or is invalid.
    pub fn of_postings(postings: &[Posting], found: Vec<Option<Found>>) -> Result<Vec<Self>, Problem> {
        if found.len() != postings.len() {
            return Err(Problem::unexpected_response());
        }
        let change = |(posting, found): (&Posting, Option<Found>)| {
            let value = posting.applied_to(found.as_ref().map(|found| &found.value[..]));
            Ok(Self {
                key: posting.key.clone(),
                value: value.ok_or_else(|| Problem::refused("NOT_AN_INTEGER"))?,
                found,
            })
        };
        postings.iter().zip(found).map(change).collect()
    }
}

/// One request of the load.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Replaces a value.
    Put {
        /// The key.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Replaces a value with one that expires.
    PutExpiring {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
        /// The TTL, in whole seconds.
        ttl: Duration,
    },
    /// Reads a value, with the strongest consistency that the database offers.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Reads keys in order, with their values.
    Scan {
        /// The first key.
        start: Bytes,
        /// The maximum number of items.
        items: u32,
    },
    /// Replaces the values of different keys in one round trip.
    PutMany(Vec<(Bytes, Bytes)>),
    /// Reads different keys in one round trip.
    GetMany(Vec<Bytes>),
    /// Compare-and-swap: replaces a value if it has not changed since it was read.
    Swap {
        /// The key.
        key: Bytes,
        /// The expected current value; `None` if the key must not exist.
        found: Option<Found>,
        /// The new value.
        value: Bytes,
    },
    /// Atomically replaces the values of several keys, if none has changed since it was read.
    SwapTogether(Vec<Change>),
    /// Changes balances atomically with adds, at most once.
    Add(Vec<Posting>),
    /// Changes balances atomically by reading and writing them, and retries after conflicts.
    ReadModifyWrite(Vec<Posting>),
}

/// The reply to a successful request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The puts or swaps were applied.
    Done,
    /// The swap was not applied, because a value has changed.
    NotSwapped,
    /// The balances were changed.
    Posted {
        /// The number of attempts that conflicted.
        conflicts: u64,
    },
    /// The result of a get.
    Value(Option<Found>),
    /// The keys and values of a scan, in order.
    Items(Vec<(Bytes, Bytes)>),
    /// The results of several gets, in the order of the request.
    Values(Vec<Option<Bytes>>),
}

/// The error of a failed request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    /// A short name, by which errors are counted.
    pub name: String,
    /// True if the outcome is unknown: a write may have been applied, or may be applied later.
    pub is_unknown: bool,
}

impl Problem {
    /// Creates the error for a request that was definitely not applied.
    pub fn refused(name: impl Into<String>) -> Self {
        Self { name: name.into(), is_unknown: false }
    }

    /// Creates the error for a request whose outcome is unknown.
    pub fn unknown(name: impl Into<String>) -> Self {
        Self { name: name.into(), is_unknown: true }
    }

    /// Creates the error for a response that does not match its request. That is a bug in this program or in the
    /// database.
    pub fn unexpected_response() -> Self {
        Self::unknown("UNEXPECTED_ANSWER")
    }
}

/// One thread's connections to the database, and their executor, which is tokio by default.
pub trait Target: 'static {
    /// Performs one request. `worker` identifies the caller within the thread, counting from 0. Each worker has one
    /// request in flight, and a driver may give it its own connection.
    fn perform(&self, worker: u32, request: Request) -> impl Future<Output = Result<Reply, Problem>>;

    /// Sleeps on this executor.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        tokio::time::sleep(duration)
    }

    /// Starts a task on this thread.
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }
}
