//! Keys and values as lines of JSON, for `export`, `import` and `batch`.
//!
//! ```text
//! {"krita_export":1,"cluster_name":"mycluster","cluster_id":"6513…","prefix":""}
//! {"key":"a","value":"1","version":7}
//! {"key_base64":"/w==","value_base64":"AP8=","version":9,"krita_expires_at_ms":1798246914000}
//! {"krita_export_end":true,"keys":2}
//! ```

use std::cell::Cell;
use std::io::{self, BufRead, Read};
use std::rc::Rc;

use bytes::Bytes;
use krita_proto::routing::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use kritaclient::Record;
use kritaclient::json::RawJson;
use serde_json::{Map, Value, json};

use super::decode::NOT_UTF8;
use crate::output::{base64_decoded, insert_bytes};

/// The version of the export format.
const FORMAT: u64 = 1;

/// The name of the field or column that holds a key's deadline, in milliseconds since 1970. The `krita_` prefix ensures
/// that a field of unrelated data is not mistaken for a deadline.
pub(super) const DEADLINE: &str = "krita_expires_at_ms";

/// The valid deadlines: the years 2001 to 2286. A number outside this range must be in another unit.
const DEADLINES_MS: std::ops::Range<u64> = 1_000_000_000_000..10_000_000_000_000;

/// The longest line: the largest value with every byte escaped, and its key.
pub(super) const LINE_BYTES_MAX: u64 = 112 * 1024 * 1024;

/// The deepest nesting of objects that a line's own fields have.
const FIELD_DEPTH_MAX: usize = 4;

const INCOMPLETE: &str = "invalid JSON: the object does not end on this line; the file is truncated or \
                          pretty-printed (write one object per line, as jq -c does)";

/// A parsed line of an export.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Line {
    /// The first line.
    Header(Header),
    /// A key, its value, and its deadline or 0.
    Pair(Bytes, Bytes, u64),
    /// The last line, with the number of keys.
    End(u64),
}

/// The cluster and prefix that an export was made from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Header {
    pub(super) cluster_name: String,
    /// The cluster's ID, which distinguishes clusters with the same name. Older exports lack it.
    pub(super) cluster_id: Option<String>,
    pub(super) prefix: Bytes,
}

impl Header {
    /// Whether this header matches `other`. A missing cluster ID matches any.
    pub(super) fn may_be(&self, other: &Self) -> bool {
        let is_same_cluster = self.cluster_id.is_none() || self.cluster_id == other.cluster_id;
        is_same_cluster && (&self.cluster_name, &self.prefix) == (&other.cluster_name, &other.prefix)
    }

    /// Formats the header as a line, without a line feed.
    pub(super) fn line(&self) -> String {
        let mut object = Map::new();
        object.insert("krita_export".to_owned(), FORMAT.into());
        object.insert("cluster_name".to_owned(), self.cluster_name.clone().into());
        if let Some(id) = &self.cluster_id {
            object.insert("cluster_id".to_owned(), id.clone().into());
        }
        insert_bytes(&mut object, "prefix", &self.prefix);
        Value::Object(object).to_string()
    }
}

/// The line of a key that does not expire, without a line feed.
pub(super) fn pair_line(key: &[u8], value: &[u8], version: u64) -> String {
    line_with_deadline(key, value, version, None)
}

/// The line of an exported key, without a line feed.
pub(super) fn record_line(key: &[u8], record: &Record) -> String {
    line_with_deadline(key, &record.value, record.version, record.deadline.map(|deadline| deadline.at_ms()))
}

pub(super) fn line_with_deadline(key: &[u8], value: &[u8], version: u64, deadline_ms: Option<u64>) -> String {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", key);
    insert_bytes(&mut object, "value", value);
    object.insert("version".to_owned(), version.into());
    object.extend(deadline_ms.map(|deadline_ms| (DEADLINE.to_owned(), deadline_ms.into())));
    Value::Object(object).to_string()
}

