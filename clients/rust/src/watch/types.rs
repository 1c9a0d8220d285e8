//! The options and results of a watch.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use krita_json::Filter;
use krita_proto::error::ErrorCode;
use krita_proto::keys::{prefix_end, successor};
use krita_proto::routing::CHANGE_VALUE_BYTES_MAX;
use krita_proto::v1;

use crate::error::{Error, Result};
use crate::expiry::Deadline;
use crate::protocol::batch::detached;
use crate::protocol::retry::milliseconds;

const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(10);

/// Where a watch starts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum WatchFrom {
    /// Starts with the writes that begin after the watch is established.
    #[default]
    Now,
    /// Starts with the current state of the range, followed by every later change, without a gap.
    Initial,
    /// Starts after a cursor that a watch of the same range returned.
    Cursor(String),
    /// Starts with the first change whose version is greater than this. The cluster must have reached that version.
    AfterVersion(u64),
    /// Starts with the changes that were made within this period before now.
    Since(Duration),
}

impl WatchFrom {
    pub(super) fn into_wire(self) -> Option<v1::watch::From> {
        use v1::watch::From as Wire;
        match self {
            Self::Now => None,
            Self::Initial => Some(Wire::Initial(true)),
            Self::Cursor(cursor) => Some(Wire::Cursor(cursor)),
            Self::AfterVersion(version) => Some(Wire::AfterVersion(version)),
            Self::Since(period) => Some(Wire::SinceMs(milliseconds(period))),
        }
    }
}

/// The range and options of a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct WatchOptions {
    /// The start of the range, inclusive. Empty means the first key.
    pub start: Bytes,
    /// The end of the range, exclusive. Empty means no upper bound.
    pub end: Bytes,
    /// Where the watch starts.
    pub from: WatchFrom,
    /// The maximum number of changes per request, up to 10,000. 0 selects the server's default.
    pub page_changes: u32,
    /// How often an idle watch reports its progress, from 1 ms to 60 s; 10 s by default. An idle watch needs this
    /// long to detect a node that stops responding without closing the connection.
    pub progress_interval: Duration,
    /// How long to try to establish the watch, and later to reach a node before reporting a [`Pause`]. With `None`,
    /// establishing it has no limit, and a pause is reported after the client's timeout.
    pub timeout: Option<Duration>,
    /// Deliver only the changes of values that match this filter before or after the change; see [`Change::left`]. A
    /// change is also delivered if one of those values is unknown.
    pub filter: Option<Filter>,
    /// Deliver each key's [previous value](Change::previous).
    pub previous: bool,
    /// For the archiver, which watches all keys: also deliver new idempotency records, as puts of the empty key.
    #[doc(hidden)]
    pub idempotency_records: bool,
}

impl WatchOptions {
    /// Selects the keys from `start`, inclusive, to `end`, exclusive. An empty bound leaves that side unbounded.
    pub fn range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self {
            start: start.into(),
            end: end.into(),
            from: WatchFrom::Now,
            page_changes: 0,
            progress_interval: PROGRESS_INTERVAL_DEFAULT,
            timeout: None,
            filter: None,
            idempotency_records: false,
            previous: false,
        }
    }

    /// Selects all keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let end = prefix_end(&start);
        Self::range(start, end)
    }

    /// Selects one key. Such a watch depends only on that key's shard.
    pub fn key(key: impl Into<Bytes>) -> Self {
        let start = key.into();
        let end = successor(&start);
        Self::range(start, end)
    }

    /// See [`WatchFrom::Initial`].
    #[must_use]
    pub fn initial(self) -> Self {
        Self { from: WatchFrom::Initial, ..self }
    }

    /// See [`WatchFrom::Cursor`].
    #[must_use]
    pub fn after(self, cursor: impl Into<String>) -> Self {
        Self { from: WatchFrom::Cursor(cursor.into()), ..self }
    }

    /// See [`WatchFrom::AfterVersion`].
    #[must_use]
    pub fn after_version(self, version: u64) -> Self {
        Self { from: WatchFrom::AfterVersion(version), ..self }
    }

    /// See [`WatchFrom::Since`].
    #[must_use]
    pub fn since(self, period: Duration) -> Self {
        Self { from: WatchFrom::Since(period), ..self }
    }

    /// Sets the [filter](field@WatchOptions::filter).
    #[must_use]
    pub fn filter(self, filter: Filter) -> Self {
        Self { filter: Some(filter), ..self }
    }

    /// Requests each key's [previous value](Change::previous).
    #[must_use]
    pub fn with_previous(self) -> Self {
        Self { previous: true, ..self }
    }

    /// Returns the key, if the range contains exactly one.
    pub(super) fn only_key(&self) -> Option<&Bytes> {
        (self.end.strip_suffix(&[0]) == Some(&self.start)).then_some(&self.start)
    }
}

