//! The wait for a lease: long polls that keep their place in the queue, and the handling of unknown outcomes.

use bytes::Bytes;
use krita_proto::error::ErrorCode;
use krita_proto::expiry::{LEASE_VALUE_BYTES_MAX, check_lease_ttl};
use krita_proto::v1;

use super::lease::{Lease, release, renewal};
use super::{LockOptions, LockRequest, WRITE};
use crate::error::{Error, Result};
use crate::expiry::rounded_up_ms;
use crate::protocol::Timestamp;
use crate::protocol::message::{Request, Response, check_key};
use crate::protocol::wait_limit::{PAUSE_MS, WaitLimit};

/// The minimum wait of one long poll. A poll normally waits for a third of the TTL, so that a lease granted at the end
/// of the poll is usable without a renewal. The minimum limits the rate of polls. The maximum limits how long it takes
/// to notice an unresponsive leader.
const POLL_MS_MIN: u64 = 1_000;
const POLL_MS_MAX: u64 = 10_000;

/// After this many slow renewals, a waiter that never had to queue reports that the TTL is too short. An outage can
/// cause one or two slow renewals.
const SLOW_RENEWALS_MAX: u32 = 3;

/// The maximum number of remembered acquires with an unknown outcome. During an outage, only the first few acquires
/// reach a shard.
const UNRESOLVED_MAX: usize = 4;

/// What the waiter's driver does next.
#[derive(Clone, PartialEq, Debug)]
pub enum AcquireStep {
    /// Send the request, then call [`Acquisition::received`].
    Send(LockRequest),
    /// Resolve the outcome of the last request, which failed with this error. Then call [`Acquisition::resolved`].
    Settle(Error),
    /// Wait this many milliseconds, then call [`Acquisition::step`] again.
    Sleep(u64),
    /// The wait has ended: with the lease, with `None` after the time limit, or with an error.
    Done(Result<Option<Lease>>),
}

#[derive(Clone, PartialEq, Debug)]
enum Phase {
    /// The next request is an acquire.
    Queuing,
    /// An acquire has an unknown outcome.
    Unknown(Error),
    /// The lock is taken, but this waiter may be its holder: an earlier acquire failed with this error, and an outage
    /// prevented resolving its outcome.
    Recovering(Error),
    /// The lease with this version was granted so long ago that it must be renewed before use.
    Confirming(u64),
    /// The lease with this version was granted, but cannot be used. Once it is released, the wait fails with this
    /// error.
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
    limit: WaitLimit,
    /// The place in the queue. `None` until the shard has responded.
    ticket: Option<u64>,
    /// The errors of the acquires that may have been granted, oldest first.
    unresolved: Vec<Error>,
    slow_renewals: u32,
    /// When the last request was sent.
    sent_at: Timestamp,
    pause_until: Timestamp,
    phase: Phase,
}

