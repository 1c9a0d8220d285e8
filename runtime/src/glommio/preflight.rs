//! Checks the kernel features and resource limits that a core needs, and explains how to fix what is missing.
//!
//! Without these checks, a refused start would only report "Operation not permitted".

use std::fmt;
use std::fs;
use std::io;

use super::NodeOptions;
use super::signals::ignore_write_signals;

#[cfg(not(target_env = "gnu"))]
compile_error!("kritad requires glibc: build for a *-linux-gnu target. musl (Alpine) is not supported");

/// `IORING_FEAT_NATIVE_WORKERS` (Linux 5.12): io_uring runs blocking operations on threads of the process itself.
/// Distributions backport io_uring, so this flag is more reliable than the kernel version. Glommio itself checks that
/// each operation it needs is supported.
const FEATURES_NEEDED: u32 = 1 << 9;

/// The minimum open file limit that a node needs for its segments, connections and rings.
const FILES_MIN: u64 = 1024;

/// The lowest limit on locked memory at which glommio starts.
const MEMLOCK_MIN: u64 = 512 << 10;

/// An upper bound on the locked bytes per entry of ring depth, for a core's ring and glommio's three small ones.
/// Not every kernel charges them to the limit; see [`are_rings_charged`].
const MEMLOCK_PER_RING_ENTRY: u64 = 384;

/// Each executor registers its I/O memory with three rings, and each registration counts toward the locked memory
/// limit.
const MEMLOCK_PER_IO_BYTE: u64 = 3;

/// The size of a huge page. A locked buffer in a huge page is charged for the whole page.
const HUGE_PAGE_BYTES: u64 = 2 << 20;

/// The system call that creates a ring.
const SETUP: &str = "io_uring_setup";

/// The bit of CAP_IPC_LOCK, which lifts the limit of locked memory.
const CAP_IPC_LOCK: u32 = 14;

/// The advice that is printed when the locked memory limit is too low.
pub(super) const MEMLOCK_FIX: &str = "\
    use fewer cores (KRITA_CORES=4), or raise the limit, which all processes of this user share. systemd: \
    LimitMEMLOCK=infinity in the unit. Docker, Podman: --ulimit memlock=-1:-1 (if rootless, raise the user's limit on \
    the host first). Kubernetes: pods inherit the limit, so set LimitMEMLOCK=infinity in the unit of containerd or \
    CRI-O on the host. Login shells: a memlock line in /etc/security/limits.conf";

/// The result of the checks, for the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Preflight {
    /// The kernel's release.
    pub kernel: String,
    /// How many bytes may be locked now, after raising the soft limit to the hard one; `None` means no limit.
    pub memlock: Option<u64>,
    /// Bytes that the node's rings will lock.
    pub memlock_needed: u64,
    /// How many files may be open now, after raising the soft limit to the hard one.
    pub open_files: u64,
}

