//! Formats specific results: keys, values, versions and the health of members.

use std::io::{self, Write};
use std::time::Duration;

use krita_proto::encryption_status::{EncryptionStatus, KeyReport};
use krita_proto::io_status::IoStatus;
use krita_proto::lease_status::LeaseStatus;
use kritaclient::{Added, Deadline, Deleted, Error, MemberHealth, Record, Written, v1};
use serde_json::{Map, Value, json};

use crate::output::{Document, Output, Printer, Style, insert_bytes, shown, with_bytes};

/// How JSON and YAML show a stored value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueForm {
    /// As a string, in the field `value` or `value_base64`.
    Bytes,
    /// As JSON in the field `json` if it is JSON, and otherwise as bytes.
    Json,
}

impl ValueForm {
    fn document(self, value: &[u8], output: Output) -> Option<Document<'_>> {
        let is_wanted = self == Self::Json && matches!(output, Output::Json | Output::Yaml);
        is_wanted.then(|| Document::new(value)).flatten()
    }
}

/// Prints the version of a write.
///
/// # Errors
/// The output cannot be written.
pub fn written(print: &mut Printer<'_>, written: Written) -> io::Result<()> {
    if print.output() == Output::Raw {
        return Ok(());
    }
    print.result(
        |out| writeln!(out, "OK version {}", written.version),
        || json!({ "version": written.version }),
    )
}

/// Prints the result of an add: the sum, or the version if there is no sum.
///
/// # Errors
/// The output cannot be written.
pub fn added(print: &mut Printer<'_>, added: Added) -> io::Result<()> {
    match added.value {
        None => written(print, Written { version: added.version }),
        Some(sum) if print.output() == Output::Raw => print.bytes(sum.to_string().as_bytes()),
        Some(sum) => {
            print.result(|out| writeln!(out, "{sum}"), || json!({ "value": sum, "version": added.version }))
        }
    }
}

/// Prints the result of a delete.
///
/// # Errors
/// The output cannot be written.
pub fn deleted(print: &mut Printer<'_>, deleted: Deleted) -> io::Result<()> {
    if print.output() == Output::Raw {
        return Ok(());
    }
    let text = |out: &mut dyn Write| {
        if deleted.existed {
            writeln!(out, "OK version {}", deleted.version)
        } else {
            writeln!(out, "OK the key was absent")
        }
    };
    print.result(text, || json!({ "existed": deleted.existed, "version": deleted.version }))
}

/// Prints what a write would do, for a dry run.
///
/// # Errors
/// The output cannot be written.
pub fn would(print: &mut Printer<'_>, what: &str, current_version: u64) -> io::Result<()> {
    let text = |out: &mut dyn Write| match current_version {
        0 => writeln!(out, "would {what}: the key is absent now"),
        version => writeln!(out, "would {what}: the key has version {version} now"),
    };
    print.result(text, || json!({ "dry_run": true, "would": what, "current_version": current_version }))
}

/// Prints a value that was read.
///
/// # Errors
/// The output cannot be written.
pub fn entry(print: &mut Printer<'_>, entry: &Record, form: ValueForm) -> io::Result<()> {
    if print.output() == Output::Raw {
        return print.bytes(&entry.value);
    }
    let (style, output) = (print.style(), print.output());
    if let Some(document) = form.document(&entry.value, output) {
        return print.result_with_document(record_fields(entry, output), document);
    }
    let text = |out: &mut dyn Write| {
        bytes(out, &entry.value, style)?;
        end_line(out, entry.deadline, style)
    };
    print.result(text, || with_bytes(record_fields(entry, output).into(), "value", &entry.value))
}

/// Prints one key of a list, with its value unless `form` is `None`.
///
/// # Errors
/// The output cannot be written.
pub fn scanned(
    print: &mut Printer<'_>,
    key: &[u8],
    item: &Record,
    form: Option<ValueForm>,
) -> io::Result<()> {
    let has_value = form.is_some();
    if print.output() == Output::Raw {
        return print.raw_fields(std::iter::once(key).chain(has_value.then_some(&item.value[..])));
    }
    let (style, output) = (print.style(), print.output());
    let fields = || {
        let mut object = record_fields(item, output);
        insert_bytes(&mut object, "key", key);
        object
    };
    if let Some(document) = form.and_then(|form| form.document(&item.value, output)) {
        return print.item_with_document(fields(), document);
    }
    let text = |out: &mut dyn Write| {
        bytes(out, key, style)?;
        if has_value {
            out.write_all(b"\t")?;
            bytes(out, &item.value, style)?;
        }
        end_line(out, item.deadline, style)
    };
    print.item(text, || {
        let mut object = fields();
        if has_value {
            insert_bytes(&mut object, "value", &item.value);
        }
        Value::Object(object)
    })
}

