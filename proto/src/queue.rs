//! The rules of queues that clients and nodes share: limits, job ids, receipts, and where a job is stored.
//! `krita_node_features::queues` describes the design.
//!
//! A queue has [`PARTITIONS`] *fixed* partitions. It can also have a *local* partition for each [`SpreadTag`], and so
//! on any shard. The keys of one partition share a prefix with a hash tag, so one shard owns them all. The choice of a
//! fixed partition and all prefixes are part of the disk format, and must never change.
//!
//! Clients up to 59a6f54 know only the fixed partitions, and validate keys, receipts and handles. So a local partition
//! has the prefix of partition 0 of a reserved queue, and its number is hidden in the high bits of a receipt's version.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use twox_hash::XxHash3_64;

use crate::placement::hash_tag;
use crate::spread::SpreadTag;
use crate::v1;
use crate::v1::operation::Operation as Kind;

/// The number of fixed partitions of every queue. Local partitions have the following numbers, in the order of their
/// tags.
pub const PARTITIONS: u32 = 8;

/// All partitions have lower numbers, because no others fit in a receipt.
pub const PARTITIONS_END: u32 = PARTITIONS << (u64::BITS - VERSION_BITS);

/// No version has more bits.
const VERSION_BITS: u32 = 53;

/// Ends the name of the reserved queue of a local partition.
const LOCAL_SUFFIX: &str = "}.local";

/// The longest name of a queue, in bytes.
pub const QUEUE_NAME_BYTES_MAX: usize = 256;

/// The largest body of a job, in bytes.
pub const JOB_BYTES_MAX: usize = 256 * 1024;

/// The longest group or deduplication id, in bytes.
pub const LABEL_BYTES_MAX: usize = 128;

/// The longest error text of a nack, in bytes.
pub const ERROR_BYTES_MAX: usize = 1024;

/// The most jobs that one request sends, receives, updates, shows or names.
pub const JOBS_MAX: usize = 1_000;

/// The longest delay, backoff or deduplication window, in milliseconds: 366 days.
pub const DELAY_MS_MAX: u64 = 366 * 24 * 3_600_000;

/// The visibility timeout of a request that sets none, in milliseconds.
pub const VISIBILITY_MS_DEFAULT: u32 = 30_000;

/// The longest visibility timeout, in milliseconds: 24 hours.
pub const VISIBILITY_MS_MAX: u32 = 24 * 3_600_000;

/// The number of hexadecimal digits of a job id.
pub const ID_DIGITS: usize = 32;

/// The leading digits of an id that choose the partition. The others count the jobs of one request.
const ID_PARTITION_DIGITS: usize = 28;

/// The number of hexadecimal digits of [`Receipt::claim`].
pub const CLAIM_DIGITS: usize = 18;

/// The `last_error` of a job whose visibility timeout has passed. Released workers rely on it, so it must never
/// change.
pub const TIMED_OUT: &str = "the visibility timeout passed";

/// The cursor with which a client asks for the first cursor of a redrive or a purge.
pub const START_CURSOR: &str = "start";

/// A field `delay_ms` holds a time if this was added to it. Earlier releases reject such a delay as too long.
const SCHEDULED: u64 = 1 << 52;

/// The times for which a job can be scheduled: the years 2000 to 9999. Others are durations, or have the wrong unit.
pub const TIMES_MS: std::ops::Range<u64> = 946_684_800_000..253_402_300_800_000;

/// Why a request for a queue is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct QueueError(String);

/// Issues the ids of the jobs that one request or transaction sends. They ascend, and put the jobs that have neither a
/// group nor a deduplication id in one partition, so that a bulk send needs only one shard.
#[derive(Clone, Debug)]
pub struct JobIds(u128);

impl JobIds {
    /// `now_ms` is the time since 1970, and `random` must be new for each request.
    pub fn new(now_ms: u64, random: u64) -> Self {
        Self((u128::from(now_ms) << 80) | (u128::from(random) << 16))
    }

    /// Returns the next id.
    pub fn next_id(&mut self) -> String {
        let id = format!("{:032x}", self.0);
        self.0 = self.0.wrapping_add(1);
        id
    }
}

