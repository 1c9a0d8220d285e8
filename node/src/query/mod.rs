//! Queries: reads of a key range across all shards that filter, project, count, run backwards or follow an index.
//! `docs/internals/queries.md` describes the design.
//!
//! Any core serves a client's `Query`, one page at a time, and keeps nothing between pages. It sends `QueryShards` to
//! the cores that lead the shards, and merges their parts. [`krita_node_api::range`] validates the query and encodes
//! its cursor.
//!
//! | Module | Runs on | Job |
//! |---|---|---|
//! | `coordinator` | The client's core | Admits a page, and runs its rounds within the deadline |
//! | `plan` | The client's core | Divides the ring among the shards, or among a snapshot's views |
//! | `merge` | The client's core | Orders the shards' parts, and plans each round |
//! | `service` | The shards' core | Answers `QueryShards`: pins a view of each shard |
//! | `shard_read` | The shards' core | Reads one shard's part, by a scan or from the index |
//! | `pacer` | The shards' core | Keeps long reads from delaying other requests |

mod coordinator;
mod merge;
mod pacer;
mod plan;
mod service;
mod shard_read;
#[cfg(test)]
mod tests;

pub(crate) use coordinator::{Coordinator, Host};
pub(crate) use service::QueryService;
