//! Keeps an idle core out of the kernel's iowait statistics.
//!
//! The kernel counts a wait in a ring as iowait while any operation is pending, and the read of the eventfd always is.
//! From Linux 6.15, a flag prevents that. On earlier kernels, a core waits for the ring's descriptor instead. That
//! takes a second system call, so a busy core, whose waits are short anyway, still waits in the ring.

use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

/// A core is busy after this many waits that were shorter than [`SHORT_WAIT`]. A longer wait cancels one for each
/// millisecond, so that occasional gaps between requests do not make a core idle.
const BUSY_AFTER_WAITS: u32 = 64;
const SHORT_WAIT: Duration = Duration::from_millis(2);

/// Infers from a core's recent waits whether it is idle.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Idleness {
    short_waits: u32,
}

impl Idleness {
    pub(crate) fn is_idle(self) -> bool {
        self.short_waits < BUSY_AFTER_WAITS
    }

    pub(crate) fn after_wait(self, took: Duration) -> Self {
        let short_waits = match took < SHORT_WAIT {
            true => (self.short_waits + 1).min(2 * BUSY_AFTER_WAITS),
            false => self.short_waits.saturating_sub(took.as_millis().try_into().unwrap_or(u32::MAX)),
        };
        Self { short_waits }
    }
}

/// Waits until the ring has a completion, a signal arrives, or `limit` has passed.
pub(crate) fn wait_outside(ring: &impl AsRawFd, limit: Duration) {
    let mut readable = libc::pollfd { fd: ring.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let timeout = libc::timespec {
        tv_sec: limit.as_secs().try_into().unwrap_or(libc::time_t::MAX),
        tv_nsec: limit.subsec_nanos().into(),
    };
    // SAFETY: the kernel uses both structures only during the call, and the signal mask may be null.
    if unsafe { libc::ppoll(&mut readable, 1, &timeout, std::ptr::null()) } < 0 {
        let error = io::Error::last_os_error();
        let is_transient = matches!(error.raw_os_error(), Some(libc::EINTR | libc::ENOMEM));
        assert!(is_transient, "cannot wait for io_uring: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn core_is_busy_only_during_a_long_run_of_short_waits() {
        let after = |waits| (0..waits).fold(Idleness::default(), |core, _| core.after_wait(SHORT_WAIT / 2));
        assert!(after(BUSY_AFTER_WAITS - 1).is_idle());
        assert!(!after(BUSY_AFTER_WAITS).is_idle());
        assert!(!after(1_000).after_wait(SHORT_WAIT).is_idle());
        assert!(after(1_000).after_wait(50 * SHORT_WAIT).is_idle());
    }
}
