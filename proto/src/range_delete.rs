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

/// Adds queues to a report, up to [`REPORTED_QUEUES_MAX`].
pub fn add_to_report(report: &mut BTreeSet<String>, queues: impl IntoIterator<Item = String>) {
    for queue in queues {
        if report.len() < REPORTED_QUEUES_MAX {
            report.insert(queue);
        }
    }
}

/// Adds the queues that a cursor reports to `queues`, and returns the rest. That is empty at the end of the range.
/// A report is a prefix `qNAME-` for each queue, with the name in hexadecimal.
pub fn read_report<'a>(mut cursor: &'a str, queues: &mut BTreeSet<String>) -> &'a str {
    while let Some((queue, rest)) = split_name(cursor) {
        add_to_report(queues, [queue]);
        cursor = rest;
    }
    cursor
}

fn split_name(cursor: &str) -> Option<(String, &str)> {
    let (digits, rest) = cursor.strip_prefix('q')?.split_once('-')?;
    let bytes = (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok());
    Some((String::from_utf8(bytes.collect::<Option<_>>()?).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_is_read_and_other_text_is_left_alone() {
        let queues = BTreeSet::from(["a-b".to_owned(), "é/{x}".to_owned()]);
        for cursor in ["", "d", "dq61-", KEEP_QUEUES, "q6-", "q6é-", "qff-"] {
            let mut found = BTreeSet::new();
            assert_eq!(read_report(&format!("q612d62-qc3a92f7b787d-{cursor}"), &mut found), cursor);
            assert_eq!(found, queues);
        }
    }
}
