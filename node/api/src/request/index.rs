//! Decodes the requests to a shard's leader about its secondary indexes.

use bytes::Bytes;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use prost::Message as _;

use crate::request::{Checked, Decoded, Route, ShardOperation, check_range, malformed};

/// A request to a shard's leader about its indexes.
#[derive(Clone, Debug)]
pub enum IndexRequest {
    Progress,
    Verify { name: String, start: Bytes },
}

/// Decodes an `IndexProgress` or a `VerifyIndex`.
pub(super) fn decode(kind: FrameKind, body: &Bytes) -> Decoded {
    let (shard, request, timeout_ms) = if kind == FrameKind::IndexProgress {
        let v1::IndexProgress { shard, timeout_ms } =
            v1::IndexProgress::decode(body.clone()).map_err(malformed)?;
        (shard, IndexRequest::Progress, timeout_ms)
    } else {
        let v1::VerifyIndex { shard, name, start, timeout_ms } =
            v1::VerifyIndex::decode(body.clone()).map_err(malformed)?;
        check_range(&start, &Bytes::new())?;
        (shard, IndexRequest::Verify { name, start }, timeout_ms)
    };
    Ok(Checked::new(
        Route::to_shard(ShardNumber(shard))?,
        ShardOperation::Index(Box::new(request)),
        timeout_ms,
    ))
}