/// A record's version and deadline.
pub(crate) fn record_fields(record: &Record, output: Output) -> Map<String, Value> {
    let mut object = Map::from_iter([("version".to_owned(), record.version.into())]);
    insert_deadline(&mut object, record.deadline, output);
    object
}

/// Adds a key's deadline to its result. JSON and YAML get the fields of the REST API.
fn insert_deadline(object: &mut Map<String, Value>, deadline: Option<Deadline>, output: Output) {
    object.extend(deadline.and_then(|deadline| match output {
        Output::Json | Output::Yaml => {
            let remaining_ms = deadline.expires_in.as_millis() as u64;
            let fields = json!({ "at_ms": deadline.at_ms(), "remaining_ms": remaining_ms, "lease": deadline.is_lease });
            Some(("deadline".to_owned(), fields))
        }
        Output::Table => Some(("expires_in".to_owned(), time_left(deadline).into())),
        Output::Text | Output::Raw => None,
    }));
}

/// Ends a line of text. The deadline is appended only on a terminal, because a script would read it as part of the
/// value.
fn end_line(out: &mut dyn Write, deadline: Option<Deadline>, style: Style) -> io::Result<()> {
    match deadline.filter(|_| style.is_terminal()) {
        Some(deadline) => {
            writeln!(out, "\t{}", style.doubtful(&format!("(expires in {})", time_left(deadline))))
        }
        None => writeln!(out),
    }
}

/// Formats the time until a deadline. It is shown in whole seconds, unless it is below one second.
fn time_left(deadline: Deadline) -> String {
    let left = deadline.expires_in;
    let shown = if left.as_secs() == 0 { left } else { Duration::from_secs(left.as_secs()) };
    humantime::format_duration(shown).to_string()
}

/// Writes bytes unchanged, or with control characters escaped on a terminal.
pub(crate) fn bytes(out: &mut dyn Write, bytes: &[u8], style: Style) -> io::Result<()> {
    if !style.is_terminal() {
        return out.write_all(bytes);
    }
    // Line feeds and tabs are not escaped.
    for (number, line) in bytes.split(|byte| *byte == b'\n').enumerate() {
        if number > 0 {
            out.write_all(b"\n")?;
        }
        for (number, cell) in line.split(|byte| *byte == b'\t').enumerate() {
            if number > 0 {
                out.write_all(b"\t")?;
            }
            out.write_all(shown(cell).as_bytes())?;
        }
    }
    Ok(())
}

/// Whether a member is serving requests and reports no problems.
pub fn is_healthy(member: &MemberHealth) -> bool {
    member
        .status
        .as_ref()
        .is_ok_and(|status| kritaclient::condition::is_serving(status) && status.problems.is_empty())
}

/// Whether a member rejected the token or the client's configuration. Such an error says nothing about the member's
/// health.
pub fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Denied(_) | Error::Configuration(_))
}

/// Prints the health of each member.
///
/// # Errors
/// The output cannot be written.
pub fn health(print: &mut Printer<'_>, members: &[MemberHealth]) -> io::Result<()> {
    let style = print.style();
    print.result(
        |out| members.iter().try_for_each(|member| health_text(out, member, style)),
        || health_value(members),
    )
}

/// The health of all members, as JSON.
pub(crate) fn health_value(members: &[MemberHealth]) -> Value {
    let healthy = members.iter().all(is_healthy);
    let members: Vec<_> = members.iter().map(member_value).collect();
    json!({ "healthy": healthy, "members": members })
}

/// Writes a member's health as one line, and one more for each problem.
///
/// # Errors
/// The output cannot be written.
pub fn health_text(out: &mut dyn Write, member: &MemberHealth, style: Style) -> io::Result<()> {
    let name = if member.node_id.is_empty() { "?" } else { &member.node_id };
    let name = style.strong(name);
    let address = &member.address;
    match &member.status {
        Ok(status) => {
            let verdict = if is_healthy(member) { style.good("healthy") } else { style.bad("unhealthy") };
            writeln!(
                out,
                "{name}  {address}  {verdict}  {}  leads {} of {} shards, {} with a leader",
                status.state, status.shards_led, status.shards_total, status.shards_with_leader
            )?;
            status.problems.iter().try_for_each(|problem| writeln!(out, "    {problem}"))
        }
        Err(error) if is_refusal(error) => {
            writeln!(
                out,
                "{name}  {address}  {}  the status request was rejected",
                style.doubtful("unknown")
            )?;
            writeln!(out, "    {error}")
        }
        Err(error) => {
            writeln!(out, "{name}  {address}  {}  unreachable", style.bad("unhealthy"))?;
            writeln!(out, "    {error}")
        }
    }
}

