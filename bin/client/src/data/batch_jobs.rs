//! Parses the lines of `batch` that send or update jobs. They have the fields of the REST batch.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use krita_proto::queue::JobHandle;
use kritaclient::{JobUpdate, Nack, NewJob, ReceiveOptions, Schedule};
use serde_json::{Map, Value};

use super::batch::check_fields;
use super::expiry::parse_duration;
use super::lines::bytes_of;

/// Returns the queue and the job of a `send`.
pub(super) fn send(object: &Map<String, Value>) -> Result<(String, NewJob), String> {
    check_fields(
        object,
        &["op", "queue", "value", "value_base64", "delay", "at_ms", "group", "deduplication_id"],
    )?;
    let body = bytes_of(object, "value")?.ok_or("a send needs \"value\", \"value_base64\" or \"json\"")?;
    let job = NewJob::new(body).delay(duration(object, "delay")?.unwrap_or_default());
    let job = text(object, "group")?.into_iter().fold(job, NewJob::group);
    let job = text(object, "deduplication_id")?.into_iter().fold(job, NewJob::deduplication_id);
    let job = if let Some(time) = time(object)? { job.at(time) } else { job };
    Ok((required(object, "queue")?, job))
}

/// Returns the queue, the receipt and the update of an `ack`, a `nack` or an `extend`.
pub(super) fn update(op: &str, object: &Map<String, Value>) -> Result<(String, String, JobUpdate), String> {
    let (fields, update): (&[&str], _) = match op {
        "nack" => (&["action", "delay", "error"], JobUpdate::Nack(nack(object)?)),
        "extend" => (
            &["visibility"],
            JobUpdate::Extend(
                duration(object, "visibility")?.unwrap_or(ReceiveOptions::default().visibility),
            ),
        ),
        _ack => (&[], JobUpdate::Ack),
    };
    check_fields(object, &[&["op", "queue", "receipt"][..], fields].concat())?;
    Ok((required(object, "queue")?, required(object, "receipt")?, update))
}

/// Returns the queue, the handle and the update of a `cancel`, a `reschedule` or a `check_job`.
pub(super) fn edit(op: &str, object: &Map<String, Value>) -> Result<(String, String, JobUpdate), String> {
    let (fields, update): (&[&str], _) = match op {
        "reschedule" => {
            let schedule =
                time(object)?.map(Schedule::At).or(duration(object, "delay")?.map(Schedule::After));
            let schedule = schedule.ok_or("a reschedule needs \"at_ms\" or \"delay\"")?;
            (&["at_ms", "delay"], JobUpdate::Reschedule(schedule))
        }
        "cancel" => (&[], JobUpdate::Cancel),
        _check => (&[], JobUpdate::Check),
    };
    check_fields(object, &[&["op", "queue", "handle"][..], fields].concat())?;
    let handle = required(object, "handle")?;
    JobHandle::parse(&handle).ok_or("\"handle\" must be the one that `queue get -o json` prints")?;
    Ok((required(object, "queue")?, handle, update))
}

fn time(object: &Map<String, Value>) -> Result<Option<SystemTime>, String> {
    let Some(value) = object.get("at_ms") else { return Ok(None) };
    if object.contains_key("delay") {
        return Err("both \"at_ms\" and \"delay\" are set: remove one".to_owned());
    }
    let time = value.as_u64().and_then(|time_ms| UNIX_EPOCH.checked_add(Duration::from_millis(time_ms)));
    Ok(Some(time.ok_or("\"at_ms\" must be milliseconds since 1970")?))
}

fn nack(object: &Map<String, Value>) -> Result<Nack, String> {
    let nack = match text(object, "action")? {
        None | Some("retry") => Nack::retry(),
        Some("release") => Nack::release(),
        Some("dead_letter") => Nack::dead_letter(),
        Some(_) => return Err("\"action\" must be retry, release or dead_letter".to_owned()),
    };
    let nack = nack.error(text(object, "error")?.unwrap_or_default());
    Ok(if let Some(delay) = duration(object, "delay")? { nack.delay(delay) } else { nack })
}

fn text<'a>(object: &'a Map<String, Value>, name: &str) -> Result<Option<&'a str>, String> {
    object
        .get(name)
        .map(|value| value.as_str().ok_or_else(|| format!("\"{name}\" must be a string")))
        .transpose()
}

fn required(object: &Map<String, Value>, name: &str) -> Result<String, String> {
    text(object, name)?.map(str::to_owned).ok_or_else(|| format!("missing field \"{name}\""))
}

fn duration(object: &Map<String, Value>, name: &str) -> Result<Option<Duration>, String> {
    let parse = |value: &Value| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        parse_duration(&text).map_err(|reason| format!("invalid \"{name}\" {value}: {reason}"))
    };
    object.get(name).map(parse).transpose()
}
