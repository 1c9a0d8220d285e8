//! `krita.yaml` as a text and as keys with their places, which people need in messages, and which the parser tells with
//! errors alone.

use std::fmt;

use krita_proto::text::{self, InvalidText};
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_yaml::{Error, Location, Value};

/// The text of a file, as editors and shells of any system save it: in UTF-8 or UTF-16, with any ends of lines.
///
/// # Errors
/// What it is instead, and what to do, behind line and column: to go behind the file's name and a colon.
pub fn text_of(bytes: &[u8]) -> Result<String, String> {
    let text = match bytes {
        [0x1f, 0x8b, ..] => return Err("1:1: the file is compressed with gzip: decompress it".to_owned()),
        [b'P', b'K', 3, 4, ..] => {
            return Err(
                "1:1: the file is a ZIP archive or an office document: save it as plain text".to_owned()
            );
        }
        _ => text::decode(bytes).map_err(|error| match error {
            InvalidText::Utf16 => format!("1:1: {error}: save it as UTF-8"),
            InvalidText::Utf8 { line, column } => {
                format!("{line}:{column}: {error}, probably Windows-1252 (\"ANSI\"): save it as UTF-8")
            }
        })?,
    };
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// The outermost keys with their values, in their order, each as often as it is there. `None`: there are no keys, but
/// something else.
pub(super) fn entries(text: &str) -> Result<Option<Vec<(Value, Value)>>, Error> {
    // What is within a value must be sound as well, and is judged first.
    let whole: Result<Value, Error> = serde_yaml::from_str(text);
    match whole {
        Ok(Value::Null) => return Ok(Some(Vec::new())),
        Ok(Value::Mapping(_)) | Err(_) => {}
        Ok(_) => return Ok(None),
    }
    Top(None).deserialize(serde_yaml::Deserializer::from_str(text)).map(Some)
}

/// Where the outermost key with this number stands.
pub(super) fn place(text: &str, number: usize) -> Option<Location> {
    Top(Some(number)).deserialize(serde_yaml::Deserializer::from_str(text)).err()?.location()
}

/// Reads the outermost keys; fails at the one with the given number.
struct Top(Option<usize>);

impl<'de> DeserializeSeed<'de> for Top {
    type Value = Vec<(Value, Value)>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Top {
    type Value = Vec<(Value, Value)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping of keys to values")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        loop {
            if self.0 == Some(entries.len()) {
                map.next_key_seed(Here)?;
            }
            let Some(key) = map.next_key()? else { return Ok(entries) };
            let value = match self.0 {
                None => map.next_value()?,
                Some(_) => map.next_value::<IgnoredAny>().map(|_| Value::Null)?,
            };
            entries.push((key, value));
        }
    }
}

/// A key at which reading fails.
struct Here;

impl<'de> DeserializeSeed<'de> for Here {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_str(self)
    }
}

impl Visitor<'_> for Here {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a place")
    }

    fn visit_str<E: serde::de::Error>(self, _: &str) -> Result<(), E> {
        Err(E::custom("here"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_people_save_it() {
        let text = "cluster_name: \"Zürich\"\nport: 8080\n";
        let marked = format!("\u{feff}{text}");
        let wide = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
        let forms: [Vec<u8>; 8] = [
            text.into(),
            marked.clone().into(),
            text.replace('\n', "\r\n").into(),
            text.replace('\n', "\r").into(),
            wide(&marked, u16::to_le_bytes),
            wide(&marked, u16::to_be_bytes),
            wide(text, u16::to_le_bytes),
            wide(text, u16::to_be_bytes),
        ];
        for form in forms {
            assert_eq!(text_of(&form), Ok(text.to_owned()), "{form:?}");
        }
        assert_eq!(text_of(b""), Ok(String::new()));
        for (bytes, reason) in [
            (&b"port: 1\nzone: Z\xfcrich\n"[..], "2:8: the file is not UTF-8, probably Windows-1252"),
            (b"\x1f\x8b\x08", "gzip"),
            (b"PK\x03\x04", "plain text"),
            (b"\xff\xfea", "not valid UTF-16"),
        ] {
            let error = text_of(bytes).expect_err(reason);
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn keys_have_places() {
        let text = "# first\na: 1\n\"b\":\n  a: 2\na: 3\n";
        let place = |text: &str, number| place(text, number).map(|at| (at.line(), at.column()));
        assert_eq!([0, 1, 2].map(|number| place(text, number)), [Some((2, 1)), Some((3, 1)), Some((5, 1))]);
        assert_eq!(place("{a: 1, b: 2}", 1), Some((1, 8)));
        assert_eq!(entries(text).unwrap().unwrap().len(), 3, "a key that is there twice is there twice");
        assert_eq!(entries("# nothing\n").unwrap(), Some(Vec::new()));
        assert_eq!(entries("a text").unwrap(), None);
        assert!(entries("a: [").is_err() && entries("a: {b: 1, b: 2}").is_err());
    }
}
