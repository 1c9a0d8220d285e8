//! The services that report changes to clients.
//!
//! | Module | Job |
//! |---|---|
//! | `history` | Reads, merges and trims the change history that watches follow |
//! | `watch` | Serves watches: cursors, shared buffers of recent changes, and the initial state |
//! | `waiters` | Serves long polls on one key: waiting for a change, and for a lease |

pub(crate) mod history;
pub(crate) mod waiters;
pub(crate) mod watch;