/// The proof of one delivery. Clients treat its text as opaque.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Receipt {
    /// The job's partition.
    pub partition: u32,
    /// The name of the claim's keys: [`CLAIM_DIGITS`] hexadecimal digits, followed by `g` if the job has a group.
    pub claim: String,
    /// The version of the key that holds the claimed job; not 0.
    pub version: u64,
}

impl Receipt {
    /// Reads the text of a receipt.
    ///
    /// # Errors
    /// The text is not a receipt.
    pub fn parse(text: &str) -> Result<Self, QueueError> {
        let parse = || {
            let (partition, claim, version) = split_receipt(text)?;
            is_claim(claim.as_bytes()).then(|| Self { partition, claim: claim.to_owned(), version })
        };
        parse().ok_or_else(|| error("the receipt is malformed: pass the receipt of a received job unchanged"))
    }

    /// Whether the job has a group.
    pub fn has_group(&self) -> bool {
        self.claim.ends_with('g')
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_receipt(f, self.partition, &self.claim, self.version)
    }
}

/// Names a job that is not in flight, as it was when it was read. It takes the place of a receipt: an ack then cancels
/// the job, a nack reschedules it, and an extension only checks that it is unchanged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JobHandle {
    /// The job's partition.
    pub partition: u32,
    /// The job's id.
    pub id: String,
    /// The version of the job's key in the index of ids; not 0.
    pub version: u64,
}

impl JobHandle {
    /// Reads the text of a handle. Returns `None` for any other text, such as a receipt.
    pub fn parse(text: &str) -> Option<Self> {
        let (partition, id, version) = split_receipt(text)?;
        is_hex(id.as_bytes(), ID_DIGITS).then(|| Self { partition, id: id.to_owned(), version })
    }

    /// The handle that an operation uses, if any.
    pub fn of(operation: &v1::Operation) -> Option<Self> {
        match operation.operation.as_ref()? {
            Kind::Ack(v1::OperationAck { receipt, .. })
            | Kind::Nack(v1::OperationNack { receipt, .. })
            | Kind::Extend(v1::OperationExtend { receipt, .. }) => Self::parse(receipt),
            _ => None,
        }
    }
}

impl fmt::Display for JobHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_receipt(f, self.partition, &self.id, self.version)
    }
}

/// What a transaction does with a job that it has read by id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JobEdit {
    /// Only require that the job is unchanged.
    Check,
    /// Delete the job.
    Cancel,
    /// Schedule the job for a delay in milliseconds, or for a result of [`delay_until`].
    Reschedule(u64),
}

impl JobEdit {
    /// Validates the delay or the time.
    ///
    /// # Errors
    /// It is out of range.
    pub fn check(self) -> Result<(), QueueError> {
        if let Self::Reschedule(delay_ms) = self { check_delay_or_time(delay_ms) } else { Ok(()) }
    }

    /// Returns the operation that applies the edit.
    pub fn to_operation(self, queue: Bytes, handle: String) -> Kind {
        let receipt = handle;
        match self {
            Self::Check => Kind::Extend(v1::OperationExtend { queue, receipt, visibility_ms: 0 }),
            Self::Cancel => Kind::Ack(v1::OperationAck { queue, receipt }),
            Self::Reschedule(delay_ms) => Kind::Nack(v1::OperationNack {
                queue,
                receipt,
                delay_ms: Some(delay_ms),
                ..Default::default()
            }),
        }
    }
}

/// Returns the `delay_ms` that schedules a job for a time, in milliseconds since 1970.
pub fn delay_until(time_ms: u64) -> u64 {
    SCHEDULED + time_ms.min(SCHEDULED - 1)
}

/// Returns the `delay_ms` for a duration. However long that is, the result is never taken for a time.
pub fn delay_of(duration_ms: u64) -> u64 {
    duration_ms.min(SCHEDULED - 1)
}

/// The time that a field `delay_ms` holds, unless it holds a duration.
pub fn scheduled_time_ms(delay_ms: u64) -> Option<u64> {
    delay_ms.checked_sub(SCHEDULED).filter(|time_ms| *time_ms < SCHEDULED)
}

