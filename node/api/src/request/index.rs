//! Decodes the requests to a shard's leader about its secondary indexes.

use bytes::Bytes;
use krita_json::TAG_FIELD;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardNumber;
use krita_proto::v1;
use prost::Message as _;

use crate::request::{Checked, Decoded, Route, ShardOperation, check_range, malformed};
use crate::tracer::{context_of, with_context};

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

/// Rewrites a `ClusterChange` that has `MetaIndex.per_tag` to the form in which that option is stored. The request may
/// be forwarded to a leader of an earlier release, which would ignore the field. Returns `None` for any other change.
#[cold]
pub(super) fn with_tag_field(body: &Bytes) -> Option<Bytes> {
    use v1::cluster_change::Change;
    use v1::cluster_trial::Change as Trial;

    let mut request = v1::ClusterChange::decode(body.clone()).ok()?;
    let (Change::CreateIndex(index)
    | Change::Trial(v1::ClusterTrial { change: Some(Trial::CreateIndex(index)) })) =
        request.change.as_mut()?
    else {
        return None;
    };
    if !index.per_tag || index.fields.last().is_some_and(|last| last == TAG_FIELD) {
        return None;
    }
    index.fields.push(TAG_FIELD.to_owned());
    let changed = request.encode_to_vec();
    Some(match context_of(body) {
        Some(context) => with_context(&changed, &context),
        None => changed.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::testing::{encode, shard_request};

    #[test]
    fn per_tag_is_forwarded_in_the_form_that_earlier_releases_obey_or_reject() {
        let create = |fields: &[&str]| {
            let fields = fields.iter().map(|field| (*field).to_owned()).collect();
            let index =
                v1::MetaIndex { name: "i".into(), fields, unique: true, per_tag: true, ..Default::default() };
            v1::ClusterChange {
                change: Some(v1::cluster_change::Change::CreateIndex(index)),
                timeout_ms: 0,
                id: None,
            }
        };
        let both_forms = create(&["a", "{tag}"]);
        for request in [&create(&["a"]), &both_forms] {
            assert_eq!(shard_request(request).body, encode(&both_forms));
        }
    }
}