/// A member's encryption at rest; `None` if it is off or unknown.
pub(crate) fn encryption(member: &MemberHealth) -> Option<EncryptionStatus> {
    EncryptionStatus::of(member.status.as_ref().ok()?.diagnostics.as_ref()?)
}

/// A member's encryption keys.
pub(crate) fn keys(member: &MemberHealth) -> KeyReport {
    KeyReport::of(member.status.as_ref().ok().and_then(|status| status.diagnostics.as_ref()))
}

fn member_value(member: &MemberHealth) -> Value {
    let mut value = match &member.status {
        Ok(status) => json!({
            "healthy": is_healthy(member),
            "state": status.state,
            "shards_total": status.shards_total,
            "shards_led": status.shards_led,
            "shards_with_leader": status.shards_with_leader,
            "cores": status.cores,
            "uptime_ms": status.uptime_ms,
            "version": status.version,
            "problems": status.problems,
            "storage": status.storage.as_ref().map(storage_value),
        }),
        Err(error) if is_refusal(error) => {
            json!({ "healthy": null, "state": "unknown", "problems": [error.to_string()] })
        }
        Err(error) => json!({ "healthy": false, "state": "unreachable", "problems": [error.to_string()] }),
    };
    if let Some(IoStatus { backend, reason }) = member.status.as_ref().ok().and_then(IoStatus::of) {
        value["io_backend"] = json!({ "name": backend, "reason": reason });
    }
    if let Some(LeaseStatus { is_on, reason }) = member.status.as_ref().ok().and_then(LeaseStatus::of) {
        value["leader_lease"] = json!({ "enabled": is_on, "reason": reason });
    }
    if let Some(EncryptionStatus { data_key, plaintext_bytes, old_key_bytes }) = encryption(member) {
        let KeyReport { keys, problem } = keys(member);
        let keys = keys
            .iter()
            .map(|it| json!({ "name": it.name, "fingerprint": it.fingerprint, "since_ms": it.since_ms }));
        value["encryption"] = json!({
            "keys": Vec::from_iter(keys),
            "key_problem": problem,
            "data_key": data_key,
            "plaintext_bytes": plaintext_bytes,
            "old_key_bytes": old_key_bytes,
        });
    }
    value["node_id"] = member.node_id.clone().into();
    value["node_number"] = member.node_number.into();
    value["address"] = member.address.clone().into();
    value
}

fn storage_value(storage: &v1::StorageStatus) -> Value {
    json!({
        "free_bytes": free_bytes(storage),
        "full": storage.full,
        "logs_scrubbing": storage.logs_scrubbing,
        "scrub_passes": storage.scrub_passes,
        "scrub_bytes": storage.scrub_bytes,
        "damages": storage.damages,
        "values_repaired": storage.values_repaired,
        "divergences": storage.divergences,
        "shards_suspect": storage.shards_suspect,
    })
}

