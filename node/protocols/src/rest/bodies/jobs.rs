//! The bodies that read, cancel and reschedule a job by its id, alone and in an atomic batch.

use krita_node_service::queues::edit_of;
use krita_proto::queue::{JobEdit, JobHandle, QUEUE_NAME_BYTES_MAX, TIMES_MS};
use krita_proto::v1;
use krita_proto::v1::change_job::Change;
use krita_proto::v1::operation::Operation as Kind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::queues::{Period, QueueJob, delay_ms, unless_empty};
use super::rules;
use crate::rest::error::RestError;

const HANDLE_PATTERN: &str = "^[0-7]-[0-9a-f]{32}-[1-9a-f][0-9a-f]{0,15}$";

/// It must have either at_ms or delay.
#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(transform = rules::reschedule)]
pub(crate) struct QueueRescheduleBody {
    /// The new time, in milliseconds since the Unix epoch.
    #[schemars(range(min = TIMES_MS.start, max = TIMES_MS.end - 1))]
    at_ms: Option<u64>,
    /// The new time, counted from the commit.
    delay: Option<Period>,
}

impl QueueRescheduleBody {
    pub(crate) fn into_wire(self) -> Result<Change, RestError> {
        let change = self.at_ms.map(Change::AtMs).xor(delay_ms(self.delay)?.map(Change::DelayMs));
        change.ok_or_else(|| RestError::invalid("a reschedule must have either at_ms or delay"))
    }
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub(super) struct BatchJob {
    #[schemars(length(min = 1, max = QUEUE_NAME_BYTES_MAX))]
    queue: String,
    /// From getQueueJob. If the job has changed since, the batch fails with JOB_LOST.
    #[schemars(pattern(HANDLE_PATTERN))]
    handle: String,
}

#[derive(Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
#[schemars(inline, transform = rules::reschedule)]
pub(super) struct BatchReschedule {
    #[schemars(length(min = 1, max = QUEUE_NAME_BYTES_MAX))]
    queue: String,
    /// From getQueueJob. If the job has changed since, the batch fails with JOB_LOST.
    #[schemars(pattern(HANDLE_PATTERN))]
    handle: String,
    /// The new time, in milliseconds since the Unix epoch.
    #[schemars(range(min = TIMES_MS.start, max = TIMES_MS.end - 1))]
    at_ms: Option<u64>,
    /// Instead of at_ms: the new time, counted from the commit.
    delay: Option<Period>,
}

impl BatchJob {
    pub(super) fn into_wire(self, edit: JobEdit) -> Result<Kind, RestError> {
        match JobHandle::parse(&self.handle) {
            Some(_) => Ok(edit.to_operation(self.queue.into(), self.handle)),
            None => {
                Err(RestError::invalid("the handle is malformed: get the job by its id, and pass its handle"))
            }
        }
    }
}

impl BatchReschedule {
    pub(super) fn into_wire(self) -> Result<Kind, RestError> {
        let Self { queue, handle, at_ms, delay } = self;
        BatchJob { queue, handle }
            .into_wire(edit_of(Some(QueueRescheduleBody { at_ms, delay }.into_wire()?))?)
    }
}

#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(inline)]
enum State {
    Ready,
    Delayed,
    Blocked,
    InFlight,
    Dead,
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueueJobFound<'a> {
    /// Null if the queue has no such job, for example because it was acknowledged.
    job: Option<QueueJob<'a>>,
    state: Option<State>,
    /// For cancel, reschedule and check_job in an atomic batch; null if the job is in flight.
    handle: Option<&'a str>,
}

impl<'a> QueueJobFound<'a> {
    pub(crate) fn from_wire(reply: &'a v1::GetJobReply) -> Self {
        let state = reply.job.as_ref().map(|_| match reply.state() {
            v1::QueueJobState::Ready => State::Ready,
            v1::QueueJobState::Delayed => State::Delayed,
            v1::QueueJobState::Blocked => State::Blocked,
            v1::QueueJobState::InFlight => State::InFlight,
            v1::QueueJobState::Dead => State::Dead,
        });
        Self { job: reply.job.as_ref().map(QueueJob::from_wire), state, handle: unless_empty(&reply.handle) }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(deny_unknown_fields)]
pub(crate) struct QueueJobChanged {
    /// False if the job is in flight or does not exist.
    pub(crate) changed: bool,
}
