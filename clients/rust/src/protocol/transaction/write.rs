//! The buffered write of one key, and the local evaluation of adds and conditions.

use std::time::Duration;

use bytes::Bytes;
use krita_proto::counter::{self, AddError, Addition};
use krita_proto::error::ErrorCode;

use super::commit::Subject;
use crate::error::{Error, Result};
use crate::expiry::{ExpiringPut, Expiry, Record};
use crate::types::{Add, BatchOperation, Condition, Operation};

/// The combined effect of a transaction's writes to one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Write {
    Put(Bytes, Expiry),
    Delete,
    Add(PendingAdd),
}

/// One or more adds to a key, combined into one. The final sum is within the combined bounds if and only if each
/// intermediate sum is within the bounds of its add. The fields are wide enough that combining cannot overflow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PendingAdd {
    delta: i128,
    at_least: Option<i128>,
    at_most: Option<i128>,
    /// The TTL of the first add, which is the only one that can create the key.
    ttl: Option<Duration>,
}

impl Write {
    pub(super) fn needs_stored_value(&self) -> bool {
        matches!(self, Self::Add(_))
    }

    /// Returns the key's value after this write, or `None` if it is deleted.
    pub(super) fn apply(&self, key: &Bytes, stored: Option<&Record>) -> Result<Option<Bytes>> {
        match self {
            Self::Put(value, _) => Ok(Some(value.clone())),
            Self::Delete => Ok(None),
            Self::Add(add) => add.sum(key, stored.map(|entry| &entry.value)).map(Some),
        }
    }

    /// Returns the expiry that a put needs in order to leave the key with the same deadline as this write does.
    /// `stored` is the key's state, or `None` if that is unknown. Returns `None` if the result depends on the unknown
    /// state.
    pub(super) fn expiry(&self, stored: Option<Option<&Record>>) -> Option<Expiry> {
        match (self, stored) {
            (Self::Put(_, expiry), _) => Some(*expiry),
            (Self::Delete, _) => Some(Expiry::Never),
            (Self::Add(add), Some(None)) => Some(add.expiry_of_new_key()),
            (Self::Add(_), Some(Some(Record { deadline: None, .. }))) => Some(Expiry::Never),
            (Self::Add(_), Some(Some(_))) | (Self::Add(PendingAdd { ttl: None, .. }), None) => {
                Some(Expiry::Keep)
            }
            (Self::Add(_), None) => None,
        }
    }

    /// Returns the put or delete that has the same effect as this write on `stored`.
    pub(super) fn evaluated(&self, key: &Bytes, stored: Option<&Record>) -> Result<Self> {
        let expiry = self.expiry(Some(stored)).expect("the key's state is known");
        Ok(self.apply(key, stored)?.map_or(Self::Delete, |value| Self::Put(value, expiry)))
    }

    /// Returns the effect of this write followed by `add`.
    pub(super) fn then_add(&self, key: &Bytes, add: PendingAdd) -> Result<Self> {
        match self {
            Self::Put(value, expiry) => Ok(Self::Put(add.sum(key, Some(value))?, *expiry)),
            Self::Delete => Ok(Self::Put(add.sum(key, None)?, add.expiry_of_new_key())),
            Self::Add(earlier) => Ok(Self::Add(earlier.then(add))),
        }
    }

    /// Returns the operation to send. A buffered add never has a condition, because an add after a conditional write
    /// becomes a put.
    pub(super) fn operation(&self, key: &Bytes, condition: Condition) -> Result<BatchOperation> {
        Ok(match self {
            Self::Put(value, expiry) => {
                ExpiringPut::new(key.clone(), value.clone(), *expiry).condition(condition).into()
            }
            Self::Delete => Operation::Delete { key: key.clone(), condition }.into(),
            Self::Add(add) => add.narrowed(key)?.into(),
        })
    }
}

impl PendingAdd {
    pub(super) fn new(add: &Add) -> Result<Self> {
        add.check()?;
        let (at_least, at_most) = (add.at_least.map(i128::from), add.at_most.map(i128::from));
        Ok(Self { delta: add.delta.into(), at_least, at_most, ttl: add.ttl })
    }

    fn expiry_of_new_key(self) -> Expiry {
        self.ttl.map_or(Expiry::Never, Expiry::After)
    }

    pub(super) fn is_bounded(self) -> bool {
        self.at_least.is_some() || self.at_most.is_some()
    }

    fn then(self, next: Self) -> Self {
        let shifted = |bound: Option<i128>| bound.map(|bound| bound + next.delta).into_iter();
        Self {
            delta: self.delta + next.delta,
            at_least: shifted(self.at_least).chain(next.at_least).max(),
            at_most: shifted(self.at_most).chain(next.at_most).min(),
            ttl: self.ttl,
        }
    }

    /// Converts the combined adds into one 64-bit add. Fails if the total overflows, or if no value can satisfy the
    /// bounds.
    fn narrowed(self, key: &Bytes) -> Result<Add> {
        let delta = i64::try_from(self.delta).map_err(|_| add_failed(AddError::Overflow, key))?;
        let lowest = self.at_least.map_or(i64::MIN.into(), |bound| bound.max(i64::MIN.into()));
        let highest = self.at_most.map_or(i64::MAX.into(), |bound| bound.min(i64::MAX.into()));
        match (i64::try_from(lowest), i64::try_from(highest)) {
            (Ok(lowest), Ok(highest)) if lowest <= highest => Ok(Add {
                at_least: self.at_least.map(|_| lowest),
                at_most: self.at_most.map(|_| highest),
                ttl: self.ttl,
                ..Add::new(key.clone(), delta).without_value()
            }),
            _unsatisfiable => Err(add_failed(AddError::OutOfBounds, key)),
        }
    }

    fn sum(self, key: &Bytes, current: Option<&Bytes>) -> Result<Bytes> {
        let Add { delta, at_least, at_most, .. } = self.narrowed(key)?;
        let sum = Addition::new(delta, at_least, at_most).apply_to_value(current.map(|value| &value[..]));
        sum.map(counter::format).map_err(|error| add_failed(error, key))
    }
}

fn add_failed(error: AddError, key: &Bytes) -> Error {
    Error::new(error.code(), error.message(key)).with_failed_key(|_| Some(key))
}

/// Fails like the cluster would if `condition` does not hold for `stored`.
pub(super) fn check_condition(key: &Bytes, condition: &Condition, stored: Option<&Record>) -> Result<()> {
    let current_version = stored.map_or(0, |entry| entry.version);
    let holds = match condition {
        Condition::None => true,
        Condition::IfVersion(version) => *version == current_version,
        Condition::IfValue(value) => stored.is_some_and(|entry| entry.value == *value),
    };
    if holds { Ok(()) } else { Err(condition_failed(key, current_version)) }
}

/// The error for the caller's own condition on a write in a transaction.
pub(super) fn condition_failed(key: &Bytes, current_version: u64) -> Error {
    let subject = Subject::Write(key.clone());
    let message = format!("the condition on {subject} does not hold: its version is {current_version}");
    let detail = Error::new(ErrorCode::ConditionFailed, message).detail().clone();
    Error::WriteConditionFailed { key: key.clone(), current_version, detail }
}
