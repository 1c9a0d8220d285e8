//! The range and direction of a scan, and the page that it returns. Plain data, shared by all key spaces.

use std::ops::Bound;

use bytes::Bytes;

/// The order in which a scan returns keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// Ascending.
    Forward,
    /// Descending.
    Backward,
}

/// The keys from `start` up to but not including `end`. The bounds mean the same in both directions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScanRange<'a> {
    /// The lowest key.
    pub start: &'a [u8],
    /// `None` if there is no upper bound.
    pub end: Option<&'a [u8]>,
    /// The order of the scan.
    pub direction: Direction,
}

/// The keys from `start` up to but not including `end`. The default is all keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyRange {
    /// The lowest key.
    pub start: Bytes,
    /// `None` if there is no upper bound.
    pub end: Option<Bytes>,
}

/// One page of a scan. The work per page is bounded, so a page can be short or empty although the range has more keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanPage<T> {
    /// The page's items, in the order of the scan.
    pub items: Vec<T>,
    /// The last key that was examined, which may be a deleted one; `None` if the range is finished. To continue a
    /// forward scan, start at this key with a zero byte appended. To continue a backward scan, use this key as the end.
    pub examined_to: Option<Bytes>,
}

impl Direction {
    /// Whether a scan returns `key` before `other`.
    #[inline]
    pub fn precedes(self, key: &[u8], other: &[u8]) -> bool {
        match self {
            Self::Forward => key < other,
            Self::Backward => key > other,
        }
    }
}

impl<'a> ScanRange<'a> {
    pub(crate) fn forward(start: &'a [u8], end: Option<&'a [u8]>) -> Self {
        Self { start, end, direction: Direction::Forward }
    }

    /// Whether the range has any key from `first` through `last`.
    pub(crate) fn overlaps(&self, first: &[u8], last: &[u8]) -> bool {
        last >= self.start && self.end.is_none_or(|end| first < end)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.end.is_some_and(|end| end <= self.start)
    }

    /// The bound at which the scan begins.
    pub(crate) fn origin(&self) -> Bound<&'a [u8]> {
        match self.direction {
            Direction::Forward => Bound::Included(self.start),
            Direction::Backward => self.end.map_or(Bound::Unbounded, Bound::Excluded),
        }
    }

    /// Whether a scan that has reached `key` has left the range.
    #[inline]
    pub(crate) fn is_passed_at(&self, key: &[u8]) -> bool {
        match self.direction {
            Direction::Forward => self.end.is_some_and(|end| key >= end),
            Direction::Backward => key < self.start,
        }
    }
}

impl KeyRange {
    /// Whether the key is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && !self.ends_by(key)
    }

    /// Whether all keys of the range are below `key`.
    #[inline]
    pub(crate) fn ends_by(&self, key: &[u8]) -> bool {
        self.end.as_deref().is_some_and(|end| end <= key)
    }

    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.start <= other.start && self.end.as_ref().is_none_or(|end| other.ends_by(end))
    }

    /// The keys that are in both ranges; `None` if there are none.
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let start = (&self.start).max(&other.start).clone();
        let end = self.end.iter().chain(&other.end).min().cloned();
        Some(Self { start, end }).filter(|range| !range.forward().is_empty())
    }

    /// What is left of the range after its part up to `end`; `None` if nothing is.
    pub fn after(&self, end: Option<Bytes>) -> Option<Self> {
        self.intersection(&Self { start: end?, end: None })
    }

    /// Restricts a scan to this range.
    pub(crate) fn clamp<'a>(&'a self, scan: ScanRange<'a>) -> ScanRange<'a> {
        let end = scan.end.into_iter().chain(self.end.as_deref()).min();
        ScanRange { start: scan.start.max(&self.start), end, ..scan }
    }

    pub(crate) fn forward(&self) -> ScanRange<'_> {
        ScanRange::forward(&self.start, self.end.as_deref())
    }
}

impl From<ScanRange<'_>> for KeyRange {
    fn from(range: ScanRange<'_>) -> Self {
        Self { start: Bytes::copy_from_slice(range.start), end: range.end.map(Bytes::copy_from_slice) }
    }
}

/// The lowest key above `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl<T> Default for ScanPage<T> {
    /// The page of an empty range.
    fn default() -> Self {
        Self { items: Vec::new(), examined_to: None }
    }
}
