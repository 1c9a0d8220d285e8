//! `batch`: runs the operations in a file, either each with its own result, or all as one transaction with `--atomic`.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use krita_proto::ordering::CollectTree as _;
use krita_toolkit::chunks::{OutcomeResolver, with_duplicate_key};
use kritaclient::json::{Increments, validate_patch};
use kritaclient::{
    Add, AddSpread, Added, AtomicBatch, BatchOperation, BatchOutcome, Condition, Error, ExpiringPut, Expiry,
    IdempotencyKey, JobUpdate, NewJob, Operation, OperationOutcome, Patch, Record, ScannedRange, Touch,
    Written, v1,
};
use serde_json::{Map, Value, json};

use super::batch_jobs;
use super::elements::fields;
use super::expiry::parse_ttl;
use super::forms::{InputKind, JsonLines, as_lines};
use super::idempotency;
use super::lines::{bytes_of, object};
use super::write::{check_cell, open, settled};
use crate::connection::Target;
use crate::failure::{Failure, Result, refused};
use crate::note;
use crate::output::{Output, Printer, shown, with_bytes};
use crate::print::record_fields;

/// Limits on a batch's operations and input size, because it is held in memory.
const OPERATIONS_MAX: usize = 100_000;
const BYTES_MAX: u64 = 256 * 1024 * 1024;

/// The atomicity of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Atomicity {
    /// A plain batch, in which at most the operations on one slice are atomic.
    PerSlice,
    /// One transaction.
    Transaction,
}

