//! Krita's protocol: the published `.proto` files, their generated types, and the frame codec.
//!
//! It depends on no other Krita crate, and does no I/O. The native protocol sends each message of [`v1`] in one
//! [`frame`]. [`routing`] defines how clients and nodes locate a key. `docs/internals/wire_protocol.md` describes all
//! three. `cargo xtask proto` regenerates `generated/`.
//!
//! Logic that both clients and nodes need is also defined here: [`batch`], [`bundle`], [`keys`], [`merge`],
//! [`paths`], [`pinning`], [`protection`], [`settings`], [`survey`], [`text`], [`trace_context`], [`waits`] and
//! [`yaml`].

pub mod admin;
pub mod batch;
pub mod bundle;
pub mod cells;
pub mod condition;
pub mod counter;
pub mod encryption_status;
pub mod error;
pub mod events;
pub mod expiry;
pub mod feature;
pub mod frame;
pub mod insights;
pub mod io_status;
pub mod keys;
pub mod lease_status;
pub mod lookups;
pub mod lost_range;
pub mod marks;
pub mod merge;
pub mod old_logs;
mod once;
pub mod ordering;
mod patch;
pub mod paths;
pub mod pinning;
pub mod placement;
pub mod protection;
pub mod queue;
pub mod queue_keys;
pub mod queue_restore;
pub mod range_delete;
pub mod redundancy;
pub mod restore;
pub mod ring;
pub mod routing;
pub mod safeguards;
pub mod settings;
pub mod sharding;
pub mod spread;
pub mod stages;
pub mod survey;
pub mod text;
pub mod trace_context;
pub mod version_floor;
pub mod waits;
pub mod yaml;
pub mod zones;

/// The messages of package `krita.v1`, generated from `proto/krita/v1/*.proto`.
#[allow(missing_docs, clippy::all, reason = "generated; the .proto files carry the documentation")]
pub mod v1 {
    include!("generated/krita.v1.rs");
}

/// The messages of gRPC's health checking, `grpc.health.v1`.
#[allow(missing_docs, clippy::all, reason = "generated; the .proto files carry the documentation")]
pub mod grpc_health {
    include!("generated/grpc.health.v1.rs");
}

/// The messages of gRPC's reflection, `grpc.reflection.v1`. They also serve `v1alpha`, whose messages are identical.
#[allow(missing_docs, clippy::all, reason = "generated; the .proto files carry the documentation")]
pub mod grpc_reflection {
    include!("generated/grpc.reflection.v1.rs");
}

/// An encoded `google.protobuf.FileDescriptorSet`: the files of all gRPC services, each after those that it imports.
pub const GRPC_DESCRIPTORS: &[u8] = include_bytes!("generated/services.bin");
