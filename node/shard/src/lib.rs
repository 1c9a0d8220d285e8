//! The replicas of one core, and what keeps them durable and in agreement with their peers. This crate knows nothing
//! about routing, or about the services that `krita-node` builds on the replicas.
//!
//! Each module uses only those listed before it. `tests/tests/source/node_layers.rs` enforces that.
//!
//! | Module | Contents |
//! |---|---|
//! | [`peers`] | Connections to other nodes |
//! | [`replica`] | One replica: its Raft instance, store and state machine |
//! | [`handles`] | The handles that components share: replica set, log clock and log writer |
//! | [`storage`] | Assigns shards to logs, opens the logs and restores their replicas |
//! | [`replication`] | Group commit, checkpoints, snapshot transfer and replica membership |
//! | [`repair`] | Scrubbing, divergence checks and the repair of corruption |
//! | [`write_rules`] | The rules that a client's operations must pass to enter a log |

#![allow(missing_docs, reason = "only the node uses it, so items whose names suffice have no comment")]
#![allow(async_fn_in_trait, reason = "no future leaves its core, so none needs to be `Send`")]

pub mod handles;
pub mod peers;
pub mod repair;
pub mod replica;
pub mod replication;
pub mod storage;
pub mod write_rules;