/// Runs the operations in a file.
pub(super) fn run(
    file: &Path,
    atomicity: Atomicity,
    once: Option<IdempotencyKey>,
    dry_run: bool,
    target: &Target,
    print: &mut Printer<'_>,
) -> Result {
    if once.is_some() && atomicity == Atomicity::PerSlice {
        return Err(Failure::Usage("--idempotency-key requires --atomic".to_owned()));
    }
    let contents = if file == Path::new("-") {
        read(io::stdin().lock(), "stdin")?
    } else {
        read(BufReader::new(open(file)?), &file.display().to_string())?
    };
    let AtomicBatch { operations, checks, ranges, queries, sends, updates, .. } = &contents;
    let (checked, jobs) = (checks.len() + ranges.len() + queries.len(), sends.len() + updates.len());
    let mut keys = BTreeSet::new();
    if let Some(twice) = operations.iter().map(BatchOperation::key).find(|key| !keys.insert(*key)) {
        let reason = format!(
            "duplicate key {}: a key may appear only once in a batch; nothing was applied",
            shown(twice)
        );
        return Err(Failure::Refused(reason));
    }
    if atomicity == Atomicity::Transaction && operations.len() + checked + jobs == 0 {
        return Err(refused!("{} has no operations", file.display()));
    }
    drop(keys);
    if atomicity == Atomicity::PerSlice && jobs > 0 {
        return Err(Failure::Refused(
            "an operation on a job requires --atomic; nothing was applied".to_owned(),
        ));
    }
    if atomicity == Atomicity::PerSlice
        && operations.iter().any(|it| matches!(it, BatchOperation::AddSpread(_)))
    {
        return Err(Failure::Refused("a spread add requires --atomic; nothing was applied".to_owned()));
    }
    if atomicity == Atomicity::PerSlice && checked > 0 {
        let reason = "a check requires --atomic, because it must hold across all shards; nothing was applied";
        return Err(Failure::Refused(reason.to_owned()));
    }
    let returns_sum =
        |operation: &BatchOperation| matches!(operation, BatchOperation::Add(add) if add.return_value);
    if atomicity == Atomicity::Transaction && operations.iter().any(returns_sum) {
        let reason = "--atomic does not allow return_value, because a transaction returns no sums; nothing was applied";
        return Err(Failure::Refused(reason.to_owned()));
    }
    if atomicity == Atomicity::PerSlice && operations.is_empty() {
        note::say("note: the batch has no operations; nothing was applied");
    }
    if dry_run {
        let writes = operations.iter().filter(|operation| operation.is_write()).count() + jobs;
        let gets = operations.len() + jobs - writes;
        if atomicity == Atomicity::Transaction && gets > 0 {
            return Err(Failure::Refused(NO_GETS.to_owned()));
        }
        return print.line(
            format_args!("would do {writes} writes and {gets} gets"),
            json!({ "dry_run": true, "writes": writes, "gets": gets }),
        );
    }
    match atomicity {
        Atomicity::PerSlice => {}
        Atomicity::Transaction if operations.iter().all(BatchOperation::is_write) => {
            let changed = operations.len() + jobs;
            let client = target.client()?;
            if let Some(key) = once {
                let result = client.commit_once(key, contents.clone());
                let once = result.map_err(|error| with_failed_key(error, operations, checks))?;
                return idempotency::show(once, print);
            }
            match client.commit_atomic(contents.clone()) {
                Err(error @ Error::UnknownOutcome(_)) => drop(settled(client, error)?),
                ended => ended.map_err(|error| with_failed_key(error, operations, checks))?,
            }
            return print.line(
                format_args!("OK applied {changed} operations at one moment"),
                json!({ "applied": changed, "checked": checked }),
            );
        }
        Atomicity::Transaction => return Err(Failure::Refused(NO_GETS.to_owned())),
    }
    let client = target.client()?;
    let results = client.run_batch(operations.clone());
    let (mut failed, mut settled, mut printed) = (None, OutcomeResolver::new(client), Ok(()));
    for (operation, result) in operations.iter().zip(results) {
        let result = match (result, operation) {
            // If a get's outcome is unknown, repeat the get, because it changes nothing.
            (Err(Error::UnknownOutcome(_)), BatchOperation::GetRecord(key)) => {
                client.get_record(key.clone()).map(Outcome::Got)
            }
            (Err(error), _) => settled.outcome(error).map(Outcome::Applied),
            (Ok(BatchOutcome::Basic(OperationOutcome::Put(written))), _) => {
                Ok(Outcome::Applied(written.version))
            }
            (Ok(BatchOutcome::Basic(OperationOutcome::Deleted { existed })), _) => {
                Ok(Outcome::Deleted { existed })
            }
            (Ok(BatchOutcome::Record(record)), _) => Ok(Outcome::Got(record)),
            (Ok(BatchOutcome::Touched(written)), _) => Ok(Outcome::Touched(written)),
            (Ok(BatchOutcome::Added(added)), _) => Ok(Outcome::Added(added)),
            (Ok(other), _) => unreachable!("no operation of this command has the outcome {other:?}"),
        };
        // Continue after stdout is closed, so that the exit code still reports any failure.
        printed = printed.and_then(|()| show(print, operation, &result));
        failed = failed.or(result.err());
    }
    let printed = printed.and_then(|()| print.end_list());
    failed.map_or_else(|| Ok(printed?), |error| Err(error.into()))
}

/// Adds the key to the message of a failed condition. The error's index counts the operations first, and then the
/// checks.
fn with_failed_key(error: Error, operations: &[BatchOperation], checks: &[(Bytes, u64)]) -> Error {
    let Error::ConditionFailed { current_version, operation, mut detail } = error else {
        return with_duplicate_key(error);
    };
    let changed: BTreeSet<&Bytes> = operations.iter().map(BatchOperation::key).collect_tree();
    let left: BTreeSet<&Bytes> = checks.iter().map(|(key, _)| key).collect_tree();
    let mut keys = operations.iter().map(BatchOperation::key).chain(left.difference(&changed).copied());
    let what = keys.nth(operation).map_or_else(|| "checked range".to_owned(), |key| shown(key).into_owned());
    detail.message = format!("{what}: {}", detail.message);
    Error::ConditionFailed { current_version, operation, detail }
}

const NO_GETS: &str =
    "--atomic does not allow gets: read the keys first, then check their versions; nothing was applied";