/// The last line, without a line feed.
pub(super) fn end_line(keys: u64) -> String {
    json!({ "krita_export_end": true, "keys": keys }).to_string()
}

/// Parses a line.
///
/// # Errors
/// The line is invalid. The message says why.
pub(super) fn parse(line: &[u8]) -> Result<Line, String> {
    parse_object(&object(line)?)
}

/// Like [`parse`], for a line that is already parsed as JSON.
///
/// # Errors
/// The line is invalid. The message says why.
pub(super) fn parse_object(object: &Map<String, Value>) -> Result<Line, String> {
    if let Some(format) = object.get("krita_export") {
        if format.as_u64() != Some(FORMAT) {
            return Err(format!(
                "export format {format} is not supported: this version reads format {FORMAT}"
            ));
        }
        let text = |name: &str| object.get(name).and_then(Value::as_str).map(str::to_owned);
        return Ok(Line::Header(Header {
            cluster_name: text("cluster_name").unwrap_or_default(),
            cluster_id: text("cluster_id"),
            prefix: bytes_of(object, "prefix")?.unwrap_or_default(),
        }));
    }
    if object.contains_key("krita_export_end") {
        let keys = object.get("keys").and_then(Value::as_u64);
        return keys.map(Line::End).ok_or_else(|| "the export's end marker has no key count".to_owned());
    }
    // A `get` line that has a value is a result printed by `batch -o json`, so it can be imported.
    let is_result = object.get("op").is_some_and(|op| op == "get")
        && (object.contains_key("value") || object.contains_key("value_base64"));
    let is_present = |value: &Value| !matches!(value, Value::Null | Value::Bool(false));
    let mut present = object.iter().filter(|(_, value)| is_present(value));
    let asks =
        |name: &str, value: &Value| !(is_result && name == "op") && is_batch_only(name, value.as_str());
    if let Some((name, _)) = present.find(|(name, value)| asks(name, value)) {
        return Err(batch_only_error(name));
    }
    let field = |name: &str| match object.get(name) {
        Some(other) if !other.is_string() => {
            Err(format!("\"{name}\" must be a string; to store its JSON text, pass --{name}-column {name}"))
        }
        _ => bytes_of(object, name)?.ok_or_else(|| {
            let is_mongodb = name == "key" && object.contains_key("_id");
            let example = if is_mongodb { ", such as _id for an export of MongoDB" } else { "" };
            let advice = format!("select another field with --{name}-column{example}");
            format!("missing field \"{name}\" or \"{name}_base64\"; {advice}")
        }),
    };
    let (key, value) = (field("key")?, field("value")?);
    if key.is_empty() {
        return Err("the key is empty".to_owned());
    }
    check_length("key", &key, KEY_BYTES_MAX)?;
    check_length("value", &value, VALUE_BYTES_MAX)?;
    let exported = object.get(DEADLINE).filter(|deadline| !deadline.is_null());
    let deadline = exported.or_else(|| scanned_deadline(object.get("deadline")?));
    Ok(Line::Pair(key, value, deadline.map_or(Ok(0), |deadline| checked_deadline(deadline.as_u64()))?))
}

/// Returns the time in a `deadline` field, but only if the field has exactly the form that `scan -o json` prints.
fn scanned_deadline(field: &Value) -> Option<&Value> {
    let is_ours = field["remaining_ms"].is_u64() && field["lease"].is_boolean();
    field.get("at_ms").filter(|_| is_ours)
}

/// Validates a deadline. The caller passes `None` if the deadline is not a whole number.
pub(super) fn checked_deadline(deadline_ms: Option<u64>) -> Result<u64, String> {
    deadline_ms.filter(|deadline_ms| DEADLINES_MS.contains(deadline_ms)).ok_or_else(|| {
        format!(
            "\"{DEADLINE}\" must be a time in milliseconds since 1970, written as a whole number of 13 digits"
        )
    })
}