/// The free space on a node's disk, if the node knows it.
pub(crate) fn free_bytes(storage: &v1::StorageStatus) -> Option<u64> {
    Some(storage.free_bytes).filter(|bytes| *bytes != u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kritaclient::ErrorCode;

    fn printed(output: Output, print: impl FnOnce(&mut Printer<'_>) -> io::Result<()>) -> Vec<u8> {
        let mut out = Vec::new();
        print(&mut Printer::new(&mut out, output, Style::PLAIN)).unwrap();
        out
    }

    #[test]
    fn values_are_printed_in_each_output_format() {
        let entry_of = |value: &'static [u8]| Record::new(value.to_vec().into(), 7);
        for (output, value, expected) in [
            (Output::Text, &b"v"[..], &b"v\n"[..]),
            (Output::Raw, b"v\xff\n", b"v\xff\n"),
            (Output::Json, b"v\n", b"{\"value\":\"v\\n\",\"version\":7}\n"),
            (Output::Json, b"\xff", b"{\"value_base64\":\"/w==\",\"version\":7}\n"),
            (Output::Yaml, b"v", b"value: v\nversion: 7\n"),
            (Output::Table, b"v", b"VALUE    VERSION\nv        7\n"),
        ] {
            assert_eq!(printed(output, |print| entry(print, &entry_of(value), ValueForm::Bytes)), expected);
        }
        let item = Record::new("v".into(), 1);
        for (output, has_value, expected) in [
            (Output::Raw, false, &b"k\0"[..]),
            (Output::Raw, true, b"k\0v\0"),
            (Output::Text, false, b"k\n"),
            (Output::Text, true, b"k\tv\n"),
        ] {
            assert_eq!(
                printed(output, |print| scanned(print, b"k", &item, has_value.then_some(ValueForm::Bytes))),
                expected
            );
        }
        let version = Written { version: 3 };
        assert_eq!(printed(Output::Text, |print| written(print, version)), b"OK version 3\n");
        let gone = Deleted { existed: false, version: 0 };
        let json = printed(Output::Json, |print| deleted(print, gone));
        assert_eq!(json, b"{\"existed\":false,\"version\":0}\n");
    }

    #[test]
    fn json_form_preserves_numbers_and_prints_non_json_values_as_bytes() {
        let json = "{ \"n\": 9007199254740993.10 }\n";
        let text = |output, value: &'static str| {
            let record = Record::new(value.into(), 7);
            String::from_utf8(printed(output, |print| entry(print, &record, ValueForm::Json))).unwrap()
        };
        assert_eq!(text(Output::Json, json), "{\"version\":7,\"json\":{\"n\":9007199254740993.10}}\n");
        assert_eq!(text(Output::Yaml, json), "version: 7\njson: {\"n\": 9007199254740993.10}\n");
        assert_eq!(text(Output::Json, "{"), "{\"value\":\"{\",\"version\":7}\n");
        assert_eq!(text(Output::Raw, json), json);
    }

    #[test]
    fn json_values_round_trip_through_a_yaml_list() {
        let record = Record::new(r#"{"a":["NO",null]}"#.into(), 7);
        let yaml = printed(Output::Yaml, |print| {
            (0..2).try_for_each(|_| scanned(print, b"k", &record, Some(ValueForm::Json)))?;
            print.end_list()
        });
        let items: Vec<Value> = serde_saphyr::from_str(&String::from_utf8(yaml).unwrap()).unwrap();
        assert_eq!(items, vec![json!({ "key": "k", "version": 7, "json": { "a": ["NO", null] } }); 2]);
    }

    #[test]
    fn deadline_leaves_text_and_raw_output_unchanged() {
        let mut record = Record::new("v".into(), 7);
        record.deadline = Some(v1::Deadline { at_ms: 99_000, remaining_ms: 61_500, lease: false }.into());
        let text = |output| {
            String::from_utf8(printed(output, |print| entry(print, &record, ValueForm::Bytes))).unwrap()
        };
        assert_eq!((text(Output::Text), text(Output::Raw)), ("v\n".to_owned(), "v".to_owned()));
        assert_eq!(text(Output::Table), "VALUE    VERSION    EXPIRES_IN\nv        7          1m 1s\n");
        let json: Value = serde_json::from_str(&text(Output::Json)).unwrap();
        assert_eq!(json["deadline"], json!({ "at_ms": 99_000, "remaining_ms": 61_500, "lease": false }));
    }

    fn member(status: Result<v1::NodeStatusReply, Error>) -> MemberHealth {
        MemberHealth { node_number: 1, node_id: "node1".to_owned(), address: "a:1".to_owned(), status }
    }

    #[test]
    fn unreachable_members_are_listed_as_unhealthy() {
        let serving = v1::NodeStatusReply {
            state: "serving".to_owned(),
            shards_total: 64,
            shards_led: 20,
            shards_with_leader: 64,
            ..Default::default()
        };
        let healthy = member(Ok(serving.clone()));
        let headless = member(Ok(v1::NodeStatusReply { shards_with_leader: 63, ..serving.clone() }));
        let forming = member(Ok(v1::NodeStatusReply { state: "forming".to_owned(), ..serving }));
        let gone = member(Err(Error::new(ErrorCode::Unavailable, "no route")));
        assert_eq!([&healthy, &headless, &forming, &gone].map(is_healthy), [true, false, false, false]);
        let text = printed(Output::Text, |print| health(print, &[healthy, gone.clone()]));
        assert_eq!(
            String::from_utf8(text).unwrap(),
            "node1  a:1  healthy  serving  leads 20 of 64 shards, 64 with a leader\n\
             node1  a:1  unhealthy  unreachable\n    UNAVAILABLE: no route\n"
        );
        let json = printed(Output::Json, |print| health(print, &[gone]));
        let json: Value = serde_json::from_slice(&json).unwrap();
        assert_eq!(json["healthy"], false);
        assert_eq!(json["members"][0]["state"], "unreachable");
    }

    #[test]
    fn member_that_rejects_the_token_is_not_reported_as_unhealthy() {
        let refused = member(Err(Error::new(ErrorCode::Unauthenticated, "who are you")));
        let text = printed(Output::Text, |print| health(print, std::slice::from_ref(&refused)));
        assert!(!String::from_utf8(text).unwrap().contains("unhealthy"));
        assert_eq!(member_value(&refused)["healthy"], Value::Null);
    }
}
