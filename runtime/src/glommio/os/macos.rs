//! The counterpart of `linux.rs` for macOS, a development platform. Writes are as durable as on Linux. Tuning and
//! diagnostics that have no direct equivalent are omitted.

use std::fs::File;
use std::io;
use std::net::TcpStream;
use std::os::fd::{OwnedFd, RawFd};
use std::time::Duration;

use rustix::fs::OFlags;

pub(crate) use libc::__error as errno_location;

/// A monotonic clock that includes the time in suspend, unlike the clock of this name on Linux.
pub(crate) const CLOCK_THROUGH_SUSPEND: libc::clockid_t = libc::CLOCK_MONOTONIC;

/// The flag of open(2) for files whose writes must be durable. Each write also needs [`finish_durable_write`].
pub(crate) const DURABLE_WRITES: OFlags = OFlags::from_bits_retain(libc::O_DSYNC.cast_unsigned());

/// The maximum number of buffers in one vectored write.
pub(crate) const WRITE_BUFFERS_MAX: usize = libc::IOV_MAX as usize;

/// Flushes the drive's cache with `F_FULLFSYNC`, which neither `O_DSYNC` nor fsync(2) does here. The standard library's
/// `sync_data` and `sync_all` use it too.
pub(crate) fn finish_durable_write(file: &File) -> io::Result<()> {
    Ok(rustix::io::retry_on_intr(|| rustix::fs::fcntl_fullfsync(file))?)
}

/// Makes a file bypass the page cache.
pub(crate) fn enable_direct_io(file: &OwnedFd) -> io::Result<()> {
    Ok(rustix::fs::fcntl_nocache(file, true)?)
}

pub(crate) fn sector_bytes(_file: RawFd) -> Option<u64> {
    None
}

/// There is no `TCP_USER_TIMEOUT`, so a stalled connection lasts until the system's own timeout.
pub(crate) fn set_stall_timeout(_stream: &TcpStream, _longest: Duration) -> io::Result<()> {
    Ok(())
}

pub(crate) fn resident_bytes() -> Option<u64> {
    None
}

pub(crate) fn disable_huge_pages() {}

/// Returns 0 for "unknown".
pub(crate) fn own_thread() -> libc::pid_t {
    0
}

/// Only glommio parks by mistake, so no thread needs an interrupt.
pub(crate) fn interrupt(_thread: libc::pid_t) {}

/// Returns true for "unknown".
pub(crate) fn is_runnable(_thread: libc::pid_t) -> bool {
    true
}

pub(crate) fn record_affinity() {}

/// Does nothing, because macOS cannot pin threads.
pub fn unpin_thread() {}

pub(crate) fn pin_thread(_cpu: usize) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
