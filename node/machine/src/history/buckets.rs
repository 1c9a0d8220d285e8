//! A histogram of a shard's history, from which the leader picks how much to drop. Part of the replicated state.
//!
//! Each bucket ends at the version of a real change. The floor is therefore the highest version actually dropped, and
//! a cursor after the last change stays valid however old it is.

use bytes::{BufMut, BytesMut};

use crate::command::{CommandError, Reader};
use crate::versions::VERSIONS_PER_MS;

/// A new bucket starts in each interval of this length, or earlier if the last bucket reaches its size limit.
const BUCKET_MS: u64 = 10_000;
const BUCKET_BYTES: u64 = 1 << 20;

const BUCKETS_MAX: usize = 128;

/// Changes younger than this are never dropped, so that a full disk does not affect a reader that keeps up.
const RETAIN_MS_MIN: u64 = 1_000;

pub(super) const ENCODED_BYTES_MAX: usize = 2 + BUCKETS_MAX * 4 * 8;

/// How much history a shard may keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// The maximum age of a change, in milliseconds of log time.
    pub retain_ms: u64,
    /// The maximum size of the history, in bytes.
    pub bytes_max: u64,
}

/// The buckets of the histogram, oldest first; at most [`BUCKETS_MAX`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Buckets(Vec<Bucket>);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Bucket {
    /// The highest version in this bucket and all earlier ones.
    through: u64,
    /// The log time of its last change.
    written_ms: u64,
    bytes: u64,
    /// How many buckets were merged into this one.
    weight: u64,
}

impl Buckets {
    /// The size of all keys and values in the history.
    pub fn bytes(&self) -> u64 {
        self.0.iter().fold(0, |sum, bucket| sum.saturating_add(bucket.bytes))
    }

    /// The highest version in the history; 0 if it is empty.
    pub fn newest(&self) -> u64 {
        self.0.last().map_or(0, |bucket| bucket.through)
    }

    /// The log time at which the oldest bucket was last written.
    pub fn oldest_ms(&self) -> Option<u64> {
        self.0.first().map(|bucket| bucket.written_ms)
    }

    /// The version up to which changes must be dropped at this log time; `None` if the history is within its retention.
    pub fn excess(&self, retention: Retention, now_ms: u64) -> Option<u64> {
        let mut bytes = self.bytes();
        let dropped = self.0.iter().take_while(|bucket| {
            let age_ms = now_ms.saturating_sub(bucket.written_ms);
            let is_excess = age_ms >= retention.retain_ms || bytes > retention.bytes_max;
            bytes = bytes.saturating_sub(bucket.bytes);
            is_excess && age_ms >= RETAIN_MS_MIN
        });
        dropped.last().map(|bucket| bucket.through)
    }

    /// Counts the changes of one command.
    pub(super) fn add(&mut self, version: u64, bytes: u64, now_ms: u64) {
        // A transaction can finish with a lower version than earlier commands had.
        let through = self.newest().max(version);
        match self.0.last_mut() {
            Some(last) if last.bytes < BUCKET_BYTES && last.written_ms / BUCKET_MS == now_ms / BUCKET_MS => {
                *last = Bucket { through, written_ms: now_ms, bytes: last.bytes + bytes, ..*last };
            }
            Some(_) | None => {
                if self.0.len() == BUCKETS_MAX {
                    self.merge_lightest_pair();
                }
                self.0.push(Bucket { through, written_ms: now_ms, bytes, weight: 1 });
            }
        }
    }

    /// Counts a record that was imported from another shard. The record's age is derived from its version.
    pub(super) fn add_imported(&mut self, version: u64, bytes: u64, now_ms: u64) {
        if self.0.len() == BUCKETS_MAX {
            self.merge_lightest_pair();
        }
        let written_ms = (version / VERSIONS_PER_MS).min(now_ms);
        let at = self.0.partition_point(|bucket| bucket.through < version);
        let has_space = |bucket: &&mut Bucket| {
            bucket.bytes < BUCKET_BYTES && bucket.written_ms / BUCKET_MS == written_ms / BUCKET_MS
        };
        match self.0.iter_mut().take(at + 1).skip(at.saturating_sub(1)).find(has_space) {
            Some(neighbor) => {
                neighbor.through = neighbor.through.max(version);
                neighbor.written_ms = neighbor.written_ms.max(written_ms);
                neighbor.bytes += bytes;
            }
            None => self.0.insert(at, Bucket { through: version, written_ms, bytes, weight: 1 }),
        }
    }

