//! Carries users' JSON through request and response bodies as text, so that only `krita_json` interprets it.

use std::borrow::Cow;
use std::io;

use bytes::Bytes;
use krita_json::RawJson;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::ser::Formatter;

/// The exact text of a valid JSON value. [`super::parse`] reads it, and [`VerbatimFormatter`] writes it.
#[derive(Debug)]
pub(super) struct Verbatim<'a>(Cow<'a, str>);

impl<'a> Verbatim<'a> {
    pub(super) fn borrowed(json: RawJson<'a>) -> Self {
        Self(Cow::Borrowed(json.as_str()))
    }

    pub(super) fn owned(json: RawJson<'_>) -> Self {
        Self(Cow::Owned(json.as_str().to_owned()))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn into_bytes(self) -> Bytes {
        self.0.into_owned().into()
    }
}

impl<'de> Deserialize<'de> for Verbatim<'_> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        RawJson::deserialize(deserializer).map(Self::owned)
    }
}

impl Serialize for Verbatim<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0.as_bytes())
    }
}

/// Writes compact JSON, and serde's type `bytes` as it is. Only a [`Verbatim`] has that type: a body has all other
/// bytes in base64.
pub(crate) struct VerbatimFormatter;

impl Formatter for VerbatimFormatter {
    fn write_byte_array<W: ?Sized + io::Write>(&mut self, writer: &mut W, value: &[u8]) -> io::Result<()> {
        writer.write_all(value)
    }
}
