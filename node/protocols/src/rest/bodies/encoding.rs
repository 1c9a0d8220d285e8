//! Bytes in JSON. Keys and values are arbitrary bytes, so each has two fields: `NAME` holds text, for people, and
//! `NAME_base64` is lossless, for programs. A response has both; a request has one of them.

use std::borrow::Cow;

use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize, Serializer};

/// A value longer than this is returned only as base64, because JSON escapes can make text six times as long.
const TEXT_BYTES_MAX: usize = 1024 * 1024;

/// Standard base64 with padding.
///
/// A response holds the bytes and encodes them without a copy. A request holds the text and decodes it after parsing,
/// so that the error can name the field and the operation.
#[derive(Deserialize, PartialEq, Eq, Debug)]
#[serde(transparent)]
pub(super) struct Base64<T>(pub(super) T);

impl Base64<String> {
    pub(super) fn encode(bytes: &[u8]) -> Self {
        Self(STANDARD.encode(bytes))
    }

    pub(super) fn decode(self) -> Result<Bytes, base64::DecodeError> {
        STANDARD.decode(self.0).map(Bytes::from)
    }
}

impl Serialize for Base64<&[u8]> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &STANDARD))
    }
}

impl Serialize for Base64<String> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<T> JsonSchema for Base64<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Base64".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "contentEncoding": "base64",
            "pattern": "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$",
        })
    }
}

// The two fields of a key in an error or a lock.
#[derive(Serialize, JsonSchema)]
pub(crate) struct EncodedKey {
    /// The bytes of the key as text; null if they are not UTF-8.
    key: Option<String>,
    key_base64: Base64<String>,
}

impl EncodedKey {
    pub(crate) fn new(bytes: &[u8]) -> Self {
        Self { key: text(bytes).map(str::to_owned), key_base64: Base64::encode(bytes) }
    }
}

// The two fields of a value in a response.
#[derive(Serialize, JsonSchema)]
pub(crate) struct EncodedValue<'a> {
    /// The bytes as text; null if they are not UTF-8 or are longer than 1 MiB.
    value: Option<&'a str>,
    value_base64: Base64<&'a [u8]>,
}

impl<'a> EncodedValue<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { value: text(bytes), value_base64: Base64(bytes) }
    }
}

/// The bytes as text, unless they are not UTF-8 or are too long.
pub(super) fn text(bytes: &[u8]) -> Option<&str> {
    (bytes.len() <= TEXT_BYTES_MAX).then(|| std::str::from_utf8(bytes).ok()).flatten()
}
