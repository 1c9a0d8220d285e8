//! A Krita database node: it hosts Raft replicas of shards, and routes client requests to them.
//!
//! A node runs [`run_core`] once on each of its cores. All code is generic over [`krita_runtime::Runtime`], so it runs
//! unchanged on io_uring and in the simulator. Time, tasks, sockets and files come only from the runtime. Only a core's
//! own thread accesses its state, so there are no locks.
//!
//! A *component* owns its state in private fields and receives the handles of `context` that it needs. It calls upwards
//! through a narrow trait, so its unit tests need no cluster. `Core` holds the components of one core and implements
//! those traits; only the last three modules know it.
//!
//! Each module uses only the modules listed before it. `tests/tests/source/node_layers.rs` enforces this.
//!
//! | Module | Contents |
//! |---|---|
//! | [`base`] | Utilities: errors, budgets, tokens, log time, and the encoding of Raft messages |
//! | [`machine`] | A shard's state machine: commands, conditions, sessions and transaction records |
//! | [`identity`] | A node's identity, and the protocol that forms a cluster |
//! | [`meta`] | The metadata that shard 0 replicates: members, shard map, settings and jobs |
//! | [`planner`] | Decides which replicas and leaderships to move |
//! | [`config`] | The configuration, and the other input of a node |
//! | `operation` | The table of client operations: permission, audit event and metric label |
//! | `metrics` | A core's counters and histograms |
//! | `peers` | Connections to other nodes, and what is known about them |
//! | `replica` | One replica: its Raft instance, store and state machine |
//! | `context` | The handles that components share: lifecycle, replica set, clock, mesh, metadata |
//! | `access` | Authentication, authorization and auditing |
//! | `storage` | Assigns shards to logs, opens the logs and restores their replicas |
//! | `replication` | Group commit, checkpoints, snapshot transfer and replica membership |
//! | `repair` | Scrubbing, divergence checks and the repair of corruption |
//! | `transaction` | Two-phase commit and cluster-wide snapshots |
//! | `history` | Reads, merges and trims the change history that watches follow |
//! | `watch` | Serves watches: cursors, shared buffers of recent changes, and the initial state |
//! | `query` | Serves queries: merges the shards' parts, and reads them by a scan or from an index |
//! | `range_delete` | Deletes a range: lists a page of its keys, and deletes them in batches |
//! | `expiry` | The sweeper, which deletes expired keys and ends leases |
//! | `patch` | Resolves JSON merge patches to puts, on the leader |
//! | `idempotency` | Commits the claims of idempotency keys, finds their outcomes, and deletes old records |
//! | `divided_batches` | Executes a batch whose slice is divided between shards |
//! | `snapshot_views` | Finds the node and the core that have the view of a snapshot |
//! | `indexing` | Builds, cleans, drops and verifies secondary indexes |
//! | `waiters` | Long polls on one key: waiting for a change, and for a lease |
//! | `cluster` | Bootstrap, gossip, the metadata service and status reports |
//! | `transfer` | Executes splits and merges: copies a hash range, hands it over, and purges it |
//! | `server` | The front ends: the native protocol, gRPC and REST |
//! | `core` | Builds the components, and drives the replicas: step, tick and emit |
//! | `requests` | Routes a request to its shard's leader |
//! | `node` | Startup, messages from other cores, configuration reload and shutdown |
//!
//! [`parsers`] is outside this order: it exposes the decoders of disk and peer data to the fuzz tests.
//!
//! To follow a put, read `server::native`, `requests::router`, `requests::writes`, `replica`, `core::emit`
//! and `replica::applying`.

mod access;
pub mod base;
mod cluster;
pub mod config;
mod context;
mod core;
mod divided_batches;
mod expiry;
mod history;
mod idempotency;
pub mod identity;
mod indexing;
pub mod machine;
pub mod meta;
mod metrics;
mod node;
mod operation;
pub mod parsers;
mod patch;
mod peers;
pub mod planner;
mod query;
mod range_delete;
mod repair;
mod replica;
mod replication;
mod requests;
mod server;
mod snapshot_views;
mod storage;
mod transaction;
mod transfer;
mod waiters;
mod watch;

pub use base::addresses::Addresses;
pub use base::descriptors::Descriptors;
pub use base::failure::NodeFailure;
pub use base::{audit, auth};
pub use config::input::{Build, Certificates, ConsoleFiles, NodeInput, Reload, StopSignal};
pub use context::messages::CoreMessage;
pub use krita_engine::bytes_for_new_logs;
pub use node::{Claimed, claim_directory, run_core, run_first_core};
