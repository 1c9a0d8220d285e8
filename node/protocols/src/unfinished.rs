//! Decides how REST and gRPC report a range delete, a purge or a redrive that needs another request. Pure.
//!
//! The first request of such a change only returns a cursor. A caller that looks only at the status must not take that,
//! or any later partial reply, for a success. So every reply but the last is an error, which has the next cursor.
//!
//! The cursor `start` and the field `cursor_first` declare that the caller follows cursors, as all clients do. Its
//! replies are successes. Nodes keep no state between requests, so the cursors of other callers have a mark.

use krita_node_failure::Failure;
use krita_proto::range_delete::KEEP_QUEUES;

/// Nodes of 0.4.0 skip this prefix in the cursor of a range delete, and report a partial reply as a success. So during
/// an upgrade, only a reply without a cursor proves that the delete is finished.
const MARK: &str = "q-";

/// How a caller learns that its change is not finished.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reporting {
    ByCursor,
    ByError,
}

impl Reporting {
    /// Reads a request's cursor, and removes its mark.
    pub(crate) fn of_request(cursor: &mut String) -> Self {
        match cursor.strip_prefix(MARK) {
            Some(rest) => *cursor = rest.to_owned(),
            None if cursor.is_empty() || cursor == KEEP_QUEUES => {}
            None => return Self::ByCursor,
        }
        Self::ByError
    }

    /// If the reply with this cursor must be an error, marks the cursor and returns the error.
    pub(crate) fn of_reply(self, cursor: &mut String) -> Option<Failure> {
        (self == Self::ByError && !cursor.is_empty()).then(|| {
            cursor.insert_str(0, MARK);
            let message = "the change is not finished: repeat the request with the cursor of this response";
            Failure { partly_applied: true, ..Failure::invalid(message) }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_reply_is_a_success_unless_the_caller_follows_cursors() {
        for (first, is_error) in [("", true), (KEEP_QUEUES, true), ("start", false)] {
            let mut cursor = first.to_owned();
            for (sent, next) in [(first, "one"), ("one", "two"), ("two", "")] {
                let reporting = Reporting::of_request(&mut cursor);
                assert_eq!(cursor, sent);
                cursor = next.to_owned();
                assert_eq!(
                    reporting.of_reply(&mut cursor).is_some(),
                    is_error && !next.is_empty(),
                    "{first:?}"
                );
            }
        }
    }
}
