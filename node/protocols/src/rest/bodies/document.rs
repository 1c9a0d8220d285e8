//! The body of `/v1/openapi.json`.

use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use crate::rest::response::BYTES;

#[derive(JsonSchema)]
#[schemars(rename = "Anything")]
pub(crate) struct Document(#[schemars(with = "Map<String, Value>")] pub(crate) Value);

impl Serialize for Document {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        BytesFirst(&self.0).serialize(serializer)
    }
}

/// Serializes a JSON value with raw bytes listed as the first media type. Generated clients send no `Accept` header,
/// and expect the first type.
struct BytesFirst<'a>(&'a Value);

impl Serialize for BytesFirst<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Value::Object(object) = self.0 else { return self.0.serialize(serializer) };
        let (bytes, others): (Vec<_>, Vec<_>) = object.iter().partition(|(name, _)| name.as_str() == BYTES);
        serializer.collect_map(bytes.into_iter().chain(others).map(|(name, value)| (name, BytesFirst(value))))
    }
}
