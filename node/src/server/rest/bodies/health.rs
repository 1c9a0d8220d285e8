//! The body of the health probes. Each probe sets a subset of its fields.

use schemars::JsonSchema;
use serde::Serialize;

use super::cluster::Member;

#[derive(Serialize, JsonSchema, Default)]
pub(crate) struct Health<'a> {
    pub(crate) healthy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub(crate) node_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub(crate) state: Option<&'a str>,
    /// Why the node is not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub(crate) reason: Option<String>,
    /// Requires a token.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub(crate) problems: Option<&'a [String]>,
    #[serde(flatten)]
    pub(crate) process: Option<Process>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) checks: Vec<Check>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) members: Vec<Member<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "ShardCounts")]
    pub(crate) shards: Option<ShardCounts>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Process {
    pub(crate) version: &'static str,
    pub(crate) uptime_ms: u64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
pub(crate) struct Check {
    pub(crate) name: &'static str,
    pub(crate) ok: bool,
    pub(crate) detail: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
pub(crate) struct ShardCounts {
    pub(crate) led: u32,
    pub(crate) under_replicated: u32,
}
