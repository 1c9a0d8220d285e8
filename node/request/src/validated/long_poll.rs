//! Long polls: the requests that may wait for up to a minute before they are answered. They are plain data,
//! validated by the core that receives them.

use std::time::Duration;

use bytes::Bytes;
use krita_json::FILTER_BYTES_MAX;
use krita_node_failure::Failure;
use krita_node_limits::quota::{QuotaExceeded, QuotaLimits};
use krita_node_machine::command::Expiry;
use krita_node_machine::command::fingerprint::Fingerprint;
use krita_node_security::cursor_key::CursorKey;
use krita_proto::expiry::{LEASE_VALUE_BYTES_MAX, check_lease_ttl};
use krita_proto::frame::FrameKind;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::routing::{KEY_BYTES_MAX, TIMEOUT_MS_MAX, WAIT_MS_MAX};
use krita_proto::sharding::ShardRing;
use krita_proto::v1;

use crate::header::Request;
use crate::message::Message;
use crate::metrics::{CoreMetrics, Limit};
use crate::operation::{KeyAccess, OperationKind};
use crate::queue::request::check_receive;
use crate::validated::{
    Action, Condition, Decoded, KeyOperation, Route, Scan, ShardOperation, ShardRequest, Write, check_key,
    check_range,
};

/// How many long polls one core accepts from its clients, if its memory allows that many.
pub const LONG_POLL_LIMITS: QuotaLimits = QuotaLimits { per_token: 16 * 1024, total: 32 * 1024 };

/// The maximum size of an encoded long poll. It is enough for the longest keys and a cursor. A watch
/// may exceed it by the size of a filter.
const BODY_BYTES_MAX: usize = 32 << 10;

/// The length of the longest cursor of a watch, which holds a key and a zero byte, sealed.
pub const WATCH_CURSOR_TEXT_MAX: usize =
    (1 + 4 + 8 + KEY_BYTES_MAX + 1 + CursorKey::OVERHEAD_BYTES + 4).div_ceil(3) * 4;

/// A valid long poll. Its `wait_ms` is at most [`WAIT_MS_MAX`], and its `timeout_ms` is not 0.
#[derive(Clone, Debug)]
pub enum LongPoll {
    Wait(v1::Wait),
    Acquire(v1::Acquire, Option<Fingerprint>),
    Watch(v1::Watch, RecordDelivery),
    /// The request with its defaults filled in, and the prefix of its queue.
    Receive(v1::ReceiveJobs, Bytes),
}

/// Whether a watch delivers the idempotency records in the history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordDelivery {
    Omit,
    Deliver,
}

impl LongPoll {
    /// Whether frames of this kind are long polls.
    #[inline]
    pub fn has_kind(kind: FrameKind) -> bool {
        matches!(kind, FrameKind::Wait | FrameKind::Acquire | FrameKind::Watch | FrameKind::ReceiveJobs)
    }

    /// The result shares no memory with `request`, which may be part of a large receive buffer.
    pub fn validate(request: &Request, timeout_default: Duration) -> Result<Self, Failure> {
        Self::of(&request.message, request.header.fingerprint(), timeout_default)
    }

