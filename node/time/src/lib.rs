//! Log time, the versions that order writes, and the pulses of cores.

pub mod clock;
pub mod pulses;
pub mod versions;
