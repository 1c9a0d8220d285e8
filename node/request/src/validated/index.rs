//! The requests to a shard's leader about its secondary indexes.

use bytes::Bytes;
use krita_json::TAG_FIELD;
use krita_proto::v1;

/// A request to a shard's leader about its indexes.
#[derive(Clone, Debug)]
pub enum IndexRequest {
    Progress,
    Verify { name: String, start: Bytes },
}

/// Rewrites a `ClusterChange` that has `MetaIndex.per_tag` to the form in which that option is stored. The request may
/// be forwarded to a leader of an earlier release, which would ignore the field. Returns `None` for any other change.
#[cold]
pub(super) fn stored_form(request: &v1::ClusterChange) -> Option<Box<v1::ClusterChange>> {
    use v1::cluster_change::Change;
    use v1::cluster_trial::Change as Trial;

    let mut request = Box::new(request.clone());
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
    Some(request)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::testing::shard_request;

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
            assert_eq!(shard_request(request).message(), both_forms.clone().into());
        }
    }
}
