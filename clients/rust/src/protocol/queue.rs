//! The client side of queues, without I/O: jobs, the requests that send, claim and update them, and bulk updates.
//!
//! A send, an ack, a nack and an extension are operations of a transaction. Alone, they are a transaction of their own
//! ([`commit`]), so they have its sessions, retries and unknown outcomes. Inside one, they are buffered by
//! [`Attempt::send_job`](super::transaction::Attempt::send_job) and
//! [`Attempt::update_job`](super::transaction::Attempt::update_job).
//!
//! A receive ([`ReceiveOptions::request`]) is a long poll that any node serves. It has no request id, and is safe to
//! repeat. A driver that no longer wants the response must still await it, and release its jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
pub use krita_proto::queue::JobIds;
use krita_proto::queue::{self as rules, ERROR_BYTES_MAX, JOBS_MAX, JobEdit, QueueError};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::batch::detached;
use super::message::Response;
use super::transaction::{Commit, Exchange, HotKeys};
use crate::codec::encode_json;
use crate::error::{Error, Result};
use crate::expiry::rounded_up_ms;

/// When a job is due. A [`SystemTime`] and a [`Duration`] convert into it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Schedule {
    /// At this time by the cluster's clock, or at once if it has passed.
    At(SystemTime),
    /// This long after the commit; at most 366 days.
    After(Duration),
}

impl Schedule {
    /// The value of a field `delay_ms`.
    pub(crate) fn delay_ms(self) -> u64 {
        match self {
            Self::At(time) => {
                rules::delay_until(rounded_up_ms(time.duration_since(UNIX_EPOCH).unwrap_or_default()))
            }
            Self::After(delay) => rules::delay_of(rounded_up_ms(delay)),
        }
    }
}

impl From<SystemTime> for Schedule {
    fn from(time: SystemTime) -> Self {
        Self::At(time)
    }
}

impl From<Duration> for Schedule {
    fn from(delay: Duration) -> Self {
        Self::After(delay)
    }
}

/// A job to send. Strings and bytes convert into it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewJob {
    body: Bytes,
    schedule: Schedule,
    group: Option<String>,
    deduplication_id: Option<String>,
}

impl NewJob {
    /// Creates a job with this body, of at most 256 KiB.
    pub fn new(body: impl Into<Bytes>) -> Self {
        let schedule = Schedule::After(Duration::ZERO);
        Self { body: body.into(), schedule, group: None, deduplication_id: None }
    }

    /// Creates a job whose body is the JSON encoding of `value`.
    ///
    /// # Errors
    /// [`Error::Codec`] if `value` has no JSON encoding.
    pub fn json(value: &(impl Serialize + ?Sized)) -> Result<Self> {
        encode_json(value).map(Self::new)
    }

    /// Delivers the job no sooner than this long after its commit; at most 366 days.
    #[must_use]
    pub fn delay(self, delay: Duration) -> Self {
        Self { schedule: Schedule::After(delay), ..self }
    }

    /// Schedules the job for this time by the cluster's clock, instead of a delay. The job joins its group only when it
    /// is due, whereas a delayed job blocks its group.
    #[must_use]
    pub fn at(self, time: SystemTime) -> Self {
        Self { schedule: Schedule::At(time), ..self }
    }

    /// Delivers the jobs of this group one at a time, in the order of their commits. It must not be empty.
    #[must_use]
    pub fn group(self, group: impl Into<String>) -> Self {
        Self { group: Some(group.into()), ..self }
    }

    /// Drops the job if one of the same group had this id within the queue's deduplication window. The send still
    /// succeeds, and the id that it returns stands for that earlier job. `id` must not be empty.
    #[must_use]
    pub fn deduplication_id(self, id: impl Into<String>) -> Self {
        Self { deduplication_id: Some(id.into()), ..self }
    }

    /// Returns the operation that sends the job under this id.
    ///
    /// # Errors
    /// The group or the deduplication id is empty, which the cluster would take for none.
    pub fn into_operation(self, queue: &str, id: String) -> Result<v1::Operation> {
        let Self { body, schedule, group, deduplication_id } = self;
        if [&group, &deduplication_id].into_iter().flatten().any(String::is_empty) {
            return Err(Error::invalid("a job's group or deduplication id must not be empty: omit it"));
        }
        let (group, deduplication_id) = (group.unwrap_or_default(), deduplication_id.unwrap_or_default());
        let (queue, delay_ms) = (wire_name(queue), schedule.delay_ms());
        let send = v1::OperationSend { queue, body, id, delay_ms, group, deduplication_id };
        Ok(v1::Operation { operation: Some(Wire::Send(send)) })
    }
}

