//! The digest by which an idempotency key recognizes its request. Python and the CLI use this code. The REST clients
//! follow the same format, which `docs/internals/client_rules.md` specifies, and which must never change.

use std::collections::BTreeMap;
use std::time::Duration;

use krita_json::{Increments, RawJson, deserialize};
use krita_proto::v1::operation::Operation as Wire;
use prost::Message;
use ring::digest::{SHA256, digest};

use super::AtomicBatch;
use crate::error::{Error, Result};
use crate::expiry::Expiry;
use crate::types::{BatchOperation, Operation};

/// A more deeply nested value is compared as bytes.
const DEPTH_MAX: usize = 128;

/// The digest of a transaction's request, which is JSON text, or empty if the transaction has none.
#[must_use]
pub fn digest_of_request(request: &[u8]) -> String {
    hash(&entry("transact", b"", request, ""))
}

impl AtomicBatch {
    /// The digest of what the batch writes. Conditions, bounds and points in time do not count, because a repeated call
    /// may have computed them again.
    ///
    /// # Errors
    /// An increment is invalid.
    pub fn digest(&self) -> Result<String> {
        let mut entries = Vec::new();
        for operation in &self.operations {
            let (kind, payload, ttl): (&str, Vec<u8>, Option<Duration>) = match operation {
                BatchOperation::Basic(Operation::Get { .. }) | BatchOperation::GetRecord(_) => continue,
                BatchOperation::Basic(Operation::Put { value, .. }) => ("put", value.to_vec(), None),
                BatchOperation::Basic(Operation::Delete { .. }) => ("delete", Vec::new(), None),
                BatchOperation::Put(put) => {
                    let ttl = if let Expiry::After(ttl) = put.expiry { Some(ttl) } else { None };
                    ("put", put.value.to_vec(), ttl)
                }
                BatchOperation::Add(add) => ("add", add.delta.to_string().into(), add.ttl),
                BatchOperation::AddSpread(add) => ("add_spread", add.delta.to_string().into(), add.ttl),
                BatchOperation::Touch(touch) => ("touch", Vec::new(), touch.ttl),
                BatchOperation::Patch(patch) => {
                    let increments =
                        Increments::new(patch.increments.clone()).map_err(Error::invalid_json)?;
                    let deltas = increments.to_wire().into_iter().map(|increment| {
                        let names = increment.path.unwrap_or_default().names;
                        format!("{}:{}", serde_json::json!(names.join("\0")), increment.delta)
                    });
                    let deltas = format!(",{{{}}}]", deltas.collect::<Vec<_>>().join(","));
                    ("patch", [b"[".as_slice(), &patch.patch[..], deltas.as_bytes()].concat(), patch.ttl)
                }
            };
            let ttl = ttl.map_or_else(String::new, |ttl| format!("{}ms", ttl.as_nanos().div_ceil(1_000_000)));
            entries.extend(entry(kind, operation.key(), &payload, &ttl));
        }
        for (queue, job) in &self.sends {
            if let Some(Wire::Send(send)) = job.clone().into_operation(queue, String::new())?.operation {
                entries.extend(entry("send", queue.as_bytes(), &send.body, &send.group));
            }
        }
        for (queue, receipt, update) in &self.updates {
            entries.extend(entry("update", b"", &update.to_operation(queue, receipt).encode_to_vec(), ""));
        }
        Ok(hash(&entries))
    }
}

fn hash(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().fold(String::new(), |hex, byte| format!("{hex}{byte:02x}"))
}

fn entry(kind: &str, key: &[u8], payload: &[u8], detail: &str) -> Vec<u8> {
    let json = RawJson::parse(payload).ok().and_then(|json| canonical(json, 0));
    let parts = [kind.as_bytes(), key, detail.as_bytes()].map(sized).concat();
    [parts, json.map_or_else(|| sized(payload), String::into_bytes)].concat()
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [format!("{}:", bytes.len()).as_bytes(), bytes].concat()
}

/// Spells equal JSON values alike, whatever their escapes, their order of members and their notation of numbers.
fn canonical(json: RawJson<'_>, depth: usize) -> Option<String> {
    let text = json.as_str();
    let quoted = |string: &str| format!("s{}:{string}", string.len());
    Some(match text.bytes().next().filter(|_| depth <= DEPTH_MAX)? {
        b'{' => {
            let members: BTreeMap<String, RawJson<'_>> = deserialize(text.as_bytes()).ok()?;
            let mut members: Vec<_> = members.into_iter().collect();
            members.sort_by(|a, b| a.0.encode_utf16().cmp(b.0.encode_utf16()));
            let members =
                members.iter().map(|(name, value)| Some(quoted(name) + &canonical(*value, depth + 1)?));
            format!("{{{}}}", members.collect::<Option<String>>()?)
        }
        b'[' => {
            let items: Vec<RawJson<'_>> = deserialize(text.as_bytes()).ok()?;
            format!("[{}]", items.iter().map(|item| canonical(*item, depth + 1)).collect::<Option<String>>()?)
        }
        b'"' => quoted(&deserialize::<String>(text.as_bytes()).ok()?),
        b't' | b'f' | b'n' => text.to_owned(),
        first => {
            let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
            let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
            let all = format!("{whole}{fraction}");
            let digits = all.trim_start_matches(['-', '0']);
            let exponent =
                i64::from(exponent.parse::<i32>().ok()?) + digits.len() as i64 - fraction.len() as i64;
            match digits.trim_end_matches('0') {
                "" => "+e0;".to_owned(),
                digits => format!("{}{digits}e{exponent};", if first == b'-' { '-' } else { '+' }),
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_have_one_digest() {
        let digest = |text: &str| digest_of_request(text.as_bytes());
        assert_eq!(
            digest(r#"{"b": [1.50, -0, 1e3], "a": "\u00e9"}"#),
            digest(r#"{"a":"é","b":[15e-1,0,1000]}"#)
        );
        let distinct =
            ["", "null", "1", "-1", "10", "\"1\"", "[1]", "01", "9007199254740992", "9007199254740993"];
        let digests: std::collections::BTreeSet<_> = distinct.map(digest).into();
        assert_eq!(digests.len(), distinct.len());
    }

    #[test]
    fn format_is_that_of_the_other_clients() {
        let json = br#"{"b":[-0.050,true],"a":"x"}"#;
        assert_eq!(entry("put", b"k", json, "5ms"), b"3:put1:k3:5ms{s1:as1:xs1:b[-5e-1;true]}");
        assert_eq!(entry("put", b"k", b"tea", ""), b"3:put1:k0:3:tea");
    }
}