    fn of(
        message: &Message,
        fingerprint: Option<Fingerprint>,
        timeout_default: Duration,
    ) -> Result<Self, Failure> {
        let (kind, bytes) = (message.kind(), message.encoded_len());
        let bytes_max = BODY_BYTES_MAX + if kind == FrameKind::Watch { FILTER_BYTES_MAX } else { 0 };
        if bytes > bytes_max {
            return Err(Failure::invalid(format!(
                "a {kind} request must be at most {bytes_max} bytes, not {bytes}"
            )));
        }
        let copy = Bytes::copy_from_slice;
        let mut poll = match message {
            Message::Wait(wait) => Self::Wait(v1::Wait { key: copy(&wait.key), ..**wait }),
            Message::Acquire(acquire) => Self::Acquire(
                v1::Acquire { key: copy(&acquire.key), value: copy(&acquire.value), ..**acquire },
                fingerprint,
            ),
            Message::Watch(watch) => {
                // The records are those of every token, so the watcher must be allowed to read all keys.
                let is_archiver = watch.start.is_empty() && watch.end.is_empty() && watch.idempotency_records;
                let watch =
                    v1::Watch { start: copy(&watch.start), end: copy(&watch.end), ..v1::Watch::clone(watch) };
                Self::Watch(watch, if is_archiver { RecordDelivery::Deliver } else { RecordDelivery::Omit })
            }
            Message::ReceiveJobs(receive) => {
                let (receive, prefix) =
                    check_receive(v1::ReceiveJobs { queue: copy(&receive.queue), ..**receive })?;
                Self::Receive(receive, prefix)
            }
            _ => return Err(Failure::invalid(format!("{kind} is not a long poll"))),
        };
        poll.check()?;
        let (wait_ms, timeout_ms) = poll.times_mut();
        *wait_ms = WAIT_MS_MAX.min(*wait_ms);
        if *timeout_ms == 0 {
            *timeout_ms = to_milliseconds(timeout_default);
        }
        *timeout_ms = (*timeout_ms).clamp(1, TIMEOUT_MS_MAX);
        Ok(poll)
    }

    /// The keys that the poll reads or writes, for authorization.
    pub fn access(&self) -> KeyAccess<'_> {
        match self {
            Self::Wait(wait) => KeyAccess::key(OperationKind::Wait, &wait.key),
            Self::Acquire(acquire, _) => {
                KeyAccess { reveals_value: true, ..KeyAccess::key(OperationKind::Acquire, &acquire.key) }
            }
            Self::Receive(_, prefix) => {
                KeyAccess { reveals_value: true, ..KeyAccess::key(OperationKind::ReceiveJobs, prefix) }
            }
            Self::Watch(watch, _) => KeyAccess::range(OperationKind::Watch, &watch.start, &watch.end),
        }
    }

    /// The poll's message, with its defaults filled in.
    pub fn message(&self) -> Message {
        match self {
            Self::Wait(wait) => wait.clone().into(),
            Self::Acquire(acquire, _) => acquire.clone().into(),
            Self::Receive(receive, _) => receive.clone().into(),
            Self::Watch(watch, _) => watch.clone().into(),
        }
    }

    /// Whether a lost response leaves the outcome unknown.
    pub fn changes_data(&self) -> bool {
        match self {
            Self::Acquire(..) | Self::Receive(..) => true,
            Self::Wait(_) | Self::Watch(..) => false,
        }
    }

    /// The longest time until the poll is answered: its wait plus its timeout.
    pub fn duration_max(&self) -> Duration {
        let (Self::Wait(v1::Wait { wait_ms, timeout_ms, .. })
        | Self::Acquire(v1::Acquire { wait_ms, timeout_ms, .. }, _)
        | Self::Receive(v1::ReceiveJobs { wait_ms, timeout_ms, .. }, _)
        | Self::Watch(v1::Watch { wait_ms, timeout_ms, .. }, _)) = self;
        Duration::from_millis(u64::from(wait_ms + timeout_ms))
    }

    /// Shortens the poll's wait to at most `wait_max`.
    pub fn limit_wait(&mut self, wait_max: Duration) {
        let (wait_ms, _) = self.times_mut();
        *wait_ms = to_milliseconds(wait_max).min(*wait_ms);
    }

    fn times_mut(&mut self) -> (&mut u32, &mut u32) {
        let (Self::Wait(v1::Wait { wait_ms, timeout_ms, .. })
        | Self::Acquire(v1::Acquire { wait_ms, timeout_ms, .. }, _)
        | Self::Receive(v1::ReceiveJobs { wait_ms, timeout_ms, .. }, _)
        | Self::Watch(v1::Watch { wait_ms, timeout_ms, .. }, _)) = self;
        (wait_ms, timeout_ms)
    }

    fn check(&self) -> Result<(), Failure> {
        match self {
            Self::Wait(wait) => check_key(&wait.key),
            Self::Receive(..) => Ok(()),
            Self::Acquire(acquire, _) if acquire.value.len() > LEASE_VALUE_BYTES_MAX => {
                Err(Failure::invalid(format!(
                    "the value of a lease must be at most {LEASE_VALUE_BYTES_MAX} bytes, not {}",
                    acquire.value.len()
                )))
            }
            Self::Acquire(acquire, _) => {
                check_lease_ttl(acquire.ttl_ms).map_err(|error| Failure::invalid(error.to_string()))?;
                check_key(&acquire.key)
            }
            Self::Watch(watch, _) => check_range(&watch.start, &watch.end),
        }
    }
}

