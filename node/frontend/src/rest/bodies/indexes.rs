//! The bodies of `/v1/indexes`.

use krita_json::Path;
use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::encoding::{self, Base64};
use super::filter::FieldBody;
use super::rules;
use crate::rest::error::RestError;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::required_prefix)]
pub(crate) struct IndexBody {
    name: String,
    /// The keys to index. An empty prefix means all keys.
    prefix: Option<String>,
    prefix_base64: Option<Base64<String>>,
    field: FieldBody,
}

impl IndexBody {
    pub(crate) fn into_wire(self) -> Result<v1::MetaIndex, RestError> {
        let prefix = encoding::decode("prefix", self.prefix, self.prefix_base64)?;
        Ok(v1::MetaIndex { id: 0, name: self.name, prefix, field: self.field.into_path()?.to_wire().names })
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Indexes<'a> {
    pub indexes: Vec<Index<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Index<'a> {
    name: &'a str,
    /// The prefix as text; null if it is not UTF-8.
    prefix: Option<&'a str>,
    prefix_base64: Base64<&'a [u8]>,
    /// The indexed field, as a path such as address.city.
    field: String,
    /// Every shard has built the index.
    ready: bool,
    /// An estimate of the build's progress.
    #[schemars(range(max = 1000))]
    progress_per_mille: u32,
    shards_ready: u32,
    shards_total: u32,
    /// The shards that did not respond. Their progress is not included.
    unreachable_shards: &'a [u32],
    /// The number of keys that the build has examined.
    keys_built: u64,
}

impl<'a> Index<'a> {
    pub(crate) fn from_wire(index: &'a v1::IndexInfo) -> Self {
        let field = index.field.as_ref().and_then(|field| Path::from_wire(field).ok());
        Self {
            name: &index.name,
            prefix: encoding::text(&index.prefix),
            prefix_base64: Base64(&index.prefix[..]),
            field: field.as_ref().map(Path::to_string).unwrap_or_default(),
            ready: index.ready,
            progress_per_mille: index.progress_per_mille,
            shards_ready: index.shards_ready,
            shards_total: index.shards_total,
            unreachable_shards: &index.unreachable_shards,
            keys_built: index.keys_built,
        }
    }
}
