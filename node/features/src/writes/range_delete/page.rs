//! Divides one page of a range's keys into what a range delete removes, and what it spares. Pure.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_node_request::range::delete::{RangeDelete, listing_cursors};
use krita_node_request::range::position::Position;
use krita_proto::queue_keys::QueueKey;
use krita_proto::range_delete::{MARKER_PREFIX, REPORTED_QUEUES_MAX, add_to_report, spares_markers};
use krita_proto::v1;

#[derive(Default)]
pub(super) struct Page {
    /// The keys that are not a lock, a spared marker or part of a queue, ascending.
    pub(super) keys: Vec<v1::ScanItem>,
    /// The queues to delete; at most [`REPORTED_QUEUES_MAX`].
    pub(super) queues: BTreeSet<String>,
    spared_queues: BTreeSet<String>,
    pub(super) spared_locks: u64,
    /// The cursor of the next listing; empty at the end of the range.
    pub(super) cursor: String,
}

impl Page {
    pub(super) fn new(request: &RangeDelete, listing: v1::QueryReply) -> Self {
        let mut page = Self { cursor: listing.cursor, ..Self::default() };
        let cursor_after = |key: Bytes| match request.range.contains(&key) {
            true => {
                listing_cursors(&request.range).sealed(request.cursor_key).encode(&Position::Ascending(key))
            }
            false => String::new(),
        };
        // Skip the rest of a partition, so that the work does not grow with the depth of a queue. No key of a queue has
        // the byte 0xff after the prefix.
        if let Some(last) = listing.items.last().filter(|_| !page.cursor.is_empty())
            && let Some(QueueKey { prefix, .. }) = QueueKey::parse(&last.key)
        {
            page.cursor = cursor_after(Bytes::from([prefix, &[0xff]].concat()).max(last.key.clone()));
        }
        let spares_markers = spares_markers(&request.range.start, &request.range.end);
        let mut previous = Bytes::new();
        for item in listing.items {
            let key = item.key.clone();
            match QueueKey::parse(&key) {
                None if item.deadline.is_some_and(|deadline| deadline.lease) => page.spared_locks += 1,
                None if spares_markers && key.starts_with(MARKER_PREFIX.as_bytes()) => {}
                None => page.keys.push(item),
                // A queue's own deletion removes it from the registry.
                Some(_) if QueueKey::in_partition(&key).is_none() => {}
                Some(QueueKey { queue, .. })
                    if page.queues.contains(queue) || page.spared_queues.contains(queue) => {}
                Some(QueueKey { queue, .. }) if !request.deletes_queue(queue) => {
                    add_to_report(&mut page.spared_queues, [queue.to_owned()]);
                }
                Some(_) if page.queues.len() == REPORTED_QUEUES_MAX => {
                    page.cursor = cursor_after(previous);
                    break;
                }
                Some(QueueKey { queue, .. }) => _ = page.queues.insert(queue.to_owned()),
            }
            previous = key;
        }
        page
    }

    pub(super) fn into_reply(self, deleted: u64, cursor: String) -> v1::DeleteRangeReply {
        let (queues, spared_queues) = (Vec::from_iter(self.queues), Vec::from_iter(self.spared_queues));
        v1::DeleteRangeReply { deleted, cursor, queues, spared_queues, spared_locks: self.spared_locks }
    }
}
