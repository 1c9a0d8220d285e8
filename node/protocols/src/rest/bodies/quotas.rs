//! The bodies of `/v1/quotas`.

use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::encoding::{Base64, text};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct QuotaBody {
    /// The most bytes of keys and values. 0 rejects every put.
    pub limit_bytes: u64,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Quotas<'a> {
    quotas: Vec<Quota<'a>>,
}

#[derive(Serialize, JsonSchema)]
struct Quota<'a> {
    /// The prefix as text; null if it is not UTF-8.
    prefix: Option<&'a str>,
    prefix_base64: Base64<&'a [u8]>,
    limit_bytes: u64,
    /// The bytes of the keys with the prefix and of their values, about a second ago.
    used_bytes: u64,
    /// Writes that store a value fail with QUOTA_EXCEEDED.
    exceeded: bool,
    /// False while `used_bytes` is an estimate, because a shard is unavailable or is still counting its keys.
    measured: bool,
}

impl<'a> Quotas<'a> {
    pub(crate) fn from_wire(quotas: &'a [v1::MetaQuota]) -> Self {
        let quota = |quota: &'a v1::MetaQuota| Quota {
            prefix: text(&quota.prefix),
            prefix_base64: Base64(&quota.prefix[..]),
            limit_bytes: quota.limit_bytes,
            used_bytes: quota.used_bytes,
            exceeded: quota.is_exceeded(),
            measured: quota.measured,
        };
        Self { quotas: quotas.iter().map(quota).collect() }
    }
}
