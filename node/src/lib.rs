//! What a node is: shards on cores, requests on their way to them, and the life of the node around them.
//!
//! A node runs [`run_core`] once on each of its cores. Everything is ordinary async code, generic over
//! [`krita_runtime::Runtime`]: the same code runs over io_uring and, a whole cluster at a time, in the simulator.
//!
//! The folders are rooms. Each uses only those above it; `tests/tests/source/rooms.rs` holds that, and names the few
//! exceptions.
//!
//! | room | holds |
//! |---|---|
//! | `base` | small things that all use: failures, budgets, tokens, the log's time, messages between nodes as bytes |
//! | [`machine`] | a shard's state machine: commands, conditions, sessions |
//! | [`identity`] | who a node is, and how nodes agree to form a cluster |
//! | [`meta`] | what shard 0 replicates: members, shard map, settings, jobs |
//! | [`planner`] | what the leader of shard 0 does next |
//! | [`config`] | settings, and all else that a node is started with |
//! | `operation` | the table of client operations: permission, audit event and metric label |
//! | `metrics` | what a core counts |
//! | `peers` | the other nodes: links, and what they said of themselves |
//! | `replica` | one shard's replica, where Raft, the store and the state machine meet |
//! | `core` | the state of one core, and the helpers that all features use |
//! | `access` | authentication, authorization and auditing |
//! | `storage` | logs on disk, and who owns them |
//! | `replication` | drives Raft: `emit` ends each round with one write to the log and one burst to each peer |
//! | `repair` | damage, and how it is mended |
//! | `transaction` | two-phase commit and cluster-wide snapshots |
//! | `requests` | a request's way to its shard |
//! | `cluster` | forming, joining, leading, gossip, status |
//! | `server` | connections, gRPC, REST |
//! | `node` | start, what comes from other cores, end |
//!
//! [`parsers`] stands beside the rooms: it lets tests reach what reads bytes from disks and other nodes.
//!
//! To follow a put, read `server::native`, `requests::router`, `requests::writes`, `replica`, `core::emit`
//! and `replica::applying`.
//!
//! What is deliberately absent: clocks, threads, sockets and files (they come from the runtime), and any lock: what a
//! core owns, only its thread touches.

mod access;
pub mod base;
mod cluster;
pub mod config;
mod context;
mod core;
pub mod identity;
pub mod machine;
pub mod meta;
mod metrics;
mod node;
mod operation;
pub mod parsers;
mod peers;
pub mod planner;
mod repair;
mod replica;
mod replication;
mod requests;
mod server;
mod storage;
mod transaction;

pub use base::addresses::Addresses;
pub use base::descriptors::Descriptors;
pub use base::failure::NodeFailure;
pub use base::{audit, auth};
pub use config::input::{Certificates, NodeInput, Reload, StopSignal};
pub use context::messages::CoreMessage;
pub use krita_engine::bytes_for_new_logs;
pub use node::{Claimed, claim_directory, run_core, run_first_core};
