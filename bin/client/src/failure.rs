//! The ways in which a command can fail, and their exit codes. `kritaclient --help` lists the codes.
//!
//! A message is one line: what happened, and what to do about it.

use std::io;

use kritaclient::Error;

use crate::output::Style;
use crate::{limit_marker, note};

/// The exit codes of `kritaclient` and `kritactl`, for the end of their help.
pub const EXIT_CODES: &str = "\
Results go to stdout, messages to stderr. Exit codes:
   0  success
   1  failure, such as a failed condition, an unreadable file or a rejected request
   2  invalid usage
   3  key not found
   4  authentication failed or permission denied
   5  unavailable, overloaded, out of disk space or timed out; a single write was
      not applied, and a bulk command reports how much it completed
   6  unknown outcome: the write or change may have been applied
  10  unhealthy; also: a node is not safe to stop, some replicas could not be
      compared, doctor found a problem, or a certificate has expired or soon will
  11  data is corrupt or replicas differ; the output says what and where";

/// The result of a command, or of one of its steps.
pub type Result<T = (), E = Failure> = std::result::Result<T, E>;

/// Why a command failed. The table of error codes defines the exit codes of the client library's errors.
#[derive(Debug)]
pub enum Failure {
    /// An error from the cluster or the connection.
    Krita(Error),
    /// An error from the cluster interrupted a long command.
    Interrupted {
        /// The error.
        error: Error,
        /// What was completed, and how to continue.
        done: String,
    },
    /// A line of a script failed, and the later lines were not run.
    OfLine {
        /// The line's number, from 1.
        number: u64,
        /// Why it failed.
        failure: Box<Self>,
    },
    /// The key is absent.
    Absent,
    /// A member or a check is unhealthy. The details have been printed.
    Unhealthy,
    /// Data is corrupt. The details have been printed.
    Damaged,
    /// The command was rejected or failed, for this reason.
    Refused(String),
    /// The arguments are invalid. The text says how to correct them.
    Usage(String),
    /// `lock` or `queue receive` ends with its command's exit code, or with one of its own.
    Exit {
        /// The exit code.
        code: u8,
        /// The message to print, or `None` if the command has printed its own.
        message: Option<String>,
    },
    /// Reading the input or writing the output failed.
    Io(io::Error),
}

impl Failure {
    /// Creates the failure for a syntax error in a flag or argument. Two extra lines of the message show `text`, with a
    /// caret under the mistake.
    pub(crate) fn syntax(name: &str, text: &str, error: &kritaclient::json::Error) -> Self {
        Self::Usage(format!("invalid {name}: {}", error.annotate(text)))
    }

    /// Whether the reader of stdout has closed it.
    pub(crate) fn is_broken_pipe(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }

    /// Converts an error that occurred before any request was sent. Such an error concerns files or flags, and already
    /// includes advice.
    pub(crate) fn of_setup(error: Error) -> Self {
        match error {
            Error::Configuration(detail) => Self::Refused(detail.message),
            other => Self::Krita(other),
        }
    }

    fn is_limit(&self) -> bool {
        if let Self::OfLine { failure, .. } = self {
            return failure.is_limit();
        }
        matches!(self, Self::Krita(error) | Self::Interrupted { error, .. } if error.is_limit())
    }

    /// The exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Krita(error) | Self::Interrupted { error, .. } => error.exit_code(),
            Self::OfLine { failure, .. } => failure.exit_code(),
            Self::Absent => 3,
            Self::Unhealthy => 10,
            Self::Damaged => 11,
            Self::Refused(_) => 1,
            Self::Usage(_) => 2,
            Self::Exit { code, .. } => *code,
            // The reader has closed stdout, as `head` does. That is not an error.
            Self::Io(error) if error.kind() == io::ErrorKind::BrokenPipe => 0,
            Self::Io(_) => 1,
        }
    }

    /// The message for stderr, if there is one.
    pub fn message(&self) -> Option<String> {
        match self {
            Self::Krita(error) => Some(format!("{error}; {}", error.advice())),
            Self::Interrupted { error, done } => Some(format!("{error}; {done}")),
            Self::OfLine { number, failure } => {
                let reason = failure.message().unwrap_or_else(|| "the command failed".to_owned());
                Some(format!("line {number}: {reason}"))
            }
            Self::Absent => Some("the key is absent".to_owned()),
            Self::Unhealthy | Self::Damaged => None,
            Self::Exit { message, .. } => message.clone(),
            Self::Refused(reason) | Self::Usage(reason) => Some(reason.clone()),
            Self::Io(error) if error.kind() == io::ErrorKind::BrokenPipe => None,
            Self::Io(error) => Some(error.to_string()),
        }
    }
}

/// Creates a [`Failure::Refused`] from the arguments of `format!`.
macro_rules! refused {
    ($($arguments:tt)*) => {
        $crate::failure::Failure::Refused(format!($($arguments)*))
    };
}
pub(crate) use refused;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Krita(error)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Prints the failure, if any, and exits with its exit code.
pub fn finish(command: &str, result: Result) -> ! {
    match &result {
        Err(failure) if failure.is_limit() => limit_marker::set(),
        // `lock` passes on the outcome of its own command.
        Err(Failure::Exit { .. }) => {}
        Ok(()) | Err(_) => limit_marker::clear(),
    }
    let code = match result {
        Ok(()) => 0,
        Err(failure) => {
            tell(command, &failure);
            failure.exit_code()
        }
    };
    // Exit directly, because returning from `main` would wait for any DNS lookup that the runtime is still running.
    std::process::exit(code.into())
}

/// Prints a failure's message to stderr, prefixed with the program's name.
pub fn tell(command: &str, failure: &Failure) {
    if let Some(message) = failure.message() {
        let name = Style::of(&io::stderr()).bad(command);
        note::say(format_args!("{name}: {message}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kritaclient::ErrorCode;

    #[test]
    fn each_failure_has_its_documented_exit_code() {
        for (failure, exit_code) in [
            (Failure::Krita(Error::new(ErrorCode::InvalidArgument, "")), 1),
            (Failure::Krita(Error::new(ErrorCode::WrongCluster, "")), 1),
            (Failure::Krita(Error::new(ErrorCode::ConditionFailed, "")), 1),
            (Failure::Krita(Error::new(ErrorCode::Unauthenticated, "")), 4),
            (Failure::Krita(Error::new(ErrorCode::PermissionDenied, "")), 4),
            (Failure::Krita(Error::new(ErrorCode::Unavailable, "")), 5),
            (Failure::Krita(Error::new(ErrorCode::DeadlineExceeded, "")), 5),
            (Failure::Krita(Error::new(ErrorCode::Overloaded, "")), 5),
            (Failure::Krita(Error::new(ErrorCode::UnknownOutcome, "")), 6),
            (Failure::Absent, 3),
            (Failure::Unhealthy, 10),
            (Failure::Damaged, 11),
            (Failure::Refused(String::new()), 1),
            (Failure::Usage(String::new()), 2),
            (Failure::Io(io::ErrorKind::BrokenPipe.into()), 0),
            (Failure::Io(io::ErrorKind::Other.into()), 1),
        ] {
            assert_eq!(failure.exit_code(), exit_code, "{failure:?}");
        }
    }
}
