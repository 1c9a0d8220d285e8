//! Represents keys and values in text output: as strings if they are UTF-8, and otherwise as base64.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Map, Value};

/// Inserts bytes under `name` if they are UTF-8, and otherwise under `name_base64`, so that a reader never has to
/// guess.
pub fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), BASE64_STANDARD.encode(bytes).into()),
    };
}

/// Returns a JSON object with one more field, which [`insert_bytes`] names and encodes.
///
/// # Panics
/// The value is not an object.
pub fn with_bytes(mut object: Value, name: &str, bytes: &[u8]) -> Value {
    insert_bytes(object.as_object_mut().expect("only an object has fields"), name, bytes);
    object
}

/// Decodes base64 (RFC 4648, section 4, with padding).
///
/// # Errors
/// The text is not valid base64.
pub fn base64_decoded(text: &str) -> Result<Vec<u8>, String> {
    BASE64_STANDARD.decode(text).map_err(|error| format!("not base64: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_not_utf8_are_printed_in_a_base64_field() {
        let mut object = Map::new();
        insert_bytes(&mut object, "a", b"text");
        insert_bytes(&mut object, "b", &[0xff, 0xfe, 0xfd]);
        assert_eq!(Value::Object(object), serde_json::json!({"a": "text", "b_base64": "//79"}));
        assert_eq!(base64_decoded("//79").unwrap(), [0xff, 0xfe, 0xfd]);
        for wrong in ["a", "//7", "//79=", "\u{e9}"] {
            assert!(base64_decoded(wrong).is_err(), "{wrong}");
        }
    }
}
