//! The key ranges whose changes a shard records. Part of its replicated state.
//!
//! Recordings are disjoint, and each keeps its own start version, so a new recording never invalidates the cursors of
//! an older one. Their number is bounded, but no range is rejected: once there are [`EXACT_MAX`] recordings, a new one
//! takes the whole gap between its neighbors, and no recording is split. So no more boundaries are added to the key
//! space.

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::keys::prefix_end;
use krita_proto::ordering::SortCold as _;

use crate::command::history::RECORD_RANGES_MAX;
use crate::command::step::KeyRange;
use crate::command::{CommandError, Reader};

/// A recording's end time is at least this long after its last extension, in log time.
pub const RECORDING_TTL_MS: u64 = 10 * 60_000;

/// A recording's end time is a multiple of this interval, so one log entry per interval extends the recording for all
/// of its readers.
const EXTENSION_MS: u64 = 2 * 60_000;

/// While there are fewer recordings than this, a new recording covers exactly the requested range.
const EXACT_MAX: usize = 128;

/// The maximum number of recordings. It allows for fewer than [`EXACT_MAX`] recordings, one more in each gap between
/// them, and the two boundaries of one more range.
pub(super) const RECORDINGS_MAX: usize = 2 * EXACT_MAX + 1;

/// The maximum length of a recording's bound, in bytes. A range with a longer bound is widened.
const BOUND_BYTES_MAX: usize = 128;

pub(super) const ENCODED_BYTES_MAX: usize = 2 + RECORDINGS_MAX * encoded_bytes(BOUND_BYTES_MAX);

/// The encoded size of a recording whose bounds both have this length.
pub(super) const fn encoded_bytes(bound_bytes: usize) -> usize {
    2 * (2 + bound_bytes) + 2 * 8
}

/// Recordings whose ranges are sorted, disjoint and non-empty; at most [`RECORDINGS_MAX`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Recordings(Vec<Recording>);

#[derive(Clone, PartialEq, Eq, Debug)]
struct Recording {
    range: KeyRange,
    coverage: Coverage,
}

/// The interval during which all keys of a range are recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Coverage {
    /// Every change with a greater version has been recorded.
    pub since: u64,
    /// The log time after which the leader may stop the recording.
    pub until_ms: u64,
}

impl Recordings {
    /// Builds the recordings of a past period from their ranges and start versions. The result must be
    /// [valid](Self::is_valid).
    pub(super) fn ended(ranges: impl Iterator<Item = (KeyRange, u64)>) -> Self {
        Self(
            ranges
                .map(|(range, since)| Recording { range, coverage: Coverage { since, until_ms: 0 } })
                .collect(),
        )
    }

