//! The errors of the storage layer, typed by what the caller does next.

use std::path::Path;
use std::{fmt, io};

use crate::BackupError;

/// A failed operation. The message names the file, the reason and the remedy.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
}

/// The cause of a failed storage operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErrorKind {
    /// The file is proven not to exist.
    NotFound,
    /// The file's contents are wrong.
    Corrupt,
    /// The local file system has failed, or is full.
    Disk,
    /// A key is missing or malformed, or does not decrypt the file.
    Key,
    /// Another process holds the lock, or has taken it over.
    Locked,
    /// The credentials are missing, wrong or expired, or lack a permission.
    Denied,
    /// The server is unreachable, failing, throttling or full, or the volume is gone. A later attempt may succeed.
    Unavailable,
    /// A setting or a request is wrong, or the bucket does not exist.
    Invalid,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: String) -> Self {
        Self { kind, message }
    }

    /// What went wrong.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the error shows that a stored file is missing or unusable. Other errors say nothing about the file, so
    /// they must never make a caller discard a backup or report it as corrupt.
    pub(crate) fn is_about_file(&self) -> bool {
        use ErrorKind::{Corrupt, Denied, Disk, Invalid, Key, Locked, NotFound, Unavailable};
        match self.kind {
            NotFound | Corrupt | Disk => true,
            Key | Locked | Denied | Unavailable | Invalid => false,
        }
    }

    /// Converts [`ErrorKind::NotFound`] to `None`.
    pub(crate) fn unless_missing<T>(result: Result<T, Self>) -> Result<Option<T>, Self> {
        match result {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    /// Converts the errors for which [`Error::is_about_file`] holds to `None`.
    pub(crate) fn unless_unusable<T>(result: Result<T, Self>) -> Result<Option<T>, Self> {
        match result {
            Err(error) if error.is_about_file() => Ok(None),
            result => result.map(Some),
        }
    }

    /// For an operation that [`ErrorKind::NotFound`] cannot describe, such as a write.
    pub(super) fn never_missing(self) -> Self {
        if self.kind == ErrorKind::NotFound { Self { kind: ErrorKind::Disk, ..self } } else { self }
    }

    /// Converts an error from reading `file` through a `Reader`. An error that the reader has not raised itself comes
    /// from the code that parses or decrypts its bytes, and so means corruption.
    pub(crate) fn of_reading(file: impl fmt::Display, error: io::Error) -> Self {
        let corrupt = |error| Self::new(ErrorKind::Corrupt, format!("cannot read {file}: {error}"));
        error.downcast().unwrap_or_else(corrupt)
    }

    /// The error of a local file. `action` completes "cannot ...".
    pub(super) fn of_disk(action: &str, path: &Path, error: &io::Error) -> Self {
        use io::ErrorKind as Io;
        let kind = match error.kind() {
            Io::NotFound | Io::NotADirectory => ErrorKind::NotFound,
            // A network file system or this process has failed, and not the file.
            Io::TimedOut
            | Io::StaleNetworkFileHandle
            | Io::NotConnected
            | Io::ConnectionAborted
            | Io::ConnectionRefused
            | Io::ConnectionReset
            | Io::HostUnreachable
            | Io::NetworkDown
            | Io::NetworkUnreachable
            | Io::Interrupted
            | Io::WouldBlock
            | Io::OutOfMemory => ErrorKind::Unavailable,
            _ => ErrorKind::Disk,
        };
        Self::new(kind, format!("cannot {action} {}: {error}", path.display()))
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}

impl From<Error> for BackupError {
    fn from(Error { kind, message }: Error) -> Self {
        use ErrorKind::{Corrupt, Denied, Disk, Invalid, Key, Locked, NotFound, Unavailable};
        match kind {
            Denied => Self::Denied(message),
            Unavailable => Self::Unavailable(message),
            NotFound | Corrupt | Disk | Key | Locked | Invalid => Self::Refused(message),
        }
    }
}
