//! Makes the keys of a live cluster equal to a sorted stream of records, with as few writes as possible.
//!
//! Each write is conditional on the version that the comparison saw. So it never replaces a lease that was taken
//! meanwhile, and can be resent after an unknown outcome. Nothing records the progress: a repeated restore finds fewer
//! differences.

use std::cmp::Ordering;

use bytes::Bytes;
use krita_toolkit::chunks::{CHUNK_KEYS, OnTimeout, expiry_at, with_duplicate_key};
use kritaclient::{BatchOperation, Condition, Error, ExpiringPut, Operation, Record as Live};
use serde::Serialize;

use super::sorter::Records;
use crate::BackupError;
use crate::part::Record;

/// The size of a batch, unless it has only one write. It is small, because the cluster is serving other requests.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// How many attempts in a row may complete no write of a batch. Each attempt gets the full timeout.
const ATTEMPTS: u32 = 5;

/// The most bytes of writes that wait for the end of the restore.
const POSTPONED_BYTES_MAX: usize = 256 << 20;

/// What happens to the keys that the cluster already has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Policy {
    /// Overwrite those that differ, and delete those that the stream lacks.
    Replace,
    /// Like [`Self::Replace`], and also for leases.
    Mirror,
    /// Overwrite those that differ.
    Merge,
    /// Leave them alone.
    Keep,
}

/// The numbers of keys by what happens to them.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize)]
pub struct Counts {
    /// Keys that the cluster lacks.
    pub created: u64,
    /// Keys with another value or deadline.
    pub overwritten: u64,
    /// Keys that only the cluster has.
    pub deleted: u64,
    /// Keys that already have the right value and deadline.
    pub unchanged: u64,
    /// Keys that the policy leaves alone, although they differ.
    pub kept: u64,
    /// Leases, which are never changed.
    pub leases: u64,
    /// Keys that a client wrote between the comparison and the write. The client's write stays.
    pub conflicts: u64,
}

/// One write. Without a value, it is a delete.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    wanted: Record,
    /// The key's version in the cluster; 0 if it is absent.
    version: u64,
    /// The bytes of the key and its value in the cluster; 0 if it is absent.
    live_bytes: u64,
}

/// The writes that a unique index has rejected. A key that is restored later may free their values.
#[derive(Default)]
pub(super) struct Postponed {
    steps: Vec<Step>,
    bytes: usize,
    last_error: Option<Error>,
}

/// The requests that apply steps. Each returns one result per item, in order.
pub(super) trait Cluster {
    /// A failed condition may also fail other operations.
    fn write(&self, operations: Vec<BatchOperation>) -> Vec<Result<(), Error>>;

    fn read(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Live>, Error>>;
}

impl Counts {
    pub(super) fn writes(&self) -> u64 {
        self.created + self.overwritten + self.deleted
    }

    pub(crate) fn total(&self) -> u64 {
        self.writes() + self.unchanged + self.kept + self.leases + self.conflicts
    }

    pub(crate) fn add(&mut self, step: &Step) {
        match (&step.wanted.value, step.version) {
            (None, _) => self.deleted += 1,
            (Some(_), 0) => self.created += 1,
            (Some(_), _) => self.overwritten += 1,
        }
    }
}

impl Postponed {
    /// Applies the writes. Fails once a whole round has applied none.
    pub(super) fn finish(
        mut self,
        cluster: &impl Cluster,
        on_timeout: OnTimeout,
        counts: &mut Counts,
    ) -> Result<(), Error> {
        while let Some(error) = self.last_error.take() {
            let steps = std::mem::take(&mut self).steps;
            let (count, mut batch, mut batch_bytes) = (steps.len(), Vec::new(), 0);
            for step in steps {
                if batch.len() == CHUNK_KEYS || batch_bytes + step.wanted.bytes() > BATCH_BYTES_MAX {
                    apply(cluster, std::mem::take(&mut batch), on_timeout, counts, &mut self)?;
                    batch_bytes = 0;
                }
                batch_bytes += step.wanted.bytes();
                batch.push(step);
            }
            apply(cluster, batch, on_timeout, counts, &mut self)?;
            if self.steps.len() == count {
                return Err(error);
            }
        }
        Ok(())
    }

