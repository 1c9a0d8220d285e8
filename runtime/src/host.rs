//! Inspects what the host allows this process, and plans a node's I/O accordingly.
//!
//! A node and `kritactl doctor` both call these functions, so they reach the same verdicts. `linux.rs` has the probes.

#[cfg_attr(target_os = "linux", path = "host/linux.rs")]
#[cfg_attr(target_os = "macos", path = "host/macos.rs")]
mod os;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{IoBackend, IoChoice, IoReason};

pub use os::{kernel_release, may_be_virtual, uring_error_reason};

/// The default number of entries in a core's submission queue.
pub const RING_DEPTH: u32 = 1024;

/// Rings do not shrink below this depth, because they would still take two pages.
const RING_DEPTH_MIN: u32 = 32;

/// The minimum open file limit that a node needs for its segments, connections and rings.
pub const OPEN_FILES_MIN: u64 = 1024;

/// How to raise the open file limit.
pub const OPEN_FILES_ADVICE: &str = "raise it with LimitNOFILE=1048576 in the systemd unit, \
    --ulimit nofile=1048576 (Docker, Podman), or ulimit -n";

/// The lowest limit on locked memory at which glommio starts, even in a process that the kernel exempts.
const GLOMMIO_MEMLOCK_MIN: u64 = 512 << 10;

/// The number of rings of a glommio executor.
const GLOMMIO_RINGS: u64 = 3;

/// The depth of those rings, which carry only glommio's own timers.
pub(crate) const GLOMMIO_RING_DEPTH: u32 = 16;

/// The smallest buffer that glommio accepts. It locks the buffer once for each ring, although Krita never uses it.
pub(crate) const GLOMMIO_BUFFER_BYTES: u64 = 64 << 10;

/// A locked buffer in a huge page is charged for the whole page.
const HUGE_PAGE_BYTES: u64 = 2 << 20;

/// Raises the soft limit on open files as far as possible, and returns it; `None` means no limit.
pub fn raise_open_files_limit() -> Option<u64> {
    // macOS may reject its own hard limit, and then allows `OPEN_MAX`. Its default of 256 is too low for a node.
    #[cfg(target_os = "macos")]
    {
        const OPEN_MAX: u64 = 10_240;
        let limit = getrlimit(Resource::Nofile);
        let current = limit.current.map(|current| current.max(OPEN_MAX));
        let _best_effort = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    }
    raise_limit(Resource::Nofile)
}

/// Raises the soft limit on locked memory as far as possible, and returns it in bytes; `None` means no limit.
pub fn raise_memlock_limit() -> Option<u64> {
    raise_limit(Resource::Memlock)
}

fn raise_limit(resource: Resource) -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(resource);
    setrlimit(resource, Rlimit { current: maximum, maximum }).map_or(current, |()| maximum)
}

/// What runs the tasks of a core.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SchedulerKind {
    /// Glommio, which needs io_uring and locked memory.
    Glommio,
    /// Krita's own run queues, which need neither.
    Portable,
}

/// How to set up each core of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IoPlan {
    /// The backend and the reason for it.
    pub choice: IoChoice,
    /// The scheduler.
    pub scheduler: SchedulerKind,
    /// The entries in each core's submission queue; 0 without io_uring.
    pub ring_depth: u32,
    /// Whether the limit on locked memory is enough even if glommio's buffers are in huge pages.
    pub allows_huge_pages: bool,
}

impl IoPlan {
    /// Plans the I/O of `cores` cores, with rings of at most `ring_depth` entries. Prefers io_uring if no backend is
    /// `required`. Other processes of the user share the limit on locked memory, so a core may still get no ring.
    ///
    /// # Errors
    /// io_uring is required, but unavailable.
    pub fn new(required: Option<IoBackend>, cores: u64, ring_depth: u32) -> Result<Self, UringRequired> {
        let reason = match required {
            // Do not even probe io_uring: a seccomp filter may kill the process for that.
            Some(IoBackend::Poll) => return Ok(Self::poll(IoReason::Configured)),
            Some(IoBackend::Uring) => IoReason::Configured,
            None => IoReason::Default,
        };
        match os::probe_uring() {
            Ok(memlock) if memlock.share(cores) < memlock.ring_bytes(RING_DEPTH_MIN) => {
                Self::fall_back(required, IoReason::Memlock)
            }
            Ok(memlock) => Ok(memlock.plan(cores, ring_depth, reason)),
            Err(reason) => Self::fall_back(required, reason),
        }
    }

