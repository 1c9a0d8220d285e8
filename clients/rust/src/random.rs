//! Random numbers: a fast generator for jitter and load spreading, and unpredictable ids from the operating system.

use krita_proto::error::ErrorCode;

use crate::error::{Error, Result};

/// A generator for jitter and load spreading. It is not cryptographically secure (Steele et al., "Fast splittable
/// pseudorandom number generators", 2014).
pub(crate) struct SplitMix(pub(crate) u64);

impl SplitMix {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

/// 64 bits from the operating system.
pub(crate) fn unpredictable() -> Result<u64> {
    getrandom::u64().map_err(|error| {
        Error::new(ErrorCode::Internal, format!("cannot get random bytes from the operating system: {error}"))
    })
}
