//! The calls that both I/O backends need and that only Linux has. `macos.rs` has the same items.

use std::fs::File;
use std::io;
use std::net::TcpStream;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::sync::OnceLock;
use std::time::Duration;

use rustix::fs::{AtFlags, OFlags, StatxFlags};
use socket2::SockRef;

pub(crate) use libc::__errno_location as errno_location;

#[cfg(not(target_env = "gnu"))]
compile_error!("kritad requires glibc: build for a *-linux-gnu target. musl (Alpine) is not supported");

/// A monotonic clock that includes the time in suspend.
pub(crate) const CLOCK_THROUGH_SUSPEND: libc::clockid_t = libc::CLOCK_BOOTTIME;

/// The flag of open(2) that makes each write durable. It is from libc, because rustix defines `DSYNC` as the slower
/// `O_SYNC`.
pub(crate) const DURABLE_WRITES: OFlags = OFlags::from_bits_retain(libc::O_DSYNC.cast_unsigned());

/// The maximum number of buffers in one vectored write.
pub(crate) const WRITE_BUFFERS_MAX: usize = libc::UIO_MAXIOV as usize;

/// Does nothing, because a write with [`DURABLE_WRITES`] is durable when it returns.
pub(crate) fn finish_durable_write(_file: &File) -> io::Result<()> {
    Ok(())
}

/// Makes a file bypass the page cache, except on tmpfs, where older kernels do not support that.
pub(crate) fn enable_direct_io(file: &OwnedFd) -> io::Result<()> {
    if rustix::fs::fstatfs(file)?.f_type != libc::TMPFS_MAGIC {
        rustix::fs::fcntl_setfl(file, OFlags::DIRECT)?;
    }
    Ok(())
}

/// The unit of a file's direct I/O. Kernels before 6.1 and some file systems do not report it. `statx` does not access
/// the disk.
pub(crate) fn sector_bytes(file: RawFd) -> Option<u64> {
    // SAFETY: the caller keeps the file open during the call.
    let file = unsafe { BorrowedFd::borrow_raw(file) };
    let status = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok();
    let known = status.filter(|status| status.stx_mask & StatxFlags::DIOALIGN.bits() != 0);
    known.map(|status| status.stx_dio_offset_align.into()).filter(|bytes| *bytes > 0)
}

/// Makes a connection fail if data stays unacknowledged, or the peer's window stays full, for `longest`.
pub(crate) fn set_stall_timeout(stream: &TcpStream, longest: Duration) -> io::Result<()> {
    SockRef::from(stream).set_tcp_user_timeout(Some(longest))
}

/// The resident memory of the process, if it is known.
pub(crate) fn resident_bytes() -> Option<u64> {
    // The kernel formats this file from counters, so it needs no helper thread, which a hung disk could block.
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let size = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    size.trim().strip_suffix("kB")?.trim_end().parse::<u64>().ok()?.checked_mul(1024)
}

/// Disables transparent huge pages for this process. Errors are ignored: a kernel without this option has no such
/// pages.
pub(crate) fn disable_huge_pages() {
    // SAFETY: the call takes only integers, and does not change the content of memory.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };
}

/// Returns the calling thread's ID, to be passed to [`interrupt`].
pub(crate) fn own_thread() -> libc::pid_t {
    // SAFETY: `gettid` takes no arguments and cannot fail. glibc has no wrapper for it before 2.30.
    unsafe { libc::syscall(libc::SYS_gettid) as libc::pid_t }
}

/// Interrupts the blocking system call of a thread of this process. Harmless if the thread has ended. Call
/// [`super::signals::allow_interrupts`] first.
pub(crate) fn interrupt(thread: libc::pid_t) {
    // SAFETY: only numbers are passed. The signal's handler does nothing.
    unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), thread, libc::SIGURG) };
}

/// Whether a thread of this process runs or waits for a CPU. True if that is unknown.
pub(crate) fn is_runnable(thread: i32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/self/task/{thread}/stat")).unwrap_or_default();
    // The state follows the thread's name, which is in parentheses.
    status.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('R'))
}

/// The process's CPU affinity, recorded before any executor is pinned.
static PROCESSORS: OnceLock<libc::cpu_set_t> = OnceLock::new();

/// Records the calling thread's CPU affinity for the helper threads. Call it before pinning.
pub(crate) fn record_affinity() {
    PROCESSORS.get_or_init(|| {
        // SAFETY: `cpu_set_t` is a plain bit set, for which all zeroes is a valid value, and the kernel fills it
        // within the given size. On failure it stays empty, which `unpin_thread` takes as "change nothing".
        unsafe {
            let mut set: libc::cpu_set_t = std::mem::zeroed();
            libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &mut set);
            set
        }
    });
}

/// Gives the calling thread the process's CPU affinity. Every thread that a core starts must call this, or it would
/// compete for the CPU of that core.
pub fn unpin_thread() {
    if let Some(set) = PROCESSORS.get() {
        // SAFETY: the kernel reads the set within its size. It rejects an empty or outdated set, and the thread's
        // affinity is then unchanged.
        unsafe {
            libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), set);
        }
    }
}

/// Restricts the calling thread to one CPU.
pub(crate) fn pin_thread(cpu: usize) -> io::Result<()> {
    if cpu >= 8 * size_of::<libc::cpu_set_t>() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: all zeroes is a valid `cpu_set_t`, the CPU's bit is within it, and the kernel reads it within its size.
    let result = unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(cpu, &mut set);
        libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &set)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
