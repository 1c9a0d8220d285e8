//! The plain values used everywhere in the crate: terms, indexes, replicas, times, entries.
//!
//! They are newtypes, so that a term and an index, or an index and a count, cannot be swapped by accident.

use std::fmt;
use std::time::Duration;

macro_rules! number {
    ($(#[$meta:meta])* $name:ident) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, formatter)
            }
        }
    };
}

number! {
    /// A term, with at most one leader. 0 before the first election.
    Term
}
number! {
    /// The position of an entry in the group's log, from 1. 0 is "before the first entry".
    Index
}
number! {
    /// One replica of one group. The cluster never reuses a number, so a message for a replica that is gone cannot
    /// reach its successor.
    ReplicaId
}
number! {
    /// A heartbeat round of one leader, from 1. 0 means no round.
    Round
}
number! {
    /// Identifies a read for the caller, and is returned in [`ReadOutcome`](crate::ReadOutcome).
    ReadToken
}
number! {
    /// The number of a [`Ready`](crate::Ready), from 1, without gaps.
    ReadyNumber
}

impl Term {
    /// The highest valid term. Messages with a higher term are ignored, so that one corrupt value cannot exhaust the
    /// terms. Even one election per nanosecond would take a century to reach it.
    pub const MAX: Term = Term(1 << 62);

    /// The term after this one.
    pub fn next(self) -> Term {
        Term(self.0 + 1)
    }
}

impl Index {
    /// The index after this one.
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }

    /// The index before this one; 0 stays 0.
    pub fn previous(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
}

impl Round {
    /// The round after this one.
    pub fn next(self) -> Round {
        Round(self.0 + 1)
    }
}

impl ReadyNumber {
    /// The number after this one.
    pub fn next(self) -> ReadyNumber {
        ReadyNumber(self.0 + 1)
    }
}

/// An instant on the node's monotonic clock, in nanoseconds. The clock must keep running while the machine is
/// suspended, since leases are measured with it. Its zero is arbitrary, and times of two nodes are never compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// The maximum time, used as a deadline that never expires.
    pub const NEVER: Time = Time(u64::MAX);

    /// This instant plus `duration`, but at most [`Time::NEVER`].
    pub fn after(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// How long ago `earlier` was; zero if it is later than this instant.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// The content of an entry. The protocol clones it, so clones should be cheap, as with a shared buffer. Commands are
/// opaque; the protocol reads and writes only configurations. The default value is the empty payload.
pub trait Payload: Clone + Default {
    /// Its length in bytes.
    fn length(&self) -> usize;

    /// A payload made of these bytes.
    fn from_bytes(bytes: Vec<u8>) -> Self;

    /// The payload's bytes.
    fn as_bytes(&self) -> &[u8];
}

impl Payload for Vec<u8> {
    fn length(&self) -> usize {
        self.len()
    }

    fn from_bytes(bytes: Vec<u8>) -> Self {
        bytes
    }

    fn as_bytes(&self) -> &[u8] {
        self
    }
}

/// The kinds of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EntryKind {
    /// A command for the state machine.
    Command,
    /// The empty entry with which a leader opens its term. Committing it commits everything before it. A leader may
    /// append more of them to heal a suspect; see `suspect.rs`.
    TermStart,
    /// The configuration that applies from this entry on, encoded by
    /// [`Configuration::encode`](crate::Configuration::encode). A replica uses it as soon as it is appended there.
    /// The state machine does not see it.
    Configuration,
}

/// One entry of the log. Its (index, term) identifies it uniquely within the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<P> {
    /// The term of the leader that appended it.
    pub term: Term,
    /// Its index in the log.
    pub index: Index,
    /// Its kind.
    pub kind: EntryKind,
    /// Its content.
    pub payload: P,
}

/// The fixed overhead that all byte limits add to an entry's payload, so that empty entries count too.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = 32;

impl<P: Payload> Entry<P> {
    /// Its index and term.
    pub fn position(&self) -> Position {
        Position { index: self.index, term: self.term }
    }

    /// The size of this entry for all byte limits: its payload and a fixed overhead.
    pub fn cost(&self) -> usize {
        self.payload.length() + ENTRY_OVERHEAD_BYTES
    }
}

/// The state, apart from the log, that must survive a crash.
///
/// Invariant: `term` never decreases; `vote` changes within a term only from `None`. `commit` decreases only
/// after a suspicion, because a suspect ignores the stored one. Any lower value is safe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The newest term in which this replica has taken part.
    pub term: Term,
    /// The candidate for which this replica voted in `term`.
    pub vote: Option<ReplicaId>,
    /// An index that is known to be committed. It is written lazily, so it is usually lower than the actual commit
    /// index.
    pub commit: Index,
}

/// The index and term of an entry, such as the last one that a snapshot covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Index of the entry.
    pub index: Index,
    /// Term of the entry.
    pub term: Term,
}

/// Entries from `first` on have this `term`, until the next run begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermRun {
    /// First index of the run.
    pub first: Index,
    /// Term of its entries.
    pub term: Term,
}
