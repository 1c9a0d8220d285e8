//! Offline inspection of a log's files, for `kritactl debug`.
//!
//! It helps to diagnose a node that does not start or has reported corruption. It never writes, needs no runtime, and
//! validates all input. It reads through [`ReadAt`] and [`Directory`] in bounded chunks with the engine's own codecs,
//! so files may be larger than memory.
//!
//! Corruption is a [`Finding`]; only I/O failures are errors. The rules of recovery (`docs/internals/disk_format.md`)
//! decide whether an invalid batch is a torn tail or corruption.
//!
//! The reports serialize to the released JSON of `kritactl debug`, so a renamed field must keep its serialized name.
//!
//! ```
//! use krita_engine::inspect::{LogContext, inspect_segment};
//!
//! let zeros = vec![0; 8192];
//! let report = inspect_segment(&zeros, "segment-1", LogContext::with_nonce(7), &mut |_| Ok(())).unwrap();
//! assert_eq!(report.summary.batches, 0);
//! assert!(!report.findings.has_corruption(), "a segment of zeros was still being created");
//! ```

mod checkpoint;
mod finding;
mod log;
mod manifest;
mod scan;
mod segment;
mod source;

use serde::Serializer;

pub use checkpoint::{CheckpointReport, MetaSummary, inspect_checkpoint};
pub use finding::{FINDINGS_MAX, Finding, Findings, Severity};
pub use log::{ChainSummary, LogReport, inspect_log};
pub use manifest::{
    ChangeInfo, CheckpointSummary, FrameInfo, LogIdentityInfo, ManifestReport, RunSummary, ShardSummary,
    VisitFrame, inspect_manifest,
};
pub use segment::{
    BatchInfo, LogContext, RecordCounts, RecordInfo, RecordName, SegmentItem, SegmentReport, SegmentState,
    SegmentSummary, Stray, Visit, inspect_segment,
};
pub(crate) use source::Window;
pub use source::{Directory, ReadAt};

pub use crate::run::inspect::{RunItem, RunReport, VisitItem, inspect_run};

/// Serializes a checksum, root or nonce as a hexadecimal string, because some JSON parsers round 64-bit integers.
pub(crate) fn hex<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{number:#018x}"))
}

fn length<T, S: Serializer>(items: &[T], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(items.len() as u64)
}

fn is_primary(space: &crate::Space) -> bool {
    !space.is_secondary()
}