impl<T: Into<Bytes>> From<T> for NewJob {
    fn from(body: T) -> Self {
        Self::new(body)
    }
}

/// A job that was received or peeked at.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Job {
    /// The id that the send returned.
    pub id: String,
    /// The body, as it was sent.
    pub body: Bytes,
    /// The proof of this delivery, for an ack, a nack or an extension. Empty after a peek.
    pub receipt: String,
    /// The number of deliveries, including this one.
    pub attempts: u32,
    /// The job's group.
    pub group: Option<String>,
    /// The job's deduplication id.
    pub deduplication_id: Option<String>,
    /// Why the previous attempt failed, if that is known.
    pub last_error: Option<String>,
    /// When the send was committed, by the cluster's clock.
    pub sent_at: SystemTime,
    /// When the job became or becomes ready. For a dead letter, when it became one.
    pub ready_at: SystemTime,
    /// Whether a worker should run the job alone.
    #[doc(hidden)]
    pub suspect: bool,
    pub(crate) lost: LostFlag,
}

/// The flag that a worker shares with a handler. It is not part of a job's value, so all flags are equal.
#[derive(Clone, Debug, Default)]
pub(crate) struct LostFlag(pub(crate) Option<Arc<AtomicBool>>);

impl PartialEq for LostFlag {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for LostFlag {}

impl Job {
    /// Whether the worker that runs this job has found its receipt to be invalid. Unless the handler has used the
    /// receipt itself, another worker may have the job, so stop early. Always false outside `Client::work`.
    pub fn is_lost(&self) -> bool {
        self.lost.0.as_ref().is_some_and(|lost| lost.load(Ordering::Relaxed))
    }

    /// Decodes the body as JSON.
    ///
    /// # Errors
    /// [`Error::Codec`] if the body is not JSON of this type.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(&self.body)
            .map_err(|error| Error::codec(format!("cannot decode the body of job {}: {error}", self.id)))
    }
}

impl From<v1::QueueJob> for Job {
    fn from(job: v1::QueueJob) -> Self {
        let optional = |text: String| (!text.is_empty()).then_some(text);
        Self {
            id: job.id,
            body: detached(job.body),
            receipt: job.receipt,
            attempts: job.attempts,
            group: optional(job.group),
            deduplication_id: optional(job.deduplication_id),
            last_error: optional(job.last_error),
            sent_at: time_of(job.sent_at_ms),
            ready_at: time_of(job.ready_at_ms),
            suspect: job.suspect == Some(true),
            lost: LostFlag::default(),
        }
    }
}

/// A job that was read by its id.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct JobStatus {
    /// The job, without a receipt.
    pub job: Job,
    /// The job's state. A scheduled job is delayed.
    pub state: v1::QueueJobState,
    /// Takes the place of the receipt for [`JobUpdate::Cancel`], [`JobUpdate::Reschedule`] and [`JobUpdate::Check`],
    /// which fail with [`Error::JobLost`] once the job has changed. `None` if the job is in flight.
    pub handle: Option<String>,
}

/// A negative acknowledgement: how a worker returns a job that it has not completed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Nack {
    action: v1::NackAction,
    delay: Option<Duration>,
    error: String,
}

impl Nack {
    /// The attempt has failed. The job is delivered again after the queue's backoff, or becomes a dead letter if this
    /// was its last attempt.
    pub fn retry() -> Self {
        Self { action: v1::NackAction::Retry, delay: None, error: String::new() }
    }

    /// The worker has not started the job. It is delivered again at once, and this attempt does not count.
    pub fn release() -> Self {
        Self { action: v1::NackAction::Release, ..Self::retry() }
    }

    /// The job can never succeed, and becomes a dead letter now.
    pub fn dead_letter() -> Self {
        Self { action: v1::NackAction::DeadLetter, ..Self::retry() }
    }