pub(crate) fn read(from: impl BufRead, name: &str) -> Result<AtomicBatch> {
    let from = as_lines(from, InputKind::Operations);
    let from = from.map_err(|error| refused!("{name}: {error}; nothing was applied"))?;
    let JsonLines { mut lines, is_table, .. } = from;
    let (mut batch, mut count) = (AtomicBatch::default(), 0);
    let refused =
        |position: String, reason: &str| refused!("{name}, {position}: {reason}; nothing was applied");
    loop {
        let line = match lines.next() {
            Ok(Some(line)) => line.to_vec(),
            Ok(None) => return Ok(batch),
            Err(error) => return Err(refused(lines.position(), &error.to_string())),
        };
        // Every cell of a table is a string, which would be stored with its quotes.
        if is_table && object(&line).is_ok_and(|object| object.contains_key("json")) {
            return Err(refused(lines.position(), "a table has no column \"json\": name it \"value\""));
        }
        let line = parse(&line).map_err(|reason| refused(lines.position(), &reason))?;
        if let Line::Operation(
            BatchOperation::Basic(Operation::Put { key, value, .. })
            | BatchOperation::Put(ExpiringPut { key, value, .. }),
        ) = &line
        {
            check_cell(key, value)
                .map_err(|it| refused(lines.position(), &it.message().unwrap_or_default()))?;
        }
        match line {
            Line::Operation(operation) => batch.operations.push(operation),
            Line::Check(key, version) => batch.checks.push((key, version)),
            Line::CheckRange(range) => batch.ranges.push(range),
            Line::CheckQuery(query) => batch.queries.push(query),
            Line::Send(send) => batch.sends.push(send),
            Line::Update(update) => batch.updates.push(update),
        }
        count += 1;
        if count > OPERATIONS_MAX || lines.offset > BYTES_MAX {
            let reason = format!(
                "a batch is limited to {OPERATIONS_MAX} operations and {} MiB; use import to load more",
                BYTES_MAX >> 20
            );
            return Err(refused(lines.position(), &reason));
        }
    }
}

/// The valid fields of an operation. Others are rejected, because a misspelled condition would otherwise be ignored.
const FIELDS: [&str; 12] = [
    "op",
    "key",
    "key_base64",
    "value",
    "value_base64",
    "if_absent",
    "if_version",
    "if_value",
    "if_value_base64",
    "ttl",
    "keep_ttl",
    "persist",
];

/// A parsed line.
#[derive(Clone, PartialEq, Debug)]
enum Line {
    Operation(BatchOperation),
    /// The key must have this version.
    Check(Bytes, u64),
    /// The range must be unchanged since it was scanned.
    CheckRange(ScannedRange),
    /// The result of the query must be unchanged.
    CheckQuery(v1::OperationCheckRange),
    Send((String, NewJob)),
    Update((String, String, JobUpdate)),
}

/// Converts the REST form `{"put": {...}}` to `{"op": "put", ...}`.
fn flatten(mut object: Map<String, Value>) -> Map<String, Value> {
    const NAMES: [&str; 16] = [
        "put",
        "patch",
        "add",
        "add_spread",
        "touch",
        "delete",
        "get",
        "check",
        "check_range",
        "send",
        "ack",
        "nack",
        "extend",
        "cancel",
        "reschedule",
        "check_job",
    ];
    let op = object.keys().find(|key| NAMES.contains(&key.as_str())).cloned();
    let Some(op) = op.filter(|op| object.len() == 1 && object[op].is_object()) else { return object };
    let Some(Value::Object(mut fields)) = object.remove(&op) else { return object };
    fields.insert("op".to_owned(), op.into());
    fields
}

/// Rejects duplicate fields, which are ambiguous. Returns the fields.
fn distinct_fields(object: &str) -> Result<Vec<(String, &str)>, String> {
    let fields = fields(object)?;
    let mut names = BTreeSet::new();
    if let Some((twice, _)) = fields.iter().find(|(name, _)| !names.insert(name)) {
        return Err(format!("the field \"{twice}\" appears twice"));
    }
    Ok(fields)
}

