//! Describes which changes a shard's history has from before its last take-over. Part of the replicated state.
//!
//! Before a take-over, the two parts of the shard's hash range had different recordings and floors. The shard's own
//! recordings therefore start again at the take-over version, and a **period** stores the earlier recordings and floor
//! of each part. A reader's position is valid if a chain of periods leads from it to the recordings without a gap.
//!
//! Each period is correct independently of the others. Dropping one can only make a read fail with HISTORY_GONE.
//!
//! Using the higher floor and the later start instead would invalidate the cursors of an idle key only because its new
//! neighbor is busy. The engine still has one floor per shard, so the target's limits of age and size can invalidate a
//! cursor that the source would have accepted.

use bytes::{BufMut, BytesMut};
use krita_proto::ordering::SortCold as _;
use krita_proto::ring::HashRange;

use super::Recordings;
use crate::command::step::KeyRange;
use crate::command::{CommandError, Reader};

/// The limits on the number of periods and on their total bytes. Beyond either, the oldest periods are dropped. The
/// results of `flatten` stay below both.
const PERIODS_MAX: usize = 128;
pub(super) const ENCODED_BYTES_MAX: usize = 256 << 10;

const _: () =
    assert!(3 * super::recordings::ENCODED_BYTES_MAX < ENCODED_BYTES_MAX, "both sides of a merge fit");

/// The encoded size of a period without its recordings.
pub(super) const PERIOD_HEADER_BYTES: usize = 5 * 8;

/// The value of `until` for the open period, which lasts until the next take-over.
pub(super) const OPEN: u64 = u64::MAX;

/// A shard's periods, sorted by `until`.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Periods(Vec<Period>);

/// The history of a hash range up to a take-over.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Period {
    pub(super) hash_range: HashRange,
    pub(super) recordings: Recordings,
    /// The period's floor: the changes up to this version had been dropped.
    pub(super) floor: u64,
    /// An upper bound on the versions of the period's changes. Raising the shard's floor above it drops nothing more
    /// from the period.
    pub(super) newest: u64,
    /// The version of the take-over.
    pub(super) until: u64,
}

impl Period {
    fn floor_under(&self, shard_floor: u64) -> u64 {
        self.floor.max(shard_floor.min(self.newest))
    }

    fn encode(&self, out: &mut BytesMut) {
        for field in [self.hash_range.first(), self.hash_range.last(), self.floor, self.newest, self.until] {
            out.put_u64_le(field);
        }
        self.recordings.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Option<Self>, CommandError> {
        let hash_range = HashRange::new(reader.u64("first position")?, reader.u64("last position")?);
        let (floor, newest, until) =
            (reader.u64("floor")?, reader.u64("newest version")?, reader.u64("end")?);
        let recordings = Recordings::decode(reader)?;
        let hash_range = hash_range.filter(|_| recordings.is_valid());
        Ok(hash_range.map(|hash_range| Self { hash_range, recordings, floor, newest, until }))
    }
}

impl Periods {
    /// Keeps the newest periods that have recordings.
    pub(super) fn new(periods: impl IntoIterator<Item = Period>) -> Self {
        let mut periods: Vec<_> =
            periods.into_iter().filter(|period| !period.recordings.is_empty()).collect();
        periods.sort_cold_by_key(|period| period.until);
        let mut encoded = BytesMut::new();
        let fitting = periods.iter().rev().take(PERIODS_MAX).take_while(|period| {
            period.encode(&mut encoded);
            size_of::<u16>() + encoded.len() <= ENCODED_BYTES_MAX
        });
        let dropped = periods.len() - fitting.count();
        Self(periods.split_off(dropped))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Period> {
        self.0.iter()
    }

    /// Given that the history of these keys in `part` is complete after version `since`, follows the periods back in
    /// time. Returns the lowest version after which that history is complete.
    pub(super) fn extend_back(&self, keys: &KeyRange, part: HashRange, since: u64, shard_floor: u64) -> u64 {
        // The result is constant between two period boundaries, so it suffices to check the first ring position after
        // each boundary.
        let boundaries = self
            .0
            .iter()
            .flat_map(|Period { hash_range, .. }| [hash_range.first(), hash_range.last().saturating_add(1)]);
        let at = |position| {
            let periods = self.0.iter().rev().filter(|period| period.hash_range.contains(position));
            periods.fold(since, |since, period| match period.recordings.coverage(keys) {
                Some(coverage) if since <= period.until => {
                    since.min(coverage.since.max(period.floor_under(shard_floor)))
                }
                Some(_) | None => since,
            })
        };
        boundaries.filter(|position| part.contains(*position)).map(at).fold(at(part.first()), u64::max)
    }

    /// The periods clipped to a hash range. Their floors are raised to account for `shard_floor`, so that they are
    /// valid on a shard with a different floor.
    pub(super) fn within(&self, range: HashRange, shard_floor: u64) -> impl Iterator<Item = Period> {
        self.0.iter().filter_map(move |period| {
            let hash_range = period.hash_range.intersection(range)?;
            Some(Period { hash_range, floor: period.floor_under(shard_floor), ..period.clone() })
        })
    }

    /// Updates `newest` for a recorded change. A transaction that was prepared before a take-over can finish after it,
    /// with a version that is within a period.
    pub(super) fn on_recorded(&mut self, version: u64) {
        for period in self.0.iter_mut().rev().take_while(|period| version <= period.until) {
            period.newest = period.newest.max(version);
        }
    }

    /// Drops the periods that no chain of periods connects to the current recordings any more.
    pub(super) fn trim(&mut self, shard_floor: u64) {
        self.0.retain(|period| period.until >= shard_floor);
    }

    /// Appends the number of periods (u16), then each period's first and last position, floor, newest version and end
    /// (u64 each) and its recordings.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u16_le(self.0.len() as u16);
        self.0.iter().for_each(|period| period.encode(out));
    }

    /// Reads what [`Self::encode`] wrote; `None` if it is not valid.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let count = reader.u16("number of periods").ok()?;
        let periods: Vec<_> = (0..count).map(|_| Period::decode(reader).ok()?).collect::<Option<_>>()?;
        Some(Self::new(periods.clone())).filter(|valid| valid.0 == periods)
    }
}
