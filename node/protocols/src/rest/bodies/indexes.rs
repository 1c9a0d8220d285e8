//! The bodies of `/v1/indexes`.

use krita_json::{IndexKind, Path};
use krita_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::decoding;
use super::encoding::{self, Base64};
use super::filter::FieldBody;
use super::rules;
use crate::rest::error::RestError;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::required_prefix, transform = rules::index_fields)]
pub(crate) struct IndexBody {
    name: String,
    /// The keys to index. An empty prefix means all keys.
    prefix: Option<String>,
    prefix_base64: Option<Base64<String>>,
    /// The indexed field. Set either this or `fields`.
    field: Option<FieldBody>,
    /// The indexed fields, in the order in which the index sorts by them. One may refer to array elements, as
    /// `lines[].sku` does.
    #[schemars(length(min = 1, max = 8))]
    fields: Option<Vec<FieldBody>>,
    /// No two keys may have the same values in the fields.
    unique: Option<bool>,
    /// The index speeds up only queries inside one hash tag, and costs less. With `unique`, only keys with the same tag
    /// must differ.
    per_tag: Option<bool>,
}

impl IndexBody {
    pub(crate) fn into_wire(self) -> Result<v1::MetaIndex, RestError> {
        let prefix = decoding::decode("prefix", self.prefix, self.prefix_base64)?;
        let fields = match (self.field, self.fields) {
            // The TypeScript client of 0.4.0 sends a nested path as a list, so only this harmful case is refused.
            (Some(FieldBody::Names(names)), None) if names.len() > 1 && self.unique == Some(true) => {
                return Err(RestError::invalid("field must be one path: for several fields, set fields"));
            }
            (Some(field), None) => vec![field],
            (None, Some(fields)) => fields,
            _ => return Err(RestError::invalid("an index must have either field or fields")),
        };
        let fields: Vec<Path> = fields.into_iter().map(FieldBody::into_path).collect::<Result<_, _>>()?;
        let kind = IndexKind { is_unique: self.unique == Some(true), is_per_tag: self.per_tag == Some(true) };
        Ok(v1::MetaIndex { name: self.name, prefix, ..kind.declare(&fields) })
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
    /// The first of `fields`.
    field: String,
    /// The indexed fields, as paths such as address.city or `lines[].sku`.
    fields: Vec<String>,
    /// No two keys may have the same values in the fields.
    unique: bool,
    /// Present, and true, if the index is per hash tag.
    #[serde(skip_serializing_if = "Option::is_none")]
    per_tag: Option<bool>,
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
    /// The build of this unique index has found duplicates, so it never becomes ready. Drop it, correct the data, and
    /// create it again.
    failed: bool,
    /// If failed: examples, of keys that the token may read.
    duplicates: Vec<Duplicate<'a>>,
}

/// Two keys with the same value in a unique index. A key is truncated to 400 bytes.
#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Duplicate<'a> {
    /// The key as text; null if it is not UTF-8.
    key: Option<&'a str>,
    key_base64: Base64<&'a [u8]>,
    /// Empty if the problem is that `key` has more than 1,000 values in the index, or lacks a hash tag.
    other_key: Option<&'a str>,
    other_key_base64: Base64<&'a [u8]>,
}

impl<'a> Duplicate<'a> {
    fn from_wire(duplicate: &'a v1::IndexDuplicate) -> Self {
        let (key, other) = (&duplicate.key, &duplicate.other_key);
        Self {
            key: encoding::text(key),
            key_base64: Base64(&key[..]),
            other_key: encoding::text(other),
            other_key_base64: Base64(&other[..]),
        }
    }
}

impl<'a> Index<'a> {
    pub(crate) fn from_wire(index: &'a v1::IndexInfo) -> Self {
        // For earlier clients, the tag is listed as a last field.
        let fields = &index.fields[..index.fields.len() - usize::from(index.per_tag)];
        let fields: Vec<String> =
            fields.iter().filter_map(|field| Some(Path::from_wire(field).ok()?.to_string())).collect();
        Self {
            name: &index.name,
            prefix: encoding::text(&index.prefix),
            prefix_base64: Base64(&index.prefix[..]),
            field: fields.first().cloned().unwrap_or_default(),
            fields,
            unique: index.unique,
            per_tag: (index.per_tag).then_some(true),
            ready: index.ready,
            progress_per_mille: index.progress_per_mille,
            shards_ready: index.shards_ready,
            shards_total: index.shards_total,
            unreachable_shards: &index.unreachable_shards,
            keys_built: index.keys_built,
            failed: index.failed,
            duplicates: index.duplicates.iter().map(Duplicate::from_wire).collect(),
        }
    }
}
