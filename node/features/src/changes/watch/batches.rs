//! Reads the history of one range in batches that contain only complete versions, as a buffer requires.

use bytes::Bytes;
use krita_node_machine::history::{COPIED_VALUE_BYTES_MAX, is_idempotency_record};
use krita_proto::routing::PAGE_BYTES_MAX;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use krita_runtime::Instant;

use super::range::{Scope, WatchRange};
use crate::changes::history::interface::{ChangeReader, History, HistoryError, PageLimits, RangeAfter};

const PAGE_LIMITS: PageLimits = PageLimits { changes_max: 4_096, bytes_max: PAGE_BYTES_MAX };

/// Once a batch has this many bytes of values, it omits further large values. A small request can touch gigabytes of
/// values.
const VALUE_BYTES_MAX: usize = 8 << 20;

/// A reader that holds back the changes of a version until it has all of them.
pub(super) struct BatchReader<C> {
    reader: C,
    /// The changes above `resolved`. The limits of a transaction and [`VALUE_BYTES_MAX`] bound them.
    incomplete: Vec<v1::Change>,
    resolved: u64,
}

/// All changes after the previous batch, up to version `resolved`.
pub(super) struct Batch {
    pub(super) changes: Vec<v1::Change>,
    pub(super) resolved: u64,
    /// The shards that delay further changes.
    pub(super) unavailable: Vec<ShardNumber>,
}

impl<C: ChangeReader> BatchReader<C> {
    pub(super) fn new(
        history: &impl History<Reader = C>,
        scope: Scope,
        range: &WatchRange,
        after: u64,
    ) -> Self {
        let reader =
            history.reader(range.part(scope), vec![RangeAfter { range: range.to_key_range(), after }]);
        Self { reader, incomplete: Vec::new(), resolved: after }
    }

    /// Returns the next batch, like [`ChangeReader::next`]. Dropping the future loses nothing.
    pub(super) async fn next(&mut self, until: Instant) -> Result<Batch, HistoryError> {
        let mut page = self.reader.next(PAGE_LIMITS, until).await?;
        omit_excess_values(&self.incomplete, &mut page.changes);
        self.resolved = self.resolved.max(page.resolved);
        self.incomplete.extend(page.changes);
        let complete = self.incomplete.partition_point(|change| change.version <= self.resolved);
        let rest = self.incomplete.split_off(complete);
        let changes = std::mem::replace(&mut self.incomplete, rest);
        Ok(Batch { changes, resolved: self.resolved, unavailable: page.unavailable })
    }

    /// Calls [`ChangeReader::advance_to`]. The version must not come from a client.
    pub(super) fn advance_to(&mut self, version: u64) {
        self.reader.advance_to(version);
    }

    /// Calls [`ChangeReader::stop_at_target`].
    pub(super) fn stop_at_target(&mut self) {
        self.reader.stop_at_target();
    }
}

/// Omits values once the batch is too large, but only those that were read from their keys. A poll reads them again
/// when it delivers them. An idempotency record has no key to read.
fn omit_excess_values(earlier: &[v1::Change], changes: &mut [v1::Change]) {
    let mut bytes: usize = earlier.iter().map(|change| change.value.len()).sum();
    for change in changes {
        let can_reread = change.value.len() > COPIED_VALUE_BYTES_MAX && !is_idempotency_record(change);
        if can_reread && bytes + change.value.len() > VALUE_BYTES_MAX {
            (change.value, change.value_omitted) = (Bytes::new(), true);
        }
        bytes += change.value.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_batch_keeps_a_large_idempotency_record() {
        let put = |key: &'static str, bytes| v1::Change {
            key: key.into(),
            value: vec![0; bytes].into(),
            ..Default::default()
        };
        let mut changes = ["", "b"].map(|key| put(key, COPIED_VALUE_BYTES_MAX + 1));
        omit_excess_values(&[put("a", VALUE_BYTES_MAX)], &mut changes);
        assert_eq!(changes.map(|change| change.value_omitted), [false, true]);
    }
}