/// Why no core can start on this host. The message says how to fix the problem.
#[derive(Debug)]
pub enum PreflightError {
    /// The kernel's io_uring lacks a required feature.
    Kernel {
        /// The kernel's release.
        release: String,
    },
    /// The administrator has switched off io_uring.
    UringDisabled {
        /// The value of `kernel.io_uring_disabled`.
        value: u8,
    },
    /// The process has a seccomp filter, and one of the system calls of io_uring is refused.
    UringFiltered {
        /// The system call.
        call: &'static str,
        /// The filter's error.
        source: io::Error,
    },
    /// io_uring is refused for another reason.
    UringRefused {
        /// The kernel's error.
        source: io::Error,
    },
    /// The limit on locked memory is too low.
    Memlock {
        /// Bytes that may be locked.
        limit: u64,
        /// Bytes needed.
        needed: u64,
    },
    /// The limit on open files is too low.
    OpenFiles {
        /// The limit on open files.
        limit: u64,
    },
    /// A limit or the kernel's version could not be read or set.
    System {
        /// What was attempted.
        action: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
}

impl fmt::Display for PreflightError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kernel { release } => {
                write!(
                    f,
                    "Linux {release} is too old: it lacks io_uring features that Krita needs. Use Linux 5.15 or newer, \
                     or a kernel with these features backported, such as that of RHEL 9"
                )
            }
            Self::UringDisabled { value } => write!(
                f,
                "io_uring is disabled (kernel.io_uring_disabled = {value}). Fix: run sysctl -w \
                 kernel.io_uring_disabled=0, and add the setting to /etc/sysctl.d/ to make it permanent"
            ),
            Self::UringFiltered { call, source } => write!(
                f,
                "cannot use io_uring ({source}): this process's seccomp profile blocks {call}, as the default profiles \
                 of container runtimes do. Fix: use a profile that allows io_uring_setup, io_uring_enter and \
                 io_uring_register, such as deploy/helm/krita/files/seccomp.json. Kubernetes: install it as described \
                 in docs/operate/kubernetes.md#seccomp, or set seccompProfile: Unconfined. Docker, Podman: \
                 --security-opt seccomp=FILE or seccomp=unconfined. systemd: add the three calls to SystemCallFilter"
            ),
            Self::UringRefused { source } => write!(
                f,
                "cannot use io_uring ({source}). Fix: allow it in the SELinux or AppArmor policy, or run kritad \
                 outside a sandbox that lacks io_uring, such as gVisor"
            ),
            Self::Memlock { limit, needed } => write!(
                f,
                "only {} KiB of memory may be locked, {} KiB are needed. Fix: {MEMLOCK_FIX}",
                limit >> 10,
                needed.div_ceil(1 << 10)
            ),
            Self::OpenFiles { limit } => write!(
                f,
                "the open file limit is {limit}, but must be at least {FILES_MIN}. Fix: LimitNOFILE=1048576 in the \
                 systemd unit, --ulimit nofile=1048576 (Docker, Podman), or ulimit -n"
            ),
            Self::System { action, source } => write!(f, "cannot {action}: {source}"),
        }
    }
}

impl std::error::Error for PreflightError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::UringFiltered { source, .. }
            | Self::UringRefused { source }
            | Self::System { source, .. } => Some(source),
            Self::Kernel { .. }
            | Self::UringDisabled { .. }
            | Self::Memlock { .. }
            | Self::OpenFiles { .. } => None,
        }
    }
}

/// Checks that a node with these options can start, raises the soft limits of locked memory and open files to the hard
/// ones, and ignores SIGPIPE and SIGXFSZ. Also sets the umask, so that new files have mode 0600 and new directories
/// 0700. Call it first, before [`super::start`].
pub fn preflight(options: &NodeOptions) -> Result<Preflight, PreflightError> {
    ignore_write_signals().map_err(system("ignore SIGPIPE and SIGXFSZ"))?;
    // SAFETY: `umask` takes no pointers and cannot fail.
    unsafe { libc::umask(0o077) };
    let kernel =
        fs::read_to_string("/proc/sys/kernel/osrelease").map_err(system("read the kernel version"))?;
    let kernel = kernel.trim().to_owned();
    let memlock = raise_limit(libc::RLIMIT_MEMLOCK).map_err(system("raise the limit of locked memory"))?;
    let open_files = raise_limit(libc::RLIMIT_NOFILE).map_err(system("raise the open file limit"))?;
    if open_files < FILES_MIN {
        return Err(PreflightError::OpenFiles { limit: open_files });
    }
    check_uring(&kernel)?;
    let are_rings_charged = are_rings_charged(options).map_err(system("try the limit of locked memory"))?;
    let memlock_needed = memlock_needed(options, are_rings_charged);
    // `CAP_IPC_LOCK` exempts the process from the kernel's limit, but glommio still checks its own minimum.
    let needed_here = if has_ipc_lock() { MEMLOCK_MIN } else { memlock_needed };
    if memlock < needed_here {
        return Err(PreflightError::Memlock { limit: memlock, needed: needed_here });
    }
    if !has_ipc_lock() && memlock < memlock_needed_at_most(options, memlock_needed) {
        disable_huge_pages();
    }
    Ok(Preflight {
        kernel,
        memlock: (memlock != libc::RLIM_INFINITY).then_some(memlock),
        memlock_needed,
        open_files,
    })
}

fn system(action: &'static str) -> impl FnOnce(io::Error) -> PreflightError {
    move |source| PreflightError::System { action, source }
}