/// Prepends `prefix` to a key.
///
/// # Errors
/// The result is too long for a key.
pub(super) fn prefixed(prefix: &str, key: Bytes) -> Result<Bytes, String> {
    if prefix.is_empty() {
        return Ok(key);
    }
    let key = [prefix.as_bytes(), &key].concat();
    check_length("key with --key-prefix", &key, KEY_BYTES_MAX).map(|()| key.into())
}

fn check_length(name: &str, bytes: &[u8], max: usize) -> Result<(), String> {
    match bytes.len() {
        length if length > max => Err(format!("the {name} has {length} bytes; the limit is {max}")),
        _ => Ok(()),
    }
}

/// Returns the fields of a line that the import ignores. The version that `export` and `scan` add is not listed,
/// because it is not user data.
pub(super) fn ignored_fields(object: &Map<String, Value>) -> impl Iterator<Item = &str> {
    let is_ignored = |(name, value): &(&String, &Value)| match name.as_str() {
        "key" | "key_base64" | "value" | "value_base64" | DEADLINE => false,
        "version" => !value.is_u64(),
        "deadline" => scanned_deadline(value).is_none(),
        _ => true,
    };
    object.iter().filter(is_ignored).map(|(name, _)| name.as_str())
}

/// Whether a non-empty field requests something other than an unconditional put, which only `batch` supports.
pub(super) fn is_batch_only(name: &str, value: Option<&str>) -> bool {
    match name {
        "op" => {
            // Operations on jobs have no key, so `import` rejects them anyway. With a key, `send` is the user's data.
            value.is_some_and(|value| ["delete", "touch", "get", "check", "check_range"].contains(&value))
        }
        "if_absent" | "if_version" | "if_value" | "if_value_base64" => true,
        _ => false,
    }
}

pub(super) fn batch_only_error(name: &str) -> String {
    format!(
        "import does not support \"{name}\": it only writes keys unconditionally; use `kritaclient batch`"
    )
}

/// The fields of a line. A field `json` is a user's document, and is returned as a string with its exact text.
///
/// # Errors
/// The line is not UTF-8, or not a JSON object.
pub(super) fn object(line: &[u8]) -> Result<Map<String, Value>, String> {
    fields_at(members(line)?, 1)
}

/// The names and values of a line, as text.
///
/// # Errors
/// The line is not UTF-8, or not a JSON object.
pub(super) fn members(line: &[u8]) -> Result<Vec<(RawJson<'_>, RawJson<'_>)>, String> {
    match RawJson::parse(line) {
        Ok(json) => json.members().ok_or_else(|| "expected a JSON object".to_owned()),
        Err(_) if str::from_utf8(line).is_err() => Err(NOT_UTF8.to_owned()),
        Err(error) if error.is_truncated() => Err(INCOMPLETE.to_owned()),
        // The parser sees one line at a time, so its line number would contradict the caller's.
        Err(error) => {
            Err(format!("invalid JSON: {} at byte {} of the object", error.reason(), error.column()))
        }
    }
}

/// Decodes the name of a member. A name with an unpaired surrogate keeps its escapes.
pub(super) fn name_of(quoted: RawJson<'_>) -> String {
    quoted.to_text().map_or_else(|| quoted.as_str().to_owned(), String::from)
}

fn fields_at(members: Vec<(RawJson<'_>, RawJson<'_>)>, depth: usize) -> Result<Map<String, Value>, String> {
    let field = |(name, json): (RawJson<'_>, RawJson<'_>)| -> Result<_, String> {
        let (name, text) = (name_of(name), json.as_str());
        let value = if name == "json" {
            text.into()
        } else if let Some(string) = json.to_text() {
            string.into()
        } else if depth == 1 && text.starts_with('"') {
            return Err(format!("the field \"{name}\" has an unpaired surrogate, which UTF-8 cannot store"));
        } else if depth < FIELD_DEPTH_MAX
            && let Some(members) = json.members()
        {
            fields_at(members, depth + 1)?.into()
        } else {
            // `import` ignores unknown fields, whatever they hold. One that a `Value` cannot hold, such as 1e999,
            // becomes an array, which no known field accepts.
            kritaclient::json::deserialize(text.as_bytes())
                .unwrap_or_else(|_| Value::Array(vec![Value::Null]))
        };
        Ok((name, value))
    };
    members.into_iter().map(field).collect()
}

