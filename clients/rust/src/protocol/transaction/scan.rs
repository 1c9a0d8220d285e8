//! Scans in a transaction: the range to validate at commit, and the merge with the transaction's own writes.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use krita_proto::keys::successor;
use krita_proto::ordering::CollectTree as _;
use krita_proto::routing::TRANSACTION_RANGE_KEYS_MAX;

use super::write::Write;
use crate::error::{Error, Result};
use crate::expiry::Record;
use crate::query::Direction;
use crate::types::{ScanOptions, ScannedRange};

/// A range of keys. The default is all keys.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct KeyRange {
    /// The start of the range, inclusive.
    pub start: Bytes,
    /// The end of the range, exclusive. Empty means no upper bound.
    pub end: Bytes,
}

impl KeyRange {
    /// The range that contains only `key`.
    pub fn of_key(key: &Bytes) -> Self {
        Self { start: key.clone(), end: successor(key) }
    }

    /// The range of a scan.
    pub fn of_scan(options: &ScanOptions) -> Self {
        Self { start: options.start.clone(), end: options.end.clone() }
    }

    /// The smallest range that covers all of `ranges`, or `None` if there are none.
    pub fn covering(ranges: impl Iterator<Item = Self>) -> Option<Self> {
        ranges.reduce(|one, other| {
            let is_unbounded = one.end.is_empty() || other.end.is_empty();
            let end = if is_unbounded { Bytes::new() } else { one.end.max(other.end) };
            Self { start: one.start.min(other.start), end }
        })
    }

    pub(super) fn contains(&self, key: &Bytes) -> bool {
        self.start <= key && (self.end.is_empty() || key < &self.end)
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        self.start <= other.start && (self.end.is_empty() || (!other.end.is_empty() && other.end <= self.end))
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.end <= self.start
    }
}

/// A scan in progress. The driver scans with [`RangeRead::options`] in [`RangeRead::direction`], and pushes each item.
#[derive(Clone, Debug)]
pub struct RangeRead {
    options: ScanOptions,
    direction: Direction,
    /// The transaction's writes in the range when the scan started.
    writes: BTreeMap<Bytes, Write>,
    found: Vec<(Bytes, Record)>,
}

impl RangeRead {
    pub(super) fn new(options: ScanOptions, direction: Direction, writes: &BTreeMap<Bytes, Write>) -> Self {
        let range = KeyRange::of_scan(&options);
        let from_start = writes.range::<Bytes, _>((Bound::Included(&range.start), Bound::Unbounded));
        let within = from_start.take_while(|(key, _)| range.contains(key));
        let writes = within.map(|(key, write)| (key.clone(), write.clone())).collect_tree();
        Self { options, direction, writes, found: Vec::new() }
    }

    /// Unlike a delete, a put hides no stored key, so the items that were fetched still fill the limit.
    pub(super) fn add_puts(&mut self, writes: &BTreeMap<Bytes, Write>) {
        let current = Self::new(self.options.clone(), self.direction, writes).writes;
        self.writes.extend(current.into_iter().filter(|(_, write)| matches!(write, Write::Put(..))));
    }

    /// Returns the options of the scan to run. The limit is raised to compensate for keys that the transaction has
    /// deleted.
    pub fn options(&self) -> ScanOptions {
        let deleted = self.writes.values().filter(|write| **write == Write::Delete).count() as u64;
        ScanOptions {
            limit: self.options.limit.map(|limit| limit.saturating_add(deleted)),
            ..self.options.clone()
        }
    }

    /// The order of the scan. A reverse scan is a [query](crate::protocol::query) without a filter.
    pub fn direction(&self) -> Direction {
        self.direction
    }

    /// Adds the next item in the scan's order.
    ///
    /// # Errors
    /// The range has too many keys for a transaction.
    pub fn push(&mut self, key: Bytes, record: Record) -> Result<()> {
        if self.found.len() == TRANSACTION_RANGE_KEYS_MAX {
            return Err(Error::invalid(format!(
                "a transaction can scan at most {TRANSACTION_RANGE_KEYS_MAX} keys: use a snapshot instead"
            )));
        }
        self.found.push((key, record));
        Ok(())
    }

    /// Returns the items that the function sees, and the data to validate at commit (`None` if the scan covered no
    /// key).
    pub(super) fn finish(self) -> (Result<Vec<(Bytes, Record)>>, Option<ScannedItems>) {
        let Self { options, direction, writes, mut found } = self;
        let requested = KeyRange::of_scan(&options);
        if options.limit == Some(0) || requested.is_empty() {
            return (Ok(Vec::new()), None);
        }
        let mut merged: BTreeMap<&Bytes, Option<&Record>> =
            writes.keys().map(|key| (key, None)).collect_tree();
        merged.extend(found.iter().map(|(key, record)| (key, Some(record))));
        merged.retain(|key, _| writes.get(*key) != Some(&Write::Delete));

        let limit = options.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
        let mut merged: Vec<_> = merged.into_iter().collect();
        if direction == Direction::Reverse {
            merged.reverse();
        }
        // The function learns nothing about the keys after the limit.
        let covered = match (merged.get(limit - 1), direction) {
            (None, Direction::Forward | Direction::Reverse) => requested.clone(),
            (Some((last, _)), Direction::Forward) => KeyRange { start: options.start, end: successor(last) },
            (Some((last, _)), Direction::Reverse) => KeyRange { start: (*last).clone(), end: options.end },
        };
        let items = merged.into_iter().take(limit).map(|(key, stored)| match (writes.get(key), stored) {
            (None, Some(record)) => Ok((key.clone(), record.clone())),
            (Some(write), _) if !options.keys_only => {
                Ok((key.clone(), Record::new(write.apply(key, stored)?.unwrap_or_default(), 0)))
            }
            (Some(_) | None, _) => Ok((key.clone(), Record::new(Bytes::new(), 0))),
        });
        let items = items.collect();

        if direction == Direction::Reverse {
            found.reverse();
        }
        found.retain(|(key, _)| covered.contains(key));
        let mut summary = ScannedRange { start: covered.start, end: covered.end, ..ScannedRange::default() };
        found.iter().for_each(|(key, record)| summary.add(key, record.version));
        (items, Some(ScannedItems { requested, summary, items: found, has_values: !options.keys_only }))
    }
}

/// The stored contents of a scanned range.
#[derive(Debug)]
pub(super) struct ScannedItems {
    /// The range that the function requested, before the scan's limit shortened it.
    requested: KeyRange,
    summary: ScannedRange,
    /// The items, in key order.
    items: Vec<(Bytes, Record)>,
    has_values: bool,
}

impl ScannedItems {
    pub(super) fn requested(&self) -> &KeyRange {
        &self.requested
    }

    pub(super) fn summary(&self) -> &ScannedRange {
        &self.summary
    }

    /// Returns a key's stored state, or `None` if this scan does not determine it.
    pub(super) fn entry(&self, key: &Bytes) -> Option<Option<Record>> {
        let ScannedRange { start, end, .. } = &self.summary;
        if key < start || (!end.is_empty() && key >= end) {
            return None;
        }
        match self.items.binary_search_by(|(found, _)| found.cmp(key)) {
            Ok(index) => self.has_values.then(|| Some(self.items[index].1.clone())),
            Err(_) => Some(None),
        }
    }
}