/// Whether the text has the form of [`Receipt::claim`].
pub fn is_claim(text: &[u8]) -> bool {
    is_hex(text.strip_suffix(b"g").unwrap_or(text), CLAIM_DIGITS)
}

/// Whether the text consists of this many lowercase hexadecimal digits.
pub fn is_hex(text: &[u8], digits: usize) -> bool {
    text.len() == digits && text.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns the name of a queue as text.
///
/// # Errors
/// The name is not allowed.
pub fn check_name(name: &[u8]) -> Result<&str, QueueError> {
    let is_allowed =
        |text: &&str| (1..=QUEUE_NAME_BYTES_MAX).contains(&text.len()) && !text.chars().any(char::is_control);
    let text = std::str::from_utf8(name).ok().filter(is_allowed).ok_or_else(|| {
        error(format!(
            "the name of a queue must be 1 to {QUEUE_NAME_BYTES_MAX} bytes of text without control characters"
        ))
    })?;
    if split_local(text).is_some() {
        return Err(error("the name is reserved for a part of another queue: choose another"));
    }
    match text.contains('{') && hash_tag(name).is_none() {
        true => {
            Err(error("a { in the name of a queue must start a hash tag, such as {eu}: close or remove it"))
        }
        false => Ok(text),
    }
}

/// Validates the id of a job.
///
/// # Errors
/// The text is not an id.
pub fn check_id(id: &str) -> Result<(), QueueError> {
    is_hex(id.as_bytes(), ID_DIGITS)
        .ok_or_else(|| error(format!("the id of a job must be {ID_DIGITS} lowercase hexadecimal digits")))
}

/// Returns the visibility timeout that a field `visibility_ms` stands for.
///
/// # Errors
/// It is too long.
pub fn check_visibility(visibility_ms: u32) -> Result<u32, QueueError> {
    match visibility_ms {
        0 => Ok(VISIBILITY_MS_DEFAULT),
        1..=VISIBILITY_MS_MAX => Ok(visibility_ms),
        _ => Err(error("a visibility timeout must be at most 24 hours: extend it while the job runs")),
    }
}

/// The prefix of all keys of a queue, on which permissions are checked.
pub fn queue_prefix(name: &str) -> Bytes {
    format!("{name}/").into()
}

/// The prefix of the keys of one partition. It has their position on the ring. A hash tag in the name takes precedence
/// over the partition's own, so all partitions of such a queue are on that tag's shard.
pub fn partition_prefix(name: &str, partition: u32) -> Bytes {
    match partition.checked_sub(PARTITIONS) {
        Some(tag) => partition_prefix(&format!("{name}/{{~{tag}{LOCAL_SUFFIX}"), 0),
        None => [name.as_bytes(), &fixed_suffix(name, partition)].concat().into(),
    }
}

/// What follows the name in the prefix of a fixed partition. Each operation on a job needs this about ten times, so it
/// avoids the cost of formatting.
fn fixed_suffix(name: &str, partition: u32) -> [u8; 14] {
    const { assert!(PARTITIONS <= 10, "a fixed partition has one digit") };
    let (mut suffix, mut hash) = (*b"/{00000000.0}/", XxHash3_64::oneshot(name.as_bytes()));
    for digit in &mut suffix[2..10] {
        *digit = b"0123456789abcdef"[(hash >> 60) as usize];
        hash <<= 4;
    }
    suffix[11] += partition as u8;
    suffix
}

/// Returns the queue and the partition that have this prefix, if there are any.
pub fn split_prefix(prefix: &[u8]) -> Option<(&str, u32)> {
    let (name, suffix @ [.., digit, _, _]) = prefix.split_last_chunk::<14>()?;
    let (name, fixed) = (str::from_utf8(name).ok()?, u32::from(digit.wrapping_sub(b'0')));
    (fixed < PARTITIONS && *suffix == fixed_suffix(name, fixed)).then_some(())?;
    let (name, partition) = split_local(name).unwrap_or((name, fixed));
    // A local partition has only one spelling of its tag.
    let is_canonical = || partition == fixed || partition_prefix(name, partition) == prefix;
    (check_name(name.as_bytes()).is_ok() && is_canonical()).then_some((name, partition))
}

/// The number of a queue's local partition with this tag; `None` if the queue cannot have it.
pub fn local_partition(name: &str, tag: SpreadTag) -> Option<u32> {
    let is_short = name.len() + "/{~65535".len() + LOCAL_SUFFIX.len() <= QUEUE_NAME_BYTES_MAX;
    Some(PARTITIONS + u32::from(tag.0)).filter(|it| *it < PARTITIONS_END && is_short && !name.contains('{'))
}

/// Validates an operation on a job, and returns its queue and partition. Returns `None` for any other operation.
pub fn partition_of(operation: &v1::Operation) -> Option<Result<(&str, u32), QueueError>> {
    let of_receipt = |text: &str| match JobHandle::parse(text) {
        Some(handle) => Ok(handle.partition),
        None => Receipt::parse(text).map(|receipt| receipt.partition),
    };
    let (queue, partition) = match operation.operation.as_ref()? {
        Kind::Send(send) => (&send.queue, partition_of_send(send)),
        Kind::Ack(ack) => (&ack.queue, of_receipt(&ack.receipt)),
        Kind::Nack(nack) => (&nack.queue, check_nack(nack).and_then(|()| of_receipt(&nack.receipt))),
        Kind::Extend(extend) => {
            (&extend.queue, check_visibility(extend.visibility_ms).and_then(|_| of_receipt(&extend.receipt)))
        }
        _ => return None,
    };
    Some(
        check_name(queue)
            .and_then(|name| check_partition(name, partition?).map(|partition| (name, partition))),
    )
}

/// Validates the number of a partition.
///
/// # Errors
/// The queue cannot have it.
pub fn check_partition(name: &str, partition: u32) -> Result<u32, QueueError> {
    let is_local = |tag| u16::try_from(tag).is_ok_and(|tag| local_partition(name, SpreadTag(tag)).is_some());
    match partition.checked_sub(PARTITIONS).is_none_or(is_local) {
        true => Ok(partition),
        false => {
            Err(error("the receipt belongs to another queue: pass the queue that has delivered the job"))
        }
    }
}

/// Replaces each operation on a job by a delete of its partition's prefix. Use the result, which must not be sent, to
/// choose the coordinator and the position of a transaction.
///
/// # Errors
/// An operation on a job is invalid.
pub fn for_routing(operations: &[v1::Operation]) -> Result<Cow<'_, [v1::Operation]>, QueueError> {
    let mut routed = Cow::Borrowed(operations);
    for (index, operation) in operations.iter().enumerate() {
        if let Some((name, partition)) = partition_of(operation).transpose()? {
            let delete = v1::OperationDelete { key: partition_prefix(name, partition), condition: None };
            routed.to_mut()[index].operation = Some(Kind::Delete(delete));
        }
    }
    Ok(routed)
}

