//! The commit request: its operations, the choice of its coordinator, and the meaning of its errors.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use krita_proto::placement::{KeyPlacement, hash_tag};
use krita_proto::queue::{JOBS_MAX, JobHandle, for_coordinator, for_routing};
use krita_proto::ring::Ring;
use krita_proto::routing::choose_coordinator;
use krita_proto::v1;
use krita_proto::v1::OperationAddSpread;
use krita_proto::v1::operation::Operation as Wire;

use super::exchange::Exchange;
use super::hot_keys::HotKeys;
use super::locks::Locks;
use super::scan::KeyRange;
use super::write::condition_failed;
use crate::error::{Error, Result};
use crate::protocol::batch::Plannable;
use crate::protocol::call::CallKind;
use crate::protocol::message::{Response, check_key};
use crate::protocol::queue::invalid;
use crate::types::{BatchOperation, ScannedRange};

/// What one operation of a commit stands for, and therefore what its failure means.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Subject {
    /// A key that was read, and perhaps written. A failure is a conflict.
    Read(Bytes),
    /// A key that was written without being read. A failure means that the caller's own bound or condition did not
    /// hold.
    Write(Bytes),
    /// The name of a spread counter, which is on no particular shard. A failure means that its cell rejected the add.
    Counter(Bytes),
    /// A range that was scanned or queried. A failure is a conflict.
    Range(KeyRange),
}

impl Subject {
    fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Read(key) | Self::Write(key) => Some(key),
            Self::Counter(_) | Self::Range(_) => None,
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy;
        match self {
            Self::Read(key) | Self::Write(key) => write!(f, "key {:?}", text(key)),
            Self::Counter(name) => write!(f, "counter {:?}", text(name)),
            Self::Range(range) => {
                write!(f, "the range from {:?} to {:?}", text(&range.start), text(&range.end))
            }
        }
    }
}

/// An operation that made a commit fail.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) subject: Subject,
    pub(super) error: Error,
}

/// An atomic set of writes and checks.
#[derive(Debug)]
pub struct Commit {
    /// The writes, then the checks of other keys in key order, then the ranges, then the operations on jobs, then that
    /// on the marker of `once`. Empty once the request is built.
    operations: Vec<v1::Operation>,
    /// The subject of each operation that is not on a job. The first `write_count` operations are writes.
    subjects: Vec<Subject>,
    write_count: usize,
    /// The ids of the jobs that were read, by the positions of their operations.
    jobs_read: BTreeMap<usize, String>,
    /// One for each empty element of `operations`.
    spread_adds: Vec<OperationAddSpread>,
    once: Option<Box<v1::OperationOnce>>,
}

impl Commit {
    /// Combines writes with the versions and ranges that they depend on. A check of a written key becomes the condition
    /// of that write.
    ///
    /// # Errors
    /// An operation is invalid, or there is none.
    pub fn new(
        checks: Vec<(Bytes, u64)>,
        ranges: Vec<ScannedRange>,
        writes: Vec<BatchOperation>,
    ) -> Result<Self> {
        Self::with_queries(checks, ranges, [], writes, Vec::new(), None)
    }

    /// Combines operations on the jobs of queues.
    pub(crate) fn of_jobs(jobs: Vec<v1::Operation>) -> Result<Self> {
        Self::with_queries(Vec::new(), Vec::new(), [], Vec::new(), jobs, None)
    }