    fn add(&mut self, step: Step, error: Error) -> Result<(), Error> {
        self.bytes += size_of::<Step>() + step.wanted.bytes();
        if self.bytes > POSTPONED_BYTES_MAX {
            return Err(with_duplicate_key(error));
        }
        self.steps.push(step);
        self.last_error = Some(with_duplicate_key(error));
        Ok(())
    }
}

/// Compares two streams in key order. Counts the keys that need no write, and passes the other keys to `write` in
/// batches, which may be empty.
pub(crate) fn compare(
    wanted: Records<'_>,
    live: impl Iterator<Item = Result<(Bytes, Live), Error>>,
    policy: Policy,
    counts: &mut Counts,
    mut write: impl FnMut(Vec<Step>, &mut Counts) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let (mut wanted, mut live) = (wanted.peekable(), live.peekable());
    let (mut batch, mut batch_bytes, mut compared) = (Vec::new(), 0, 0);
    loop {
        let order = match (wanted.peek(), live.peek()) {
            (None, None) => return write(batch, counts),
            (Some(Ok(record)), Some(Ok((key, _)))) => record.key.cmp(key),
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            (_, Some(_)) => Ordering::Greater,
        };
        let record = wanted.next_if(|_| order.is_le()).transpose()?;
        let (key, found) = live.next_if(|_| order.is_ge()).transpose()?.unzip();
        // The key is copied, because it would otherwise keep a whole page of the scan in memory.
        let record =
            record.unwrap_or_else(|| Record::removed(Bytes::copy_from_slice(&key.unwrap_or_default()), 0));
        let bytes = record.bytes();
        if compared == CHUNK_KEYS || batch_bytes + bytes > BATCH_BYTES_MAX {
            write(std::mem::take(&mut batch), counts)?;
            (batch_bytes, compared) = (0, 0);
        }
        compared += 1;
        let may_change = match policy {
            Policy::Replace | Policy::Mirror => true,
            Policy::Merge => record.value.is_some(),
            Policy::Keep => false,
        };
        match &found {
            Some(found) if is_lease(found) && policy != Policy::Mirror => counts.leases += 1,
            Some(_) if is_equal(&record, found.as_ref()) => counts.unchanged += 1,
            Some(_) if !may_change => counts.kept += 1,
            Some(_) | None => {
                batch_bytes += bytes;
                let live_bytes =
                    found.as_ref().map_or(0, |found| record.key.len() + found.value.len()) as u64;
                batch.push(Step {
                    wanted: record,
                    live_bytes,
                    version: found.map_or(0, |found| found.version),
                });
            }
        }
    }
}

/// Applies and counts a batch of steps.
pub(super) fn apply(
    cluster: &impl Cluster,
    mut steps: Vec<Step>,
    on_timeout: OnTimeout,
    counts: &mut Counts,
    postponed: &mut Postponed,
) -> Result<(), Error> {
    let mut stalled = 0;
    while !steps.is_empty() {
        let results = cluster.write(steps.iter().map(Step::operation).collect());
        let (sent, mut failed, mut errors) = (steps.len(), Vec::new(), Vec::new());
        for (step, result) in steps.drain(..).zip(results) {
            match result {
                Ok(()) => counts.add(&step),
                // The other writes that have failed with it are sent again.
                Err(error) if step.is_duplicate(&error) => postponed.add(step, error)?,
                Err(error) => {
                    failed.push(step);
                    errors.push(error);
                }
            }
        }
        let may_retry = |error: &Error| match error {
            Error::ConditionFailed { .. } | Error::UniqueViolation { .. } => true,
            Error::Unavailable(_) | Error::UnknownOutcome(_) => on_timeout != OnTimeout::Fail,
            _other => false,
        };
        let Some(error) = errors.iter().find(|error| !may_retry(error)).or(errors.first()) else { break };
        if !may_retry(error) {
            return Err(error.clone());
        }
        let current = cluster.read(failed.iter().map(|step| step.wanted.key.clone()).collect());
        for (step, current) in failed.into_iter().zip(current) {
            match current {
                Ok(found) if is_equal(&step.wanted, found.as_ref()) => counts.add(&step),
                Ok(Some(found)) if is_lease(&found) => counts.leases += 1,
                Ok(Some(found)) if found.version != step.version => counts.conflicts += 1,
                // The key may have expired since the comparison.
                Ok(None) => steps.push(Step { version: 0, ..step }),
                Ok(Some(_)) | Err(_) => steps.push(step),
            }
        }
        stalled = if steps.len() < sent { 0 } else { stalled + 1 };
        if stalled == ATTEMPTS {
            return Err(error.clone());
        }
    }
    Ok(())
}

impl Step {
    pub(crate) fn into_record(self) -> Record {
        self.wanted
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.wanted.key
    }

    /// What the key counts toward a storage quota before and after the write; 0 if it is absent.
    pub(super) fn sizes(&self) -> (u64, u64) {
        (self.live_bytes, self.wanted.value.as_ref().map_or(0, |value| self.key().len() + value.len()) as u64)
    }

    fn is_duplicate(&self, error: &Error) -> bool {
        matches!(error, Error::UniqueViolation { key, .. } if *key == self.wanted.key)
    }

    fn operation(&self) -> BatchOperation {
        let (key, condition) = (self.wanted.key.clone(), Condition::IfVersion(self.version));
        match self.wanted.value.clone() {
            Some(value) => {
                ExpiringPut::new(key, value, expiry_at(self.wanted.deadline_ms)).condition(condition).into()
            }
            None => Operation::Delete { key, condition }.into(),
        }
    }
}

fn is_lease(found: &Live) -> bool {
    found.deadline.is_some_and(|deadline| deadline.is_lease)
}

pub(super) fn is_equal(wanted: &Record, found: Option<&Live>) -> bool {
    let deadline_ms = found.and_then(|found| found.deadline).map_or(0, |deadline| deadline.at_ms());
    wanted.value.as_ref() == found.map(|found| &found.value) && wanted.deadline_ms == deadline_ms
}

#[cfg(test)]
mod tests;