fn parse(line: &[u8]) -> Result<Line, String> {
    let mut object = flatten(object(line)?);
    if let [(_, inner)] = distinct_fields(&String::from_utf8_lossy(line))?[..]
        && inner.starts_with('{')
    {
        distinct_fields(inner)?;
    }
    if let Some(json) = object.remove("json")
        && (object.contains_key("value_base64") || object.insert("value".to_owned(), json).is_some())
    {
        return Err("both \"json\" and a value are set: remove one".to_owned());
    }
    match object.get("op").and_then(Value::as_str) {
        Some("check_range") => return range_check(&object),
        Some("add_spread") => return add_spread(&object).map(|add| Line::Operation(add.into())),
        Some("send") => return batch_jobs::send(&object).map(Line::Send),
        Some(op @ ("ack" | "nack" | "extend")) => return batch_jobs::update(op, &object).map(Line::Update),
        Some(op @ ("cancel" | "reschedule" | "check_job")) => {
            return batch_jobs::edit(op, &object).map(Line::Update);
        }
        Some("add") => return add(&object).map(|add| Line::Operation(add.into())),
        Some("patch") => return patch(&object).map(|patch| Line::Operation(patch.into())),
        Some(_) | None => {}
    }
    check_fields(&object, &FIELDS)?;
    let key = key(&object)?;
    let value = bytes_of(&object, "value")?;
    let condition = condition(&object)?;
    let op = object.get("op").and_then(Value::as_str);
    let expiry = expiry(&object, op)?;
    match (op, value) {
        (Some("put"), Some(value)) => Ok(Line::Operation(match expiry {
            Some(expiry) => ExpiringPut::new(key, value, expiry).condition(condition).into(),
            None => Operation::Put { key, value, condition }.into(),
        })),
        (Some("put"), None) => Err("a put needs \"value\" or \"value_base64\"".to_owned()),
        (Some("touch"), None) => match expiry {
            Some(Expiry::After(ttl)) => Ok(Line::Operation(Touch::new(key, ttl).condition(condition).into())),
            Some(_) => Ok(Line::Operation(Touch::persist(key).condition(condition).into())),
            None => Err("a touch needs \"ttl\" or \"persist\"".to_owned()),
        },
        (Some("delete"), None) => Ok(Line::Operation(Operation::Delete { key, condition }.into())),
        (Some("get"), None) if condition == Condition::None => {
            Ok(Line::Operation(BatchOperation::GetRecord(key)))
        }
        (Some("check"), None) => match condition {
            Condition::IfVersion(version) => Ok(Line::Check(key, version)),
            Condition::None | Condition::IfValue(_) => {
                Err("a check needs \"if_version\" or \"if_absent\"".to_owned())
            }
        },
        (Some("get"), None) => Err("a get takes no condition".to_owned()),
        (Some(op @ ("touch" | "delete" | "get" | "check")), Some(_)) => Err(format!("a {op} takes no value")),
        (Some(_) | None, _) => {
            let names = "put, patch, add, add_spread, touch, delete, get, check, check_range, send, ack, nack, \
                         extend, cancel, reschedule or check_job";
            Err(format!("\"op\" must be {names}"))
        }
    }
}

/// Parses the expiry option of a put or a touch.
fn expiry(object: &Map<String, Value>, op: Option<&str>) -> Result<Option<Expiry>, String> {
    match (op, ttl(object)?, flag(object, "keep_ttl")?, flag(object, "persist")?) {
        (_, None, false, false) => Ok(None),
        (Some("put" | "touch"), Some(ttl), false, false) => Ok(Some(Expiry::After(ttl))),
        (Some("put"), None, true, false) => Ok(Some(Expiry::Keep)),
        (Some("touch"), None, false, true) => Ok(Some(Expiry::Never)),
        (Some("put"), ..) => Err("a put takes either \"ttl\" or \"keep_ttl\"".to_owned()),
        (Some("touch"), ..) => Err("a touch takes either \"ttl\" or \"persist\"".to_owned()),
        _others => Err("only a put, a patch, an add or a touch takes a TTL".to_owned()),
    }
}

fn ttl(object: &Map<String, Value>) -> Result<Option<Duration>, String> {
    let parse = |value: &Value| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        parse_ttl(&text).map_err(|reason| format!("invalid \"ttl\" {value}: {reason}"))
    };
    object.get("ttl").map(parse).transpose()
}

fn flag(object: &Map<String, Value>, name: &str) -> Result<bool, String> {
    object
        .get(name)
        .map_or(Some(false), Value::as_bool)
        .ok_or_else(|| format!("\"{name}\" must be true or false"))
}

