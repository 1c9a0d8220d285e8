//! The system clocks: boot time for measuring durations, and wall time for display.

use std::time::Duration;

use super::os;
use crate::{Instant, WallTime};

/// Nanoseconds since boot, including time in suspend. Read through the vDSO, without entering the kernel.
pub(crate) fn now() -> Instant {
    Instant::from_nanoseconds(read(os::CLOCK_THROUGH_SUSPEND))
}

/// Milliseconds since 1970.
pub(crate) fn wall_clock() -> WallTime {
    WallTime(read(libc::CLOCK_REALTIME) / 1_000_000)
}

/// The CPU time of the calling thread. This takes a system call.
pub(crate) fn thread_cpu_time() -> Duration {
    Duration::from_nanos(read(libc::CLOCK_THREAD_CPUTIME_ID))
}

fn read(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid timespec for the kernel to fill, and the kernel does not keep the pointer.
    let result = unsafe { libc::clock_gettime(clock, &mut time) };
    assert_eq!(result, 0, "clock {clock} exists on every supported kernel");
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanoseconds = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds)
}
