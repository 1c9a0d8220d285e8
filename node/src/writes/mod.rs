//! The writes that take more than one step. A plain write goes straight to its replica.
//!
//! | Module | Job |
//! |---|---|
//! | `patch` | Resolves JSON merge patches to puts, on the leader |
//! | `idempotency` | Commits the claims of idempotency keys, finds their outcomes, and deletes old records |
//! | `batch_parts` | Executes the independent parts of a batch with one log entry |
//! | `divided_batches` | Executes a batch whose keys belong to several shards |
//! | `range_delete` | Lists a page of a range's keys, and deletes them in batches |

pub(crate) mod batch_parts;
pub(crate) mod divided_batches;
pub(crate) mod idempotency;
pub(crate) mod patch;
pub(crate) mod range_delete;