/// Like [`for_routing`], but only to choose a coordinator. It leaves out the sends that follow the coordinator to any
/// shard, unless there is nothing else.
///
/// # Errors
/// An operation on a job is invalid.
pub fn for_coordinator(operations: &[v1::Operation]) -> Result<Cow<'_, [v1::Operation]>, QueueError> {
    let follows = |operation: &v1::Operation| {
        matches!(&operation.operation, Some(Kind::Send(send))
            if send.group.is_empty() && send.deduplication_id.is_empty() && !send.queue.contains(&b'{'))
    };
    let mut routed = for_routing(operations)?;
    if operations.iter().any(follows) && !operations.iter().all(follows) {
        let mut originals = operations.iter();
        routed.to_mut().retain(|_| !originals.next().is_some_and(follows));
    }
    Ok(routed)
}

impl v1::Operation {
    /// Whether this is a send, an ack, a nack or an extension.
    pub fn is_on_job(&self) -> bool {
        matches!(self.operation, Some(Kind::Send(_) | Kind::Ack(_) | Kind::Nack(_) | Kind::Extend(_)))
    }
}

impl v1::QueueSettings {
    /// The settings of a queue that was never configured.
    pub const DEFAULTS: Self = Self {
        max_attempts: Some(10),
        backoff_ms: Some(1_000),
        max_backoff_ms: Some(900_000),
        max_depth: Some(10_000_000),
        deduplication_window_ms: Some(300_000),
    };