    /// The number of recordings.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether no key is recorded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether changes to the key are recorded.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.ending_after(key).first().is_some_and(|recording| recording.range.start <= *key)
    }

    /// The interval during which the range is recorded; `None` if any of its keys is not being recorded.
    pub fn coverage(&self, range: &KeyRange) -> Option<Coverage> {
        let mut all = Coverage { since: 0, until_ms: u64::MAX };
        if range.is_empty() {
            return Some(all);
        }
        let mut uncovered = &range.start;
        for Recording { range: recorded, coverage } in self.ending_after(&range.start) {
            if recorded.start > *uncovered {
                return None;
            }
            all = Coverage {
                since: all.since.max(coverage.since),
                until_ms: all.until_ms.min(coverage.until_ms),
            };
            if recorded.end.is_empty() || (!range.end.is_empty() && range.end <= recorded.end) {
                return Some(all);
            }
            uncovered = &recorded.end;
        }
        None
    }

    /// Selects the ranges whose recording must be started or extended at this log time. Returns at most as many as fit
    /// into one entry.
    pub fn due<'a>(&self, ranges: impl Iterator<Item = &'a KeyRange>, now_ms: u64) -> Vec<KeyRange> {
        let needed_ms = now_ms.saturating_add(RECORDING_TTL_MS);
        let is_due =
            |range: &&KeyRange| self.coverage(range).is_none_or(|coverage| coverage.until_ms < needed_ms);
        ranges.filter(is_due).take(RECORD_RANGES_MAX).map(shorten_bounds).collect()
    }

    /// Whether the end time of some recording is before this log time.
    pub fn has_idle(&self, time_ms: u64) -> bool {
        self.0.iter().any(|recording| recording.coverage.until_ms < time_ms)
    }

    pub(super) fn stop_idle(&mut self, time_ms: u64) {
        self.0.retain(|recording| recording.coverage.until_ms >= time_ms);
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.0.iter().map(|recording| &recording.range)
    }

    /// Makes all recordings start after `version`.
    pub(super) fn restart(&mut self, version: u64) {
        self.0.iter_mut().for_each(|recording| recording.coverage.since = version);
    }

    /// Extends the recordings within the range, and starts recording the rest of it after `version`.
    pub(super) fn record(&mut self, range: &KeyRange, version: u64, now_ms: u64) {
        if range.is_empty() {
            return;
        }
        let range = shorten_bounds(range);
        let until_ms =
            (now_ms.saturating_add(RECORDING_TTL_MS) / EXTENSION_MS + 1).saturating_mul(EXTENSION_MS);
        let is_exact = self.0.len() < EXACT_MAX;
        if is_exact {
            self.split_at(&range.start);
            self.split_at(&range.end);
        }
        for Recording { range: recorded, coverage } in &mut self.0 {
            if recorded.intersection(&range).is_some() {
                coverage.until_ms = coverage.until_ms.max(until_ms);
            }
        }
        for gap in self.gaps() {
            if let Some(expected) = gap.intersection(&range) {
                let range = if is_exact { expected } else { gap };
                self.0.push(Recording { range, coverage: Coverage { since: version, until_ms } });
            }
        }
        self.0.sort_cold_by(|a, b| a.range.start.cmp(&b.range.start));
        self.0.dedup_by(|next, previous| {
            let joins = previous.range.end == next.range.start && previous.coverage == next.coverage;
            if joins {
                previous.range.end = next.range.end.clone();
            }
            joins
        });
        assert!(self.0.len() <= RECORDINGS_MAX, "only an exact recording adds boundaries");
    }

    /// Appends the number of recordings (u16), then each recording's range (encoded as in a step), start version (u64)
    /// and end time (u64).
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u16_le(self.0.len() as u16);
        for Recording { range, coverage } in &self.0 {
            range.encode(out);
            out.put_u64_le(coverage.since);
            out.put_u64_le(coverage.until_ms);
        }
    }

    /// Reads what [`Self::encode`] wrote. The caller checks [`Self::is_valid`].
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let count = reader.u16("number of recordings")?;
        let recordings = (0..count).map(|_| {
            let range = KeyRange::decode(reader)?;
            let (since, until_ms) = (reader.u64("start version")?, reader.u64("end time")?);
            Ok(Recording { range, coverage: Coverage { since, until_ms } })
        });
        recordings.collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn is_valid(&self) -> bool {
        let is_before = |a: &KeyRange, b: &KeyRange| !a.end.is_empty() && a.end <= b.start;
        let is_short = |range: &KeyRange| range.start.len().max(range.end.len()) <= BOUND_BYTES_MAX;
        self.0.iter().all(|recording| !recording.range.is_empty() && is_short(&recording.range))
            && self.0.windows(2).all(|pair| is_before(&pair[0].range, &pair[1].range))
            && self.0.len() + self.gaps().len() <= RECORDINGS_MAX
    }

    fn ending_after(&self, key: &[u8]) -> &[Recording] {
        &self.0
            [self.0.partition_point(|Recording { range, .. }| !range.end.is_empty() && range.end <= *key)..]
    }

    /// Splits the recording that contains the key, if any, so that a recording starts at the key.
    fn split_at(&mut self, key: &Bytes) {
        let position = self.0.len() - self.ending_after(key).len();
        if let Some(left) = self.0.get_mut(position).filter(|recording| recording.range.start < *key) {
            let mut right = left.clone();
            (left.range.end, right.range.start) = (key.clone(), key.clone());
            self.0.insert(position + 1, right);
        }
    }

    /// The ranges that are not recorded.
    fn gaps(&self) -> Vec<KeyRange> {
        let (mut gaps, mut start) = (Vec::new(), Bytes::new());
        for Recording { range, .. } in &self.0 {
            if start < range.start {
                gaps.push(KeyRange { start, end: range.start.clone() });
            }
            if range.end.is_empty() {
                return gaps;
            }
            start = range.end.clone();
        }
        gaps.push(KeyRange { start, end: Bytes::new() });
        gaps
    }
}

