//! Queries: reads of a key range across all shards that filter, project, count, run backwards or follow an index.
//! `docs/internals/queries.md` describes the design.
//!
//! Any core serves a client's `Query`, one page at a time, and keeps nothing between pages. It sends one `QueryNode` to
//! each node that leads some of the shards. That node sends `QueryShards` to its cores, and both levels merge what they
//! receive. [`krita_node_api::range`] validates the query and encodes its cursor.
//!
//! | Module | Runs on | Job |
//! |---|---|---|
//! | `coordinator` | The client's core | Admits a page, and runs its rounds within the deadline |
//! | `plan` | The client's core | Divides the ring among the shards, or among a snapshot's views |
//! | `node_reader` | One core of each node | Answers `QueryNode`: runs the rounds of the node's own shards |
//! | `merge`, `rounds` | Both of those cores | Order the parts and plan each round; send `QueryShards` |
//! | `aggregates` | Both of those cores | Merges the partial results of an aggregation |
//! | `check` | The client's core | Summarizes a page for the commit of a transaction |
//! | `service` | The shards' core | Answers `QueryShards`: pins a view of each shard |
//! | `shard_read` | The shards' core | Reads one shard's part, by a scan or from the index |
//! | `pacer` | The shards' core | Keeps long reads from delaying other requests |

mod aggregates;
mod check;
mod coordinator;
mod merge;
mod node_reader;
mod pacer;
mod plan;
mod rounds;
mod service;
mod shard_read;
#[cfg(test)]
mod tests;

pub(crate) use coordinator::Coordinator;
pub(crate) use node_reader::NodeReader;
pub(crate) use rounds::Host;
pub(crate) use service::QueryService;
