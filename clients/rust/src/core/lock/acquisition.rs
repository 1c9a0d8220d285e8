//! The wait for a lease: long polls that keep their place in the queue, and the handling of unknown outcomes.

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::expiry::{LEASE_VALUE_BYTES_MAX, check_lease_ttl};
use krita_proto::v1;

use super::lease::{Lease, release, renewal};
use super::{LockOptions, LockRequest, WRITE};
use crate::core::Moment;
use crate::core::message::{Request, Response, check_key};
use crate::error::{Error, Result};
use crate::expiry::rounded_up_ms;

/// A poll waits for a third of the TTL, so that a grant at its end is usable without a renewal. The lower bound limits
/// the rate of polls, and the upper bound the time to notice a leader that has gone silent.
const POLL_MS_MIN: u64 = 1_000;
const POLL_MS_MAX: u64 = 10_000;

/// The pause after a request that failed despite its own retries.
const PAUSE_MS: u64 = 250;

/// What the waiter's driver does next.
#[derive(Clone, PartialEq, Debug)]
pub enum AcquireStep {
    /// Send the request, then call [`Acquisition::received`].
    Send(LockRequest),
    /// Settle the last request, which failed with this error. Then call [`Acquisition::settled`].
    Settle(Error),
    /// Wait this many milliseconds, then call [`Acquisition::step`] again.
    Sleep(u64),
    /// The wait has ended: with the lease, with `None` because the time is up, or with an error.
    Done(Result<Option<Lease>>),
}

#[derive(Clone, PartialEq, Debug)]
enum Phase {
    /// The next request is an acquire.
    Queuing,
    /// An acquire has an unknown outcome.
    Unknown(Error),
    /// The lease with this version was granted too long ago to rely on it without a renewal.
    Confirming(u64),
    /// The lease with this version was granted, but cannot be used. The error ends the wait after the release.
    Releasing(u64, Error),
    Done(Result<Option<Lease>>),
}

/// One wait for a lock.
#[derive(Debug)]
pub struct Acquisition {
    key: Bytes,
    value: Bytes,
    ttl_ms: u64,
    /// The timeout of each request.
    timeout_ms: u64,
    deadline: Moment,
    /// The place in the queue. `None` until the shard has responded: an error before that ends the wait, so that a
    /// wrong address or an old cluster is reported. After that, the wait outlasts outages.
    ticket: Option<u64>,
    /// When the last request was sent.
    sent_at: Moment,
    pause_until: Moment,
    phase: Phase,
}

impl Acquisition {
    /// Starts to wait for the lock on `key`. `timeout_ms` is the client's timeout for one request.
    ///
    /// # Errors
    /// The key or an option is invalid.
    pub fn new(key: Bytes, options: &LockOptions, now: Moment, timeout_ms: u64) -> Result<Self> {
        check_key(&key)?;
        let ttl_ms = check_lease_ttl(rounded_up_ms(options.ttl));
        let ttl_ms = ttl_ms.map_err(|error| Error::invalid(error.to_string()))?;
        if options.value.len() > LEASE_VALUE_BYTES_MAX {
            return Err(Error::invalid(format!(
                "the value of a lock must be at most {LEASE_VALUE_BYTES_MAX} bytes, not {}",
                options.value.len()
            )));
        }
        Ok(Self {
            key,
            value: options.value.clone(),
            ttl_ms: ttl_ms.into(),
            timeout_ms,
            deadline: now.after(options.wait.map_or(u64::MAX, rounded_up_ms)),
            ticket: None,
            sent_at: now,
            pause_until: now,
            phase: Phase::Queuing,
        })
    }

    /// Returns what to do next.
    pub fn step(&mut self, now: Moment) -> AcquireStep {
        let request = match &self.phase {
            Phase::Done(result) => return AcquireStep::Done(result.clone()),
            Phase::Unknown(error) => return AcquireStep::Settle(error.clone()),
            Phase::Queuing if now < self.pause_until => {
                return AcquireStep::Sleep(self.pause_until.since(now));
            }
            Phase::Queuing => self.acquire(now),
            Phase::Confirming(version) => renewal(&self.key, *version, self.ttl_ms, self.timeout_ms),
            Phase::Releasing(version, _) => release(&self.key, *version, self.timeout_ms),
        };
        self.sent_at = now;
        AcquireStep::Send(request)
    }

