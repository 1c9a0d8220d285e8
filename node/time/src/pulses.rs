//! Lets each core of a node see whether the others still run, and whether they are slow.
//!
//! It uses atomics instead of the mesh or a lock, because a hung core neither empties its queue nor releases a lock.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// The latest [`Pulse`] of each core.
#[derive(Default, Debug)]
pub struct Pulses(OnceLock<Box<[AtomicU32]>>);

/// What one core publishes at regular intervals.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Pulse {
    /// Differs from that of the core's previous pulse; 0 until the core serves.
    pub beat: u16,
    /// The other nodes find the core slow.
    pub is_slow: bool,
    /// The core's log writes explain that.
    pub has_slow_writes: bool,
    /// Those writes wait mostly for maintenance, and not for the disk.
    pub is_throttled: bool,
}

impl Pulses {
    /// Publishes the pulse of one of the node's `cores` cores, and returns the latest of each.
    pub fn exchange(&self, core: usize, cores: usize, pulse: Pulse) -> impl Iterator<Item = Pulse> {
        let slots = self.0.get_or_init(|| (0..cores).map(|_| AtomicU32::new(0)).collect());
        let bits = u32::from(pulse.beat) << 3
            | u32::from(pulse.is_throttled) << 2
            | u32::from(pulse.has_slow_writes) << 1
            | u32::from(pulse.is_slow);
        slots[core].store(bits, Ordering::Relaxed);
        let decode = |bits| Pulse {
            beat: (bits >> 3) as u16,
            is_throttled: bits & 4 != 0,
            has_slow_writes: bits & 2 != 0,
            is_slow: bits & 1 != 0,
        };
        slots.iter().map(|slot| slot.load(Ordering::Relaxed)).map(decode)
    }
}
