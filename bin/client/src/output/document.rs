//! Formats stored JSON values for output. They are handled as text, because parsing would round their numbers.

use std::fmt::Write;

use kritaclient::Path;
use kritaclient::json::RawJson;

/// A value that is valid JSON.
#[derive(Clone, Copy, Debug)]
pub struct Document<'a>(RawJson<'a>);

impl<'a> Document<'a> {
    /// Returns `None` if `value` is not JSON.
    pub fn new(value: &'a [u8]) -> Option<Self> {
        RawJson::parse(value).ok().map(Self)
    }

    /// Returns a field, or `None` if it is missing.
    pub fn field(self, path: &Path) -> Option<Self> {
        path.names().iter().try_fold(self, |object, name| {
            let mut members = object.0.members()?.into_iter();
            let last = members.rfind(|(quoted, _)| quoted.to_text().is_some_and(|text| text == *name));
            last.map(|(_, value)| Self(value))
        })
    }

    /// The text for a column: a string without its quotes, and anything else as compact JSON.
    pub fn cell(self) -> String {
        self.0.to_text().map_or_else(|| self.compact(), String::from)
    }

    /// The value as one line of JSON.
    pub(super) fn compact(self) -> String {
        self.one_line("")
    }

    /// The value in YAML's flow style.
    pub(super) fn flow(self) -> String {
        self.one_line(" ")
    }

    /// Removes the whitespace between tokens, and inserts `space` after each colon and comma.
    fn one_line(self, space: &str) -> String {
        let (mut line, mut rest) = (String::with_capacity(self.0.as_str().len()), self.0.as_str());
        while let Some(first) = rest.chars().next() {
            let (token, after) =
                rest.split_at(if first == '"' { string_length(rest) } else { first.len_utf8() });
            match first {
                '"' => push_string(&mut line, token),
                ':' | ',' => line.extend([token, space]),
                ' ' | '\t' | '\n' | '\r' => {}
                _ => line.push(first),
            }
            rest = after;
        }
        line
    }
}

/// The length in bytes of the JSON string at the start of `text`, with its quotes.
fn string_length(text: &str) -> usize {
    let mut is_escaped = false;
    for (offset, byte) in text.bytes().enumerate().skip(1) {
        if byte == b'"' && !is_escaped {
            return offset + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    text.len()
}

/// Appends a JSON string, escaped so that it is also valid YAML and safe for a terminal. YAML has no surrogate pairs,
/// and rejects or folds some characters that JSON allows unescaped.
fn push_string(line: &mut String, quoted: &str) {
    let text = RawJson::parse(quoted.as_bytes()).ok().and_then(RawJson::to_text);
    let respelled = text.map(|text| serde_json::Value::from(text).to_string());
    for character in respelled.as_deref().unwrap_or(quoted).chars() {
        if character.is_control() || matches!(character, '\u{2028}' | '\u{2029}' | '\u{fffe}' | '\u{ffff}') {
            write!(line, "\\u{:04x}", u32::from(character)).expect("writing to a string cannot fail");
        } else {
            line.push(character);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(text: &str) -> Document<'_> {
        Document::new(text.as_bytes()).unwrap()
    }

    #[test]
    fn single_line_formatting_preserves_numbers_and_string_contents() {
        let value =
            document("{\n  \"a b\": [1.10, 9007199254740993, 1e400],\n  \"c\": \"x, \\\"y\\\": \\\\\"\n}\n");
        assert_eq!(value.compact(), r#"{"a b":[1.10,9007199254740993,1e400],"c":"x, \"y\": \\"}"#);
        assert_eq!(value.flow(), r#"{"a b": [1.10, 9007199254740993, 1e400], "c": "x, \"y\": \\"}"#);
    }

    #[test]
    fn strings_are_escaped_for_yaml_and_terminals() {
        assert_eq!(document("\"\u{9b}\\ud83d\\ude00\"").flow(), "\"\\u009b\u{1f600}\"");
        assert_eq!(document(r#""\ud83d""#).compact(), r#""\ud83d""#);
    }

    #[test]
    fn fields_are_formatted_as_cells() {
        let value = document(
            r#"{"m": 1, "a": {"b": "x y", "c": [1, 2]}, "n": null, "m": 0.10,
                "\ud800": {"$serde_json::private::RawValue": "{}"}}"#,
        );
        let cell = |path| value.field(&Path::parse(path).unwrap()).map_or("-".to_owned(), Document::cell);
        assert_eq!(
            ["a.b", "a.c", "n", "m", "m.x", "z"].map(cell),
            ["x y", "[1,2]", "null", "0.10", "-", "-"]
        );
    }
}
