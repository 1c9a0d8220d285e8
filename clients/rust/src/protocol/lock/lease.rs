//! A granted lease: how long the holder may rely on it, when to renew it, and why it ended.

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;

use super::{LockRequest, WRITE};
use crate::error::{Error, Result};
use crate::protocol::Timestamp;
use crate::protocol::call::CallKind;
use crate::protocol::message::{Request, Response};

/// The holder treats its lease as one tenth shorter than the TTL, to allow for clocks that run at different rates. This
/// matches the default of the nodes' `max_clock_drift_percent`.
const DRIFT_DIVISOR: u64 = 10;

/// The number of renewals per TTL. With a TTL of 5 s, a lease then outlasts an outage of 3 s, such as an election.
const RENEWALS_PER_TTL: u64 = 4;

/// The minimum timeout of a renewal. If the TTL is long enough, a renewal instead times out when the next one is due,
/// which leaves time to try another node.
const RENEWAL_TIMEOUT_MS_MIN: u64 = 500;

/// The longest pause after a failed renewal.
const RENEWAL_PAUSE_MS_MAX: u64 = 250;

const DELETED: &str = "its key was deleted or overwritten";

/// What the holder's driver does next.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "a driver holds one step at a time")]
pub enum LeaseStep {
    /// Wait this many milliseconds, then call [`Lease::step`] again.
    Sleep(u64),
    /// Send the request, then call [`Lease::renewed`].
    Renew(LockRequest),
    /// The lease has ended, with this [`Error::LockLost`].
    Lost(Error),
}

/// A lease as its holder sees it. Once it has ended, it never becomes valid again.
#[derive(Clone, PartialEq, Debug)]
pub struct Lease {
    key: Bytes,
    version: u64,
    ttl_ms: u64,
    /// When the last request that succeeded was sent.
    confirmed_at: Timestamp,
    /// When the last renewal was sent.
    sent_at: Timestamp,
    renew_at: Timestamp,
    /// Why the last renewal failed, if it did.
    failure: Option<Error>,
    ended: Option<Error>,
    release: Release,
}

/// Whether a lease was released while it was valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Release {
    /// The lease is still valid, or was lost.
    None,
    /// The lease seemed valid when it was released. The response may show otherwise.
    Requested,
    /// A fenced commit has checked and deleted the lease's key.
    Committed,
}

impl Lease {
    pub(super) fn new(key: Bytes, version: u64, ttl_ms: u64, sent_at: Timestamp) -> Self {
        let renew_at = sent_at.after(ttl_ms / RENEWALS_PER_TTL);
        Self {
            key,
            version,
            ttl_ms,
            confirmed_at: sent_at,
            sent_at,
            renew_at,
            failure: None,
            ended: None,
            release: Release::None,
        }
    }

    /// The lock's key.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// The fencing number: the key's version, which is greater than that of every earlier grant.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The earliest time at which the shard may expire the lease.
    pub fn valid_until(&self) -> Timestamp {
        // Subtract one more millisecond, because both the client and the shard truncate their times.
        self.confirmed_at.after(self.ttl_ms - self.ttl_ms / DRIFT_DIVISOR - 1)
    }

    /// Returns for how many more milliseconds the holder may rely on the lease.
    ///
    /// # Errors
    /// [`Error::LockLost`] if the lease has ended.
    pub fn remaining_ms(&mut self, now: Timestamp) -> Result<u64> {
        if self.ended.is_none() && now >= self.valid_until() {
            let reason = match &self.failure {
                Some(error) => format!("it was not renewed within its TTL; last error: {error}"),
                None => "it was not renewed within its TTL".to_owned(),
            };
            self.end(Error::lock_lost(&self.key, &reason));
        }
        self.ended.clone().map_or(Ok(self.valid_until().since(now)), Err)
    }

