//! Decodes patches, and computes what a patch makes of a stored value. A shard's leader uses that for a batch, and the
//! coordinator for a transaction.

use bytes::Bytes;
use krita_json::Increments;
use krita_node_failure::Failure;
use krita_node_machine::command::Expiry;
use krita_node_machine::command::patch::{PatchError, PatchOptions};
use krita_proto::routing::PATCH_BYTES_MAX;
use krita_proto::v1;

use super::decode::condition;
use super::{Action, Condition, KeyOperation, expiry};

/// Applies a patch to a key's live value, and returns the put that stores the result.
///
/// The outer error means that the patch is invalid. Such a patch fails on every value, so the session need not record
/// the failure.
pub fn resolve(
    value: Option<&[u8]>,
    patch: &[u8],
    options: Option<&PatchOptions>,
    result_bytes_max: usize,
) -> Result<Result<Action, PatchError>, krita_json::Error> {
    if value.is_some_and(|value| value.len() > PATCH_BYTES_MAX) {
        return Ok(Err(PatchError::TooLarge));
    }
    let merged = match krita_json::merge_patch(value, patch) {
        Ok(merged) => merged,
        Err(krita_json::PatchError::NotJson) => return Ok(Err(PatchError::NotJson)),
        Err(krita_json::PatchError::InvalidPatch(error)) => return Err(error),
    };
    let (result, ttl_ms) = match options {
        Some(options) => (options.increments.apply(merged), options.ttl_ms),
        None => (Ok(merged), None),
    };
    let expiry = ttl_ms.map_or(Expiry::Keep, |ttl_ms| Expiry::After { ttl_ms });
    Ok(match result {
        Ok(result) if result.len() > result_bytes_max.min(PATCH_BYTES_MAX) => Err(PatchError::TooLarge),
        // Drop the spare capacity, which memory budgets do not count.
        Ok(result) => Ok(Action::PutExpiring(result.into_boxed_slice().into(), expiry)),
        Err(error) => Err(error.into()),
    })
}

pub(super) fn decode(wire: v1::OperationPatch) -> Result<KeyOperation, Failure> {
    let action = Action::Patch(checked(wire.patch)?, None);
    Ok(KeyOperation { key: wire.key, action, condition: condition(wire.condition)? })
}

pub(super) fn decode_extended(wire: v1::OperationPatchExtended) -> Result<KeyOperation, Failure> {
    let condition = match (wire.if_exists, condition(wire.condition)?) {
        (false, condition) => condition,
        (true, None) => Some(Condition::NotVersion(0)),
        (true, Some(_)) => {
            return Err(Failure::invalid("if_exists cannot be combined with other conditions"));
        }
    };
    let options = PatchOptions {
        ttl_ms: wire.ttl_ms.map(expiry::ttl).transpose()?,
        increments: Increments::from_wire(&wire.increments)
            .map_err(|error| Failure::invalid(error.to_string()))?,
    };
    let patch = if wire.patch.is_empty() { Bytes::from_static(b"{}") } else { checked(wire.patch)? };
    Ok(KeyOperation { key: wire.key, action: Action::Patch(patch, Some(Box::new(options))), condition })
}

/// Checks the size of a patch, and that it is an object. It is parsed only after the request has been authorized.
fn checked(patch: Bytes) -> Result<Bytes, Failure> {
    krita_json::require_object_patch(&patch).map_err(|error| Failure::invalid(error.to_string()))?;
    match patch.len() {
        ..=PATCH_BYTES_MAX => Ok(patch),
        length => {
            Err(Failure::invalid(format!("a patch must be at most {PATCH_BYTES_MAX} bytes, not {length}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::validated::ClientRequest;

    fn extended(increments: &str, ttl_ms: Option<u64>) -> v1::OperationPatchExtended {
        let increments = Increments::parse(increments).unwrap().to_wire();
        v1::OperationPatchExtended { key: "k".into(), increments, ttl_ms, ..Default::default() }
    }

    #[test]
    fn digest_covers_the_increments_and_the_ttl() {
        let id = v1::RequestId { session: 7, sequence: 1, ..Default::default() };
        let digest = |wire| ClientRequest::new(&id, [decode_extended(wire).unwrap()].iter()).digest;
        let first = digest(extended("n=1", None));
        assert_eq!(first, digest(extended("n=1", None)));
        for other in [extended("n=2", None), extended("n=1,at_most=5", None), extended("n=1", Some(5))] {
            assert_ne!(first, digest(other));
        }
    }

    #[test]
    fn increments_follow_the_merge_and_the_ttl_replaces_the_deadline() {
        let options = PatchOptions { ttl_ms: Some(5), increments: Increments::parse("n=1").unwrap() };
        let put = Action::PutExpiring(r#"{"n":8}"#.into(), Expiry::After { ttl_ms: 5 });
        assert_eq!(resolve(Some(br#"{"n":"x"}"#), br#"{"n":7}"#, Some(&options), 100), Ok(Ok(put)));
        assert_eq!(
            resolve(Some(br#"{"n":"x"}"#), b"{}", Some(&options), 100),
            Ok(Err(PatchError::NotANumber))
        );
    }

    #[test]
    fn patch_that_would_replace_the_value_is_rejected() {
        for (patch, is_valid) in [(" {}", true), ("null", false), ("[{}]", false), (r#""{}""#, false)] {
            let plain = v1::OperationPatch { key: "k".into(), patch: patch.into(), condition: None };
            let extended = v1::OperationPatchExtended { patch: patch.into(), ..extended("n=1", None) };
            assert_eq!([decode(plain).is_ok(), decode_extended(extended).is_ok()], [is_valid; 2], "{patch}");
        }
    }

    #[test]
    fn invalid_options_are_rejected() {
        let condition = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(0)) });
        let both = v1::OperationPatchExtended { if_exists: true, condition, ..extended("n=1", None) };
        assert!(decode_extended(both).is_err() && decode_extended(extended("n=1", Some(0))).is_err());
    }
}
