//! The records of the audit log: who requested what, from where, and with which outcome. The program that runs the node
//! provides an [`AuditSink`] that writes them.
//!
//! A record contains no tokens and no values. Each is one line of JSON. Names and keys that clients choose are escaped,
//! so that they cannot forge another line.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use krita_runtime::WallTime;
use serde::Serialize;

/// One line of the audit log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuditRecord {
    /// When the request ended.
    pub at: WallTime,
    /// The caller: `admin`, `token:NAME`, `anyone` (on a node without tokens), `unknown`, or `cluster` for an automatic
    /// change.
    pub who: String,
    /// The other end of the connection, if it is known.
    pub address: Option<SocketAddr>,
    /// The front end: `native`, `http`, or `internal` for an automatic change.
    pub door: &'static str,
    /// What was requested.
    pub event: AuditEvent,
    /// `OK`, or the name of the error.
    pub outcome: &'static str,
    /// The error message if access was denied; otherwise empty.
    pub reason: String,
}

/// The request that a record is about.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AuditEvent {
    /// The command's name in `kritaclient` or `kritactl`. For an HTTP request that was rejected early, its method and
    /// path.
    pub what: String,
    /// The command's target and arguments; may be empty.
    pub details: String,
    /// Each operation's name and key, in the order of the request.
    pub keys: Vec<(&'static str, Vec<u8>)>,
    /// The exclusive end of a range that starts at the only key; empty if it is unbounded.
    pub end: Option<Vec<u8>>,
    /// The number of keys that were omitted because there were too many.
    pub keys_left_out: usize,
    /// The subject of the JWT that the request was made with.
    pub subject: Option<String>,
    /// The name of that JWT's holder.
    pub name: Option<String>,
    /// What a read of a range has returned.
    pub returned: Option<Returned>,
    /// Whether the event changes the cluster or the node, or exports credentials. Such records are kept longer.
    pub is_administrative: bool,
}

/// The keys with an audited prefix, or the IDs of the jobs, in a response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Returned {
    /// How many there are.
    pub count: usize,
    /// All of them, or the first ones and the last if the request selects every key in between.
    pub keys: Vec<Vec<u8>>,
}

impl AuditEvent {
    /// An event without keys.
    pub fn new(what: impl Into<String>, details: impl Into<String>) -> Self {
        Self { what: what.into(), details: details.into(), ..Self::default() }
    }
}

impl AuditRecord {
    /// The record of something that no client has requested. `who` is `cluster` or `node`.
    pub fn internal(at: WallTime, who: &str, event: AuditEvent) -> Self {
        Self {
            at,
            who: who.to_owned(),
            address: None,
            door: "internal",
            event: AuditEvent { is_administrative: true, ..event },
            outcome: "OK",
            reason: String::new(),
        }
    }

    /// The approximate size of the record in memory.
    pub fn bytes(&self) -> usize {
        let returned = self.event.returned.iter().flat_map(|returned| &returned.keys);
        let keys: usize =
            self.event.keys.iter().map(|(_, key)| key).chain(returned).map(|key| key.len() + 40).sum();
        let texts = [&self.who, &self.event.what, &self.event.details, &self.reason];
        size_of::<Self>()
            + texts.map(String::len).iter().sum::<usize>()
            + keys
            + self.event.end.as_ref().map_or(0, Vec::len)
    }

    /// The record as JSON, without a line feed. `time` is [`Self::at`], formatted for display.
    pub fn to_json(&self, time: &str) -> String {
        let Self { at: _, who, address, door, event, outcome, reason } = self;
        let mut line = Line::default();
        line.add("time", time);
        line.add("who", who);
        if let Some(subject) = &event.subject {
            line.add("subject", subject);
        }
        if let Some(name) = &event.name {
            line.add("name", name);
        }
        if let Some(address) = address {
            line.add("address", address);
        }
        line.add("door", door);
        line.add("what", &event.what);
        if !event.details.is_empty() {
            line.add("details", &event.details);
        }
        match &event.keys[..] {
            [] => {}
            [(operation, key)] => {
                line.add("operation", operation);
                line.add_bytes("key", key);
            }
            keys => {
                let each = keys.iter().map(|(verb, key)| {
                    let mut one = Line::default();
                    one.add_bytes(verb, key);
                    one.end()
                });
                line.add_json("keys", &format!("[{}]", each.collect::<Vec<_>>().join(",")));
            }
        }
        if let Some(end) = &event.end {
            line.add_bytes("end", end);
        }
        if event.keys_left_out > 0 {
            line.add("keys_left_out", &event.keys_left_out);
        }
        if let Some(Returned { count, keys }) = &event.returned {
            line.add("returned", count);
            let (texts, binary): (Vec<_>, Vec<_>) =
                keys.iter().partition(|key| std::str::from_utf8(key).is_ok());
            if !texts.is_empty() {
                line.add(
                    "returned_keys",
                    &Vec::from_iter(texts.iter().map(|key| String::from_utf8_lossy(key))),
                );
            }
            if !binary.is_empty() {
                line.add(
                    "returned_keys_base64",
                    &Vec::from_iter(binary.iter().map(|key| BASE64.encode(key))),
                );
            }
        }
        line.add("outcome", outcome);
        if !reason.is_empty() {
            line.add("reason", reason);
        }
        line.end()
    }
}