pub(super) fn check_fields(object: &Map<String, Value>, valid: &[&str]) -> Result<(), String> {
    let unknown = object.keys().find(|field| !valid.contains(&field.as_str()));
    unknown.map_or(Ok(()), |unknown| {
        Err(format!("unknown field \"{unknown}\" (valid fields: {})", valid.join(", ")))
    })
}

fn key(object: &Map<String, Value>) -> Result<Bytes, String> {
    Ok(bytes_of(object, "key")?.ok_or("missing field \"key\" or \"key_base64\"")?)
}

fn add(object: &Map<String, Value>) -> Result<Add, String> {
    check_fields(
        object,
        &["op", "key", "key_base64", "delta", "at_least", "at_most", "return_value", "ttl"],
    )?;
    let integer = |name: &str| {
        let invalid = || format!("\"{name}\" must be a signed 64-bit integer");
        object.get(name).map(|value| value.as_i64().ok_or_else(invalid)).transpose()
    };
    let (at_least, at_most) = (integer("at_least")?, integer("at_most")?);
    if at_least.zip(at_most).is_some_and(|(at_least, at_most)| at_least > at_most) {
        return Err("\"at_least\" must not be greater than \"at_most\"".to_owned());
    }
    let delta = integer("delta")?.ok_or("an add needs \"delta\"")?;
    let return_value = flag(object, "return_value")?;
    let mut add = Add::new(key(object)?, delta);
    (add.at_least, add.at_most, add.return_value) = (at_least, at_most, return_value);
    add.ttl = ttl(object)?;
    Ok(add)
}

fn add_spread(object: &Map<String, Value>) -> Result<AddSpread, String> {
    check_fields(object, &["op", "key", "key_base64", "delta", "ttl"])?;
    let Add { key, delta, ttl, .. } = add(object)?;
    let mut add = AddSpread::new(key, delta);
    add.ttl = ttl;
    Ok(add)
}

fn patch(object: &Map<String, Value>) -> Result<Patch, String> {
    let shared = FIELDS.into_iter().filter(|field| !matches!(*field, "keep_ttl" | "persist"));
    check_fields(object, &shared.chain(["create", "if_exists", "increment"]).collect::<Vec<_>>())?;
    let increments = match object.get("increment").map(Value::as_str) {
        Some(Some(text)) => {
            Increments::parse(text).map_err(|error| format!("invalid increment: {error}"))?.into_vec()
        }
        Some(None) => return Err("\"increment\" must be text such as \"stock=-1,at_least=0\"".to_owned()),
        None => Vec::new(),
    };
    let text = bytes_of(object, "value")?.or((!increments.is_empty()).then_some(Bytes::from_static(b"{}")));
    let text = text.ok_or("a patch needs \"value\", \"value_base64\" or \"increment\"")?;
    validate_patch(&text).map_err(|error| format!("invalid patch: {error}"))?;
    let mut patch = Patch::new(key(object)?, text).condition(condition(object)?);
    patch.if_exists = !flag(object, "create")? | flag(object, "if_exists")?;
    (patch.ttl, patch.increments) = (ttl(object)?, increments);
    Ok(patch)
}

/// Parses the range and digest that a REST scan or query returned with a page.
fn range_check(object: &Map<String, Value>) -> Result<Line, String> {
    const FIELDS: [&str; 8] = ["op", "start", "start_base64", "end", "end_base64", "keys", "digest", "query"];
    check_fields(object, &FIELDS)?;
    // REST returns an absent bound as null.
    let mut given: Map<String, Value> = object
        .iter()
        .filter(|(_, value)| !value.is_null())
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    // The query is always in base64.
    if let Some(query) = given.remove("query") {
        given.insert("query_base64".to_owned(), query);
    }
    let digest = given.get("digest").and_then(Value::as_str).filter(|digest| digest.len() == 16);
    let range = ScannedRange {
        start: bytes_of(&given, "start")?.unwrap_or_default(),
        end: bytes_of(&given, "end")?.unwrap_or_default(),
        keys: given.get("keys").and_then(Value::as_u64).ok_or("\"keys\" must be a number")?,
        digest: digest
            .and_then(|digest| u64::from_str_radix(digest, 16).ok())
            .ok_or("\"digest\" must be the 16 hexadecimal digits that the scan returned")?,
    };
    let Some(query) = bytes_of(&given, "query")? else { return Ok(Line::CheckRange(range)) };
    let ScannedRange { start, end, keys, digest } = range;
    Ok(Line::CheckQuery(v1::OperationCheckRange { start, end, keys, digest, query }))
}

