//! The bodies of TTLs, deadlines and leases.

use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::condition::{Conditions, Field};
use super::decoding;
use super::encoding::Base64;
use super::kv::Version;
use super::rules;
use crate::rest::durations;
use crate::rest::durations::DURATION_PATTERN;
use crate::rest::error::RestError;

// Seconds, or text with units.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(
    untagged,
    expecting = "ttl must be a number of seconds, or a duration such as \"500ms\" or \"1h30m\""
)]
#[schemars(inline)]
pub(super) enum Ttl {
    Seconds(#[schemars(extend("exclusiveMinimum" = 0))] f64),
    Text(#[schemars(pattern(DURATION_PATTERN))] String),
}

impl Ttl {
    /// Validates the TTL, and returns it in milliseconds.
    pub(super) fn into_ms(self) -> Result<u64, RestError> {
        match self {
            Self::Seconds(seconds) => durations::parse_ttl(&seconds.to_string()),
            Self::Text(text) => durations::parse_ttl(&text),
        }
    }
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::key, transform = rules::condition, transform = rules::touch)]
pub(super) struct BatchTouch {
    key: Option<String>,
    key_base64: Option<Base64<String>>,
    /// The new TTL: seconds, or a duration such as 500ms or 1h30m.
    ttl: Option<Ttl>,
    /// Remove the deadline instead.
    #[serde(default)]
    persist: bool,
    #[serde(default)]
    #[schemars(range(max = u64::MAX))]
    if_version: Field<u64>,
    #[serde(default)]
    if_value: Field<String>,
    #[serde(default)]
    if_value_base64: Field<Base64<String>>,
}

impl BatchTouch {
    pub(super) fn into_wire(self) -> Result<v1::OperationTouch, RestError> {
        let Self { key, key_base64, ttl, persist, if_version, if_value, if_value_base64 } = self;
        durations::check_touch(v1::OperationTouch {
            key: decoding::decode("key", key, key_base64)?,
            ttl_ms: ttl.map(Ttl::into_ms).transpose()?,
            persist,
            condition: Conditions { if_absent: false, if_version, if_value, if_value_base64 }.into_wire()?,
        })
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct LeaseGranted {
    #[schemars(extend("const" = true))]
    pub acquired: bool,
    /// The fencing number. It is greater than that of every earlier grant.
    pub version: Version,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct LeaseBusy {
    #[schemars(extend("const" = false))]
    pub acquired: bool,
    /// Pass this as the ticket parameter of the next request, to keep the place in the queue.
    pub ticket: u64,
}