/// How a key changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ChangeKind {
    /// A put, an add, a touch, or the grant of a lock.
    Put,
    /// The key was deleted.
    Delete,
    /// The key's deadline passed.
    Expire,
}

impl ChangeKind {
    /// Returns `put`, `delete` or `expire`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Expire => "expire",
        }
    }
}

/// One committed change to one key.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Change {
    /// How the key changed.
    pub kind: ChangeKind,
    /// The key.
    pub key: Bytes,
    /// `None` unless this is a put whose value was delivered.
    value: Option<Bytes>,
    previous: Previous,
    /// Whether this is a put whose value does not match the watch's filter. The previous value matched, or is unknown.
    /// Remove the key from a copy of the matching keys.
    pub left: bool,
    /// The version of the change.
    pub version: u64,
    /// The deadline that a put gave the key. Its `expires_in` is zero.
    pub deadline: Option<Deadline>,
    /// The id that all changes of one transaction or atomic write share, or 0 in the initial state.
    pub transaction: u64,
    /// Whether this is its transaction's last change in the watched range. The initial state counts as one transaction.
    pub ends_transaction: bool,
    /// Whether this is part of the initial state. A key that changes while that state is read can appear in it more
    /// than once, or as deleted.
    pub initial: bool,
    /// The position after this change. To resume, save [`WatchPage::cursor`], which also advances on a quiet range.
    pub cursor: String,
}

/// A key's state before a change.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Previous {
    Unknown,
    Absent,
    Value(Bytes),
}

