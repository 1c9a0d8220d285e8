//! The body of every error response. `RestError::detail` fills it in.

use schemars::JsonSchema;
use serde::Serialize;

use super::encoding::EncodedKey;

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Error", deny_unknown_fields)]
pub(crate) struct ErrorBody {
    pub error: ErrorDetail,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct ErrorDetail {
    /// Stable error code; 0 = NOT_FOUND (the key does not exist).
    pub code: u32,
    /// Stable error name.
    pub name: &'static str,
    /// Human-readable description. The wording may change between releases.
    pub message: String,
    /// Suggested next step.
    pub action: &'static str,
    /// Whether to resend the identical request, with the same idempotency key. Absent only before release 0.3.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub retry: Option<bool>,
    /// What happened to a write: never_applied (no attempt with this idempotency key was or will be applied),
    /// attempt_not_applied (another attempt may have been), or unknown. Absent only before release 0.3.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub outcome: Option<&'static str>,
    /// OVERLOADED: conflict (retry after a short backoff), capacity (retry within a retry budget), or limit (the same,
    /// but another node may be below the limit). UNAVAILABLE: lost_shard (too many of a shard's nodes are down).
    /// Absent before release 0.4.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub cause: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u32", range(min = 1))]
    pub retry_after_ms: Option<u32>,
    /// CONDITION_FAILED: the key's current version; 0 = the key does not exist. ALREADY_APPLIED: the version of the
    /// first commit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub current_version: Option<u64>,
    /// Zero-based position of the operation whose condition, add or patch failed, or that was contended.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u32")]
    pub operation: Option<u32>,
    /// The request failed while it waited for a lock. This attempt was not applied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub contended: bool,
    /// INVALID_ARGUMENT: the idempotency key was already used for a different request, which may have been applied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub idempotency_key_reused: bool,
    /// INVALID_ARGUMENT: the key is a held lock, which no plain write changes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lock_held: bool,
    /// PERMISSION_DENIED: the cluster is a standby or was demoted, so no token may write.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// UNIQUE_VIOLATION: the name of the index.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub index: Option<String>,
    /// ALREADY_APPLIED: the result that the first request has stored, as JSON text.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub result_json: Option<String>,
    // The key of a failed add or patch, or the contended key.
    #[serde(flatten)]
    pub key: Option<EncodedKey>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u32", range(min = 1))]
    pub leader_node: Option<u32>,
    /// NOT_FOUND: the read was not confirmed by a quorum.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stale: bool,
    /// With stale: the log index that the read reflects.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub applied_index: Option<u64>,
    /// UNKNOWN_OUTCOME: this attempt was not applied; an earlier one may have been.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64", range(min = 1))]
    pub log_time_ms: Option<u64>,
    /// The position of the mistake in the text form of a filter, in characters from 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u32", range(min = 1))]
    pub(crate) column: Option<u32>,
}
