//! The types for key expiry: how a write sets a deadline, and how a read reports it.
//!
//! Existing programs construct and destructure [`Entry`] and [`ScanItem`], so a deadline field cannot be added to those
//! types. [`Record`] has that field.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use krita_proto::expiry::check_ttl;
use krita_proto::v1;

use crate::error::{Error, Result};
use crate::protocol::batch::detached;
use crate::protocol::retry::milliseconds;
use crate::types::{Condition, Entry, Read, ScanItem};

/// The earliest plausible deadline, in September 2001. An earlier one is probably a TTL, or in the wrong unit.
const PLAUSIBLE_DEADLINE_MIN: Duration = Duration::from_secs(1_000_000_000);

/// How a put sets its key's deadline. A [`Duration`] converts into [`Expiry::After`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Expiry {
    /// The key does not expire, as after a plain put.
    #[default]
    Never,
    /// The key expires this long after the put is applied. The TTL is rounded up to a millisecond. It must be more than
    /// zero and at most 30 years.
    After(Duration),
    /// The key keeps its deadline, or has none if it had none.
    Keep,
    /// The key expires at this time by the cluster's clocks. If that time has passed, the key is absent after the put.
    /// It must be after September 2001.
    At(SystemTime),
}

impl From<Duration> for Expiry {
    fn from(ttl: Duration) -> Self {
        Self::After(ttl)
    }
}

impl Expiry {
    /// Checks the limits without sending a request.
    ///
    /// # Errors
    /// [`Error::InvalidRequest`] if the TTL or the time is out of range.
    pub fn check(self) -> Result<()> {
        self.to_wire().map(drop)
    }

    /// Converts the expiry into its protocol message. Returns `None` for a plain put.
    pub(crate) fn to_wire(self) -> Result<Option<v1::Expiry>> {
        use v1::expiry::Expiry as Wire;
        let wire = match self {
            Self::Never => return Ok(None),
            Self::After(ttl) => Wire::TtlMs(ttl_ms(ttl)?),
            Self::Keep => Wire::KeepTtl(true),
            Self::At(time) => match time.duration_since(UNIX_EPOCH) {
                Ok(at) if at >= PLAUSIBLE_DEADLINE_MIN => Wire::AtMs(rounded_up_ms(at)),
                Ok(_) | Err(_) => {
                    return Err(Error::invalid(
                        "a deadline must be after September 2001; for a TTL, use Expiry::After",
                    ));
                }
            },
        };
        Ok(Some(v1::Expiry { expiry: Some(wire) }))
    }
}

/// A put with an [`Expiry`], as an operation of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ExpiringPut {
    /// The key.
    pub key: Bytes,
    /// The new value.
    pub value: Bytes,
    /// How the put sets the key's deadline.
    pub expiry: Expiry,
    /// The precondition.
    pub condition: Condition,
}

impl ExpiringPut {
    /// An unconditional put.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>, expiry: impl Into<Expiry>) -> Self {
        Self { key: key.into(), value: value.into(), expiry: expiry.into(), condition: Condition::None }
    }

    /// Sets the precondition.
    #[must_use]
    pub fn condition(self, condition: Condition) -> Self {
        Self { condition, ..self }
    }
}

/// A change of a key's deadline that keeps its value. The key gets a new version.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Touch {
    /// The key.
    pub key: Bytes,
    /// The new TTL, or `None` to remove the deadline.
    pub ttl: Option<Duration>,
    /// The precondition.
    pub condition: Condition,
}

impl Touch {
    /// Makes the key expire `ttl` from now.
    pub fn new(key: impl Into<Bytes>, ttl: Duration) -> Self {
        Self { key: key.into(), ttl: Some(ttl), condition: Condition::None }
    }

    /// Removes the key's deadline.
    pub fn persist(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), ttl: None, condition: Condition::None }
    }

    /// Sets the precondition.
    #[must_use]
    pub fn condition(self, condition: Condition) -> Self {
        Self { condition, ..self }
    }
}

/// When a key expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Deadline {
    /// The time by the cluster's clocks, which may differ from this machine's.
    pub expires_at: SystemTime,
    /// The key's remaining TTL when it was read, or when the snapshot that it was read from was taken.
    pub expires_in: Duration,
    /// True if the key is the lease of a lock. The lock's holder extends the deadline with each renewal.
    pub is_lease: bool,
}

