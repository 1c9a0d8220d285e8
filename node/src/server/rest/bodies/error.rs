//! The body of every error response. `refusal` fills it in.

use schemars::JsonSchema;
use serde::Serialize;

use super::encoding::EncodedKey;

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Error", deny_unknown_fields)]
pub(crate) struct ErrorBody {
    pub(crate) error: ErrorDetail,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct ErrorDetail {
    /// Stable error code; 0 = NOT_FOUND (the key does not exist).
    pub(crate) code: u32,
    /// Stable error name.
    pub(crate) name: &'static str,
    /// Human-readable description. The wording may change between releases.
    pub(crate) message: String,
    /// Suggested next step.
    pub(crate) action: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u32", range(min = 1))]
    pub(crate) retry_after_ms: Option<u32>,
    /// CONDITION_FAILED: the key's current version; 0 = the key does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub(crate) current_version: Option<u64>,
    /// Zero-based position of the operation whose condition, add or patch failed, or that was contended.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u32")]
    pub(crate) operation: Option<u32>,
    /// The request failed while it waited for a lock. Nothing was applied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) contended: bool,
    /// INVALID_ARGUMENT: the idempotency key was already used for a different request. Nothing was applied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) idempotency_key_reused: bool,
    // The key of a failed add or patch, or the contended key.
    #[serde(flatten)]
    pub(crate) key: Option<EncodedKey>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u32", range(min = 1))]
    pub(crate) leader_node: Option<u32>,
    /// NOT_FOUND: the read was not confirmed by a quorum.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) stale: bool,
    /// With stale: the log index that the read reflects.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub(crate) applied_index: Option<u64>,
    /// UNKNOWN_OUTCOME: this attempt was not applied; an earlier one may have been.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64", range(min = 1))]
    pub(crate) log_time_ms: Option<u64>,
    /// The position of the mistake in the text form of a filter, in characters from 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u32", range(min = 1))]
    pub(crate) column: Option<u32>,
}
