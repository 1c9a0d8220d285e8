//! A request as one typed value, on its way from a protocol to a shard: its validation, its response, and the
//! rules and handles that both sides use. It knows nothing about replicas, storage, gRPC or REST.
//!
//! | Module | Contents |
//! |---|---|
//! | [`operation`] | The table of client operations: permission, audit event and metric label |
//! | [`metrics`] | A core's counters and histograms |
//! | [`header`] | A typed request with its header, and their native codec |
//! | [`message`] | The message of a request |
//! | [`validated`] | Validated requests to one shard |
//! | [`responder`] | Delivers exactly one response for each request |
//! | [`tracer`] | Records the spans of traced requests |
//! | [`part_replies`] | Combines the responses to the parts of a batch |
//! | [`rejection`] | The errors for commands that a shard did not apply |
//! | [`readiness`] | The result of a readiness check |
//! | [`topology`] | The members, the shard map and the gossip view, as one node sees them |
//! | [`raft_wire`] | The encoding of Raft messages |
//! | [`core_messages`], [`CoreMesh`] | The messages between a node's cores, and their mesh |
//! | [`LocalNode`], [`Lifecycle`], [`RunningConfig`], [`MetaView`] | Handles that the components of a core share |
//! | [`access`] | Authentication, authorization and auditing |
//! | [`queue`] | The keys of queues, and their requests |
//! | [`storage_quotas`] | Which writes a storage quota rejects |
//! | [`range`] | Queries and range deletes, validated and authorized |

#![allow(
    missing_docs,
    reason = "only the node's own crates use it, so items whose names suffice have no comment"
)]

pub mod access;
pub mod core_messages;
pub mod header;
mod lifecycle;
mod local_node;
mod mesh;
pub mod message;
mod meta_view;
pub mod metrics;
pub mod operation;
pub mod part_replies;
pub mod queue;
pub mod raft_wire;
pub mod range;
pub mod readiness;
pub mod rejection;
pub mod responder;
mod running_config;
pub mod storage_quotas;
pub mod testing;
pub mod timeline;
pub mod topology;
pub mod tracer;
pub mod validated;

pub use lifecycle::Lifecycle;
pub use local_node::LocalNode;
pub use mesh::CoreMesh;
pub use meta_view::MetaView;
pub use running_config::RunningConfig;
