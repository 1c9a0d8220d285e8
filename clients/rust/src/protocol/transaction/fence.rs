//! The distributed lock that fences a transaction. Every commit checks the version of the lock's key, as it does for a
//! key that was read. Unlike a conflict, a failed check ends the transaction, because a lock never returns to an
//! earlier version.

use bytes::Bytes;
use krita_proto::v1;

use super::attempt::Attempt;
use super::commit::{Commit, Failure, Subject};
use crate::error::{Error, Result};
use crate::types::{BatchOperation, Operation};

const REASON: &str = "it has expired, or its key was deleted; nothing was written";

/// A lock's key and fencing number, if the transaction has one.
#[derive(Debug, Default)]
pub(super) struct Fence(Option<(Bytes, u64)>);

impl Fence {
    pub(super) fn new(key: Bytes, version: u64) -> Self {
        Self(Some((key, version)))
    }

    pub(super) fn is_set(&self) -> bool {
        self.0.is_some()
    }

    /// Whether one of `writes` deletes the lock's key.
    pub(super) fn is_deleted_by(&self, writes: &[BatchOperation]) -> bool {
        let Some((lock, _)) = &self.0 else { return false };
        writes
            .iter()
            .any(|write| matches!(write, BatchOperation::Basic(Operation::Delete { key, .. }) if key == lock))
    }

    /// Combines `writes`, `jobs` and `once` with the checks of the attempt's reads and of the lock.
    pub(super) fn commit(
        &self,
        attempt: &Attempt,
        writes: Vec<BatchOperation>,
        jobs: Vec<v1::Operation>,
        once: Option<Box<v1::OperationOnce>>,
    ) -> Result<Commit> {
        let (mut checks, ranges) = attempt.reads();
        if let Some((key, version)) = &self.0 {
            if checks.iter().any(|(read, read_version)| read == key && read_version != version) {
                return Err(Error::lock_lost(key, REASON));
            }
            checks.push((key.clone(), *version));
        }
        Commit::with_queries(checks, ranges, attempt.query_checks(), writes, jobs, once)
    }

    /// Returns an error if the check of the lock failed. Returns any other failure unchanged.
    pub(super) fn check(&self, failure: Failure) -> Result<Failure> {
        match (&self.0, &failure.subject) {
            (Some((key, _)), Subject::Read(failed)) if failed == key => Err(Error::lock_lost(key, REASON)),
            (_, Subject::Read(_) | Subject::Write(_) | Subject::Counter(_) | Subject::Range(_)) => {
                Ok(failure)
            }
        }
    }
}