    /// Like [`Commit::new`], and also checks the results of queries and applies operations on jobs. The failure of such
    /// an operation is a conflict only if it has a handle.
    pub(crate) fn with_queries(
        checks: Vec<(Bytes, u64)>,
        ranges: Vec<ScannedRange>,
        queries: impl IntoIterator<Item = v1::OperationCheckRange>,
        writes: Vec<BatchOperation>,
        jobs: Vec<v1::Operation>,
        once: Option<Box<v1::OperationOnce>>,
    ) -> Result<Self> {
        if jobs.len() > JOBS_MAX {
            return Err(Error::invalid(format!("a request must send or update at most {JOBS_MAX} jobs")));
        }
        for_routing(&jobs).map_err(invalid)?;
        let mut versions = BTreeMap::new();
        for (key, version) in checks {
            if versions.insert(key, version).is_some_and(|other| other != version) {
                return Err(Error::invalid("a key changed between two reads: restart the transaction"));
            }
        }
        let mut commit = Self {
            operations: Vec::new(),
            subjects: Vec::new(),
            write_count: writes.len(),
            jobs_read: BTreeMap::new(),
            spread_adds: Vec::new(),
            once,
        };
        for write in writes {
            if let BatchOperation::AddSpread(add) = write {
                commit.spread_adds.push(add.to_wire()?);
                commit.operations.push(v1::Operation::default());
                commit.subjects.push(Subject::Counter(add.key));
                continue;
            }
            let (key, version) = (write.key().clone(), versions.remove(write.key()));
            let subject = if version.is_some() { Subject::Read(key) } else { Subject::Write(key) };
            commit.push(checked_write(&write, version)?, subject);
        }
        for (key, version) in versions {
            check_key(&key)?;
            let check = v1::OperationCheck { key: key.clone(), condition: if_version(version) };
            commit.push(Wire::Check(check), Subject::Read(key));
        }
        for ScannedRange { start, end, keys, digest } in ranges {
            let subject = Subject::Range(KeyRange { start: start.clone(), end: end.clone() });
            commit.push(
                Wire::CheckRange(v1::OperationCheckRange { start, end, keys, digest, query: Bytes::new() }),
                subject,
            );
        }
        for check in queries {
            let subject = Subject::Range(KeyRange { start: check.start.clone(), end: check.end.clone() });
            commit.push(Wire::CheckRange(check), subject);
        }
        let numbered = (commit.operations.len()..).zip(&jobs);
        commit.jobs_read.extend(numbered.filter_map(|(at, job)| Some((at, JobHandle::of(job)?.id))));
        commit.operations.extend(jobs);
        if let Some(once) = &mut commit.once {
            once.position = commit.operations.len() as u32;
            commit.operations.push(once.to_operation(Bytes::new()));
        }
        if commit.operations.is_empty() {
            return Err(Error::invalid("a transaction must have at least one operation"));
        }
        Ok(commit)
    }

    /// Builds the request of a commit that holds no locks. Call it once.
    pub fn request(&mut self, hot_keys: &HotKeys) -> Exchange {
        self.exchange(&Locks::default(), hot_keys, None)
    }

    /// Interprets the response, and records the keys that it reports as contended.
    ///
    /// # Errors
    /// The commit failed. If an add or a patch caused the failure, the error includes its key.
    pub fn received(&self, response: Result<Response>, hot_keys: &mut HotKeys) -> Result<()> {
        let written = |position: usize| self.subjects[..self.write_count].get(position)?.key();
        let named = |position: usize| match self.subjects.get(position)? {
            Subject::Counter(name) => Some(name),
            Subject::Read(_) | Subject::Write(_) | Subject::Range(_) => written(position),
        };
        let response = response.map_err(|error| error.with_failed_key(named))?;
        if let Response::Transact(reply) = response {
            let contended = reply.contended.iter().filter_map(|position| written(*position as usize));
            contended.for_each(|key| hot_keys.report_contended(key));
        }
        Ok(())
    }

