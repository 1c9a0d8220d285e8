//! The body of the health probes. Each probe sets a subset of its fields.

use schemars::JsonSchema;
use serde::Serialize;

use super::cluster::Member;

#[derive(Serialize, JsonSchema, Default)]
pub(crate) struct Health<'a> {
    pub(crate) healthy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub node_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub state: Option<&'a str>,
    /// Why the node is not ready, or why the site does not protect the data.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub reason: Option<String>,
    /// Requires a token.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub problems: Option<&'a [String]>,
    #[serde(flatten)]
    pub(crate) process: Option<Process>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) checks: Vec<Check>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Member<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "ShardCounts")]
    pub shards: Option<ShardCounts>,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Process {
    pub version: &'static str,
    pub uptime_ms: u64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
pub(crate) struct Check {
    pub name: &'static str,
    pub(crate) ok: bool,
    pub detail: String,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline, deny_unknown_fields)]
pub(crate) struct ShardCounts {
    pub led: u32,
    pub under_replicated: u32,
}
