//! The interface between a node's front ends and the rest of the node: validated requests, their responses, and the
//! rules and handles that both sides use. It knows nothing about replicas, storage, gRPC or REST.
//!
//! | Module | Contents |
//! |---|---|
//! | [`operation`] | The table of client operations: permission, audit event and metric label |
//! | [`metrics`] | A core's counters and histograms |
//! | [`header`] | A typed request with its header, and their native codec |
//! | [`message`] | The message of a request |
//! | [`request`] | Validated requests to one shard |
//! | [`responder`] | Delivers exactly one response for each request |
//! | [`tracer`] | Records the spans of traced requests |
//! | [`part_replies`] | Combines the responses to the parts of a batch |
//! | [`rejection`] | The errors for commands that a shard did not apply |
//! | [`readiness`] | The result of a readiness check |
//! | [`topology`] | The members, the shard map and the gossip view, as one node sees them |
//! | [`context`] | Shared handles: lifecycle, configuration, metadata, and the mesh between cores |
//! | [`access`] | Authentication, authorization and auditing |
//! | [`queue`] | The keys of queues, and their requests |
//! | [`storage_quotas`] | Which writes a storage quota rejects |
//! | [`range`] | Queries and range deletes, validated and authorized |

#![allow(
    missing_docs,
    reason = "only the node's own crates use it, so items whose names suffice have no comment"
)]

pub mod access;
pub mod context;
pub mod header;
pub mod message;
pub mod metrics;
pub mod operation;
pub mod part_replies;
pub mod queue;
pub mod range;
pub mod readiness;
pub mod rejection;
pub mod request;
pub mod responder;
pub mod storage_quotas;
pub mod timeline;
pub mod topology;
pub mod tracer;
