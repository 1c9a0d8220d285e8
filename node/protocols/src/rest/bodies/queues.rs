//! The bodies of `/v1/queues`, and the operations on jobs in an atomic batch.

use bytes::Bytes;
use krita_proto::queue::{
    DELAY_MS_MAX, ERROR_BYTES_MAX, JOBS_MAX, LABEL_BYTES_MAX, QUEUE_NAME_BYTES_MAX, TIMES_MS,
    VISIBILITY_MS_MAX, delay_of, delay_until,
};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::condition::Field;
use super::decoding;
use super::encoding::{Base64, EncodedValue};
use super::error::ErrorDetail;
use super::patch::json_text;
use super::rules;
use super::verbatim::Verbatim;
use crate::rest::durations::{DURATION_PATTERN, parse_ms};
use crate::rest::error::RestError;

/// The regular expressions for a receipt and for the id of a job in the OpenAPI document.
const RECEIPT_PATTERN: &str = "^[0-7]-[0-9a-f]{18}g?-[1-9a-f][0-9a-f]{0,15}$";
pub(crate) const ID_PATTERN: &str = "^[0-9a-f]{32}$";

// Seconds, or text with units.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(
    untagged,
    expecting = "a duration must be a number of seconds, or text such as \"500ms\" or \"1h30m\""
)]
#[schemars(inline)]
pub(super) enum Period {
    Seconds(#[schemars(extend("minimum" = 0, "maximum" = DELAY_MS_MAX / 1_000))] f64),
    Text(#[schemars(pattern(DURATION_PATTERN))] String),
}

impl Period {
    fn into_text(self) -> String {
        match self {
            Self::Seconds(seconds) => seconds.to_string(),
            Self::Text(text) => text,
        }
    }
}

// A `Period` with the limits of a visibility timeout.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(
    untagged,
    expecting = "a duration must be a number of seconds, or text such as \"500ms\" or \"1h30m\""
)]
#[schemars(inline)]
enum Visibility {
    Seconds(#[schemars(extend("exclusiveMinimum" = 0, "maximum" = VISIBILITY_MS_MAX / 1_000))] f64),
    Text(#[schemars(pattern(DURATION_PATTERN))] String),
}

impl Visibility {
    fn into_text(self) -> String {
        match self {
            Self::Seconds(seconds) => seconds.to_string(),
            Self::Text(text) => text,
        }
    }
}

/// Parses a visibility timeout into the value of a field `visibility_ms`.
pub(crate) fn visibility_ms(text: Option<&str>) -> Result<u32, RestError> {
    let Some(text) = text else { return Ok(0) };
    match u32::try_from(parse_ms("visibility", text)?) {
        Ok(visibility_ms @ 1..=VISIBILITY_MS_MAX) => Ok(visibility_ms),
        Ok(_) | Err(_) => {
            Err(RestError::invalid(format!("visibility must be 1 ms to 24 hours, not {text:?}")))
        }
    }
}

pub(super) fn delay_ms(delay: Option<Period>) -> Result<Option<u64>, RestError> {
    delay.map(|delay| parse_ms("delay", &delay.into_text()).map(delay_of)).transpose()
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct QueueSendBody {
    #[schemars(length(min = 1, max = JOBS_MAX))]
    jobs: Vec<NewQueueJob>,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::value_or_json, transform = rules::schedule)]
struct NewQueueJob {
    value: Option<String>,
    value_base64: Option<Base64<String>>,
    /// Instead of value: any JSON, which is stored exactly as it is written.
    #[serde(default)]
    #[schemars(with = "Option<Value>")]
    json: Field<Verbatim<'static>>,
    /// Deliver the job this long after the commit: seconds, or a duration such as 500ms or 1h30m.
    #[serde(default)]
    delay: Field<Period>,
    /// Instead of delay: schedule the job for this time, in milliseconds since the Unix epoch. It joins its group only
    /// when it is due.
    #[schemars(range(min = TIMES_MS.start, max = TIMES_MS.end - 1))]
    #[serde(default)]
    at_ms: Field<u64>,
    /// The jobs of one group are delivered in order, one at a time.
    #[schemars(length(min = 1, max = LABEL_BYTES_MAX))]
    #[serde(default)]
    group: Field<String>,
    /// Drop the job if one of the same group had this id within the queue's deduplication window.
    #[schemars(length(min = 1, max = LABEL_BYTES_MAX))]
    #[serde(default)]
    deduplication_id: Field<String>,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::value_or_json, transform = rules::schedule)]
pub(super) struct BatchSend {
    #[schemars(length(min = 1, max = QUEUE_NAME_BYTES_MAX))]
    queue: String,
    value: Option<String>,
    value_base64: Option<Base64<String>>,
    /// Instead of value: any JSON, which is stored exactly as it is written.
    #[serde(default)]
    #[schemars(with = "Option<Value>")]
    json: Field<Verbatim<'static>>,
    /// Deliver the job this long after the commit: seconds, or a duration such as 500ms or 1h30m.
    #[serde(default)]
    delay: Field<Period>,
    /// Instead of delay: schedule the job for this time, in milliseconds since the Unix epoch. It joins its group only
    /// when it is due.
    #[schemars(range(min = TIMES_MS.start, max = TIMES_MS.end - 1))]
    #[serde(default)]
    at_ms: Field<u64>,
    /// The jobs of one group are delivered in order, one at a time.
    #[schemars(length(min = 1, max = LABEL_BYTES_MAX))]
    #[serde(default)]
    group: Field<String>,
    /// Drop the job if one of the same group had this id within the queue's deduplication window.
    #[schemars(length(min = 1, max = LABEL_BYTES_MAX))]
    #[serde(default)]
    deduplication_id: Field<String>,
}

impl QueueSendBody {
    pub(crate) fn into_wire(self, queue: &Bytes) -> Result<Vec<v1::OperationSend>, RestError> {
        let jobs = self.jobs.into_iter().enumerate().map(|(position, job)| {
            job.into_wire(queue.clone())
                .map_err(|error| RestError::invalid_at(position, error.failure.message))
        });
        jobs.collect()
    }
}

impl NewQueueJob {
    fn into_wire(self, queue: Bytes) -> Result<v1::OperationSend, RestError> {
        Ok(v1::OperationSend {
            queue,
            body: decoding::value_or_json(self.value, self.value_base64, json_text(self.json))?,
            id: String::new(),
            delay_ms: match (delay_ms(self.delay.value("delay")?)?, self.at_ms.value("at_ms")?) {
                (Some(_), Some(_)) => {
                    return Err(RestError::invalid("a job must not have both delay and at_ms"));
                }
                (delay_ms, at_ms) => at_ms.map(delay_until).or(delay_ms).unwrap_or(0),
            },
            group: label("group", self.group)?,
            deduplication_id: label("deduplication_id", self.deduplication_id)?,
        })
    }
}

/// Returns a job's group or deduplication ID. The native message cannot tell an empty one from none.
fn label(name: &'static str, field: Field<String>) -> Result<String, RestError> {
    match field.value(name)? {
        Some(text) if text.is_empty() => Err(RestError::invalid(format!("{name} must not be empty"))),
        text => Ok(text.unwrap_or_default()),
    }
}

impl BatchSend {
    pub(super) fn into_wire(self) -> Result<Kind, RestError> {
        let Self { queue, value, value_base64, json, delay, at_ms, group, deduplication_id } = self;
        NewQueueJob { value, value_base64, json, delay, at_ms, group, deduplication_id }
            .into_wire(queue.into())
            .map(Kind::Send)
    }
}

/// What a nack does. retry: the attempt has failed. release: the job was not started, and the attempt does not count.
/// dead_letter: the job becomes a dead letter now.
#[derive(Deserialize, JsonSchema, Clone, Copy, Debug)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
enum NackAction {
    Retry,
    Release,
    DeadLetter,
}

/// A nack without its queue and receipt.
fn nack(
    action: Option<NackAction>,
    delay: Option<Period>,
    error: Option<String>,
) -> Result<v1::OperationNack, RestError> {
    let action = match action {
        None | Some(NackAction::Retry) => v1::NackAction::Retry,
        Some(NackAction::Release) => v1::NackAction::Release,
        Some(NackAction::DeadLetter) => v1::NackAction::DeadLetter,
    };
    let (action, delay_ms, error) = (action as i32, delay_ms(delay)?, error.unwrap_or_default());
    Ok(v1::OperationNack { action, delay_ms, error, ..Default::default() })
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct QueueAckBody {
    #[schemars(length(min = 1, max = JOBS_MAX), inner(pattern(RECEIPT_PATTERN)))]
    #[schemars(extend("uniqueItems" = true))]
    receipts: Vec<String>,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct QueueNackBody {
    #[schemars(length(min = 1, max = JOBS_MAX), inner(pattern(RECEIPT_PATTERN)))]
    #[schemars(extend("uniqueItems" = true))]
    receipts: Vec<String>,
    action: Option<NackAction>,
    /// Deliver the jobs again after this time. Default: the queue's backoff, or at once for a release.
    delay: Option<Period>,
    /// Stored as last_error; at most 1,024 bytes.
    #[schemars(length(max = ERROR_BYTES_MAX))]
    error: Option<String>,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct QueueExtendBody {
    #[schemars(length(min = 1, max = JOBS_MAX), inner(pattern(RECEIPT_PATTERN)))]
    #[schemars(extend("uniqueItems" = true))]
    receipts: Vec<String>,
    /// The new visibility timeout, counted from now: 1 ms to 24 hours. Default: 30 seconds.
    visibility: Option<Visibility>,
}

impl QueueAckBody {
    pub(crate) fn into_wire(self, queue: &Bytes) -> Vec<Kind> {
        self.receipts
            .into_iter()
            .map(|receipt| Kind::Ack(v1::OperationAck { queue: queue.clone(), receipt }))
            .collect()
    }
}

impl QueueNackBody {
    pub(crate) fn into_wire(self, queue: &Bytes) -> Result<Vec<Kind>, RestError> {
        let nack = v1::OperationNack { queue: queue.clone(), ..nack(self.action, self.delay, self.error)? };
        Ok(self
            .receipts
            .into_iter()
            .map(|receipt| Kind::Nack(v1::OperationNack { receipt, ..nack.clone() }))
            .collect())
    }
}

impl QueueExtendBody {
    pub(crate) fn into_wire(self, queue: &Bytes) -> Result<Vec<Kind>, RestError> {
        let visibility_ms = visibility_ms(self.visibility.map(Visibility::into_text).as_deref())?;
        let extend =
            |receipt| Kind::Extend(v1::OperationExtend { queue: queue.clone(), receipt, visibility_ms });
        Ok(self.receipts.into_iter().map(extend).collect())
    }
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub(super) struct BatchAck {
    #[schemars(length(min = 1, max = QUEUE_NAME_BYTES_MAX))]
    queue: String,
    #[schemars(pattern(RECEIPT_PATTERN))]
    receipt: String,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub(super) struct BatchNack {
    #[schemars(length(min = 1, max = QUEUE_NAME_BYTES_MAX))]
    queue: String,
    #[schemars(pattern(RECEIPT_PATTERN))]
    receipt: String,
    action: Option<NackAction>,
    /// Deliver the job again after this time. Default: the queue's backoff, or at once for a release.
    delay: Option<Period>,
    /// Stored as last_error; at most 1,024 bytes.
    #[schemars(length(max = ERROR_BYTES_MAX))]
    error: Option<String>,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub(super) struct BatchExtend {
    #[schemars(length(min = 1, max = QUEUE_NAME_BYTES_MAX))]
    queue: String,
    #[schemars(pattern(RECEIPT_PATTERN))]
    receipt: String,
    /// The new visibility timeout, counted from the commit: 1 ms to 24 hours. Default: 30 seconds.
    visibility: Option<Visibility>,
}

impl BatchAck {
    pub(super) fn into_wire(self) -> Kind {
        Kind::Ack(v1::OperationAck { queue: self.queue.into(), receipt: self.receipt })
    }
}

impl BatchNack {
    pub(super) fn into_wire(self) -> Result<Kind, RestError> {
        let Self { queue, receipt, action, delay, error } = self;
        Ok(Kind::Nack(v1::OperationNack { queue: queue.into(), receipt, ..nack(action, delay, error)? }))
    }
}

impl BatchExtend {
    pub(super) fn into_wire(self) -> Result<Kind, RestError> {
        let visibility_ms = visibility_ms(self.visibility.map(Visibility::into_text).as_deref())?;
        Ok(Kind::Extend(v1::OperationExtend {
            queue: self.queue.into(),
            receipt: self.receipt,
            visibility_ms,
        }))
    }
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct QueueRedriveBody {
    /// The ids of the dead letters to redrive. Default: all.
    #[schemars(length(min = 1, max = JOBS_MAX), inner(pattern(ID_PATTERN)))]
    #[serde(default)]
    ids: Field<Vec<String>>,
}

impl QueueRedriveBody {
    pub(crate) fn into_wire(self) -> Result<v1::QueueRedrive, RestError> {
        match self.ids.value("ids")? {
            Some(ids) if ids.is_empty() => {
                Err(RestError::invalid("ids must not be empty: omit it to redrive all dead letters"))
            }
            ids => Ok(v1::QueueRedrive { ids: ids.unwrap_or_default() }),
        }
    }
}

/// A setting that is omitted keeps its value. QueueSettings describes them.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct QueueSettingsBody {
    #[schemars(range(max = u32::MAX))]
    max_attempts: Option<u32>,
    #[schemars(range(max = DELAY_MS_MAX))]
    backoff_ms: Option<u64>,
    #[schemars(range(max = DELAY_MS_MAX))]
    max_backoff_ms: Option<u64>,
    #[schemars(range(max = u64::MAX))]
    max_depth: Option<u64>,
    #[schemars(range(max = DELAY_MS_MAX))]
    deduplication_window_ms: Option<u64>,
}

impl QueueSettingsBody {
    pub(crate) fn into_wire(self) -> v1::QueueSettings {
        let Self { max_attempts, backoff_ms, max_backoff_ms, max_depth, deduplication_window_ms } = self;
        v1::QueueSettings { max_attempts, backoff_ms, max_backoff_ms, max_depth, deduplication_window_ms }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueueSettings {
    /// A job becomes a dead letter when this many attempts have failed; 0 = never.
    max_attempts: u32,
    /// The delay after the first nack. It doubles with each attempt.
    backoff_ms: u64,
    max_backoff_ms: u64,
    /// Sends fail shortly after the queue has reached this many jobs, not counting dead letters; 0 = no limit.
    max_depth: u64,
    /// For how long a deduplication id is remembered; 0 = ids are ignored.
    deduplication_window_ms: u64,
    /// Only after a change with a cursor: the settings are not changed yet, so repeat the request with this cursor.
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

impl QueueSettings {
    pub(crate) fn from_wire(settings: Option<v1::QueueSettings>, cursor: Option<String>) -> Self {
        let settings = settings.unwrap_or_default();
        Self {
            max_attempts: settings.max_attempts(),
            backoff_ms: settings.backoff_ms(),
            max_backoff_ms: settings.max_backoff_ms(),
            max_depth: settings.max_depth(),
            deduplication_window_ms: settings.deduplication_window_ms(),
            cursor,
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
struct QueueCounts {
    ready: u64,
    /// Jobs that wait for their delay or their backoff.
    delayed: u64,
    /// Jobs that wait for an earlier job of their group.
    blocked: u64,
    in_flight: u64,
    dead: u64,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct Queue<'a> {
    name: &'a str,
    settings: QueueSettings,
    counts: QueueCounts,
    /// The number of jobs, not counting dead letters.
    depth: u64,
    /// For how long the oldest ready job has been ready; 0 if no job is.
    oldest_ready_age_ms: u64,
    /// Whether sends fail with QUEUE_FULL.
    full: bool,
    /// The number of partitions that did not respond; the counts omit them.
    unavailable_partitions: u32,
}

impl<'a> Queue<'a> {
    pub(crate) fn from_wire(info: &'a v1::QueueInfo) -> Self {
        let counts = info.counts.unwrap_or_default();
        let v1::QueueCounts { ready, delayed, blocked, in_flight, dead } = counts;
        Self {
            name: &info.name,
            settings: QueueSettings::from_wire(info.settings, None),
            counts: QueueCounts { ready, delayed, blocked, in_flight, dead },
            depth: counts.depth(),
            oldest_ready_age_ms: info.oldest_ready_age_ms,
            full: info.full,
            unavailable_partitions: info.unavailable_partitions,
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueuePage<'a> {
    pub(crate) queues: Vec<Queue<'a>>,
    /// Continues after this page; null if there are no more queues.
    pub(crate) cursor: Option<&'a str>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueueJob<'a> {
    id: &'a str,
    /// The proof of this delivery, for an ack, a nack or an extension; null unless the job was received.
    receipt: Option<&'a str>,
    #[serde(flatten)]
    value: EncodedValue<'a>,
    /// The number of deliveries, including the current one.
    attempts: u32,
    group: Option<&'a str>,
    deduplication_id: Option<&'a str>,
    /// Why the last attempt failed.
    last_error: Option<&'a str>,
    /// When the send was committed, in milliseconds since the Unix epoch.
    sent_at_ms: u64,
    /// When the job became or becomes ready. For a dead letter, when it became one.
    ready_at_ms: u64,
    /// Only for a received job: it may crash its worker, which should run it alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    suspect: Option<bool>,
}

impl<'a> QueueJob<'a> {
    pub(crate) fn from_wire(job: &'a v1::QueueJob) -> Self {
        Self {
            id: &job.id,
            receipt: unless_empty(&job.receipt),
            value: EncodedValue::new(&job.body),
            attempts: job.attempts,
            group: unless_empty(&job.group),
            deduplication_id: unless_empty(&job.deduplication_id),
            last_error: unless_empty(&job.last_error),
            sent_at_ms: job.sent_at_ms,
            ready_at_ms: job.ready_at_ms,
            suspect: job.suspect,
        }
    }
}

pub(crate) fn unless_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueueJobsReceived<'a> {
    /// Empty if no job became ready in time.
    pub(crate) jobs: Vec<QueueJob<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueueJobPage<'a> {
    pub(crate) jobs: Vec<QueueJob<'a>>,
    /// Continues after this page; null if there are no more jobs.
    pub(crate) cursor: Option<&'a str>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueueJobsSent {
    /// The id of each job, in order.
    pub(crate) ids: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueueJobsUpdated {
    /// The zero-based positions of the receipts that were no longer valid. All other jobs were updated.
    pub(crate) lost: Vec<u32>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueueChanged {
    /// The number of jobs that this request redrove, deleted or released.
    pub(crate) jobs: u64,
    /// The change is not finished: repeat the request with the cursor.
    pub(crate) more: bool,
    /// With more: the cursor of the next request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cursor: Option<String>,
    /// Set with the status 428.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<ErrorDetail>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rest::bodies::batch::BatchBody;
    use crate::rest::bodies::parse;

    #[test]
    fn send_keeps_its_json_in_every_form() {
        let fields = r#""json": {"n": 0.10}, "delay": "1500ms", "group": "g""#;
        let expected = v1::OperationSend {
            queue: "q".into(),
            body: r#"{"n": 0.10}"#.into(),
            delay_ms: 1_500,
            group: "g".to_owned(),
            ..Default::default()
        };
        let alone = parse::<QueueSendBody>(format!(r#"{{"jobs": [{{{fields}}}]}}"#).as_bytes(), "").unwrap();
        assert_eq!(alone.into_wire(&"q".into()).unwrap(), std::slice::from_ref(&expected));
        let batch = format!(
            r#"{{"operations": [{{"send": {{"queue": "q", {fields}}}}}, {{"op": "send", "queue": "q", {fields}}}]}}"#
        );
        let operations = parse::<BatchBody>(batch.as_bytes(), "").unwrap().into_wire().unwrap().operations;
        assert_eq!(operations, vec![v1::Operation { operation: Some(Kind::Send(expected)) }; 2]);
    }

    #[test]
    fn empty_list_of_ids_does_not_redrive_everything() {
        let redrive = |body: &str| parse::<QueueRedriveBody>(body.as_bytes(), "").unwrap().into_wire();
        assert!(redrive("{}").is_ok() && redrive(r#"{"ids": []}"#).is_err());
    }
}
