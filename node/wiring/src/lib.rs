//! A Krita database node: it hosts Raft replicas of shards, and routes client requests to them.
//!
//! A node runs [`run_core`] once on each of its cores. All code uses a [`krita_runtime::Runtime`], so it runs
//! unchanged on io_uring and in the simulator. Time, tasks, sockets and files come only from the runtime. Only a core's
//! own thread accesses its state, so there are no locks.
//!
//! A *component* owns its state in private fields and receives the handles that it needs. It calls upwards
//! through a narrow trait, so its unit tests need no cluster. `Core` holds the components of one core and implements
//! those traits; only this crate knows it.
//!
//! This crate combines the others, each of which uses only those listed before it:
//!
//! | Crate | Contents |
//! |---|---|
//! | `failure` | The failure of a request, or of a whole node |
//! | `security` | Tokens, audit records, encryption keys and safeguards |
//! | `limits` | Admission control, rates, budgets and the shares of tokens |
//! | `telemetry` | Spans, recent log records and the helpers of log lines |
//! | `time` | Log time, the versions that order writes, and the pulses of cores |
//! | `machine` | A shard's state machine: commands, conditions, sessions and transaction records |
//! | `metadata` | The metadata that shard 0 replicates, the planner, and the protocol that forms a cluster |
//! | `config` | The configuration, and the other input of a node |
//! | `request` | The typed request: its validation, permissions, metrics and response |
//! | `service` | The chain of checks, and batches, scans and locks across shards |
//! | `protocols` | The listener and the codecs: the native protocol, gRPC and REST |
//! | `shard` | The replicas: their logs, replication, repair and links to peers |
//! | `features` | The write pipeline, transactions, snapshots, watches, queries, indexes, expiry and queues |
//! | `cluster` | Bootstrap, gossip, the metadata service, splits and merges, erasure and quotas |
//!
//! The same rule holds for its own modules. `tests/tests/source/node_layers.rs` enforces it.
//!
//! | Module | Contents |
//! |---|---|
//! | `event_loop` | Builds the components, and drives the replicas: step, tick and emit |
//! | `routing` | Routes a request to its shard's leader |
//! | `lifecycle` | Startup, messages from other cores, configuration reload and shutdown |
//!
//! [`parsers`] is outside this order: it exposes the decoders of disk and peer data to the fuzz tests.
//!
//! To follow a put, read `native` in the protocols, the service's `chain`, `routing::router`, `writes::pipeline` in the
//! features, the shard's `replica`, `event_loop::emit` and `replica::applying`.

mod event_loop;
mod lifecycle;
pub mod parsers;
mod routing;

pub use krita_engine::bytes_for_new_logs;
pub use krita_node_config as config;
pub use krita_node_config::input::{
    Build, Certificates, ConsoleFiles, FormationGrant, NodeInput, Reload, StopSignal,
};
pub use krita_node_failure::NodeFailure;
pub use krita_node_limits::addresses::Addresses;
pub use krita_node_limits::descriptors::Descriptors;
pub use krita_node_machine as machine;
pub use krita_node_metadata as meta;
pub use krita_node_metadata::{identity, planner};
pub use krita_node_request::core_messages::CoreMessage;
pub use krita_node_security::encryption::NodeEncryption;
pub use krita_node_security::{audit, auth, encryption, jwt, safeguards};
pub use krita_node_telemetry::{events, recent_log, spans};
pub use krita_node_time::clock;
pub use lifecycle::{LockedDirectory, WRONG_KEY, run_core, run_first_core, take_directory};
