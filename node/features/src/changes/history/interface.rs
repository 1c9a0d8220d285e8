//! The interface through which watches start recordings and read the changes of many shards in order.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::history::RECORD_RANGES_MAX;
use krita_node_machine::command::step::KeyRange;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Instant;

/// The most ranges in one call. Every poll carries all of them, so a long-lived reader should have far fewer.
pub(crate) const RANGES_MAX: usize = RECORD_RANGES_MAX;

/// The change history of the cluster, as one core sees it. Each call concerns only the keys in `part` of the ring, and
/// depends only on the shards that currently own that part.
pub trait History {
    type Reader: ChangeReader;

    /// Records the ranges unless they are recorded already, and returns the current version. That version is at least
    /// the version of every write acknowledged before the call, and every write that starts after the call gets a
    /// greater one. All changes above it can be read.
    async fn start(
        &self,
        part: HashRange,
        ranges: &[KeyRange],
        deadline: Instant,
    ) -> Result<u64, HistoryError>;

    /// Makes the recorded changes of a range include their previous values, or extends that. It holds for every change
    /// above a version that [`Self::start`] returns later.
    async fn record_previous(
        &self,
        part: HashRange,
        range: KeyRange,
        deadline: Instant,
    ) -> Result<(), HistoryError>;

    /// Returns the highest version clock of all shards, or the first clock found that is at least `enough`. Advances no
    /// clock.
    async fn latest_version(&self, enough: u64, deadline: Instant) -> Result<u64, HistoryError>;

    /// Ensures that every later write in `part` gets a version greater than `version`. This advances the shards'
    /// clocks, so `version` must be below the log time, or a version that some shard has reached.
    async fn promise(&self, part: HashRange, version: u64, deadline: Instant) -> Result<(), HistoryError>;

    /// Returns the value that a change omits, or `None` if the history has no copy. Only an archived history has one.
    async fn large_value(&self, change: &v1::Change) -> Result<Option<Bytes>, HistoryError>;

    /// Creates a reader of 1 to [`RANGES_MAX`] ranges, which may overlap. It sends nothing until it is polled.
    fn reader(&self, part: HashRange, ranges: Vec<RangeAfter>) -> Self::Reader;
}

/// Reads changes in the order of (version, transaction, key), each once. Polling it keeps its ranges recorded.
pub trait ChangeReader {
    /// Returns as soon as there are changes, or `resolved` or `unavailable` differs from the previous page, and at the
    /// latest at `until`. Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`HistoryError::Gone`], which is final. An unavailable shard is retried, and reported in the page.
    async fn next(&mut self, limits: PageLimits, until: Instant) -> Result<Page, HistoryError>;

    /// Makes `resolved` reach a version promptly, even if nothing changes. This advances the shards' clocks, so the
    /// version must come from [`History::start`] or from a page, and never from a client.
    fn advance_to(&mut self, version: u64);

    /// Makes the reader stop waiting for changes beyond the version of [`Self::advance_to`]. A short-lived reader would
    /// otherwise leave a long poll open on every leading core.
    fn stop_at_target(&mut self);
}

/// The changes to a range whose versions are greater than `after`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeAfter {
    pub range: KeyRange,
    /// The exclusive lower bound on the versions. It may come from a client.
    pub(crate) after: u64,
}

/// The size limits of a page. The change that reaches either limit is the page's last.
#[derive(Clone, Copy, Debug)]
pub struct PageLimits {
    pub(crate) changes_max: usize,
    /// Bytes of keys and values. A value that would exceed [`krita_proto::routing::PAGE_BYTES_MAX`] gets its own page.
    pub bytes_max: usize,
}

/// The next changes of a reader.
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Page {
    /// The changes, with `cursor` and `initial` unset. `ends_transaction` refers to all of the reader's ranges
    /// together. A transaction may continue in the next page.
    pub changes: Vec<v1::Change>,
    /// Every change up to this version has been returned. It never decreases. It is 0 until every shard has confirmed
    /// that it has the history, and from then on at least the lowest `after`.
    pub(crate) resolved: u64,
    /// The shards that have stalled the reader for more than two seconds, sorted.
    pub(crate) unavailable: Vec<ShardNumber>,
}

#[derive(Clone, Debug)]
pub enum HistoryError {
    /// Changes that the reader needs were dropped or never recorded, or the shard has since been recovered or restored.
    /// The failure is a HISTORY_GONE for the client.
    Gone(Failure),
    /// These shards did not respond before the deadline. The failure is the last one received; the call may be retried.
    Unavailable { shards: Vec<ShardNumber>, failure: Failure },
}

/// The length of the previous value that a change carries.
pub(crate) fn previous_bytes(change: &v1::Change) -> usize {
    change.previous.as_ref().map_or(0, |previous| previous.value.len())
}
