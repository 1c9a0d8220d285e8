//! The services that report changes to clients.
//!
//! | Module | Job |
//! |---|---|
//! | `history` | Reads, merges and trims the change history that watches follow |
//! | `watch` | Serves watches: cursors, shared buffers of recent changes, and the initial state |
//! | `waiters` | Serves long polls on one key: waiting for a change, and for a lease |

pub mod history;
pub mod waiters;
pub mod watch;