    /// Continues after [`AcquireStep::Send`].
    pub fn received(&mut self, response: Result<Response>, now: Moment) {
        self.phase = match (self.phase.clone(), response) {
            (Phase::Queuing, response) => self.acquire_ended(response, now),
            (Phase::Confirming(version), Ok(_)) => self.granted(version, now),
            (Phase::Confirming(_), Err(Error::ConditionFailed { .. })) => self.not_granted(0, now),
            (Phase::Confirming(version), Err(error)) => Phase::Releasing(version, error),
            (Phase::Releasing(_, error), _) => self.failed(error, now),
            (Phase::Unknown(_) | Phase::Done(_), _) => panic!("the acquisition has no request in flight"),
        };
    }

    /// Continues after [`AcquireStep::Settle`], with the version that the request wrote if it was applied.
    pub fn settled(&mut self, outcome: Result<Option<u64>>, now: Moment) {
        let Phase::Unknown(unknown) = self.phase.clone() else { panic!("the acquisition is not settling") };
        self.phase = match outcome {
            Ok(Some(version)) => Phase::Confirming(version),
            Ok(None) => {
                let message = "the request for the lock was interrupted, and was not granted";
                self.failed(Error::new(ErrorCode::Unavailable, message), now)
            }
            // If the lease was granted, it is never renewed and expires after its TTL.
            Err(_) => self.failed(unknown, now),
        };
    }

    /// Stops waiting, because the caller was canceled. Call it between steps. The last request may have been granted,
    /// so keep driving the acquisition until it is done, and release the lease if there is one.
    pub fn cancel(&mut self) {
        self.deadline = Moment(0);
        if self.phase == Phase::Queuing {
            self.phase = Phase::Done(Ok(None));
        }
    }

    /// The first request does not wait, so an uncontended lock needs no connection for long polls.
    fn acquire(&self, now: Moment) -> LockRequest {
        let poll_ms = (self.ttl_ms / 3).clamp(POLL_MS_MIN, POLL_MS_MAX).min(self.deadline.since(now));
        let acquire = v1::Acquire {
            key: self.key.clone(),
            value: self.value.clone(),
            ttl_ms: self.ttl_ms,
            wait_ms: self.ticket.map_or(0, |_| poll_ms as u32),
            ticket: self.ticket.unwrap_or(0),
            ..Default::default()
        };
        let request = Request::Acquire(acquire);
        LockRequest { kind: WRITE, timeout_ms: self.timeout_ms, key: self.key.clone(), request }
    }

    fn acquire_ended(&mut self, response: Result<Response>, now: Moment) -> Phase {
        match response {
            Ok(Response::Acquire(reply)) if reply.acquired => self.granted(reply.version, now),
            Ok(Response::Acquire(reply)) => self.not_granted(reply.ticket, now),
            Ok(_) => self.failed(Error::new(ErrorCode::Internal, "unexpected response to an acquire"), now),
            Err(error @ Error::UnknownOutcome(_)) => Phase::Unknown(error),
            // The request was validated here, so the node does not know its kind.
            Err(Error::InvalidRequest(detail)) => self.failed(
                Error::invalid(format!(
                    "cannot acquire a lock: the node may be too old for locks, so upgrade the cluster ({})",
                    detail.message
                )),
                now,
            ),
            Err(error) => self.failed(error, now),
        }
    }

    /// The shard granted or renewed the lease in response to the last request.
    fn granted(&mut self, version: u64, now: Moment) -> Phase {
        if now.since(self.sent_at) <= self.ttl_ms / 2 {
            return Phase::Done(Ok(Some(Lease::new(self.key.clone(), version, self.ttl_ms, self.sent_at))));
        }
        if self.phase == Phase::Queuing {
            return Phase::Confirming(version);
        }
        let message = "cannot keep the lock: a renewal took more than half of its TTL; use a longer TTL";
        Phase::Releasing(version, Error::new(ErrorCode::DeadlineExceeded, message))
    }

    fn not_granted(&mut self, ticket: u64, now: Moment) -> Phase {
        self.ticket = Some(ticket);
        if now < self.deadline { Phase::Queuing } else { Phase::Done(Ok(None)) }
    }

    fn failed(&mut self, error: Error, now: Moment) -> Phase {
        let is_temporary = matches!(error, Error::Unavailable(_) | Error::UnknownOutcome(_));
        self.pause_until = now.after(PAUSE_MS);
        match is_temporary && self.ticket.is_some() && self.pause_until < self.deadline {
            true => Phase::Queuing,
            false => Phase::Done(Err(error)),
        }
    }
}