    pub(super) fn trim(&mut self, through: u64) {
        self.0.retain(|bucket| bucket.through > through);
    }

    /// Appends the number of buckets (u16), then each bucket's version, time, bytes and weight (u64 each).
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u16_le(self.0.len() as u16);
        for bucket in &self.0 {
            for field in [bucket.through, bucket.written_ms, bucket.bytes, bucket.weight] {
                out.put_u64_le(field);
            }
        }
    }

    /// Reads what [`Self::encode`] wrote. The caller checks [`Self::is_valid`].
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let count = reader.u16("number of buckets")?;
        let mut field = || reader.u64("bucket");
        let buckets = (0..count).map(|_| {
            Ok(Bucket { through: field()?, written_ms: field()?, bytes: field()?, weight: field()? })
        });
        buckets.collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn is_valid(&self) -> bool {
        self.0.len() <= BUCKETS_MAX && self.0.is_sorted_by_key(|bucket| bucket.through)
    }

    /// Merges the two adjacent buckets with the lowest weight. That keeps the buckets about equally large, so that one
    /// trim drops a small part of the history.
    fn merge_lightest_pair(&mut self) {
        let weight = |first: &usize| self.0[*first].weight.saturating_add(self.0[first + 1].weight);
        let first = (0..self.0.len() - 1).min_by_key(weight).expect("there are many buckets");
        let (weight, older) = (weight(&first), self.0.remove(first));
        let newer = &mut self.0[first];
        (newer.bytes, newer.weight) = (newer.bytes.saturating_add(older.bytes), weight);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const BY_TIME: Retention = Retention { retain_ms: HOUR_MS, bytes_max: u64::MAX };

    #[test]
    fn trim_version_is_the_version_of_the_last_expired_change() {
        let mut buckets = Buckets::default();
        buckets.add(7, 100, 0);
        assert_eq!(buckets.excess(BY_TIME, HOUR_MS - 1), None);
        assert_eq!(buckets.excess(BY_TIME, 9 * HOUR_MS), Some(7));
        buckets.trim(7);
        assert_eq!((buckets.bytes(), buckets.excess(BY_TIME, 9 * HOUR_MS)), (0, None));
    }

    #[test]
    fn history_of_steady_writes_exceeds_the_retention_time_only_slightly() {
        let mut buckets = Buckets::default();
        let mut floor_ms = 0;
        for now_ms in (1_000..5 * HOUR_MS).step_by(1_000) {
            buckets.add(now_ms, 300_000, now_ms);
            if let Some(through) = buckets.excess(BY_TIME, now_ms) {
                assert!(through + HOUR_MS <= now_ms);
                buckets.trim(through);
                floor_ms = through;
            }
            assert!(buckets.is_valid() && now_ms - floor_ms < HOUR_MS + HOUR_MS / 20);
        }
    }

    #[test]
    fn imported_changes_keep_their_age() {
        let mut buckets = Buckets::default();
        buckets.add(HOUR_MS * VERSIONS_PER_MS, 1, HOUR_MS);
        for written_ms in (1_000..HOUR_MS).step_by(1_000) {
            buckets.add_imported(written_ms * VERSIONS_PER_MS, 1, HOUR_MS);
            assert!(buckets.is_valid());
        }
        let dropped_ms = buckets.excess(BY_TIME, HOUR_MS + HOUR_MS / 2).unwrap() / VERSIONS_PER_MS;
        assert!((HOUR_MS / 2 - HOUR_MS / 20..=HOUR_MS / 2).contains(&dropped_ms), "{dropped_ms}");
        assert_eq!(buckets.bytes(), 3_600);
    }

    #[test]
    fn size_limit_drops_only_changes_that_are_older_than_one_second() {
        let mut buckets = Buckets::default();
        (1..=4).for_each(|number| buckets.add(number, BUCKET_BYTES, number * 1_000));
        let limited = |bytes_max| buckets.excess(Retention { bytes_max, ..BY_TIME }, 4_500);
        assert_eq!(
            [limited(4 * BUCKET_BYTES), limited(2 * BUCKET_BYTES), limited(0)],
            [None, Some(2), Some(3)]
        );
    }
}