    /// The plan for when io_uring is unavailable for `reason`.
    pub(crate) fn fall_back(required: Option<IoBackend>, reason: IoReason) -> Result<Self, UringRequired> {
        if required == Some(IoBackend::Uring) { Err(UringRequired(reason)) } else { Ok(Self::poll(reason)) }
    }

    fn poll(reason: IoReason) -> Self {
        let choice = IoChoice { backend: IoBackend::Poll, reason };
        Self { choice, scheduler: SchedulerKind::Portable, ring_depth: 0, allows_huge_pages: true }
    }
}

/// The configuration requires io_uring, which is unavailable for this reason. The message says what to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot use io_uring: {0}; {advice}", advice = self.advice())]
pub struct UringRequired(pub IoReason);

impl UringRequired {
    /// What an operator can do.
    pub fn advice(self) -> String {
        ["set io_backend to auto"].into_iter().chain(self.0.advice()).collect::<Vec<_>>().join(", or ")
    }
}

/// How the kernel limits the memory that io_uring locks.
#[derive(Clone, Copy, Debug)]
struct Memlock {
    limit_bytes: u64,
    /// Whether the kernel ignores the limit for this process.
    is_exempt: bool,
    /// Whether the rings themselves count, and not only registered buffers.
    charges_rings: bool,
}

impl Memlock {
    /// Fits the cores into the limit: first by omitting glommio, and then with smaller rings.
    fn plan(self, cores: u64, mut ring_depth: u32, reason: IoReason) -> IoPlan {
        let share = self.share(cores);
        let usual = self.ring_bytes(ring_depth)
            + GLOMMIO_RINGS * (self.ring_bytes(GLOMMIO_RING_DEPTH) + GLOMMIO_BUFFER_BYTES);
        if share >= usual && self.limit_bytes >= GLOMMIO_MEMLOCK_MIN {
            let choice = IoChoice { backend: IoBackend::Uring, reason };
            let allows_huge_pages = share >= usual + GLOMMIO_RINGS * HUGE_PAGE_BYTES;
            return IoPlan { choice, scheduler: SchedulerKind::Glommio, ring_depth, allows_huge_pages };
        }
        while ring_depth > RING_DEPTH_MIN && self.ring_bytes(ring_depth) > share {
            ring_depth /= 2;
        }
        let choice = IoChoice { backend: IoBackend::Uring, reason: IoReason::Memlock };
        IoPlan { choice, scheduler: SchedulerKind::Portable, ring_depth, allows_huge_pages: true }
    }

    /// How much each core may lock.
    fn share(self, cores: u64) -> u64 {
        if self.is_exempt { u64::MAX } else { self.limit_bytes / cores.max(1) }
    }

    /// An upper bound on what a ring is charged, with pages of 4 KiB.
    fn ring_bytes(self, depth: u32) -> u64 {
        // An entry takes 64 bytes in the submission queue, and less than that in the other arrays.
        if self.charges_rings { 2 * (64 * u64::from(depth)).next_multiple_of(4096) } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::SchedulerKind::{Glommio, Portable};
    use super::*;

    fn limit(kib: u64) -> Memlock {
        Memlock { limit_bytes: kib << 10, is_exempt: false, charges_rings: true }
    }

    #[test]
    fn low_memlock_limit_drops_glommio_and_then_shrinks_the_rings() {
        for (memlock, cores, expected) in [
            (limit(8192), 16, (Glommio, 1024)),
            (limit(8192), 48, (Portable, 1024)),
            (limit(8192), 256, (Portable, 256)),
            (limit(64), 1, (Portable, 512)),
            (limit(0), 1, (Portable, RING_DEPTH_MIN)),
            (Memlock { charges_rings: false, ..limit(8192) }, 42, (Glommio, 1024)),
            (Memlock { charges_rings: false, ..limit(64) }, 256, (Portable, 1024)),
            (Memlock { is_exempt: true, ..limit(512) }, 256, (Glommio, 1024)),
            (Memlock { is_exempt: true, ..limit(64) }, 1, (Portable, 1024)),
        ] {
            let plan = memlock.plan(cores, RING_DEPTH, IoReason::Default);
            assert_eq!((plan.scheduler, plan.ring_depth), expected, "{cores} cores, {memlock:?}");
            assert_eq!(plan.choice.reason == IoReason::Memlock, plan.scheduler == Portable);
        }
    }

    #[test]
    fn huge_pages_are_allowed_unless_they_could_exhaust_the_limit() {
        let allows = |cores| limit(8192).plan(cores, RING_DEPTH, IoReason::Default).allows_huge_pages;
        assert_eq!([1, 2, 48].map(allows), [true, false, true]);
    }
}