/// How many bytes the rings of all cores will lock. Other processes of the same user count against the same limit, so
/// this is a lower bound.
fn memlock_needed(options: &NodeOptions, are_rings_charged: bool) -> u64 {
    // Glommio rounds small I/O memory up to 64 KiB.
    let io_memory = u64::try_from(options.io_memory).unwrap_or(u64::MAX).max(64 << 10);
    let per_entry = if are_rings_charged { MEMLOCK_PER_RING_ENTRY } else { 0 };
    let per_core = u64::from(options.ring_depth)
        .saturating_mul(per_entry)
        .saturating_add(io_memory.saturating_mul(MEMLOCK_PER_IO_BYTE));
    per_core.saturating_mul(u64::from(options.cores)).max(MEMLOCK_MIN)
}

/// Returns an upper bound on the locked memory, which is reached if the allocator puts every core's I/O memory in a
/// huge page.
fn memlock_needed_at_most(options: &NodeOptions, memlock_needed: u64) -> u64 {
    let huge_pages = u64::from(options.cores).saturating_mul(MEMLOCK_PER_IO_BYTE * HUGE_PAGE_BYTES);
    memlock_needed.saturating_add(huge_pages)
}

/// Disables transparent huge pages for this process, because a locked buffer would count as its whole huge page. Errors
/// are ignored: a kernel without this option has no such pages.
fn disable_huge_pages() {
    // SAFETY: the call takes only integers, and does not change the content of memory.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };
}

fn check_uring(release: &str) -> Result<(), PreflightError> {
    let is_filtered = has_seccomp_filter();
    // Ask about the other calls first: the sysctl does not affect them, so their refusal can only be the filter's.
    let filtered = is_filtered.then(filtered_ring_call).flatten();
    let source = match (try_uring(1), filtered) {
        (Ok(_), Some((call, source))) => return Err(PreflightError::UringFiltered { call, source }),
        (Err(source), Some(_)) => return Err(PreflightError::UringFiltered { call: SETUP, source }),
        (Ok(features), None) if features & FEATURES_NEEDED == FEATURES_NEEDED => return Ok(()),
        (Ok(_), None) => return Err(PreflightError::Kernel { release: release.to_owned() }),
        (Err(source), None) => source,
    };
    let disabled = fs::read_to_string("/proc/sys/kernel/io_uring_disabled")
        .ok()
        .and_then(|value| value.trim().parse::<u8>().ok())
        .filter(|value| *value != 0);
    Err(match (source.raw_os_error(), disabled) {
        (Some(libc::ENOSYS), _) if !is_filtered => PreflightError::Kernel { release: release.to_owned() },
        (Some(libc::EPERM), Some(value)) => PreflightError::UringDisabled { value },
        _ if is_filtered && is_filter_error(&source) => PreflightError::UringFiltered { call: SETUP, source },
        _ => PreflightError::UringRefused { source },
    })
}

/// The first of the system calls on an existing ring that a seccomp filter refuses. A profile may allow only the call
/// that creates a ring, and glommio would then panic.
fn filtered_ring_call() -> Option<(&'static str, io::Error)> {
    let calls =
        [("io_uring_enter", libc::SYS_io_uring_enter), ("io_uring_register", libc::SYS_io_uring_register)];
    calls.into_iter().find_map(|(name, number)| {
        let (no_ring, zero): (libc::c_long, libc::c_long) = (-1, 0);
        // SAFETY: the descriptor is invalid and every pointer is null, so the kernel fails without accessing memory.
        let result = unsafe { libc::syscall(number, no_ring, zero, zero, zero, zero, zero) };
        let error = io::Error::last_os_error();
        (result < 0 && is_filter_error(&error)).then_some((name, error))
    })
}

/// Whether seccomp profiles use this error to refuse a system call.
fn is_filter_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EPERM | libc::ENOSYS))
}