    /// Delivers the job again after this delay instead.
    #[must_use]
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay: Some(delay), ..self }
    }

    /// Stores the reason as [`Job::last_error`], truncated to 1,024 bytes.
    #[must_use]
    pub fn error(self, error: impl Into<String>) -> Self {
        let mut error = error.into();
        let end = (0..=ERROR_BYTES_MAX).rev().find(|end| error.is_char_boundary(*end));
        error.truncate(end.unwrap_or(0));
        Self { error, ..self }
    }
}

/// What a client does with a job that it has received, or has read by its id.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum JobUpdate {
    /// Complete the job, which is then deleted.
    Ack,
    /// Return the job without completing it.
    Nack(Nack),
    /// Restart the job's visibility timeout with this length. The receipt stays the same.
    Extend(Duration),
    /// Delete the job that a [`JobStatus::handle`] names.
    Cancel,
    /// Give a new time to the job that a [`JobStatus::handle`] names.
    Reschedule(Schedule),
    /// Require that the job that a [`JobStatus::handle`] names is unchanged.
    Check,
}

impl JobUpdate {
    /// Returns the operation that applies the update to one delivery.
    pub fn to_operation(&self, queue: &str, receipt: &str) -> v1::Operation {
        let (queue, receipt) = (wire_name(queue), receipt.to_owned());
        let operation = match self {
            Self::Ack => Wire::Ack(v1::OperationAck { queue, receipt }),
            Self::Cancel => JobEdit::Cancel.to_operation(queue, receipt),
            Self::Reschedule(schedule) => {
                JobEdit::Reschedule(schedule.delay_ms()).to_operation(queue, receipt)
            }
            Self::Check => JobEdit::Check.to_operation(queue, receipt),
            Self::Nack(nack) => Wire::Nack(v1::OperationNack {
                queue,
                receipt,
                action: nack.action as i32,
                delay_ms: nack.delay.map(rounded_up_ms),
                error: nack.error.clone(),
            }),
            Self::Extend(visibility) => Wire::Extend(v1::OperationExtend {
                queue,
                receipt,
                visibility_ms: visibility_ms(*visibility),
            }),
        };
        v1::Operation { operation: Some(operation) }
    }
}

/// How jobs are received.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ReceiveOptions {
    /// How long a job is hidden from other workers, from its claim: 1 ms to 24 hours. Default: 30 s.
    pub visibility: Duration,
    /// How many jobs one request may claim. The visibility timeouts of those that wait for their turn are already
    /// running. Default: 1, which claims a job only while the caller waits for one. If a prefetched job times out,
    /// the attempt does not count, and the job is delivered alone from then on.
    pub prefetch: usize,
}

impl Default for ReceiveOptions {
    fn default() -> Self {
        Self { visibility: Duration::from_millis(rules::VISIBILITY_MS_DEFAULT.into()), prefetch: 1 }
    }
}

impl ReceiveOptions {
    /// Sets [`ReceiveOptions::visibility`](#structfield.visibility).
    #[must_use]
    pub fn visibility(self, visibility: Duration) -> Self {
        Self { visibility, ..self }
    }

    /// Sets [`ReceiveOptions::prefetch`](#structfield.prefetch).
    #[must_use]
    pub fn prefetch(self, prefetch: usize) -> Self {
        Self { prefetch, ..self }
    }

    /// Returns the request of a caller that wants up to `count` jobs, and waits up to `wait_ms` for the first.
    ///
    /// # Errors
    /// The name, the visibility timeout or a number of jobs is invalid.
    pub fn request(&self, queue: &str, count: usize, wait_ms: u32) -> Result<v1::ReceiveJobs> {
        if ![count, self.prefetch].iter().all(|jobs| (1..=JOBS_MAX).contains(jobs)) {
            return Err(Error::invalid(format!(
                "the number of jobs to receive must be from 1 to {JOBS_MAX}"
            )));
        }
        Ok(v1::ReceiveJobs {
            queue: checked_name(queue)?,
            jobs_max: count.max(self.prefetch) as u32,
            visibility_ms: rules::check_visibility(visibility_ms(self.visibility)).map_err(invalid)?,
            wait_ms,
            ..Default::default()
        })
    }
}

/// Returns the request that applies operations on jobs atomically.
///
/// # Errors
/// An operation is invalid, or there are none or too many.
pub fn commit(operations: Vec<v1::Operation>) -> Result<Exchange> {
    Ok(Commit::of_jobs(operations)?.request(&HotKeys::default()))
}

