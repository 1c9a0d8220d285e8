//! The free disk space that nodes report to each other in their bursts.

use krita_engine::Headroom;

/// The free space on one core's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FreeSpace {
    pub headroom: Headroom,
    /// The free bytes of the file system, including the reserve.
    pub free_bytes: u64,
}

impl Default for FreeSpace {
    fn default() -> Self {
        Self { headroom: Headroom::Ample, free_bytes: u64::MAX }
    }
}

impl FreeSpace {
    pub fn is_full(self) -> bool {
        self.headroom == Headroom::Full
    }

    pub(crate) fn is_ample(self) -> bool {
        self.headroom == Headroom::Ample
    }

    /// Classifies a new measurement by how many segments the log can still write: its spare segments, and those that
    /// fit outside the reserve. A disk that was full stays classified as full until two segments fit; otherwise writes
    /// would alternate between accepted and rejected.
    pub fn measured(
        self,
        free_bytes: u64,
        reserve_bytes: u64,
        segment_bytes: u64,
        segments_spare: u64,
    ) -> Self {
        let segments = free_bytes.saturating_sub(reserve_bytes) / segment_bytes.max(1) + segments_spare;
        let headroom = match segments {
            0 => Headroom::Full,
            1 if self.is_full() => Headroom::Full,
            1..=3 => Headroom::Low,
            _ => Headroom::Ample,
        };
        Self { headroom, free_bytes }
    }

    /// The headroom as a burst encodes it.
    pub fn number(self) -> u32 {
        match self.headroom {
            Headroom::Ample => 0,
            Headroom::Low => 1,
            Headroom::Full => 2,
        }
    }

    /// Decodes a peer's report. An unknown number, from a newer release, counts as ample so that it blocks no writes.
    pub(crate) fn from_burst(number: u32, free_bytes: u64) -> Self {
        let headroom = match number {
            1 => Headroom::Low,
            2 => Headroom::Full,
            _ => Headroom::Ample,
        };
        Self { headroom, free_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headroom_counts_spare_segments_and_excludes_the_reserve() {
        let after =
            |space: FreeSpace, free: u64, spare: u64| space.measured(free << 20, 64 << 20, 4 << 20, spare);
        let measured = |free, spare| after(FreeSpace::default(), free, spare).headroom;
        assert_eq!(measured(1024, 0), Headroom::Ample);
        assert_eq!(measured(64 + 4, 0), Headroom::Low);
        assert_eq!(measured(64 + 3, 0), Headroom::Full);
        assert_eq!(measured(3, 0), Headroom::Full);
        assert_eq!(measured(3, 2), Headroom::Low, "spare segments can be written");
        let full = after(FreeSpace::default(), 0, 0);
        assert_eq!(after(full, 64 + 4, 0).headroom, Headroom::Full, "it would be full again at once");
        assert_eq!(after(full, 64 + 8, 0).headroom, Headroom::Low);
    }

    #[test]
    fn burst_encoding_round_trips() {
        for headroom in [Headroom::Ample, Headroom::Low, Headroom::Full] {
            let space = FreeSpace { headroom, free_bytes: 5 };
            assert_eq!(FreeSpace::from_burst(space.number(), 5), space);
        }
        assert!(!FreeSpace::from_burst(9, 0).is_full(), "a number from a newer release");
    }
}