/// Whether the kernel charges the rings themselves to the locked memory limit, as kernels before 5.12 and some newer
/// ones do. Tests this by creating a ring under a limit of zero.
fn are_rings_charged(options: &NodeOptions) -> io::Result<bool> {
    let limit = limit_of(libc::RLIMIT_MEMLOCK)?;
    set_limit(libc::RLIMIT_MEMLOCK, &libc::rlimit { rlim_cur: 0, ..limit })?;
    let tried = try_uring(options.ring_depth);
    set_limit(libc::RLIMIT_MEMLOCK, &limit)?;
    Ok(tried.is_err())
}

/// Creates and closes a ring. Returns the kernel's feature flags.
fn try_uring(entries: u32) -> io::Result<u32> {
    /// The size of `struct io_uring_params` and the offset of its `features`, in 32-bit words. Both are kernel ABI.
    const PARAMETERS: usize = 120 / 4;
    const FEATURES: usize = 20 / 4;
    let mut parameters = [0_u32; PARAMETERS];
    // SAFETY: the kernel reads and fills 120 bytes, which `parameters` has, aligned; zeroes ask for defaults.
    let descriptor = unsafe { libc::syscall(libc::SYS_io_uring_setup, entries, parameters.as_mut_ptr()) };
    let Ok(descriptor @ 0..) = i32::try_from(descriptor) else {
        return Err(io::Error::last_os_error());
    };
    // SAFETY: the descriptor was just created and has no other owner.
    unsafe { libc::close(descriptor) };
    Ok(parameters[FEATURES])
}

/// Raises a soft limit to its hard limit, and returns the resulting value.
fn raise_limit(resource: libc::__rlimit_resource_t) -> io::Result<u64> {
    let limit = limit_of(resource)?;
    if limit.rlim_cur != limit.rlim_max {
        set_limit(resource, &libc::rlimit { rlim_cur: limit.rlim_max, ..limit })?;
    }
    Ok(limit.rlim_max)
}

fn limit_of(resource: libc::__rlimit_resource_t) -> io::Result<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel fills the structure.
    let result = unsafe { libc::getrlimit(resource, &mut limit) };
    if result == 0 { Ok(limit) } else { Err(io::Error::last_os_error()) }
}

/// Sets a resource limit. Any soft limit up to the hard limit is allowed without privileges.
fn set_limit(resource: libc::__rlimit_resource_t, limit: &libc::rlimit) -> io::Result<()> {
    // SAFETY: the kernel reads the structure.
    let result = unsafe { libc::setrlimit(resource, limit) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Whether the process has CAP_IPC_LOCK.
fn has_ipc_lock() -> bool {
    let capabilities = status_of("CapEff:").and_then(|text| u64::from_str_radix(&text, 16).ok());
    capabilities.is_some_and(|capabilities| capabilities >> CAP_IPC_LOCK & 1 == 1)
}

/// Whether a seccomp filter is active, as in most containers.
fn has_seccomp_filter() -> bool {
    status_of("Seccomp:").is_some_and(|mode| mode != "0")
}

/// The value of a field in `/proc/self/status`.
fn status_of(name: &str) -> Option<String> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix(name)).map(|text| text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_memory_grows_with_cores_depth_and_io_memory() {
        let cores = |cores| NodeOptions { cores, ..NodeOptions::default() };
        assert!(memlock_needed(&cores(1), false) >= MEMLOCK_MIN, "glommio requires this minimum");
        assert_eq!(memlock_needed(&cores(2), true), 2 * (1024 * MEMLOCK_PER_RING_ENTRY + 3 * (64 << 10)));
        assert_eq!(memlock_needed(&cores(32), false), 32 * 3 * (64 << 10));
        assert_eq!(memlock_needed_at_most(&cores(2), 1), 2 * 3 * (2 << 20) + 1);
    }

    #[test]
    fn kernel_error_for_an_invalid_ring_is_not_mistaken_for_seccomp() {
        assert_eq!(filtered_ring_call().map(|(call, _)| call), None);
    }

    #[test]
    fn io_uring_check_restores_the_locked_memory_limit() {
        let before = limit_of(libc::RLIMIT_MEMLOCK).unwrap();
        let _charged = are_rings_charged(&NodeOptions::default()).unwrap();
        let after = limit_of(libc::RLIMIT_MEMLOCK).unwrap();
        assert_eq!((before.rlim_cur, before.rlim_max), (after.rlim_cur, after.rlim_max));
    }
}
