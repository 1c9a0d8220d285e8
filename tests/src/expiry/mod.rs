//! Checkers for histories with TTLs and leases. They are pure: the cluster simulation records the histories.
//!
//! All times are true times, measured from the start of the run on one clock that no node can see.

pub mod keys;
pub mod locks;
