//! The counterpart of `linux.rs` for macOS, which has no io_uring.

use std::io;

use super::Memlock;
use crate::IoReason;

/// The release of the Linux kernel, so always `None`.
pub fn kernel_release() -> Option<String> {
    None
}

/// Whether a hypervisor may run this machine. Nothing here proves that none does.
pub fn may_be_virtual() -> bool {
    true
}

/// Explains why a ring cannot be created.
pub fn uring_error_reason(_error: &io::Error) -> IoReason {
    IoReason::Unsupported
}

pub(super) fn probe_uring() -> Result<Memlock, IoReason> {
    Err(IoReason::Unsupported)
}