fn condition(object: &Map<String, Value>) -> Result<Condition, String> {
    let absent = flag(object, "if_absent")?;
    let version = match object.get("if_version") {
        None => None,
        Some(version) => Some(version.as_u64().ok_or("\"if_version\" must be a number")?),
    };
    match (absent, version, bytes_of(object, "if_value")?) {
        (false, None, None) => Ok(Condition::None),
        (true, None, None) => Ok(Condition::IfVersion(0)),
        (false, Some(version), None) => Ok(Condition::IfVersion(version)),
        (false, None, Some(value)) => Ok(Condition::IfValue(value)),
        (_, _, _) => Err("an operation cannot have more than one condition".to_owned()),
    }
}

fn name(operation: &BatchOperation) -> &'static str {
    match operation {
        BatchOperation::Basic(Operation::Put { .. }) | BatchOperation::Put(_) => "put",
        BatchOperation::Basic(Operation::Delete { .. }) => "delete",
        BatchOperation::GetRecord(_) => "get",
        BatchOperation::Touch(_) => "touch",
        BatchOperation::Add(_) => "add",
        BatchOperation::Patch(_) => "patch",
        other => unreachable!("this command does not create {other:?}"),
    }
}

/// The outcome of a successful operation.
enum Outcome {
    Got(Option<Record>),
    Deleted {
        existed: bool,
    },
    Touched(Option<Written>),
    Added(Added),
    /// The operation was applied at this version.
    Applied(u64),
}

fn show(
    print: &mut Printer<'_>,
    operation: &BatchOperation,
    result: &Result<Outcome, Error>,
) -> io::Result<()> {
    let (op, key) = (name(operation), operation.key());
    let (style, output) = (print.style(), print.output());
    let words = match result {
        Ok(Outcome::Added(Added { value: Some(sum), .. })) => sum.to_string(),
        Ok(
            Outcome::Applied(version)
            | Outcome::Added(Added { version, .. })
            | Outcome::Touched(Some(Written { version })),
        ) => format!("OK version {version}"),
        Ok(Outcome::Deleted { existed: true }) => "OK".to_owned(),
        Ok(Outcome::Deleted { existed: false }) => "OK the key was absent".to_owned(),
        Ok(Outcome::Got(Some(record))) => shown(&record.value).into_owned(),
        Ok(Outcome::Got(None) | Outcome::Touched(None)) => "absent".to_owned(),
        Err(error) => style.bad(&error.to_string()),
    };
    print.item(|out| writeln!(out, "{op}  {}  {words}", shown(key)), || value(op, key, result, output))
}

