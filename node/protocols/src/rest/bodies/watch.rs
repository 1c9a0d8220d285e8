//! The data of the server-sent events of `/v1/watch`.

use krita_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::encoding::{self, Base64, EncodedValue};
use super::error::ErrorBody;
use super::kv::Version;

/// The data of one server-sent event: a Change for change, a WatchProgress for ready, progress, paused and
/// caught_up, and an Error for error.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub(crate) enum WatchEvent<'a> {
    Change(Change<'a>),
    Progress(WatchProgress<'a>),
    Error(ErrorBody),
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Change<'a> {
    kind: ChangeKind,
    /// The bytes as text; null if they are not UTF-8.
    key: Option<&'a str>,
    key_base64: Base64<&'a [u8]>,
    // Only for a put or a leave whose value is not omitted.
    #[serde(flatten)]
    value: Option<EncodedValue<'a>>,
    /// The value is larger than 64 KiB, and the key has changed again since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    value_omitted: bool,
    /// With previous=true: the key's state before this change. It is missing if that is unknown, because the value was
    /// larger than 64 KiB, or previous values were not being recorded yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PreviousValue<'a>")]
    previous: Option<PreviousValue<'a>>,
    version: Version,
    /// The same for all changes of one transaction; zeros in the initial state.
    // Text, because many JSON parsers round 64-bit numbers.
    #[schemars(pattern("^[0-9a-f]{16}$"))]
    transaction: String,
    /// No further change of this transaction is in the watched range. The initial state counts as one transaction.
    ends_transaction: bool,
    /// Part of the initial state.
    initial: bool,
    /// When the key expires, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    expires_at_ms: Option<u64>,
    /// The key is a lease.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lease: bool,
    /// The position after this change. It is also the event's id.
    cursor: &'a str,
}

#[derive(Serialize, JsonSchema, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum ChangeKind {
    Put,
    Delete,
    Expire,
    // Only with a filter: a put whose value does not match.
    Leave,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
struct PreviousValue<'a> {
    /// False if the change created the key, and for the keys that the initial state lists.
    existed: bool,
    #[serde(flatten)]
    value: Option<EncodedValue<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct WatchProgress<'a> {
    /// The current position. It is also the event's id.
    cursor: &'a str,
    /// Every change up to this version has been delivered; 0 while the initial state is incomplete.
    resolved_version: u64,
    /// The watch is paused until these shards are available.
    unavailable_shards: &'a [u32],
}

impl<'a> Change<'a> {
    pub(crate) fn from_wire(change: &'a v1::Change) -> Self {
        let kind = match change.kind() {
            v1::ChangeKind::Put | v1::ChangeKind::Unspecified => ChangeKind::Put,
            v1::ChangeKind::Delete => ChangeKind::Delete,
            v1::ChangeKind::Expire => ChangeKind::Expire,
            v1::ChangeKind::Leave => ChangeKind::Leave,
        };
        Self {
            kind,
            key: encoding::text(&change.key),
            key_base64: Base64(&change.key),
            value: (matches!(kind, ChangeKind::Put | ChangeKind::Leave) && !change.value_omitted)
                .then(|| EncodedValue::new(&change.value)),
            value_omitted: change.value_omitted,
            previous: change.previous.as_ref().map(|previous| PreviousValue {
                existed: previous.existed,
                value: previous.existed.then(|| EncodedValue::new(&previous.value)),
            }),
            version: Version(change.version),
            transaction: hex::encode(change.transaction.to_be_bytes()),
            ends_transaction: change.ends_transaction,
            initial: change.initial,
            expires_at_ms: change.deadline.map(|deadline| deadline.at_ms),
            lease: change.deadline.is_some_and(|deadline| deadline.lease),
            cursor: &change.cursor,
        }
    }
}

impl<'a> WatchProgress<'a> {
    pub(crate) fn from_wire(reply: &'a v1::WatchReply) -> Self {
        let v1::WatchReply { cursor, resolved_version, unavailable_shards, .. } = reply;
        Self { cursor, resolved_version: *resolved_version, unavailable_shards }
    }
}