impl From<v1::Deadline> for Deadline {
    fn from(wire: v1::Deadline) -> Self {
        // The year 9999, which `SystemTime` can represent on every system.
        const AT_MS_MAX: u64 = 253_402_300_799_000;
        Self {
            expires_at: UNIX_EPOCH + Duration::from_millis(wire.at_ms.min(AT_MS_MAX)),
            expires_in: Duration::from_millis(wire.remaining_ms),
            is_lease: wire.lease,
        }
    }
}

impl Deadline {
    /// [`Deadline::expires_at`] in milliseconds since the Unix epoch.
    pub fn at_ms(&self) -> u64 {
        milliseconds(self.expires_at.duration_since(UNIX_EPOCH).unwrap_or_default())
    }
}

/// A key's value, version and deadline.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Record {
    /// The value.
    pub value: Bytes,
    /// The key's version, as in [`Entry`].
    pub version: u64,
    /// `None` if the key does not expire.
    pub deadline: Option<Deadline>,
}

impl Record {
    /// A record without a deadline.
    pub fn new(value: Bytes, version: u64) -> Self {
        Self { value, version, deadline: None }
    }

    /// Returns the key's remaining TTL when it was read, or `None` if it does not expire.
    pub fn expires_in(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.expires_in)
    }

    /// Decodes the response to a get. Returns `None` if the key does not exist.
    pub fn of_get(reply: v1::GetReply) -> Option<Self> {
        reply.found.then(|| Self::decoded(reply.value, reply.version, reply.deadline))
    }

    /// Decodes the result of a get in a batch. Returns `None` if the key does not exist.
    pub fn of_result(result: v1::OperationResult) -> Option<Self> {
        result.existed.then(|| Self::decoded(result.value, result.version, result.deadline))
    }

    /// Decodes an item of a scan into its key and record.
    pub fn of_item(item: v1::ScanItem) -> (Bytes, Self) {
        (detached(item.key), Self::decoded(item.value, item.version, item.deadline))
    }

    /// Converts the record into a scan item, without the deadline.
    pub fn into_item(self, key: Bytes) -> ScanItem {
        ScanItem { key, value: self.value, version: self.version }
    }

    fn decoded(value: Bytes, version: u64, deadline: Option<v1::Deadline>) -> Self {
        Self { value: detached(value), version, deadline: deadline.map(Deadline::from) }
    }
}

impl From<Record> for Entry {
    fn from(record: Record) -> Self {
        Self { value: record.value, version: record.version }
    }
}

/// Like [`Read`], with the key's deadline.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordRead {
    /// `None` if the key does not exist.
    pub record: Option<Record>,
    /// See [`Read::stale_at`].
    pub stale_at: Option<u64>,
}

impl From<RecordRead> for Read {
    fn from(read: RecordRead) -> Self {
        Self { entry: read.record.map(Entry::from), stale_at: read.stale_at }
    }
}

/// Validates a TTL and converts it to milliseconds.
pub(crate) fn ttl_ms(ttl: Duration) -> Result<u64> {
    check_ttl(rounded_up_ms(ttl)).map_err(|error| Error::invalid(error.to_string()))
}

/// Rounds up, so that a key never expires earlier than the caller requested.
pub(crate) fn rounded_up_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use krita_proto::expiry::TTL_MS_MAX;

    use super::*;

    #[test]
    fn ttl_is_rounded_up_and_bounded() {
        assert_eq!(ttl_ms(Duration::from_nanos(1)), Ok(1));
        assert_eq!(ttl_ms(Duration::from_micros(1_001)), Ok(2));
        assert_eq!(ttl_ms(Duration::from_millis(TTL_MS_MAX)), Ok(TTL_MS_MAX));
        for invalid in [Duration::ZERO, Duration::from_millis(TTL_MS_MAX + 1), Duration::MAX] {
            assert!(matches!(ttl_ms(invalid), Err(Error::InvalidRequest(_))), "{invalid:?}");
        }
    }

    #[test]
    fn deadline_from_a_read_converts_to_the_same_expiry_time_for_a_put() {
        let at_ms = 1_234_567_890_123;
        let deadline = Deadline::from(v1::Deadline { at_ms, remaining_ms: 5, lease: false });
        let wire = Expiry::At(deadline.expires_at).to_wire().unwrap().unwrap();
        assert_eq!((wire.expiry, deadline.at_ms()), (Some(v1::expiry::Expiry::AtMs(at_ms)), at_ms));
        for seconds in [0, 3_600] {
            assert!(Expiry::At(UNIX_EPOCH + Duration::from_secs(seconds)).check().is_err());
        }
    }
}
