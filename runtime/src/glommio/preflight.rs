//! Prepares the process for a node, and checks that the host lets one start.

use std::io;

use super::signals::ignore_write_signals;
use super::{NodeOptions, os};
use crate::IoChoice;
use crate::host::{self, OPEN_FILES_ADVICE, OPEN_FILES_MIN, UringRequired};

/// The result of the checks, for the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Preflight {
    /// The kernel's release, if it is known.
    pub kernel: Option<String>,
    /// The I/O backend that the cores will try.
    pub io: IoChoice,
    /// How many files may be open now, after raising the soft limit to the hard one.
    pub open_files: u64,
}

/// Why no core can start on this host. The message says how to fix the problem.
#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    /// io_uring is required, but unavailable.
    #[error("{0}")]
    Uring(UringRequired),
    /// The limit on open files is too low.
    #[error("the open file limit is {limit}, but must be at least {OPEN_FILES_MIN}; {OPEN_FILES_ADVICE}")]
    OpenFiles {
        /// The limit on open files.
        limit: u64,
    },
    /// The signals of failed writes cannot be ignored.
    #[error("cannot ignore SIGPIPE and SIGXFSZ: {0}")]
    Signals(io::Error),
}

/// Checks that a node with these options can start, raises the soft limits that it needs to the hard ones, and ignores
/// SIGPIPE and SIGXFSZ. Also sets the umask, so that new files have mode 0600 and new directories 0700. Call it first,
/// before [`super::start`](fn@super::start).
pub fn preflight(options: &NodeOptions) -> Result<Preflight, PreflightError> {
    ignore_write_signals().map_err(PreflightError::Signals)?;
    // SAFETY: `umask` takes no pointers and cannot fail.
    unsafe { libc::umask(0o077) };
    let open_files = host::raise_open_files_limit().unwrap_or(u64::MAX);
    if open_files < OPEN_FILES_MIN {
        return Err(PreflightError::OpenFiles { limit: open_files });
    }
    let plan = options.plan().map_err(PreflightError::Uring)?;
    if !plan.allows_huge_pages {
        os::disable_huge_pages();
    }
    Ok(Preflight { kernel: host::kernel_release(), io: plan.choice, open_files })
}
