//! Queries: reads of a key range across all shards that filter, project, count, aggregate, run backwards or follow an
//! index.
//!
//! Any core serves a client's `Query`, one page at a time, and keeps nothing between pages. It sends one `QueryNode` to
//! each node that leads some of the shards. That node sends `QueryShards` to its cores, and both levels merge what they
//! receive. [`krita_node_request::range`] validates the query and encodes its cursor.
//!
//! | Module | Runs on | Job |
//! |---|---|---|
//! | `consistent` | The client's core | Makes a page or a loop show one point in time, by proofs or by a snapshot |
//! | `coordinator`, `call` | The client's core | Run the rounds of a page within its deadline |
//! | `shapes` | The client's core | Predicts which pages are long for the governor, and which need a snapshot |
//! | `plan` | The client's core | Divides the ring among the shards, or among a snapshot's views |
//! | `node_reader` | One core of each node | Answers `QueryNode`: runs the rounds of the node's own shards |
//! | `merge`, `rounds` | Both of those cores | Order the parts and plan each round; send `QueryShards` |
//! | `aggregates` | Both of those cores | Merges the partial results of an aggregation |
//! | `check` | The client's core | Summarizes a page for the commit of a transaction |
//! | `explain` | Both of those cores | Collects the shards' reports, and describes the plan |
//! | `service` | The shards' core | Answers `QueryShards`: pins a view of each shard |
//! | `shard_read`, `matches` | The shards' core | Read one shard's part, and collect its matches |
//! | `race` | The shards' core | Chooses among a scan and the indexes, by their cost so far |
//! | `stream`, `sort` | The shards' core | Nominate keys: by reading in order, or by sorting a narrow range |
//! | `select` | The shards' core | Nominates keys for an order that no index has across hash tags |
//! | `progress`, `view_reader` | The shards' core | The position that those share, and their reads of the view |
//! | `slice` | The shards' core | Keeps long reads from delaying other requests |
//!
//! Without a snapshot, each round pins new views. Unless proofs show that they agree, a key whose `order_by` term
//! changes can appear twice or not at all; in key order, each key is examined once. A node's work per round is limited,
//! because it cannot know that other nodes have already filled the page.
//!
//! Text terms and instant terms order only strings that start with a digit differently. A cursor at such a string
//! therefore continues only with its own kind of terms.
//!
//! A query that may pass over entries of keys that its token cannot read is *confined*. Its parts end only at keys of
//! its range, so no cursor reveals another key or term, and its reply hides the real counts. Its duration still depends
//! on those keys, and so does whether it exceeds a timeout or a transaction's work limit.

mod aggregates;
mod call;
mod check;
mod consistent;
mod coordinator;
mod explain;
mod matches;
mod merge;
mod node_reader;
mod plan;
mod progress;
mod race;
mod rounds;
mod select;
mod service;
mod shapes;
mod shard_read;
mod slice;
mod sort;
mod stream;
#[cfg(test)]
mod tests;
mod unsortable;
mod view_reader;

pub use call::Call;
pub use consistent::{ConsistentReader, Snapshots};
pub use node_reader::NodeReader;
pub use rounds::Host;
pub use service::{Prepared, QueryService};
pub use shapes::Length;