    /// Takes the fields that are not set from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            max_attempts: self.max_attempts.or(other.max_attempts),
            backoff_ms: self.backoff_ms.or(other.backoff_ms),
            max_backoff_ms: self.max_backoff_ms.or(other.max_backoff_ms),
            max_depth: self.max_depth.or(other.max_depth),
            deduplication_window_ms: self.deduplication_window_ms.or(other.deduplication_window_ms),
        }
    }

    /// Validates the fields that are set.
    ///
    /// # Errors
    /// A duration is too long.
    pub fn check(&self) -> Result<(), QueueError> {
        check_delay("a backoff", self.backoff_ms().max(self.max_backoff_ms()))?;
        check_delay("the deduplication window", self.deduplication_window_ms())
    }
}

impl v1::QueueCounts {
    /// The number of jobs, not counting dead letters.
    pub fn depth(&self) -> u64 {
        [self.ready, self.delayed, self.blocked, self.in_flight].into_iter().fold(0, u64::saturating_add)
    }
}

impl v1::StoredJob {
    /// Whether this claimed job may crash its worker; see [`v1::QueueJob::suspect`].
    pub fn is_suspect(&self, settings: &v1::QueueSettings) -> bool {
        let has_timed_out = !self.nacked && self.last_error == TIMED_OUT;
        has_timed_out && (self.attempts > 2 || (self.attempts == 2 && settings.max_attempts() == 2))
    }

    /// The version at which the job was sent, even if it has been redriven since.
    pub fn sent_version(&self) -> u64 {
        if self.first_arrival_version == 0 { self.arrival_version } else { self.first_arrival_version }
    }

    /// Makes a dead letter a job again, which arrives at `version`.
    pub fn revive(&mut self, version: u64) {
        self.first_arrival_version = self.sent_version().max(1);
        self.arrival_version = version;
        self.attempts = 0;
    }
}

impl From<v1::StoredJob> for v1::QueueJob {
    fn from(job: v1::StoredJob) -> Self {
        Self {
            id: job.id,
            body: job.body,
            receipt: job.receipt,
            attempts: job.attempts,
            group: job.group,
            deduplication_id: job.deduplication_id,
            sent_at_ms: job.sent_at_ms,
            ready_at_ms: job.ready_at_ms,
            last_error: job.last_error,
            suspect: None,
        }
    }
}

/// Returns the partition, the name and the version in a receipt or a handle.
fn split_receipt(text: &str) -> Option<(u32, &str, u64)> {
    let (partition, rest) = text.split_once('-')?;
    let (name, version) = rest.split_once('-')?;
    let fixed: u32 = partition.parse().ok().filter(|partition| *partition < PARTITIONS)?;
    let packed = u64::from_str_radix(version, 16).ok()?;
    let (high, version) = ((packed >> VERSION_BITS) as u32, packed % (1 << VERSION_BITS));
    (version != 0).then_some((high * PARTITIONS + fixed, name, version))
}

fn write_receipt(f: &mut fmt::Formatter<'_>, partition: u32, name: &str, version: u64) -> fmt::Result {
    let packed = (u64::from(partition / PARTITIONS) << VERSION_BITS) | version;
    write!(f, "{}-{name}-{packed:x}", partition % PARTITIONS)
}

/// Returns the queue and the local partition for which a name is reserved.
fn split_local(reserved: &str) -> Option<(&str, u32)> {
    let (name, tag) = reserved.strip_suffix(LOCAL_SUFFIX)?.rsplit_once("/{~")?;
    Some((name, local_partition(name, SpreadTag(tag.parse().ok()?))?))
}

