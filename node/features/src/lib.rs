//! What a node builds on its replicas to serve requests.
//!
//! Each module uses only those listed before it. `tests/tests/source/node_layers.rs` enforces that.
//!
//! | Module | Contents |
//! |---|---|
//! | `transaction` | Two-phase commit |
//! | `snapshots` | Takes snapshots by cutting all shards at one version |
//! | `changes` | The change history, watches, and long polls on one key |
//! | `query` | Serves queries: merges the shards' parts, and reads them by a scan or from an index |
//! | `expiry` | The sweeper, which deletes expired keys and ends leases |
//! | `unique` | Enforces unique indexes: checks writes, stores and sweeps claims, and verifies existing keys |
//! | `writes` | The write pipeline, with patches, idempotency keys, the parts of batches, and range deletes |
//! | `indexing` | Builds, cleans, drops and verifies secondary indexes |
//! | `queues` | Claims, delays and orders the jobs of queues, and serves their receivers |
//! | `hosts` | Connects those components to the replicas, to other nodes and to the router |

#![allow(missing_docs, reason = "only the node uses it, so items whose names suffice have no comment")]
#![allow(async_fn_in_trait, reason = "no future leaves its core, so none needs to be `Send`")]

pub mod changes;
pub mod expiry;
pub mod hosts;
pub mod indexing;
pub mod query;
pub mod queues;
pub mod snapshots;
pub mod transaction;
pub mod unique;
pub mod writes;