/// The smallest range that contains this one and has bounds of at most [`BOUND_BYTES_MAX`] bytes.
fn shorten_bounds(range: &KeyRange) -> KeyRange {
    let cut = |bound: &Bytes| Bytes::copy_from_slice(&bound[..bound.len().min(BOUND_BYTES_MAX)]);
    let end = match range.end.len() > BOUND_BYTES_MAX {
        true => prefix_end(&cut(&range.end)),
        false => range.end.clone(),
    };
    KeyRange { start: cut(&range.start), end }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange { start: start.to_owned().into(), end: end.to_owned().into() }
    }

    fn since(recordings: &Recordings, range: &KeyRange) -> Option<u64> {
        recordings.coverage(range).map(|coverage| coverage.since)
    }

    #[test]
    fn wider_recording_preserves_the_start_version_of_an_older_recording() {
        let mut recordings = Recordings::default();
        recordings.record(&range("b", "d"), 10, 0);
        assert_eq!(since(&recordings, &range("a", "c")), None);
        assert_eq!(since(&recordings, &range("c", "")), None);
        recordings.record(&range("", ""), 20, 0);
        assert_eq!(since(&recordings, &range("b", "d")), Some(10));
        assert_eq!(since(&recordings, &range("a", "c")), Some(20));
        assert_eq!(since(&recordings, &range("c", "")), Some(20));
    }

    #[test]
    fn range_with_a_gap_between_recordings_has_no_coverage() {
        let mut recordings = Recordings::default();
        recordings.record(&range("a", "b"), 10, 0);
        recordings.record(&range("c", "d"), 10, 0);
        assert_eq!(since(&recordings, &range("a", "d")), None);
        assert_eq!([b"a", b"b", b"c", b"d"].map(|key| recordings.contains(key)), [true, false, true, false]);
    }

    #[test]
    fn reader_of_a_narrow_range_does_not_extend_the_rest_of_a_wide_recording() {
        let mut recordings = Recordings::default();
        recordings.record(&range("", ""), 10, 0);
        assert!(!recordings.has_idle(RECORDING_TTL_MS));
        recordings.record(&range("b", "c"), 20, RECORDING_TTL_MS);
        recordings.stop_idle(RECORDING_TTL_MS + EXTENSION_MS + 1);
        assert_eq!((recordings.len(), since(&recordings, &range("b", "c"))), (1, Some(10)));
        assert!(!recordings.contains(b"a") && !recordings.contains(b"c"));
    }

    #[test]
    fn many_recorded_ranges_coalesce_without_losing_history() {
        let key = |number: u64| format!("key/{:05}", number * 7_919 % 10_000);
        let of = |number| range(&key(number), &format!("{}\0", key(number)));
        let mut recordings = Recordings::default();
        let mut started = Vec::new();
        for number in 0..2_000 {
            recordings.record(&of(number), number + 1, number * 100);
            started.push(since(&recordings, &of(number)));
        }
        assert!(recordings.is_valid());
        assert!((0..).zip(started).all(|(number, at)| at.is_some() && since(&recordings, &of(number)) == at));
    }

    #[test]
    fn range_with_long_bounds_is_recorded_as_a_wider_range() {
        for byte in [b'k', 0xff] {
            let long = KeyRange { start: vec![byte; 4_000].into(), end: vec![byte; 4_001].into() };
            let mut recordings = Recordings::default();
            recordings.record(&long, 10, 0);
            assert!(recordings.is_valid() && recordings.contains(&long.start));
            assert_eq!(since(&recordings, &long), Some(10));
        }
    }
}
