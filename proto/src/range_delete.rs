//! The cursors in which release 0ab8f97 carries `DeleteRange.keep_queues` and `DeleteRangeReply.queues`.
//!
//! Nodes still accept the option in this form, and clients send both forms: an earlier release would ignore the field
//! and delete the jobs, but it rejects a cursor that it does not know. A client that knows nothing of reports sends a
//! cursor with a report back unchanged.

use std::collections::BTreeSet;

/// The first cursor of a delete that spares queues, and the start of its later ones.
pub const KEEP_QUEUES: &str = "keep-queues";

/// The same for a delete that includes queues. Release 0.4.0 would ignore `delete_queues`, but rejects this cursor.
pub const WITH_QUEUES: &str = "with-queues";

/// The most queues that one reply, or one whole delete, reports.
pub const REPORTED_QUEUES_MAX: usize = 16;

/// Whether the range from `start` to `end` contains every key that this queue can have. An empty `end` is unbounded.
pub fn covers_queue(start: &[u8], end: &[u8], queue: &str) -> bool {
    let (first, after) = (format!("{queue}/{{"), format!("{queue}/|"));
    start <= first.as_bytes() && (end.is_empty() || after.as_bytes() <= end)
}

/// The default prefix of the clients' idempotency markers.
pub const MARKER_PREFIX: &str = "~idempotency/";

/// Whether a delete of this range spares the markers. Without its marker, a repeated write would be applied again. So
/// only a range that starts at or among them removes any, or the delete of all keys, which leaves no first effect.
pub fn spares_markers(start: &[u8], end: &[u8]) -> bool {
    !(start.starts_with(MARKER_PREFIX.as_bytes()) || (start.is_empty() && end.is_empty()))
}

/// Adds queues to a report, up to [`REPORTED_QUEUES_MAX`].
pub fn add_to_report(report: &mut BTreeSet<String>, queues: impl IntoIterator<Item = String>) {
    for queue in queues {
        if report.len() < REPORTED_QUEUES_MAX {
            report.insert(queue);
        }
    }
}
