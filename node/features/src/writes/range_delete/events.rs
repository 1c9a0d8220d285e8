//! Decides which range deletes of one core become events, so that an operator can find the time to restore.
//!
//! An event costs a commit in shard 0, so each token has a budget. Large deletes have a separate one, which an
//! application's routine deletes do not use up.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use krita_node_failure::Failure;
use krita_node_request::range::delete::RangeDelete;
use krita_proto::error::ErrorCode;
use krita_proto::v1;

const EVENTS_PER_MINUTE_MAX: u32 = 10;
const LARGE_KEYS_MIN: u64 = 1_000;

/// The clocks of the shards' leaders, which date the deletes, may be slightly behind this node's.
const CLOCK_MARGIN_MS: u64 = 100;

#[derive(Default)]
pub struct DeleteEvents {
    minute: Cell<u64>,
    /// The events of that minute, by the caller and by whether the delete was large.
    counts: RefCell<BTreeMap<(String, bool), u32>>,
}

impl DeleteEvents {
    /// What to record about a page that began at this log time. Only a first page that may have deleted keys counts.
    pub fn of_page(
        &self,
        request: &RangeDelete,
        result: &Result<v1::DeleteRangeReply, Failure>,
        began_ms: u64,
    ) -> Option<v1::MetaRangeDeletion> {
        let (deleted, complete) = match result {
            _ if !request.position.is_empty() => return None,
            Ok(reply) if reply.deleted > 0 || !reply.cursor.is_empty() => {
                (reply.deleted, reply.cursor.is_empty())
            }
            Err(failure) if failure.code == ErrorCode::UnknownOutcome => (0, false),
            Ok(_) | Err(_) => return None,
        };
        let (mut counts, minute) = (self.counts.borrow_mut(), began_ms / 60_000);
        if self.minute.replace(minute) != minute {
            counts.clear();
        }
        let count =
            counts.entry((request.caller.clone(), deleted >= LARGE_KEYS_MIN || !complete)).or_default();
        *count += 1;
        (*count <= EVENTS_PER_MINUTE_MAX).then(|| v1::MetaRangeDeletion {
            caller: request.caller.clone(),
            start: request.range.start.clone(),
            end: request.range.end.clone(),
            deleted,
            complete,
            before_ms: began_ms.saturating_sub(CLOCK_MARGIN_MS),
            erase_prefixes: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use krita_node_limits::tenant::Tenant;
    use krita_node_request::range::delete::{Queues, VersionBound};

    use super::*;

    #[test]
    fn routine_deletes_hide_neither_a_large_one_nor_another_tokens() {
        let events = DeleteEvents::default();
        let is_recorded = |caller: &str, position: &str, deleted, now_ms| {
            let (range, timeout) = Default::default();
            let request = RangeDelete {
                queues: Queues::Spare,
                range,
                bound: VersionBound::AtMost(1),
                position: position.into(),
                cursor_key: None,
                tenant: Tenant::ADMIN,
                caller: caller.into(),
                timeout,
            };
            events
                .of_page(&request, &Ok(v1::DeleteRangeReply { deleted, ..Default::default() }), now_ms)
                .is_some()
        };
        assert!(!is_recorded("app", "", 0, 0) && !is_recorded("app", "second page", 5, 0));
        assert_eq!((0..50).filter(|_| is_recorded("app", "", 5, 0)).count(), 10);
        assert!(is_recorded("app", "", LARGE_KEYS_MIN, 0) && is_recorded("other", "", 5, 0));
        assert!(is_recorded("app", "", 5, 60_000));
    }
}
