//! Chooses where to split a shard whose bytes are not spread evenly, because many of its keys share hash tags.
//!
//! A tag is one position, so no split divides it. A split is worthwhile only if both sides get a substantial size. A
//! shard that is too large because of one tag is therefore left alone, instead of being split around that tag forever.

/// Each side of a split must have at least this many samples, so that the estimate of its size is not noise.
const SIDE_SAMPLES_MIN: usize = 8;

/// The distribution of one shard's bytes.
pub(super) struct ByteSample<'a> {
    /// Sorted positions, each of which stands for an equal share of the bytes.
    pub(super) positions: &'a [u64],
    /// The shard's size.
    pub(super) bytes: u64,
    /// The setting `shard_bytes_max`.
    pub(super) bytes_max: u64,
}

impl ByteSample<'_> {
    /// The first position of the upper side; `None` if no split is worthwhile. It is one of the boundaries that
    /// `preferred` returns for the median, unless none of them divides the bytes well enough.
    pub(super) fn cut(&self, preferred: impl FnOnce(u64) -> Vec<u64>) -> Option<u64> {
        let median = self.positions.iter().copied().max_by_key(|cut| self.smaller_side(*cut))?;
        let best = preferred(median).into_iter().max_by_key(|cut| self.smaller_side(*cut));
        best.into_iter().chain([median]).find(|cut| self.is_worthwhile(*cut))
    }

    /// Whether each side gets at least a quarter of `shard_bytes_max`. Two smaller shards would be merged.
    fn is_worthwhile(&self, cut: u64) -> bool {
        let samples = self.smaller_side(cut);
        // A shard's reported size is at most 2^50, so the product does not overflow.
        let bytes = self.bytes * samples as u64 / self.positions.len() as u64;
        samples >= SIDE_SAMPLES_MIN && 4 * bytes >= self.bytes_max
    }

    fn smaller_side(&self, cut: u64) -> usize {
        let below = self.positions.partition_point(|position| *position < cut);
        below.min(self.positions.len() - below)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Cuts a shard whose 100 samples are `others` positions from 1 on, and otherwise one tag at `tag`.
    fn cut(others: u64, tag: u64, bytes: u64, preferred: &[u64]) -> Option<u64> {
        let mut positions: Vec<u64> = (1..=others).chain((others..100).map(|_| tag)).collect();
        positions.sort_unstable();
        ByteSample { positions: &positions, bytes, bytes_max: 1_000 }.cut(|_| preferred.to_vec())
    }

    #[test]
    fn cut_halves_the_bytes_and_not_the_range() {
        assert_eq!(cut(100, 0, 1_100, &[]), Some(51));
        assert_eq!(cut(40, u64::MAX, 1_100, &[]), Some(u64::MAX));
    }

    #[test]
    fn shard_that_is_too_large_because_of_one_tag_is_not_split() {
        assert_eq!(cut(0, 50, 5_000, &[40, 60]), None);
        assert_eq!(cut(20, 10, 2_000, &[]), None, "a tenth of the bytes is on either side of the tag");
        assert_eq!(cut(3, 50, 1 << 40, &[]), None, "three samples are too few");
    }

    #[test]
    fn other_keys_are_split_off_a_huge_tag_once_they_are_substantial() {
        assert_eq!(cut(10, 500, 10_000, &[]), Some(500));
    }

    #[test]
    fn preferred_boundary_is_used_only_if_it_divides_the_bytes() {
        assert_eq!(cut(100, 0, 1_100, &[5, 60]), Some(60));
        assert_eq!(cut(100, 0, 1_100, &[5, 99]), Some(51));
    }
}
