//! The body of `/v1/snapshots`.

use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct OpenedSnapshot {
    /// An opaque token. Pass it as the snapshot parameter of reads, on any node. It grants no permissions.
    pub snapshot: String,
    /// The snapshot expires at most this many milliseconds after its last read.
    pub ttl_ms: u32,
    /// A write is in the snapshot if and only if its version is at most this.
    pub version: u64,
    /// The shards that were unavailable. A read that needs one of them fails with SNAPSHOT_ENDED.
    pub missing_shards: Vec<u32>,
}
