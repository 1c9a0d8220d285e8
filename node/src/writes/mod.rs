//! The writes that take more than one step. A plain write goes straight to its replica.
//!
//! | Module | Job |
//! |---|---|
//! | `patch` | Resolves JSON merge patches to puts, on the leader |
//! | `idempotency` | Commits the claims of idempotency keys, finds their outcomes, and deletes old records |
//! | `batch_parts` | Executes the independent parts of a batch with one log entry |
//! | `divided_batches` | Executes a batch whose keys belong to several shards |
//! | `range_delete` | Lists a page of a range's keys, and deletes them in batches |

use krita_node_api::request::Write;
use krita_node_api::responder::Responder;
use krita_node_base::failure::Failure;

pub(crate) mod batch_parts;
pub(crate) mod divided_batches;
pub(crate) mod idempotency;
pub(crate) mod patch;
pub(crate) mod range_delete;

/// A write that a quota rejects. It has no response yet, because another copy of the request may have an outcome.
pub(crate) struct OverQuota {
    pub(crate) write: Write,
    pub(crate) failure: Failure,
    pub(crate) responder: Responder,
}