fn partition_of_send(send: &v1::OperationSend) -> Result<u32, QueueError> {
    check_id(&send.id)?;
    check_length("the body of a job", send.body.len(), JOB_BYTES_MAX)?;
    check_length("a group", send.group.len(), LABEL_BYTES_MAX)?;
    check_length("a deduplication id", send.deduplication_id.len(), LABEL_BYTES_MAX)?;
    check_delay_or_time(send.delay_ms)?;
    let label = [&send.group, &send.deduplication_id].into_iter().find(|label| !label.is_empty());
    Ok(partition_of_label(label.map_or(&send.id[..ID_PARTITION_DIGITS], String::as_str)))
}

fn partition_of_label(label: &str) -> u32 {
    (XxHash3_64::oneshot(label.as_bytes()) % u64::from(PARTITIONS)) as u32
}

fn check_nack(nack: &v1::OperationNack) -> Result<(), QueueError> {
    if v1::NackAction::try_from(nack.action).is_err() {
        return Err(error(format!("action {} of a nack is not supported by this release", nack.action)));
    }
    check_length("the error of a nack", nack.error.len(), ERROR_BYTES_MAX)?;
    match JobHandle::parse(&nack.receipt) {
        Some(_) if nack.action() == v1::NackAction::DeadLetter => {
            Err(error("cannot make a job a dead letter by its handle: receive or cancel it"))
        }
        Some(_) => check_delay_or_time(nack.delay_ms()),
        None => check_delay("a delay", nack.delay_ms()),
    }
}

fn check_delay_or_time(delay_ms: u64) -> Result<(), QueueError> {
    match scheduled_time_ms(delay_ms) {
        Some(time_ms) if TIMES_MS.contains(&time_ms) => Ok(()),
        Some(_) => {
            Err(error("the time of a job must be in the years 2000 to 9999: check its unit, or use a delay"))
        }
        None => check_delay("a delay", delay_ms),
    }
}

fn check_length(what: &str, bytes: usize, bytes_max: usize) -> Result<(), QueueError> {
    (bytes <= bytes_max)
        .ok_or_else(|| error(format!("{what} must be at most {bytes_max} bytes, not {bytes}")))
}

fn check_delay(what: &str, delay_ms: u64) -> Result<(), QueueError> {
    if delay_ms <= DELAY_MS_MAX { Ok(()) } else { Err(error(format!("{what} must be at most 366 days"))) }
}