impl Change {
    /// Returns `leave` if the key [has left](Change::left) the watch's filter, and otherwise the name of the kind.
    pub fn kind_name(&self) -> &'static str {
        if self.left { "leave" } else { self.kind.name() }
    }

    /// Returns the key's value before this change. It is `None` if the change created the key, and for the keys that
    /// the initial state lists.
    ///
    /// # Errors
    /// [`Error::HistoryGone`] if that value is unknown: the watch lacks [`WatchOptions::with_previous`], the value was
    /// larger than 64 KiB, or previous values were not being recorded yet. The watch itself continues.
    pub fn previous(&self) -> Result<Option<&Bytes>> {
        match &self.previous {
            Previous::Value(value) => Ok(Some(value)),
            Previous::Absent => Ok(None),
            Previous::Unknown => {
                let message = format!(
                    "cannot read the value of \"{}\" before version {}: it was not requested, is larger than {} KiB, \
                     or was not recorded",
                    self.key.escape_ascii(),
                    self.version,
                    CHANGE_VALUE_BYTES_MAX / 1024
                );
                Err(Error::new(ErrorCode::HistoryGone, message))
            }
        }
    }

    /// Returns the new value, or `None` if the key was deleted or has expired.
    ///
    /// # Errors
    /// [`Error::HistoryGone`] if the value [was omitted](Change::is_value_omitted). The watch itself continues.
    pub fn value(&self) -> Result<Option<&Bytes>> {
        if !self.is_value_omitted() {
            return Ok(self.value.as_ref());
        }
        let message = format!(
            "cannot read version {} of \"{}\": the value is larger than {} KiB and has been overwritten",
            self.version,
            self.key.escape_ascii(),
            CHANGE_VALUE_BYTES_MAX / 1024
        );
        Err(Error::new(ErrorCode::HistoryGone, message))
    }

    /// Parses the [value](Change::value) as JSON, like [`Entry::json`](crate::Entry::json).
    pub fn json<T: serde::de::DeserializeOwned>(&self) -> Result<Option<T>> {
        let decode = |value: &Bytes| {
            serde_json::from_slice(value).map_err(|error| Error::undecodable(&self.key, &error))
        };
        self.value()?.map(decode).transpose()
    }

    /// Whether this is a put whose value was omitted. That happens if the value is larger than 64 KiB and has since
    /// been overwritten or deleted, unless continuous backup is enabled. A later change has the key's current state.
    pub fn is_value_omitted(&self) -> bool {
        self.kind == ChangeKind::Put && self.value.is_none()
    }

    fn from_wire(change: v1::Change) -> Result<Self> {
        let left = change.kind() == v1::ChangeKind::Leave;
        let (kind, value) = match change.kind() {
            v1::ChangeKind::Put | v1::ChangeKind::Leave => {
                (ChangeKind::Put, (!change.value_omitted).then(|| detached(change.value)))
            }
            v1::ChangeKind::Delete => (ChangeKind::Delete, None),
            v1::ChangeKind::Expire => (ChangeKind::Expire, None),
            v1::ChangeKind::Unspecified => {
                let message = format!("cannot read a change of kind {}: upgrade the client", change.kind);
                return Err(Error::new(ErrorCode::Internal, message));
            }
        };
        Ok(Self {
            kind,
            key: detached(change.key),
            value,
            previous: match change.previous {
                Some(previous) if previous.existed => Previous::Value(detached(previous.value)),
                Some(_) => Previous::Absent,
                None => Previous::Unknown,
            },
            left,
            version: change.version,
            deadline: change.deadline.map(Deadline::from),
            transaction: change.transaction,
            ends_transaction: change.ends_transaction,
            initial: change.initial,
            cursor: change.cursor,
        })
    }
}

/// Why a watch cannot deliver further changes for now. It continues without a gap once the cause is gone.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Pause {
    /// These shards are unavailable.
    Shards(Vec<u32>),
    /// No node served the watch within the timeout; this was the last error.
    Nodes(Error),
}

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shards(shards) => {
                let runs = shards.chunk_by(|shard, next| shard.checked_add(1) == Some(*next));
                let names = runs.map(|run| match run {
                    [first, _, .., last] => format!("{first} to {last}"),
                    short => short.iter().map(u32::to_string).collect::<Vec<_>>().join(", "),
                });
                let names = names.collect::<Vec<_>>().join(", ");
                match shards.len() {
                    1 => write!(f, "shard {names} is unavailable"),
                    _ => write!(f, "shards {names} are unavailable"),
                }
            }
            Self::Nodes(error) => write!(f, "no node can serve the watch: {error}"),
        }
    }
}

/// Whole transactions or a part of the initial state, and the progress of the watch after them.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct WatchPage {
    /// The changes, in order. Empty in a progress report.
    pub changes: Vec<Change>,
    /// The position after this page, for [`WatchOptions::after`].
    pub cursor: String,
    /// Every change up to this version is in this page or an earlier one. 0 until the initial state is complete.
    pub resolved_version: u64,
    /// Set while the watch is paused.
    pub pause: Option<Pause>,
}

impl WatchPage {
    /// Whether the changes up to here add up to a state that the range had. Only the initial state has other pages.
    pub fn is_consistent(&self) -> bool {
        self.resolved_version != 0
    }

    pub(super) fn from_wire(reply: v1::WatchReply) -> Result<Self> {
        if reply.cursor.is_empty() {
            return Err(Error::new(ErrorCode::Internal, "the node's reply to a watch has no cursor"));
        }
        Ok(Self {
            changes: reply.changes.into_iter().map(Change::from_wire).collect::<Result<_>>()?,
            cursor: reply.cursor,
            resolved_version: reply.resolved_version,
            pause: (!reply.unavailable_shards.is_empty()).then_some(Pause::Shards(reply.unavailable_shards)),
        })
    }
}