fn value(op: &str, key: &Bytes, result: &Result<Outcome, Error>, output: Output) -> Value {
    let mut object = match result {
        Ok(Outcome::Added(Added { value: Some(sum), version })) => {
            json!({ "value": sum, "version": version })
        }
        Ok(Outcome::Applied(version) | Outcome::Added(Added { version, .. })) => {
            json!({ "version": version })
        }
        Ok(Outcome::Touched(Some(written))) => json!({ "existed": true, "version": written.version }),
        Ok(Outcome::Touched(None) | Outcome::Got(None)) => json!({ "existed": false }),
        Ok(Outcome::Deleted { existed }) => json!({ "existed": existed }),
        Ok(Outcome::Got(Some(record))) => {
            let mut fields = record_fields(record, output);
            fields.insert("existed".to_owned(), true.into());
            with_bytes(fields.into(), "value", &record.value)
        }
        Err(error) => json!({ "error": error.code().name(), "message": error.detail().message }),
    };
    object["op"] = op.into();
    with_bytes(object, "key", key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patch_that_is_not_a_json_object_is_refused() {
        let failure = read("op,key,value\npatch,a,{}\npatch,b,null\n".as_bytes(), "f").unwrap_err();
        let Failure::Refused(reason) = failure else { panic!("{failure:?}") };
        assert!(reason.contains("line 3: invalid patch: a patch must be a JSON object"), "{reason}");
    }

    #[test]
    fn documented_batch_lines_parse_as_operations() {
        for (line, expected) in [
            (r#"{"op":"put","key":"a","value":"1"}"#, Operation::put("a", "1")),
            (
                r#"{"op":"put","key":"b","value_base64":"/w==","if_absent":true}"#,
                Operation::Put {
                    key: "b".into(),
                    value: Bytes::from_static(&[0xff]),
                    condition: Condition::IfVersion(0),
                },
            ),
            (
                r#"{"op":"delete","key":"c","if_version":7}"#,
                Operation::Delete { key: "c".into(), condition: Condition::IfVersion(7) },
            ),
        ] {
            assert_eq!(parse(line.as_bytes()), Ok(Line::Operation(expected.into())), "{line}");
        }
        let get = BatchOperation::GetRecord(Bytes::from_static(&[0xff]));
        assert_eq!(parse(br#"{"op":"get","key_base64":"/w=="}"#), Ok(Line::Operation(get)));
    }

    #[test]
    fn cell_takes_only_a_counter() {
        let put = |value: &str| read(format!("op,key,value\nput,fees{{~1}},{value}\n").as_bytes(), "f");
        assert!(put("1.0").is_err() && put("1").is_ok());
    }

    #[test]
    fn patch_is_parsed() {
        let line = parse(br#"{"op":"patch","key":"a","value":"{}"}"#);
        assert_eq!(line, Ok(Line::Operation(BatchOperation::Patch(Patch::new("a", "{}")))));
        let line = parse(br#"{"op":"patch","key":"a","increment":"n=-1,at_least=0","create":true,"ttl":5}"#);
        let increment = kritaclient::Increment::new("n".parse().unwrap(), -1).at_least(0);
        let patch = Patch::new("a", "{}").increment(increment).create().ttl(Duration::from_secs(5));
        assert_eq!(line, Ok(Line::Operation(patch.into())));
    }

    #[test]
    fn ttls_are_parsed() {
        let minute = Duration::from_secs(60);
        let lines: [(_, BatchOperation); 5] = [
            (r#"{"op":"put","key":"a","value":"1","ttl":"1m"}"#, ExpiringPut::new("a", "1", minute).into()),
            (
                r#"{"put":{"key":"a","value":"1","keep_ttl":true}}"#,
                ExpiringPut::new("a", "1", Expiry::Keep).into(),
            ),
            (
                r#"{"op":"add","key":"a","delta":1,"ttl":60}"#,
                Add::new("a", 1).ttl(minute).without_value().into(),
            ),
            (r#"{"touch":{"key":"a","ttl":"60"}}"#, Touch::new("a", minute).into()),
            (r#"{"op":"touch","key":"a","persist":true}"#, Touch::persist("a").into()),
        ];
        for (line, expected) in lines {
            assert_eq!(parse(line.as_bytes()), Ok(Line::Operation(expected)), "{line}");
        }
    }

    #[test]
    fn add_is_parsed_in_flat_and_rest_syntax() {
        let expected = Ok(Line::Operation(Add::new("a", -5).at_least(0).without_value().into()));
        assert_eq!(parse(br#"{"op":"add","key":"a","delta":-5,"at_least":0}"#), expected);
        assert_eq!(parse(br#"{"add":{"key":"a","delta":-5,"at_least":0}}"#), expected);
    }

    #[test]
    fn check_operation_requires_a_version_or_an_if_absent_field() {
        let check = parse(br#"{"op":"check","key":"a","if_version":7}"#);
        assert_eq!(check, Ok(Line::Check("a".into(), 7)));
        assert_eq!(parse(br#"{"op":"check","key":"a","if_absent":true}"#), Ok(Line::Check("a".into(), 0)));
        assert!(parse(br#"{"op":"check","key":"a"}"#).is_err());
    }

    #[test]
    fn check_range_accepts_the_output_of_a_rest_scan() {
        let line = br#"{"check_range":{"start_base64":"YQ==","end_base64":null,"keys":2,"digest":"00000000000000ff"}}"#;
        let range = ScannedRange { start: "a".into(), end: Bytes::new(), keys: 2, digest: 255 };
        assert_eq!(parse(line), Ok(Line::CheckRange(range)));
        assert!(parse(br#"{"op":"check_range","key":"a","keys":2,"digest":"00000000000000ff"}"#).is_err());
        assert!(parse(br#"{"op":"check_range","keys":2,"digest":"ff"}"#).is_err());
    }

    #[test]
    fn queries_jobs_and_exact_json_are_parsed() {
        let file = r#"{"check_range":{"start_base64":"YQ==","keys":2,"digest":"00000000000000ff","query":"cQ=="}}
{"put":{"key":"a","json":{"n":1.10}}}
{"op":"send","queue":"q","json":[1.10],"delay":"1s","group":"g"}
{"nack":{"queue":"q","receipt":"r","action":"release"}}
"#;
        let batch = read(file.as_bytes(), "f").unwrap();
        assert_eq!((batch.ranges.len(), &batch.queries[0].query[..]), (0, &b"q"[..]));
        assert_eq!(batch.operations, [BatchOperation::from(Operation::put("a", r#"{"n":1.10}"#))]);
        let job = NewJob::new("[1.10]").delay(Duration::from_secs(1)).group("g");
        assert_eq!(batch.sends, [("q".to_owned(), job)]);
        let release = JobUpdate::Nack(kritaclient::Nack::release());
        assert_eq!(batch.updates, [("q".to_owned(), "r".to_owned(), release)]);
    }

    #[test]
    fn invalid_operations_are_rejected() {
        for (line, reason) in [
            (r#"{"op":"put","key":"a","value":"1","if_verison":1}"#, "unknown"),
            (r#"{"op":"put","key":"a"}"#, "needs"),
            (r#"{"op":"put","key":"a","value":"1","ttl":0}"#, "at least 1 ms"),
            (r#"{"op":"put","key":"a","value":"1","ttl":true}"#, "a duration such as"),
            (r#"{"op":"put","key":"a","value":"1","ttl":5,"keep_ttl":true}"#, "either"),
            (r#"{"op":"patch","key":"a","value":"{"}"#, "invalid patch"),
            (r#"{"op":"touch","key":"a"}"#, "needs"),
            (r#"{"op":"touch","key":"a","keep_ttl":true}"#, "either"),
            (r#"{"op":"delete","key":"a","ttl":5}"#, "takes a TTL"),
            (r#"{"op":"add","key":"a"}"#, "needs \"delta\""),
            (r#"{"op":"add","key":"a","delta":1.5}"#, "64-bit integer"),
            (r#"{"op":"add","key":"a","delta":1,"if_version":1}"#, "unknown"),
            (r#"{"op":"add","key":"a","delta":1,"at_least":2,"at_most":1}"#, "not be greater"),
            (r#"{"op":"put","key":"a","value":"1","at_most":1}"#, "unknown"),
            (r#"{"op":"move","key":"a"}"#, "must be put, patch, add"),
            (r#"{"op":"put","key":"a","value":"1","json":1}"#, "remove one"),
            (r#"{"op":"ack","queue":"q"}"#, "missing field \"receipt\""),
            (r#"{"op":"ack","queue":"q","receipt":"r","delay":1}"#, "unknown"),
            (r#"{"op":"get","key":"a","if_version":1}"#, "no condition"),
            (r#"{"op":"delete","key":"a","value":""}"#, "no value"),
            (r#"{"op":"delete","key":"a","if_version":-1}"#, "a number"),
            (r#"{"op":"delete","key":"a","if_version":1,"if_value":"b"}"#, "more than one"),
            (r#"{"op":"delete"}"#, "missing field \"key\""),
            (r#"{"op":"put","key":"a","value":"1","value":"2"}"#, "twice"),
            (r#"{"put":{"key":"a","value":"1","if_version":1,"if_version":2}}"#, "twice"),
        ] {
            let error = parse(line.as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
        let Err(Failure::Refused(reason)) = read(&b"{\"op\":\"get\",\"key\":\"a\"}\nx\n"[..], "f") else {
            panic!("a wrong line is refused");
        };
        assert!(reason.starts_with("f, line 2: invalid JSON"), "{reason}");
    }
}