fn error(message: impl Into<String>) -> QueueError {
    QueueError(message.into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn partition(id: String, group: &str) -> Result<u32, QueueError> {
        let send = v1::OperationSend { queue: "q".into(), id, group: group.to_owned(), ..Default::default() };
        partition_of(&v1::Operation { operation: Some(Kind::Send(send)) }).unwrap().map(|(_, number)| number)
    }

    #[test]
    fn requests_spread_over_the_partitions_but_a_request_or_a_group_stays_in_one() {
        let first_ids = || (0..200).map(|random| JobIds::new(1_800_000_000_000, random).next_id());
        let count = |ids: Vec<String>, group| {
            ids.into_iter().map(|id| partition(id, group).unwrap()).collect::<BTreeSet<_>>().len()
        };
        assert_eq!(count(first_ids().collect(), ""), PARTITIONS as usize);
        assert_eq!(count(first_ids().collect(), "ann"), 1);
        let mut ids = JobIds::new(1_800_000_000_000, 7);
        let of_one_request: Vec<String> = (0..JOBS_MAX).map(|_| ids.next_id()).collect();
        assert!(of_one_request.is_sorted());
        assert_eq!(count(of_one_request, ""), 1);
        assert!(partition("é".repeat(16), "").is_err());
    }

    #[test]
    fn prefix_has_its_stored_spelling_and_no_other() {
        for (name, partition) in (0..200).map(|number| (format!("é/{number}"), number % PARTITIONS)) {
            let stored =
                format!("{name}/{{{:08x}.{partition}}}/", XxHash3_64::oneshot(name.as_bytes()) >> 32);
            assert_eq!(partition_prefix(&name, partition), stored);
            assert_eq!(split_prefix(stored.as_bytes()), Some((&name[..], partition)));
        }
        for prefix in [7, PARTITIONS + 13].map(|partition| partition_prefix("mail", partition)) {
            for (at, byte) in (0..prefix.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let changed = [&prefix[..at], &[byte], &prefix[at + 1..]].concat();
                assert!(
                    split_prefix(&changed).is_none_or(|(name, it)| partition_prefix(name, it) == changed)
                );
            }
        }
    }

    #[test]
    fn local_partition_is_on_its_tag_and_looks_like_a_fixed_one_to_earlier_clients() {
        let partition = local_partition("mail", SpreadTag(13)).unwrap();
        let prefix = partition_prefix("mail", partition);
        assert_eq!(
            (hash_tag(&prefix), split_prefix(&prefix)),
            (Some(&b"~13"[..]), Some(("mail", partition)))
        );
        assert_eq!(prefix, partition_prefix("mail/{~13}.local", 0));
        assert!(check_name(b"mail/{~13}.local").is_err());
        let receipt = Receipt { partition, claim: "a".repeat(CLAIM_DIGITS), version: 7 };
        assert_eq!(receipt.to_string(), "5-aaaaaaaaaaaaaaaaaa-40000000000007");
        for name in ["{ann}/mail", &"q".repeat(QUEUE_NAME_BYTES_MAX - 1)] {
            assert!(check_partition(name, partition).is_err(), "{name}");
        }
    }

    #[test]
    fn only_a_send_that_cannot_follow_attracts_the_coordinator() {
        let send = |queue: &'static str, group: &str| {
            let (id, group) = ("0".repeat(ID_DIGITS), group.to_owned());
            Kind::Send(v1::OperationSend { queue: queue.into(), id, group, ..Default::default() })
        };
        let count = |kinds: [Kind; 2]| {
            for_coordinator(&kinds.map(|it| v1::Operation { operation: Some(it) })).unwrap().len()
        };
        let delete = || Kind::Delete(v1::OperationDelete::default());
        assert_eq!(count([send("q", ""), delete()]), 1);
        for kinds in [[send("q", "g"), delete()], [send("{a}", ""), delete()], [send("q", ""), send("r", "")]]
        {
            assert_eq!(count(kinds), 2);
        }
    }

    #[test]
    fn every_allowed_name_gives_its_partitions_a_hash_tag() {
        for name in ["emails", "a/b", "eu/{ann}/mail", "a}b"] {
            assert!(hash_tag(&partition_prefix(check_name(name.as_bytes()).unwrap(), 3)).is_some(), "{name}");
        }
        for name in [&b""[..], b"a{}", b"a{b", b"a\n", b"\xff", &[b'q'; QUEUE_NAME_BYTES_MAX + 1]] {
            assert!(check_name(name).is_err(), "{name:?}");
        }
    }

    #[test]
    fn time_in_the_wrong_unit_and_endless_delay_are_rejected() {
        let now_ms = 1_800_000_000_000;
        assert_eq!(check_delay_or_time(delay_until(now_ms)), Ok(()));
        for time_ms in [now_ms / 1_000, now_ms * 1_000, u64::MAX] {
            assert!(check_delay_or_time(delay_until(time_ms)).is_err(), "{time_ms}");
        }
        assert!(check_delay_or_time(delay_of(delay_until(now_ms))).is_err());
    }

    #[test]
    fn receipt_round_trips_and_other_text_is_rejected() {
        let receipt = Receipt { partition: 7, claim: format!("{}g", "a".repeat(CLAIM_DIGITS)), version: 300 };
        let last =
            Receipt { partition: PARTITIONS_END - 1, version: (1 << VERSION_BITS) - 1, ..receipt.clone() };
        for receipt in [receipt.clone(), last] {
            assert_eq!(Receipt::parse(&receipt.to_string()), Ok(receipt));
        }
        assert!(Receipt::parse(&receipt.to_string().replacen('7', "8", 1)).is_err());
        let others =
            [Receipt { version: 0, ..receipt.clone() }, Receipt { claim: "../x".to_owned(), ..receipt }];
        assert!(others.iter().all(|other| Receipt::parse(&other.to_string()).is_err()));
    }
}
