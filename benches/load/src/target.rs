//! The interface to a database under test: requests, replies and an executor. The loop in `worker` is generic over
//! [`Target`].

use std::future::Future;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::accounts::Posting;

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// Identifies the caller within its thread, counting from 0. Each worker has one request in flight, and a driver
    /// may give it its own connection.
    pub worker: u32,
    /// `None` leaves the timeout and the retries to the driver.
    pub limits: Option<Limits>,
}

/// The limits that all requests of one operation share.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// When the database should fail a request, and retries end.
    pub timeout_at: Instant,
    /// When the caller drops its request.
    pub cancel_at: Option<Instant>,
    /// Whether a failed request may be sent again. Redirects and conflicts are retried in any case.
    pub may_retry: bool,
}

impl Caller {
    /// Creates a caller without limits.
    pub fn patient(worker: u32) -> Self {
        Self { worker, limits: None }
    }

    /// The time that remains, if it is limited. It is never 0, which would select the server's default.
    pub fn timeout_ms(self) -> Option<u32> {
        let left = self.limits?.timeout_at.saturating_duration_since(Instant::now());
        Some(u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1))
    }

    /// Whether a pause would end before the timeout.
    pub fn has_time_after(self, pause: Duration) -> bool {
        self.limits.is_none_or(|limits| Instant::now() + pause < limits.timeout_at)
    }

    /// Whether a failed request may be sent again.
    pub fn may_retry(self) -> bool {
        self.limits.is_none_or(|limits| limits.may_retry)
    }
}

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
    /// Applies effects atomically, at most once.
    Commit(Vec<Effect>),
    /// Counts one page of the documents that match a filter.
    Count {
        /// The prefix of their keys.
        prefix: String,
        /// The filter, as text.
        filter: String,
        /// The cursor of the previous page; empty for the first.
        cursor: String,
    },
    /// Claims a job, without waiting for one.
    Receive {
        /// The queue's name.
        queue: String,
    },
}

impl Request {
    /// Whether the request has a lasting effect. A receive has none, because its claim expires.
    pub fn is_write(&self) -> bool {
        !matches!(
            self,
            Self::Get { .. }
                | Self::GetMany(_)
                | Self::Scan { .. }
                | Self::Count { .. }
                | Self::Receive { .. }
        )
    }
}

/// One part of a [`Request::Commit`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Creates a key that must not exist.
    Insert {
        /// The key.
        key: Bytes,
        /// The value.
        value: Bytes,
    },
    /// Changes a balance.
    Add(Posting),
    /// Adds to a spread counter.
    AddSpread {
        /// The counter's name.
        key: Bytes,
        /// The amount to add.
        delta: i64,
    },
    /// Sends a job.
    Send {
        /// The queue's name.
        queue: String,
        /// The job's body.
        body: Bytes,
    },
    /// Acknowledges a job.
    Ack {
        /// The queue's name.
        queue: String,
        /// The receipt of its delivery.
        receipt: String,
    },
}

/// The reply to a successful request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The puts or swaps were applied.
    Done,
    /// The swap was not applied, because a value has changed.
    NotSwapped,
    /// The balances were changed, or the effects were applied.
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
    /// One page of a count.
    Counted {
        /// The number of matches in the page.
        count: u64,
        /// Continues the count; empty at its end.
        cursor: String,
    },
    /// The receipt of the job that was claimed, if any was ready.
    Receipt(Option<String>),
}

/// The error of a failed request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    /// A short name, by which errors are counted.
    pub name: String,
    /// What became of the request.
    pub fate: Fate,
    /// The least pause before a retry; `None` if a retry is futile, or the driver has made its own.
    pub retry_after: Option<Duration>,
}

/// What became of a failed request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fate {
    /// It was definitely not applied.
    Rejected,
    /// It may have been applied, or may be applied later.
    Unknown,
    /// Its caller stopped waiting, so it may be applied too.
    Canceled,
    /// This program was at one of its own limits.
    NotSent,
}

impl Problem {
    /// Creates an error that is not retried.
    pub fn new(name: impl Into<String>, fate: Fate) -> Self {
        Self { name: name.into(), fate, retry_after: None }
    }

    /// Whether a write may have been applied, or may be applied later.
    pub fn is_unknown(&self) -> bool {
        matches!(self.fate, Fate::Unknown | Fate::Canceled)
    }

    /// Returns the same error for a read, which applies nothing even if its response is lost.
    #[must_use]
    pub fn of_read(self) -> Self {
        if self.fate == Fate::Unknown { Self { fate: Fate::Rejected, ..self } } else { self }
    }

    /// Creates the error for a request that was definitely not applied.
    pub fn refused(name: impl Into<String>) -> Self {
        Self::new(name, Fate::Rejected)
    }

    /// Creates the error for a request whose outcome is unknown.
    pub fn unknown(name: impl Into<String>) -> Self {
        Self::new(name, Fate::Unknown)
    }

    /// Creates the error for a response that does not match its request. That is a bug in this program or in the
    /// database.
    pub fn unexpected_response() -> Self {
        Self::unknown("UNEXPECTED_ANSWER")
    }
}

/// One thread's connections to the database, and their executor, which is tokio by default.
pub trait Target: 'static {
    /// Performs one request. Dropping the future cancels it.
    fn perform(&self, caller: Caller, request: Request) -> impl Future<Output = Result<Reply, Problem>>;

    /// Sleeps on this executor.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        tokio::time::sleep(duration)
    }

    /// Starts a task on this thread.
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }
}
