//! The errors of a transaction that has run out of time because of conflicts.

use krita_proto::error::ErrorCode;

use super::Transaction;
use super::commit::{Failure, Subject};
use crate::error::{Detail, Error};
use crate::protocol::Timestamp;
use crate::protocol::call::ADD_ADVICE;

impl Transaction {
    /// Attributes a timeout in a lock queue to the conflicts that preceded it. Other timeouts are not contention.
    pub(super) fn explained(&self, error: Error, now: Timestamp) -> Error {
        if !error.is_lock_timeout() {
            return error;
        }
        self.contention_error(now, &format!("; last error: {}", error.detail().message)).unwrap_or(error)
    }

    pub(super) fn contention_error(&self, now: Timestamp, suffix: &str) -> Option<Error> {
        let Failure { subject, .. } = self.last_conflict.as_ref()?;
        let advice = match subject {
            Subject::Read(_) | Subject::Write(_)
                if self.footprint.read.is_disjoint(&self.footprint.written) =>
            {
                String::new()
            }
            Subject::Read(_) | Subject::Write(_) => format!("; {ADD_ADVICE}"),
            Subject::Counter(_) => String::new(),
            Subject::Range(_) => "; scan a smaller range, or maintain a total with add".to_owned(),
        };
        let message = format!(
            "the transaction ran out of time in attempt {} after {} ms, and nothing was written: \
             {subject} is contended{advice}{suffix}",
            self.conflicts + 1,
            now.since(self.began),
        );
        Some(Error::Contention(Detail::new(ErrorCode::ConditionFailed, message)))
    }
}