/// The bytes under `name`, or under `name_base64`.
///
/// # Errors
/// The field is not a string or not valid base64, or both fields are set.
pub(super) fn bytes_of(object: &Map<String, Value>, name: &str) -> Result<Option<Bytes>, String> {
    let encoded_name = format!("{name}_base64");
    match (object.get(name), object.get(&encoded_name)) {
        (None, None) => Ok(None),
        (Some(Value::String(text)), None) => Ok(Some(text.clone().into())),
        (None, Some(Value::String(text))) => match base64_decoded(text) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(reason) => Err(format!("\"{encoded_name}\" is {reason}")),
        },
        (Some(_), Some(_)) => Err(format!("both \"{name}\" and \"{encoded_name}\" are set: remove one")),
        (Some(_), None) => Err(format!("\"{name}\" must be a string")),
        (None, Some(_)) => Err(format!("\"{encoded_name}\" must be a string")),
    }
}

/// The location of the last JSON array element read: its line in the file and its position in the array, both from 1.
pub(super) type Element = Rc<Cell<Option<(u64, u64)>>>;

/// Reads lines of bounded length, and tracks the line number and byte offset.
pub(super) struct Lines<R> {
    from: R,
    /// The number of the line that was read last, from 1.
    pub(super) number: u64,
    /// The byte offset of the end of the line that was read last.
    pub(super) offset: u64,
    line: Vec<u8>,
    element: Element,
}

impl<R: BufRead> Lines<R> {
    /// Creates a reader. `offset` is the position of `from` in the file.
    pub(super) fn new(from: R, offset: u64) -> Self {
        Self { from, number: 0, offset, line: Vec::new(), element: Element::default() }
    }

    /// Reads lines that are converted from the elements of a JSON array.
    pub(super) fn of_elements(from: R, element: Element) -> Self {
        Self { element, ..Self::new(from, 0) }
    }

    /// The position in the file, for messages. It differs from `number` if several elements share a line.
    pub(super) fn position(&self) -> String {
        match self.element.get() {
            Some((line, element)) if line != self.number => format!("line {line}, element {element}"),
            Some(_) | None => format!("line {}", self.number),
        }
    }

    /// The next line that is not empty, with its line feed if it has one; `None` at the end.
    ///
    /// # Errors
    /// The input is unreadable, or the line exceeds `LINE_BYTES_MAX`.
    pub(super) fn next(&mut self) -> io::Result<Option<&[u8]>> {
        loop {
            self.line.clear();
            let read = (&mut self.from).take(LINE_BYTES_MAX).read_until(b'\n', &mut self.line);
            if matches!(read, Ok(0)) {
                return Ok(None);
            }
            // Count the line first, so that a read error is reported with its number.
            self.number += 1;
            let length = read? as u64;
            self.offset += length;
            if length == LINE_BYTES_MAX && !self.line.ends_with(b"\n") {
                return Err(io::Error::other(format!(
                    "the line is longer than {} MiB",
                    LINE_BYTES_MAX >> 20
                )));
            }
            if !self.line.iter().all(u8::is_ascii_whitespace) {
                return Ok(Some(&self.line));
            }
        }
    }

