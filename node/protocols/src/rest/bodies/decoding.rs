//! Reads the bytes of a request from one of the fields that `encoding` describes.

use bytes::Bytes;

use super::encoding::Base64;
use crate::rest::error::RestError;

/// Decodes the request fields `name` and `name_base64`, of which exactly one must be set.
pub(super) fn decode(
    name: &str,
    text: Option<String>,
    base64: Option<Base64<String>>,
) -> Result<Bytes, RestError> {
    match (text, base64) {
        (Some(text), None) => Ok(Bytes::from(text)),
        (None, Some(base64)) => base64
            .decode()
            .map_err(|error| RestError::invalid(format!("{name}_base64 is not valid base64: {error}"))),
        (Some(_), Some(_)) => {
            Err(RestError::invalid(format!("{name} cannot be combined with {name}_base64")))
        }
        (None, None) => Err(RestError::invalid(format!("either {name} or {name}_base64 is required"))),
    }
}

/// Decodes the request fields `name` and `name_base64` like [`decode`], but returns empty bytes if neither is set.
pub(super) fn decode_or_empty(
    name: &str,
    text: Option<String>,
    base64: Option<Base64<String>>,
) -> Result<Bytes, RestError> {
    match (&text, &base64) {
        (None, None) => Ok(Bytes::new()),
        _ => decode(name, text, base64),
    }
}

/// Decodes the request fields `value`, `value_base64` and `json`, of which exactly one must be set.
pub(super) fn value_or_json(
    text: Option<String>,
    base64: Option<Base64<String>>,
    json: Option<Bytes>,
) -> Result<Bytes, RestError> {
    match (text.is_some() || base64.is_some(), json) {
        (false, Some(json)) => Ok(json),
        // Generated clients send null for the fields that are not set.
        (true, Some(json)) if json != "null" => {
            Err(RestError::invalid("json cannot be combined with value or value_base64"))
        }
        (_, Some(_) | None) => decode("value", text, base64),
    }
}
