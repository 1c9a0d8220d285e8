//! The bodies of `/v1/scan`: a page, or the lines of a stream.

use bytes::Bytes;
use krita_proto::routing::TRANSACTION_EXAMINED_MAX;
use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::decoding;
use super::encoding::Base64;
use super::error::ErrorDetail;
use super::kv::Item;
use super::rules;
use crate::rest::error::RestError;

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Page<'a> {
    // Must be the first field; see `response::page`.
    pub items: Vec<Item<'a>>,
    /// Pass this as the cursor parameter to get the next page; null at the end of the range.
    pub cursor: Option<String>,
    /// One entry, for all shards.
    pub versions: Vec<ShardVersion>,
    /// Omitted in a reverse scan.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CheckedRange")]
    pub check_range: Option<CheckedRange>,
    /// The read was not confirmed by a quorum and may be stale.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stale: bool,
    /// With snapshot=auto: the token of the snapshot that this page has opened. Pass it as the snapshot parameter from
    /// now on. If you stop before the last page, close it with DELETE /v1/snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub snapshot: Option<String>,
}

/// The last line of a stream.
#[derive(Serialize)]
pub(crate) struct EndLine {
    pub end: StreamEnd,
}

#[derive(Serialize)]
pub(crate) struct StreamEnd {
    pub items: usize,
    pub cursor: Option<String>,
    pub versions: Vec<ShardVersion>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stale: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorDetail>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct ShardVersion {
    /// Always 0, which stands for all shards.
    shard: u32,
    /// The highest version among the items.
    applied_index: u64,
    /// Earlier pages may show an earlier point in time.
    newer: bool,
    /// The read was not confirmed by a quorum and may be stale.
    stale: bool,
}

impl ShardVersion {
    pub(crate) fn from_wire(version: &v1::ShardVersion) -> Self {
        let v1::ShardVersion { shard, applied_index, newer, stale, .. } = *version;
        Self { shard, applied_index, newer, stale }
    }
}

/// The range that a scan page covered, or the result of a query. Pass it as `check_range` in an atomic batch to require
/// that it has not changed.
// `required` is explicit so that the type has the same schema in requests and responses.
#[derive(Serialize, Deserialize, JsonSchema, PartialEq, Eq, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(extend("required" = ["keys", "digest"]), transform = rules::bounds)]
pub(crate) struct CheckedRange {
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<String>,
    start_base64: Option<Base64<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<String>,
    end_base64: Option<Base64<String>>,
    #[schemars(range(max = TRANSACTION_EXAMINED_MAX))]
    keys: u64,
    // Text, because many JSON parsers round 64-bit numbers.
    #[schemars(pattern("^[0-9a-f]{16}$"))]
    digest: String,
    /// The query to repeat, in an opaque form. Omitted for a scan.
    #[serde(skip_serializing_if = "Option::is_none")]
    query: Option<Base64<String>>,
}

impl CheckedRange {
    pub(crate) fn from_wire(range: &v1::OperationCheckRange) -> Self {
        let bound = |bound: &Bytes| (!bound.is_empty()).then(|| Base64::encode(bound));
        Self {
            start: None,
            start_base64: bound(&range.start),
            end: None,
            end_base64: bound(&range.end),
            keys: range.keys,
            digest: hex::encode(range.digest.to_be_bytes()),
            query: bound(&range.query),
        }
    }

    pub(super) fn into_wire(self) -> Result<v1::OperationCheckRange, RestError> {
        Ok(v1::OperationCheckRange {
            start: decoding::decode_or_empty("start", self.start, self.start_base64)?,
            end: decoding::decode_or_empty("end", self.end, self.end_base64)?,
            query: decoding::decode_or_empty("query", None, self.query)?,
            keys: self.keys,
            digest: hex::FromHex::from_hex(&self.digest).map(u64::from_be_bytes).map_err(|_| {
                RestError::invalid("digest must be the 16 hexadecimal digits that the scan returned")
            })?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rest::bodies::parse;

    fn decode(text: &str) -> Result<v1::OperationCheckRange, RestError> {
        parse::<CheckedRange>(text.as_bytes(), "")?.into_wire()
    }

    #[test]
    fn checked_range_round_trips() {
        let end = Bytes::from_static(b"\xff\0");
        let range = v1::OperationCheckRange {
            start: Bytes::new(),
            end,
            keys: 3,
            digest: 0x0123_4567_89ab_cdef,
            ..Default::default()
        };
        let text = serde_json::to_string(&CheckedRange::from_wire(&range)).unwrap();
        assert_eq!(text, r#"{"start_base64":null,"end_base64":"/wA=","keys":3,"digest":"0123456789abcdef"}"#);
        assert_eq!(decode(&text).unwrap(), range);
    }

    #[test]
    fn digest_must_have_16_hexadecimal_digits() {
        let with = |digest: &str| decode(&format!(r#"{{"keys": 1, "digest": "{digest}"}}"#));
        assert_eq!(with("00000000000000FF").unwrap().digest, 255);
        for invalid in ["12", "+000000000000001", "000000000000000g", "000000000000000000"] {
            assert!(with(invalid).is_err(), "{invalid}");
        }
    }
}
