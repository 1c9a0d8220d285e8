//! Finds out whether one of the cluster's limits has caused a handler's error.
//!
//! That error need only be `Display`, and may borrow, so it can be neither downcast nor asked for its source. But
//! displaying it visits the errors that it wraps, and each of ours then reports its code here. No text is examined.

use std::cell::Cell;
use std::fmt::{self, Display};

use krita_proto::error::ErrorCode;

use crate::error::Error;

thread_local! {
    /// The code of the first error that this thread has displayed since [`HandlerError::new`] began.
    static DISPLAYED: Cell<Option<ErrorCode>> = const { Cell::new(None) };
}

/// What a worker keeps of a handler's error. Unlike that error, it can move to another thread.
pub(crate) struct HandlerError {
    text: String,
    code: Option<ErrorCode>,
}

impl HandlerError {
    pub(crate) fn new(error: impl Display) -> Self {
        DISPLAYED.set(None);
        // The alternate form of `anyhow` and similar types includes the causes.
        let with_causes = format!("{error:#}");
        let code = DISPLAYED.take();
        Self { text: if code.is_some_and(is_limit) { with_causes } else { error.to_string() }, code }
    }

    pub(super) fn is_limit(&self) -> bool {
        self.code.is_some_and(is_limit)
    }

    /// Records that an error with this code is being displayed.
    pub(crate) fn observe(code: ErrorCode) {
        DISPLAYED.set(DISPLAYED.get().or(Some(code)));
    }
}

impl Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(code) = self.code {
            Self::observe(code);
        }
        f.write_str(&self.text)
    }
}

impl Error {
    /// Whether a quota, a full queue or disk, a rate limit or overload has rejected the request.
    pub fn is_limit(&self) -> bool {
        is_limit(self.code())
    }
}

fn is_limit(code: ErrorCode) -> bool {
    matches!(code.row().http, 429 | 507)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_limit_counts_but_its_text_does_not() {
        let full = Error::new(ErrorCode::QueueFull, "full");
        assert!(HandlerError::new(format_args!("cannot continue: {full}")).is_limit());
        assert!(HandlerError::new(HandlerError::new(&full)).is_limit());
        let text = full.to_string();
        assert!(!HandlerError::new(&text).is_limit());
        assert!(!HandlerError::new(Error::new(ErrorCode::UnknownOutcome, text)).is_limit());
    }
}
