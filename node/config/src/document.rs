//! Reads `krita.yaml` as text, and as top-level entries with their positions for error messages.

use std::collections::BTreeSet;
use std::fmt;

use krita_proto::ordering::CollectTree as _;
use krita_proto::text::{self, InvalidText};
use krita_proto::yaml;
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::Value;
use serde_saphyr::{DuplicateKeyPolicy, Error, Spanned};

/// Decodes a UTF-8 or UTF-16 file, and normalizes its line endings.
///
/// # Errors
/// The file is not text in either encoding. The message starts with `line:column:`, so that the caller can prefix the
/// file's name.
pub fn text_of(bytes: &[u8]) -> Result<String, String> {
    let text = match bytes {
        [0x1f, 0x8b, ..] => return Err("1:1: the file is compressed with gzip: decompress it".to_owned()),
        [b'P', b'K', 3, 4, ..] => {
            return Err(
                "1:1: the file is a ZIP archive or an office document: save it as plain text".to_owned()
            );
        }
        _ => text::decode(bytes).map_err(|error| match error {
            InvalidText::Nul | InvalidText::Utf16 => format!("1:1: {error}: save it as UTF-8"),
            InvalidText::Utf8 { line, column } => {
                format!("{line}:{column}: {error}, probably Windows-1252 (\"ANSI\"): save it as UTF-8")
            }
        })?,
    };
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// A top-level key with its position, and its value.
pub(super) type Entry = (Spanned<Value>, Value);

/// Returns the top-level entries in order, including duplicates, or `None` if the document is not a mapping.
pub(super) fn entries(text: &str) -> Result<Option<Vec<Entry>>, Error> {
    match yaml::parse(text, DuplicateKeyPolicy::PassThrough)? {
        Value::Null => return Ok(Some(Vec::new())),
        Value::Object(_) => {}
        Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => return Ok(None),
    }
    let Entries(entries) = yaml::parse(text, DuplicateKeyPolicy::PassThrough)?;
    // The caller reports duplicate top-level keys together with other mistakes. The parser reports nested ones.
    let names: BTreeSet<String> = entries.iter().map(|(name, _)| name.value.to_string()).collect_tree();
    if names.len() == entries.len() {
        yaml::parse::<Value>(text, DuplicateKeyPolicy::Error)?;
    }
    Ok(Some(entries))
}

struct Entries(Vec<Entry>);

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Entries {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping of keys to values")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(entry) = map.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_encodings_and_line_endings_are_accepted() {
        let text = "cluster_name: \"Zürich\"\nport: 8080\n";
        let marked = format!("\u{feff}{text}");
        let wide = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        let forms: [Vec<u8>; 6] = [
            text.into(),
            marked.clone().into(),
            text.replace('\n', "\r\n").into(),
            text.replace('\n', "\r").into(),
            wide(&marked, u16::to_le_bytes),
            wide(&marked, u16::to_be_bytes),
        ];
        for form in forms {
            assert_eq!(text_of(&form), Ok(text.to_owned()), "{form:?}");
        }
        assert_eq!(text_of(b""), Ok(String::new()));
        for (bytes, reason) in [
            (&b"port: 1\nzone: Z\xfcrich\n"[..], "2:8: the file is not UTF-8, probably Windows-1252"),
            (b"\x1f\x8b\x08", "gzip"),
            (b"PK\x03\x04", "plain text"),
            (b"a\0:\0", "UTF-16 without a byte-order mark"),
            (b"\xff\xfea", "not valid UTF-16"),
        ] {
            let error = text_of(bytes).expect_err(reason);
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn parsed_keys_carry_their_position_in_the_file() {
        let positions = |text: &str| -> Vec<(u64, u64)> {
            let entries = entries(text).unwrap().unwrap();
            entries.iter().map(|(name, _)| (name.referenced.line(), name.referenced.column())).collect()
        };
        assert_eq!(positions("# first\na: 1\n\"b\":\n  a: 2\na: 3\n"), [(2, 1), (3, 1), (5, 1)]);
        assert_eq!(positions("{a: 1, b: 2}"), [(1, 2), (1, 8)]);
        assert_eq!(positions("# nothing\n"), []);
    }

    #[test]
    fn scalar_document_has_no_entries() {
        assert!(entries("a text").unwrap().is_none());
    }

    #[test]
    fn nested_duplicate_key_is_rejected() {
        assert!(entries("a: {b: 1, b: 2}").is_err());
    }

    #[test]
    fn yaml_values_are_parsed_as_in_earlier_releases() {
        use serde_json::json;
        for (text, expected) in [
            ("007", json!("007")),
            ("1_000", json!("1_000")),
            ("yes", json!("yes")),
            ("off", json!("off")),
            ("12:30", json!("12:30")),
            ("0X1F", json!("0X1F")),
            ("123e45678901 # an id", json!("123e45678901")),
            ("[ü]# comment", json!(["ü"])),
            ("0x1F", json!(31)),
            ("True", json!(true)),
            ("", json!(null)),
            ("[\n\"a:1\",\nb:2\n]", json!(["a:1", "b:2"])),
            ("\"one\ntwo\"", json!("one two")),
            ("\tone\t# comment", json!("one")),
            ("\"one\"# comment", json!("one")),
        ] {
            let entries =
                entries(&format!("key: {text}\n")).unwrap_or_else(|error| panic!("{text:?}: {error}"));
            assert_eq!(entries.unwrap()[0].1, expected, "{text:?}");
        }
    }
}