/// Builds a JSON object whose fields are in insertion order.
#[derive(Default)]
struct Line(String);

impl Line {
    fn add<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) {
        // Serializing a string or a number cannot fail.
        let json = serde_json::to_string(value).unwrap_or_default();
        self.add_json(name, &without_line_ends(json));
    }

    /// Adds the bytes as a string if they are UTF-8, and otherwise in base64 as the field `NAME_base64`.
    fn add_bytes(&mut self, name: &str, bytes: &[u8]) {
        match std::str::from_utf8(bytes) {
            Ok(text) => self.add(name, text),
            Err(_) => self.add(&format!("{name}_base64"), &BASE64.encode(bytes)),
        }
    }

    fn add_json(&mut self, name: &str, json: &str) {
        self.0.push(if self.0.is_empty() { '{' } else { ',' });
        self.0.push_str(&format!("\"{name}\":{json}"));
    }

    fn end(mut self) -> String {
        self.0.push('}');
        self.0
    }
}

/// Escapes the Unicode line separators and the terminal control characters that JSON leaves unescaped.
fn without_line_ends(json: String) -> String {
    let is_harmful = |letter: char| matches!(letter, '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}');
    if !json.contains(is_harmful) {
        return json;
    }
    let escaped = |letter: char| match is_harmful(letter) {
        true => format!("\\u{:04x}", u32::from(letter)),
        false => letter.to_string(),
    };
    json.chars().map(escaped).collect()
}

/// Receives audit records and writes them. All cores call it.
pub trait AuditSink: Send + Sync {
    /// Queues a record, or drops and counts it. Never blocks.
    fn take(&self, record: AuditRecord);

    /// How many records were dropped since the start.
    fn dropped(&self) -> u64;

    /// Whether records cannot be written now, or not as fast as they arrive.
    fn is_failing(&self) -> bool {
        false
    }

    /// Describes that failure.
    fn problem(&self) -> Option<String> {
        None
    }
}

/// A handle to the audit log. The default discards all records.
#[derive(Clone, Default)]
pub struct AuditLog(Option<Arc<dyn AuditSink>>);

impl AuditLog {
    /// A log that passes its records to `sink`.
    pub fn new(sink: impl AuditSink + 'static) -> Self {
        Self(Some(Arc::new(sink)))
    }

    /// Passes a record to the sink, if there is one.
    pub fn take(&self, record: AuditRecord) {
        if let Some(sink) = &self.0 {
            sink.take(record);
        }
    }

    /// How many records the sink has dropped since the start.
    pub fn dropped(&self) -> u64 {
        self.0.as_ref().map_or(0, |sink| sink.dropped())
    }

    /// See [`AuditSink::is_failing`].
    pub fn is_failing(&self) -> bool {
        self.0.as_ref().is_some_and(|sink| sink.is_failing())
    }

    /// See [`AuditSink::problem`].
    pub fn problem(&self) -> Option<String> {
        self.0.as_ref()?.problem()
    }
}

impl fmt::Debug for AuditLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AuditLog")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(keys: Vec<(&'static str, Vec<u8>)>) -> AuditRecord {
        AuditRecord {
            at: WallTime(0),
            who: "token:till".to_owned(),
            address: "10.0.0.7:5000".parse().ok(),
            door: "native",
            event: AuditEvent { what: "put".to_owned(), keys, ..AuditEvent::default() },
            outcome: "OK",
            reason: String::new(),
        }
    }

    #[test]
    fn audit_record_is_encoded_as_one_json_line() {
        assert_eq!(
            record(vec![("put", b"order/1".to_vec())]).to_json("now"),
            concat!(
                r#"{"time":"now","who":"token:till","address":"10.0.0.7:5000","door":"native","#,
                r#""what":"put","operation":"put","key":"order/1","outcome":"OK"}"#
            )
        );
        let several = record(vec![("put", b"a".to_vec()), ("delete", b"\xff".to_vec())]).to_json("now");
        assert!(several.contains(r#""keys":[{"put":"a"},{"delete_base64":"/w=="}],"outcome""#), "{several}");
    }

    #[test]
    fn key_cannot_forge_an_audit_line_or_field() {
        let key = "a\",\"who\":\"admin\"}\n{\"who\":\"admin\u{85}\u{2028}\u{2029}\u{9b}2J\r\u{1b}[2J\u{0}é";
        let line = record(vec![("put", key.as_bytes().to_vec())]).to_json("now");
        assert!(!line.contains(|letter: char| letter.is_control() || "\u{2028}\u{2029}".contains(letter)));
        let parsed: serde_json::Value = serde_json::from_str(&line).expect("it is JSON");
        assert_eq!((parsed["who"].as_str(), parsed["key"].as_str()), (Some("token:till"), Some(key)));
    }
}