/// Updates of jobs in one partition, which share a request but succeed or fail independently. Send each
/// [`Updates::request`] and pass its response to [`Updates::received`], until there is no request left.
#[derive(Debug, Default)]
pub struct Updates {
    /// The updates without a result, and their positions in the caller's list.
    pending: Vec<(usize, v1::Operation)>,
    results: Vec<(usize, Result<()>)>,
}

impl Updates {
    /// Groups the updates of many jobs by partition. The groups can run concurrently.
    pub fn plan(queue: &str, receipts: &[String], update: &JobUpdate) -> Vec<Self> {
        let (mut partitions, mut refused) = (BTreeMap::<u32, Vec<_>>::new(), Self::default());
        let mut seen = BTreeSet::new();
        for (position, receipt) in receipts.iter().enumerate() {
            let operation = update.to_operation(queue, receipt);
            let place = rules::partition_of(&operation).expect("it is an operation on a job");
            match place.map(|(_, partition)| partition).map_err(invalid) {
                Ok(partition) if seen.insert(receipt) => {
                    partitions.entry(partition).or_default().push((position, operation));
                }
                Ok(_) => {
                    let error = Error::invalid("duplicate receipt: receipts in one call must be unique");
                    refused.results.push((position, Err(error)));
                }
                Err(error) => refused.results.push((position, Err(error))),
            }
        }
        let groups = partitions.into_values().map(|pending| Self { pending, results: Vec::new() });
        groups.chain([refused]).collect()
    }

    /// Returns the next request, or `None` once every update has a result.
    pub fn request(&self) -> Option<Exchange> {
        let operations: Vec<_> = self.pending[..self.in_request()].iter().map(|(_, it)| it.clone()).collect();
        (!operations.is_empty()).then(|| commit(operations).expect("the plan has validated the operations"))
    }

    /// Records the response to the last request. After a lost job, the request's other updates are sent again.
    pub fn received(&mut self, response: Result<Response>) {
        let ended = match &response {
            Err(Error::JobLost { operation, .. }) if *operation < self.in_request() => {
                *operation..*operation + 1
            }
            Ok(_) | Err(_) => 0..self.in_request(),
        };
        let result = response.map(drop);
        self.results.extend(self.pending.drain(ended).map(|(position, _)| (position, result.clone())));
    }

    /// Returns the results of finished groups, in the order of the caller's receipts.
    pub fn results(groups: Vec<Self>) -> Vec<Result<()>> {
        let mut results: Vec<_> = groups.into_iter().flat_map(|group| group.results).collect();
        results.sort_by_key(|(position, _)| *position);
        results.into_iter().map(|(_, result)| result).collect()
    }

    fn in_request(&self) -> usize {
        self.pending.len().min(JOBS_MAX)
    }
}

/// Validates the name of a queue, and returns it as a request carries it.
///
/// # Errors
/// The name is not allowed.
pub fn checked_name(queue: &str) -> Result<Bytes> {
    rules::check_name(queue.as_bytes()).map(wire_name).map_err(invalid)
}

pub(crate) fn invalid(error: QueueError) -> Error {
    Error::invalid(error.to_string())
}

pub(super) fn time_of(time_ms: u64) -> SystemTime {
    UNIX_EPOCH.checked_add(Duration::from_millis(time_ms)).unwrap_or(UNIX_EPOCH)
}

fn wire_name(queue: &str) -> Bytes {
    Bytes::copy_from_slice(queue.as_bytes())
}

