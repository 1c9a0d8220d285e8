//! The errors of the operations, typed by what the caller does next.

/// Why an operation failed. Its text says what happened, and what to do about it.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A request to the cluster failed. Its error says whether to retry.
    #[error("{0}; {advice}", advice = .0.advice())]
    Cluster(#[from] kritaclient::Error),
    /// Like [`Self::Cluster`], with what was completed and how to continue.
    #[error("{0}; {1}")]
    Interrupted(kritaclient::Error, String),
    /// The bucket or the volume is unreachable or failing: retry later.
    #[error("{0}")]
    Unavailable(String),
    /// The bucket's credentials or the token lack a permission: use others.
    #[error("{0}")]
    Denied(String),
    /// The options are invalid: correct them.
    #[error("{0}")]
    Invalid(String),
    /// The state of the files, the encryption keys or the cluster forbids the operation: an operator must act.
    #[error("{0}")]
    Refused(String),
}

impl BackupError {
    /// Adds what the operation has done, and how to continue.
    pub(crate) fn with_outcome(mut self, outcome: &str) -> Self {
        use BackupError::{Cluster, Denied, Interrupted, Invalid, Refused, Unavailable};
        match &mut self {
            Cluster(error) => return Interrupted(error.clone(), outcome.to_owned()),
            Interrupted(_, text) | Unavailable(text) | Denied(text) | Invalid(text) | Refused(text) => {
                text.extend(["; ", outcome]);
            }
        }
        self
    }
}

pub(crate) fn refused<T>(reason: impl Into<String>) -> Result<T, BackupError> {
    Err(BackupError::Refused(reason.into()))
}