    /// Returns what to do next. At most one renewal may be in flight.
    pub fn step(&mut self, now: Timestamp) -> LeaseStep {
        match self.remaining_ms(now) {
            Err(error) => LeaseStep::Lost(error),
            Ok(remaining_ms) if now < self.renew_at => {
                LeaseStep::Sleep(self.renew_at.since(now).min(remaining_ms))
            }
            Ok(remaining_ms) => {
                self.sent_at = now;
                let timeout_ms =
                    (self.ttl_ms / RENEWALS_PER_TTL).max(RENEWAL_TIMEOUT_MS_MIN).min(remaining_ms);
                LeaseStep::Renew(renewal(&self.key, self.version, self.ttl_ms, timeout_ms))
            }
        }
    }

    /// Continues after [`LeaseStep::Renew`].
    pub fn renewed(&mut self, response: Result<Response>, now: Timestamp) {
        if self.remaining_ms(now).is_err() {
            return;
        }
        match response {
            Ok(_) => *self = Self::new(self.key.clone(), self.version, self.ttl_ms, self.sent_at),
            Err(Error::ConditionFailed { .. }) => {
                self.end(Error::lock_lost(&self.key, DELETED));
            }
            Err(error) => {
                self.renew_at = now.after((self.ttl_ms / 20).min(RENEWAL_PAUSE_MS_MAX));
                self.failure = Some(error);
            }
        }
    }

    /// Records that the lease is lost, after another request, such as a fenced commit, has discovered the loss.
    pub fn end(&mut self, error: Error) {
        self.ended.get_or_insert(error);
    }

    /// Records that a fenced commit has deleted the key. This counts as a release, even if a renewal noticed the
    /// deletion first.
    pub fn deleted_by_holder(&mut self) {
        (self.ended, self.release) =
            (Some(Error::lock_lost(&self.key, "it was released")), Release::Committed);
    }

    /// Returns why the lease was lost, or `None` if it is valid or was valid until its release. Call it just before
    /// [`Lease::release`], which reads no clock.
    pub fn loss(&mut self, now: Timestamp) -> Option<Error> {
        self.remaining_ms(now).err().filter(|_| self.release == Release::None)
    }

    /// Ends the lease, and returns the request that deletes its key. Send it even if the lease was lost, because a late
    /// renewal may have extended it. It fails with [`Error::ConditionFailed`] if the shard has ended the lease.
    pub fn release(&mut self, timeout_ms: u64) -> LockRequest {
        if self.ended.is_none() {
            self.release = Release::Requested;
        }
        self.end(Error::lock_lost(&self.key, "it was released"));
        // After one TTL the lease has expired anyway.
        release(&self.key, self.version, timeout_ms.min(self.ttl_ms.max(RENEWAL_TIMEOUT_MS_MIN)))
    }

    /// Continues after [`Lease::release`]. Returns whether the lease was valid until then; if not, see [`Lease::loss`].
    ///
    /// # Errors
    /// The release request failed, and the lease was not known to be lost.
    pub fn released(&mut self, response: Result<Response>, now: Timestamp) -> Result<bool> {
        match response {
            _lost if self.release == Release::None => Ok(false),
            _deleted if self.release == Release::Committed => Ok(true),
            Ok(_) => Ok(true),
            // The lease expired while its release was delayed, after the holder had finished.
            Err(Error::ConditionFailed { .. }) if now >= self.valid_until() => Ok(true),
            Err(Error::ConditionFailed { .. }) => {
                (self.ended, self.release) = (Some(Error::lock_lost(&self.key, DELETED)), Release::None);
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}

pub(super) fn renewal(key: &Bytes, version: u64, ttl_ms: u64, timeout_ms: u64) -> LockRequest {
    let renew = Wire::Renew(v1::OperationRenew { key: key.clone(), version, ttl_ms });
    let batch =
        v1::Batch { operations: vec![v1::Operation { operation: Some(renew) }], ..Default::default() };
    LockRequest { kind: CallKind::Read, timeout_ms, key: key.clone(), request: Request::Batch(batch) }
}

pub(super) fn release(key: &Bytes, version: u64, timeout_ms: u64) -> LockRequest {
    let condition = Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) });
    let delete = v1::Delete { key: key.clone(), condition, ..Default::default() };
    LockRequest { kind: WRITE, timeout_ms, key: key.clone(), request: Request::Delete(delete) }
}