/// Never returns 0, which would select the default.
fn visibility_ms(visibility: Duration) -> u32 {
    u32::try_from(rounded_up_ms(visibility)).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use krita_proto::error::ErrorCode;
    use krita_proto::queue::{CLAIM_DIGITS, Receipt};
    use krita_proto::ring::Ring;

    use super::*;
    use crate::protocol::Timestamp;
    use crate::protocol::call::CallKind;
    use crate::protocol::message::{Request, ServerError};
    use crate::protocol::transaction::{Context, FunctionOutcome, Source, Step, Transaction};

    fn receipt(partition: u32, version: u64) -> String {
        Receipt { partition, claim: "0".repeat(CLAIM_DIGITS), version }.to_string()
    }

    fn refusal(code: ErrorCode, operation: u32) -> Result<Response> {
        Err(ServerError::new(v1::Error { code: code as u32, operation, ..Default::default() }).to_error())
    }

    fn jobs_in(exchange: Exchange) -> usize {
        assert_ne!(exchange.kind(), CallKind::Read, "a request that changes jobs needs a request id");
        let (_, Request::Transact(request)) = exchange.into_request_in(&Ring::plain(4)) else {
            panic!("it is not a transaction")
        };
        request.operations.iter().filter(|operation| operation.is_on_job()).count()
    }

    #[test]
    fn lost_or_invalid_receipt_fails_only_its_own_update() {
        let receipts = [receipt(0, 1), receipt(1, 2), receipt(0, 3), "x".to_owned(), receipt(0, 1)];
        let mut groups = Updates::plan("q", &receipts, &JobUpdate::Ack);
        let mut sizes = Vec::new();
        for group in &mut groups {
            while let Some(exchange) = group.request() {
                sizes.push(jobs_in(exchange));
                let committed = Ok(Response::Transact(v1::TransactReply::default()));
                group.received(if sizes.len() == 1 { refusal(ErrorCode::JobLost, 1) } else { committed });
            }
        }
        assert_eq!(sizes, [2, 1, 1]);
        let codes: Vec<_> =
            Updates::results(groups).into_iter().map(|it| it.err().map(|e| e.code())).collect();
        let invalid = Some(ErrorCode::InvalidArgument);
        assert_eq!(codes, [None, None, Some(ErrorCode::JobLost), invalid, invalid]);
    }

    #[test]
    fn retried_transaction_sends_only_its_last_attempt_and_ends_with_a_lost_job() {
        let mut hot_keys = HotKeys::default();
        let context = &mut Context { now: Timestamp(0), random: 1, ring: None, hot_keys: &mut hot_keys };
        let (mut transaction, key) = (Transaction::new(Timestamp(0), 10_000), Bytes::from("k"));
        let mut steps = Vec::new();
        for (number, code) in [(0, ErrorCode::ConditionFailed), (1, ErrorCode::JobLost)] {
            let attempt = transaction.attempt(number).unwrap();
            attempt.fetched(vec![key.clone()], vec![None], Source::Separate);
            attempt.get(&key).unwrap();
            attempt.send_job("q", NewJob::new("body"), JobIds::new(1, number.into()));
            attempt.update_job("q", &receipt(0, 1), &JobUpdate::Ack);
            let Step::Send(exchange) = transaction.function_ended(FunctionOutcome::Returned, context) else {
                panic!("the jobs were not committed")
            };
            assert_eq!(jobs_in(exchange), 2);
            steps.push(transaction.received(refusal(code, 2 * number), context));
        }
        assert!(matches!(steps[..], [Step::Run(1), Step::Done(Err(Error::JobLost { .. }))]), "{steps:?}");
    }

    #[test]
    fn empty_group_or_deduplication_id_fails_the_transaction() {
        for job in [NewJob::new("body").group(""), NewJob::new("body").deduplication_id("")] {
            let mut hot_keys = HotKeys::default();
            let context = &mut Context { now: Timestamp(0), random: 1, ring: None, hot_keys: &mut hot_keys };
            let mut transaction = Transaction::new(Timestamp(0), 10_000);
            transaction.attempt(0).unwrap().send_job("q", job, JobIds::new(1, 1));
            let step = transaction.function_ended(FunctionOutcome::Returned, context);
            assert!(matches!(step, Step::Done(Err(error)) if error.code() == ErrorCode::InvalidArgument));
        }
    }

    #[test]
    fn failed_function_sends_nothing() {
        let mut hot_keys = HotKeys::default();
        let context = &mut Context { now: Timestamp(0), random: 1, ring: None, hot_keys: &mut hot_keys };
        let mut transaction = Transaction::new(Timestamp(0), 10_000);
        transaction.attempt(0).unwrap().send_job("q", NewJob::new("body"), JobIds::new(1, 1));
        assert_eq!(transaction.function_ended(FunctionOutcome::Failed, context), Step::Done(Ok(())));
    }

    #[test]
    fn error_of_a_nack_is_truncated_between_characters() {
        assert_eq!(Nack::retry().error("short").error, "short");
        assert_eq!(Nack::retry().error("€".repeat(400)).error, "€".repeat(341));
    }
}