    /// The line that was read last.
    pub(super) fn last(&self) -> &[u8] {
        &self.line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_round_trip() {
        let all: Vec<u8> = (0..=255).collect();
        let cluster_id = Some("0a".to_owned());
        let header = Header { cluster_name: "c".to_owned(), cluster_id, prefix: all.clone().into() };
        assert_eq!(parse(header.line().as_bytes()), Ok(Line::Header(header)));
        for (key, value) in [(&b"k"[..], &all[..]), (&all, b""), ("\u{1b}\n\"".as_bytes(), b"{}")] {
            let line = pair_line(key, value, 3);
            assert!(!line.contains('\n'));
            let pair = Line::Pair(key.to_vec().into(), value.to_vec().into(), 0);
            assert_eq!(parse(line.as_bytes()), Ok(pair));
        }
        let expiring = line_with_deadline(b"k", b"v", 3, Some(1_798_246_914_000));
        assert_eq!(parse(expiring.as_bytes()), Ok(Line::Pair("k".into(), "v".into(), 1_798_246_914_000)));
        assert_eq!(parse(end_line(7).as_bytes()), Ok(Line::End(7)));
    }

    #[test]
    fn deadline_field_is_imported_only_in_the_format_that_scan_prints() {
        let with = |deadline| {
            parse(json!({ "key": "k", "value": "v", "deadline": deadline }).to_string().as_bytes())
        };
        let pair = |deadline_ms| Ok(Line::Pair("k".into(), "v".into(), deadline_ms));
        let at_ms = 1_798_246_914_000u64;
        assert_eq!(with(json!({ "at_ms": at_ms, "remaining_ms": 5, "lease": false })), pair(at_ms));
        assert_eq!([with(json!(at_ms)), with(json!({ "at_ms": at_ms }))], [pair(0), pair(0)]);
    }

    #[test]
    fn invalid_lines_are_rejected_with_a_reason() {
        for (line, reason) in [
            ("", "invalid JSON"),
            ("[]", "expected a JSON object"),
            ("{\"key\":\"a\"}", "missing field \"value\""),
            ("{\"value\":\"a\"}", "missing field \"key\""),
            ("{\"key\":1,\"value\":\"a\"}", "pass --key-column key"),
            ("{\"key\":\"a\",\"key_base64\":\"\",\"value\":\"a\"}", "both"),
            ("{\"key_base64\":\"x\",\"value\":\"a\"}", "not base64"),
            ("{\"key\":\"\",\"value\":\"a\"}", "the key is empty"),
            ("{\"key\":\"a\",\"value\":\"\",\"krita_expires_at_ms\":1798246914}", "13 digits"),
            ("{", "as jq -c does"),
            ("{\"krita_export\":2}", "format 2"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"value\":\"\"}", "kritaclient batch"),
            ("{\"key\":\"a\",\"value\":\"\",\"if_version\":1}", "kritaclient batch"),
            ("{\"krita_export_end\":true}", "no key count"),
        ] {
            let error = parse(line.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }

    #[test]
    fn oversized_keys_and_values_are_rejected() {
        let line = |key: usize, value: usize| pair_line(&vec![b'k'; key], &vec![b'v'; value], 1);
        assert!(parse(line(KEY_BYTES_MAX, VALUE_BYTES_MAX).as_bytes()).is_ok());
        assert!(parse(line(KEY_BYTES_MAX + 1, 0).as_bytes()).unwrap_err().contains("the key has 4097 bytes"));
        assert!(parse(line(1, VALUE_BYTES_MAX + 1).as_bytes()).unwrap_err().contains("the value has"));
    }

    #[test]
    fn reader_tracks_line_number_and_offset() {
        let mut lines = Lines::new(&b"one\n\n  \nfour"[..], 100);
        assert_eq!(lines.next().unwrap(), Some(&b"one\n"[..]));
        assert_eq!((lines.number, lines.offset), (1, 104));
        assert_eq!(lines.next().unwrap(), Some(&b"four"[..]));
        assert_eq!((lines.number, lines.offset), (4, 112));
        assert_eq!(lines.next().unwrap(), None);
    }
}