    /// Builds the request, and prefers the shard of the most contended key as the coordinator, and otherwise the one
    /// with the most data. The coordinator applies its own writes without locking them, and before the other shards.
    pub(super) fn exchange(&mut self, locks: &Locks, hot_keys: &HotKeys, ring: Option<&Ring>) -> Exchange {
        assert!(!self.operations.is_empty(), "the request is built once, and has an operation");
        let routed = for_coordinator(&self.operations).expect("the operations on jobs are valid");
        // Without a ring, only the keys of one hash tag are known to share a shard.
        let shard_of = |key: &[u8]| {
            ring.map_or_else(|| KeyPlacement::HashTag.position(key), |it| it.shard_of(key).into())
        };
        let locked = self.written_keys().filter(|key| locks.is_exclusive(key));
        let coordinator = locked
            .max_by_key(|key| (locks.waited_for(key), hot_keys.recency(key)))
            .or_else(|| hot_keys.most_recently_contended(self.written_keys()))
            .or_else(|| choose_coordinator(&routed, shard_of))
            .or_else(|| self.spread_adds.iter().map(|add| &add.key).find(|name| hash_tag(name).is_some()))
            .cloned();
        // A commit without writes changes nothing, so it needs no request id and cannot have an unknown outcome.
        let writes_last = match &self.once {
            Some(once) => !once.check_only,
            None => self.operations.last().is_some_and(v1::Operation::is_on_job),
        };
        let kind = match self.write_count {
            0 if !writes_last => CallKind::Read,
            _ => CallKind::Write { condition_is_remembered: true },
        };
        let (mut operations, once) = (std::mem::take(&mut self.operations), self.once.take());
        if let Some(once) = &once {
            // The operation has served to choose the coordinator, which computes the marker's value.
            operations[once.position as usize].operation = None;
        }
        let request = v1::Transact { operations, once, lock_owner: locks.owner(), ..v1::Transact::default() };
        let writes_a_read_key =
            self.subjects[..self.write_count].iter().any(|subject| matches!(subject, Subject::Read(_)));
        let exchange = Exchange::transact(coordinator, kind, request).advising_add(writes_a_read_key);
        exchange.with_spread_adds(std::mem::take(&mut self.spread_adds))
    }

    /// Attributes an error to an operation, or returns it unchanged if it concerns the whole request.
    pub(super) fn failure(&self, error: Error) -> Result<Failure> {
        if let Error::JobLost { operation, .. } = &error
            && let Some(id) = self.jobs_read.get(operation)
        {
            return Ok(Failure { subject: Subject::Read(format!("job {id}").into()), error });
        }
        let (Error::ConditionFailed { operation, .. } | Error::AddFailed { operation, .. }) = &error else {
            return Err(error);
        };
        let Some(subject) = self.subjects.get(*operation).cloned() else { return Err(error) };
        let error = match (&subject, error) {
            (Subject::Write(key), Error::ConditionFailed { current_version, .. }) => {
                condition_failed(key, current_version)
            }
            (_, error) => error,
        };
        Ok(Failure { subject, error })
    }

    pub(super) fn subjects(&self) -> &[Subject] {
        &self.subjects
    }

    fn written_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.subjects[..self.write_count].iter().filter_map(Subject::key)
    }

    fn push(&mut self, operation: Wire, subject: Subject) {
        self.operations.push(v1::Operation { operation: Some(operation) });
        self.subjects.push(subject);
    }
}

/// Encodes a write that requires its key to have `version`, if given.
fn checked_write(write: &BatchOperation, version: Option<u64>) -> Result<Wire> {
    let mut wire = write.to_wire()?;
    let condition = match &mut wire {
        Wire::Put(put) => Some(&mut put.condition),
        Wire::Delete(delete) => Some(&mut delete.condition),
        Wire::PutExpiring(put) => Some(&mut put.condition),
        Wire::Touch(touch) => Some(&mut touch.condition),
        Wire::Renew(_) => return Err(Error::invalid("a transaction cannot renew a lease")),
        Wire::Patch(patch) => Some(&mut patch.condition),
        Wire::PatchExtended(patch) => Some(&mut patch.condition),
        Wire::Add(add) => {
            add.return_value = false;
            None
        }
        Wire::Send(_) | Wire::Ack(_) | Wire::Nack(_) | Wire::Extend(_) => None,
        Wire::Get(_) | Wire::Check(_) | Wire::CheckRange(_) => {
            return Err(Error::invalid(
                "an atomic write cannot contain gets: read the keys first, or use transact",
            ));
        }
    };
    match (version, condition) {
        (None, _) => {}
        (Some(version), Some(condition @ None)) => *condition = if_version(version),
        (Some(_), Some(Some(_))) => {
            return Err(Error::invalid("a key must not have both a version check and a condition"));
        }
        (Some(_), None) => {
            return Err(Error::invalid("a key must not have both a version check and an add: put the sum"));
        }
    }
    Ok(wire)
}

fn if_version(version: u64) -> Option<v1::Condition> {
    Some(v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) })
}