impl Acquisition {
    /// Starts to wait for the lock on `key`. `timeout_ms` is the client's timeout for one request.
    ///
    /// # Errors
    /// The key or an option is invalid.
    pub fn new(key: Bytes, options: &LockOptions, now: Timestamp, timeout_ms: u64) -> Result<Self> {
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
            limit: WaitLimit::new(now, options.wait),
            ticket: None,
            unresolved: Vec::new(),
            slow_renewals: 0,
            sent_at: now,
            pause_until: now,
            phase: Phase::Queuing,
        })
    }

    /// Returns what to do next.
    pub fn step(&mut self, now: Timestamp) -> AcquireStep {
        let request = match &self.phase {
            Phase::Done(result) => return AcquireStep::Done(result.clone()),
            Phase::Unknown(error) | Phase::Recovering(error) => return AcquireStep::Settle(error.clone()),
            Phase::Queuing | Phase::Confirming(_) if now < self.pause_until => {
                return AcquireStep::Sleep(self.pause_until.since(now));
            }
            Phase::Queuing => self.acquire(now),
            Phase::Confirming(version) => renewal(&self.key, *version, self.ttl_ms, self.timeout_ms),
            Phase::Releasing(version, _) => self.release(*version),
        };
        self.sent_at = now;
        AcquireStep::Send(request)
    }

    /// Continues after [`AcquireStep::Send`].
    pub fn received(&mut self, response: Result<Response>, now: Timestamp) {
        self.phase = match (self.phase.clone(), response) {
            (Phase::Queuing, response) => self.acquire_ended(response, now),
            (Phase::Confirming(version), Ok(_)) => self.granted(version, now),
            (Phase::Confirming(_), Err(Error::ConditionFailed { .. })) => self.not_granted(0, now),
            (Phase::Confirming(version), Err(error)) if error.is_outage() && self.limit.allows_retry(now) => {
                self.pause_until = now.after(PAUSE_MS);
                Phase::Confirming(version)
            }
            (Phase::Confirming(version), Err(error)) => Phase::Releasing(version, error),
            (Phase::Releasing(_, error), _) => self.failed(error, now),
            (Phase::Unknown(_) | Phase::Recovering(_) | Phase::Done(_), _) => {
                panic!("the acquisition has no request in flight")
            }
        };
    }

    /// Continues after [`AcquireStep::Settle`], with the version that the request wrote if it was applied.
    pub fn resolved(&mut self, outcome: Result<Option<u64>>, now: Timestamp) {
        self.phase = match (self.phase.clone(), outcome) {
            (Phase::Unknown(_) | Phase::Recovering(_), Ok(Some(version))) => Phase::Confirming(version),
            (Phase::Unknown(_), Ok(None)) => {
                let message = "the request for the lock was interrupted, and was not granted";
                self.failed(Error::new(ErrorCode::Unavailable, message), now)
            }
            (Phase::Unknown(unknown), Err(_)) => self.left_unresolved(unknown, now),
            // If the unresolved acquire was granted after all, its lease is never renewed and expires after its TTL.
            (Phase::Recovering(_), Ok(None) | Err(_)) => self.keep_waiting(now),
            (Phase::Queuing | Phase::Confirming(_) | Phase::Releasing(..) | Phase::Done(_), _) => {
                panic!("the acquisition is not resolving an outcome")
            }
        };
    }

    /// The time by which the caller must have its result, shortly after [`LockOptions::wait`] has passed. Steps after
    /// this time only clean up.
    pub fn end(&self) -> Timestamp {
        self.limit.end()
    }

    /// The errors of the acquires that may still have been granted. If the wait ends without a lease, resolve them and
    /// send [`Acquisition::release`] for each grant. Otherwise such a grant blocks the lock for its TTL.
    pub fn unresolved(&self) -> &[Error] {
        &self.unresolved
    }

    /// Returns the request that releases the grant with this version.
    pub fn release(&self, version: u64) -> LockRequest {
        release(&self.key, version, self.timeout_ms)
    }

    /// Stops waiting, because the caller was canceled. Call it between steps. The last request may have been granted,
    /// so keep driving the acquisition until it is done, and release the lease if there is one.
    pub fn cancel(&mut self) {
        self.limit.cancel();
        if self.phase == Phase::Queuing {
            self.phase = Phase::Done(Ok(None));
        }
    }

    /// The first request does not wait, so an uncontended lock needs no connection for long polls.
    fn acquire(&self, now: Timestamp) -> LockRequest {
        let poll_ms = (self.ttl_ms / 3).clamp(POLL_MS_MIN, POLL_MS_MAX).min(self.limit.remaining_ms(now));
        let wait_ms = self.ticket.map_or(0, |_| poll_ms);
        let acquire = v1::Acquire {
            key: self.key.clone(),
            value: self.value.clone(),
            ttl_ms: self.ttl_ms,
            wait_ms: wait_ms as u32,
            ticket: self.ticket.unwrap_or(0),
            ..Default::default()
        };
        let timeout_ms = self.limit.request_timeout_ms(now, wait_ms, self.timeout_ms);
        LockRequest { kind: WRITE, timeout_ms, key: self.key.clone(), request: Request::Acquire(acquire) }
    }

    fn acquire_ended(&mut self, response: Result<Response>, now: Timestamp) -> Phase {
        match response {
            Ok(Response::Acquire(reply)) if reply.acquired => self.granted(reply.version, now),
            Ok(Response::Acquire(reply)) => self.not_granted(reply.ticket, now),
            Ok(_) => self.failed(Error::new(ErrorCode::Internal, "unexpected response to an acquire"), now),
            Err(error @ Error::UnknownOutcome(_)) if self.limit.allows_request(now) => Phase::Unknown(error),
            Err(error @ Error::UnknownOutcome(_)) => self.left_unresolved(error, now),
            Err(error) => self.failed(error, now),
        }
    }

    /// Handles a response in which the shard granted or renewed the lease.
    fn granted(&mut self, version: u64, now: Timestamp) -> Phase {
        if now.since(self.sent_at) <= self.ttl_ms / 2 {
            return Phase::Done(Ok(Some(Lease::new(self.key.clone(), version, self.ttl_ms, self.sent_at))));
        }
        if self.phase == Phase::Queuing {
            return Phase::Confirming(version);
        }
        self.slow_renewals += 1;
        let message = "cannot keep the lock: a renewal took more than half of its TTL; use a longer TTL";
        Phase::Releasing(version, Error::new(ErrorCode::DeadlineExceeded, message))
    }

    fn not_granted(&mut self, ticket: u64, now: Timestamp) -> Phase {
        self.ticket = Some(ticket);
        self.keep_waiting(now)
    }

    fn keep_waiting(&mut self, now: Timestamp) -> Phase {
        if self.limit.remaining_ms(now) == 0 {
            return Phase::Done(Ok(None));
        }
        self.unresolved.pop().map_or(Phase::Queuing, Phase::Recovering)
    }

    fn left_unresolved(&mut self, unknown: Error, now: Timestamp) -> Phase {
        if self.unresolved.len() < UNRESOLVED_MAX {
            self.unresolved.push(unknown.clone());
        }
        self.failed(unknown, now)
    }

    fn failed(&mut self, error: Error, now: Timestamp) -> Phase {
        let is_temporary = match &error {
            Error::UnknownOutcome(_) => true,
            Error::Unavailable(_) if self.ticket.is_some() => true,
            _ => error.is_outage() && self.slow_renewals < SLOW_RENEWALS_MAX,
        };
        self.pause_until = now.after(PAUSE_MS);
        if is_temporary && self.limit.allows_retry(now) { Phase::Queuing } else { Phase::Done(Err(error)) }
    }
}