/// A step of a `Wait` or an `Acquire`, which nodes send to the shard's leader. `waiters` describes the rounds.
#[derive(Clone, Debug)]
pub enum Round {
    Wait(v1::Wait),
    Queue(v1::Acquire),
    Grant(v1::Acquire, Option<Fingerprint>),
}

pub(super) fn check_round(
    message: &Message,
    fingerprint: Option<Fingerprint>,
    ring: &ShardRing,
    timeout_default: Duration,
) -> Decoded {
    let poll = LongPoll::of(message, fingerprint, timeout_default)?;
    let (route, timeout_ms) = (Route::of_key(ring, poll.access().key), to_milliseconds(poll.duration_max()));
    let round = match poll {
        LongPoll::Wait(wait) => Round::Wait(wait),
        LongPoll::Acquire(acquire, fingerprint) if acquire.wait_ms == 0 => Round::Grant(acquire, fingerprint),
        LongPoll::Acquire(acquire, _) => Round::Queue(acquire),
        LongPoll::Watch(..) | LongPoll::Receive(..) => unreachable!("it is not a request to one shard"),
    };
    Ok(ShardRequest::new(route, ShardOperation::Round(Box::new(round)), timeout_ms))
}

impl ShardRequest {
    /// Whether the leader may hold the request for seconds in normal operation.
    pub fn may_park(&self) -> bool {
        matches!(&self.operation, ShardOperation::Round(round) if !matches!(**round, Round::Grant(..)))
    }
}

impl Write {
    /// Returns the put-if-absent that grants the lease. `acquire` must have been validated.
    pub fn of_grant(acquire: v1::Acquire, fingerprint: Option<Fingerprint>) -> Self {
        let ttl_ms = check_lease_ttl(acquire.ttl_ms).expect("the request has been validated");
        let action = Action::PutExpiring(acquire.value, Expiry::Lease { ttl_ms });
        let operation = KeyOperation { key: acquire.key, condition: Some(Condition::Version(0)), action };
        Self {
            operations: vec![operation],
            request_id: acquire.request_id.unwrap_or_default(),
            is_batch: false,
            transaction: 0,
            fingerprint: fingerprint.map(Box::new),
        }
    }

    /// If the write is only a delete with a version condition, returns its key and that version.
    pub fn as_release(&self) -> Option<(Bytes, u64)> {
        match &self.operations[..] {
            [KeyOperation { key, condition: Some(Condition::Version(version)), action: Action::Delete }] => {
                Some((key.clone(), *version))
            }
            _ => None,
        }
    }
}

impl Scan {
    /// Returns a scan that checks whether one key exists, without reading its value.
    pub fn of_key(key: &Bytes, placement: KeyPlacement) -> Self {
        Self {
            part: HashRange::at(placement.position(key)),
            start: key.clone(),
            end: [key, &[0][..]].concat().into(),
            items_max: 1,
            keys_only: true,
            ..Self::default()
        }
    }
}

/// A duration in milliseconds, rounded up.
pub fn to_milliseconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)
}

/// Counts a long poll that was rejected by a limit, and returns its error. `which` describes the limited polls in the
/// message, after the words "long polls that".
pub fn reject(metrics: &CoreMetrics, exceeded: QuotaExceeded, which: &str) -> Failure {
    let (limit, owner, count) = match exceeded {
        QuotaExceeded::PerToken(count) => (Limit::LongPollsPerToken, "this token has", count),
        QuotaExceeded::Total(count) => (Limit::LongPolls, "all tokens together have", count),
    };
    metrics.count_limit(limit);
    let message = format!(
        "cannot wait: {owner} reached the limit of {count} long polls (waits, acquires and watches) that {which}; \
         end some, spread them over more connections and nodes, or raise memory_bytes"
    );
    Failure::at_limit(message)
}
