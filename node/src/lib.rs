//! A Krita database node: it hosts Raft replicas of shards, and routes client requests to them.
//!
//! A node runs [`run_core`] once on each of its cores. All code uses a [`krita_runtime::Runtime`], so it runs
//! unchanged on io_uring and in the simulator. Time, tasks, sockets and files come only from the runtime. Only a core's
//! own thread accesses its state, so there are no locks.
//!
//! A *component* owns its state in private fields and receives the handles that it needs. It calls upwards
//! through a narrow trait, so its unit tests need no cluster. `Core` holds the components of one core and implements
//! those traits; only the last three modules know it.
//!
//! This crate combines seven others, each of which uses only those listed before it:
//!
//! | Crate | Contents |
//! |---|---|
//! | [`krita_node_base`] | Utilities: errors, budgets, tokens, log time, and the encoding of Raft messages |
//! | [`krita_node_machine`] | A shard's state machine: commands, conditions, sessions and transaction records |
//! | [`krita_node_metadata`] | The metadata that shard 0 replicates, the planner, and the protocol that forms a cluster |
//! | [`krita_node_config`] | The configuration, and the other input of a node |
//! | [`krita_node_request`] | Validated requests, responders, access control, metrics and shared handles |
//! | [`krita_node_frontend`] | The front ends: the native protocol, gRPC and REST |
//! | [`krita_node_shard`] | The replicas: their logs, replication, repair and links to peers |
//!
//! The same rule holds for its own modules. `tests/tests/source/node_layers.rs` enforces it.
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
//! | `cluster` | Bootstrap, gossip, the metadata service and status reports |
//! | `erasure` | Removes deleted data from the replicated state and from the files |
//! | `transfer` | Executes splits and merges: copies a hash range, hands it over, and purges it |
//! | `hash_tags` | A shard's part in turning on hash tags, and the sampling of large shards |
//! | `quotas` | Measures the usage of storage quotas, and records it in shard 0 |
//! | `backup` | Exports and imports idempotency records, and fences the shards of a standby |
//! | `core` | Builds the components, and drives the replicas: step, tick and emit |
//! | `requests` | Routes a request to its shard's leader |
//! | `node` | Startup, messages from other cores, configuration reload and shutdown |
//!
//! [`parsers`] is outside this order: it exposes the decoders of disk and peer data to the fuzz tests.
//!
//! To follow a put, read the front ends' `native`, then `requests::router`, `writes::pipeline`, `replica`, `core::emit`
//! and `replica::applying`.

mod backup;
mod changes;
mod cluster;
mod core;
mod erasure;
mod expiry;
mod hash_tags;
mod indexing;
mod node;
pub mod parsers;
mod query;
mod queues;
mod quotas;
mod requests;
mod snapshots;
mod transaction;
mod transfer;
mod unique;
mod writes;

pub use krita_engine::bytes_for_new_logs;
pub use krita_node_request::core_messages::CoreMessage;
pub use krita_node_limits::addresses::Addresses;
pub use krita_node_limits::descriptors::Descriptors;
pub use krita_node_security::encryption::NodeEncryption;
pub use krita_node_failure::NodeFailure;
pub use krita_node_security::{audit, auth, encryption, jwt, safeguards};
pub use krita_node_telemetry::{events, recent_log, spans};
pub use krita_node_time::clock;
pub use krita_node_config as config;
pub use krita_node_config::input::{
    Build, Certificates, ConsoleFiles, FormationGrant, NodeInput, Reload, StopSignal,
};
pub use krita_node_machine as machine;
pub use krita_node_metadata as meta;
pub use krita_node_metadata::{identity, planner};
pub use node::{Claimed, WRONG_KEY, claim_directory, run_core, run_first_core};
