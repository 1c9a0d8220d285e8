//! Decides whether a request reads a key under one of the prefixes of `audit_reads`. Pure functions.
//!
//! A request counts by the keys that it could read, not by those that it returns: an empty result, a count and a
//! failed comparison all reveal something. The record of a request that names no keys also has those that it returns.

use bytes::Bytes;
use krita_node_security::audit::Returned;
use krita_proto::frame::FrameKind;
use krita_proto::keys::prefix_end;
use krita_proto::v1;
use prost::{DecodeError, Message as _};

use crate::message::Message;
use crate::operation::{Audit, KeyAccess};

/// The most keys that the record of a scan's page lists. A backup would otherwise copy every key into the log.
const SCANNED_KEYS_MAX: usize = 128;

/// The prefixes whose reads are recorded.
#[derive(Default)]
pub(super) struct AuditedPrefixes(Vec<Vec<u8>>);

impl AuditedPrefixes {
    pub(super) fn new(prefixes: &[String]) -> Self {
        Self(prefixes.iter().map(|prefix| prefix.as_bytes().to_vec()).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a request reads any of these keys.
    pub(super) fn are_read_by(&self, message: &Message) -> bool {
        use v1::backup_step::Step;
        match message {
            Message::Scan(scan) if scan.release => false,
            // These select by shard, so they may read any key.
            Message::Verify(_) | Message::VerifyIndex(_) => true,
            Message::BackupStep(it) => matches!(it.step, Some(Step::ReadRecords(_) | Step::ReadLeases(_))),
            _ => message.accesses().iter().any(|access| self.are_read_in(access)),
        }
    }

    /// The audited keys in the response to a request of this kind. `None`: the request itself names them.
    pub(super) fn returned_in(
        &self,
        kind: FrameKind,
        is_scan: bool,
        body: &Bytes,
    ) -> Result<Option<Returned>, DecodeError> {
        let body = body.clone();
        let of_items = |items: Vec<v1::ScanItem>| items.into_iter().map(|item| item.key).collect();
        let of_jobs = |jobs: Vec<v1::QueueJob>| jobs.into_iter().map(|job| job.id.into()).collect();
        let (mut keys, are_jobs): (Vec<Bytes>, bool) = match kind {
            FrameKind::Scan => (of_items(v1::ScanReply::decode(body)?.items), false),
            FrameKind::Query => (of_items(v1::QueryReply::decode(body)?.items), false),
            FrameKind::Watch => {
                (v1::WatchReply::decode(body)?.changes.into_iter().map(|it| it.key).collect(), false)
            }
            FrameKind::ReceiveJobs => (of_jobs(v1::ReceiveJobsReply::decode(body)?.jobs), true),
            FrameKind::PeekJobs => (of_jobs(v1::PeekJobsReply::decode(body)?.jobs), true),
            FrameKind::GetJob => (of_jobs(Vec::from_iter(v1::GetJobReply::decode(body)?.job)), true),
            _ => return Ok(None),
        };
        keys.retain(|key| are_jobs || self.contain(key));
        let count = keys.len();
        if is_scan && count > SCANNED_KEYS_MAX {
            keys.drain(SCANNED_KEYS_MAX - 1..count - 1);
        }
        Ok(Some(Returned { count, keys: keys.iter().map(|key| key.to_vec()).collect() }))
    }

    fn are_read_in(&self, access: KeyAccess<'_>) -> bool {
        if !access.reveals_value && access.kind.audit() != Audit::Read {
            return false;
        }
        match access.range_end {
            Some(end) => self.overlap(access.key, end),
            // A request without a name lists all queues.
            None if access.names_queue && access.key.is_empty() => self.overlap(&[], &[]),
            None if access.names_queue => {
                let prefix = [&access.key[..], b"/"].concat();
                self.overlap(&prefix, &prefix_end(&prefix))
            }
            None => self.contain(access.key),
        }
    }

    fn contain(&self, key: &[u8]) -> bool {
        self.0.iter().any(|prefix| key.starts_with(prefix))
    }

    /// An empty `end` is unbounded.
    fn overlap(&self, start: &[u8], end: &[u8]) -> bool {
        let is_inside = |prefix: &[u8]| start <= prefix && (end.is_empty() || prefix < end);
        self.contain(start) || self.0.iter().map(Vec::as_slice).any(is_inside)
    }
}

#[cfg(test)]
mod tests {
    use v1::operation::Operation;

    use super::*;
    use crate::access::testing::encode;

    fn reads<M: Clone + Into<Message>>(message: &M) -> bool {
        AuditedPrefixes::new(&["card/".to_owned()]).are_read_by(&message.clone().into())
    }

    #[test]
    fn range_is_audited_if_it_overlaps_a_prefix() {
        for (start, end, expected) in [
            ("", "", true),
            ("a", "d", true),
            ("card/1", "card/2", true),
            ("a", "card/", false),
            ("card0", "", false),
        ] {
            let scan = v1::Scan { start: start.into(), end: end.into(), ..Default::default() };
            assert_eq!(reads(&scan), expected, "{start}..{end}");
        }
        let query = |prefix: &'static str| reads(&v1::Query { prefix: prefix.into(), ..Default::default() });
        assert_eq!(["c", "card/1", "b"].map(query), [true, true, false]);
        let peek = |queue: &'static str| reads(&v1::PeekJobs { queue: queue.into(), ..Default::default() });
        assert_eq!(["card", "car", ""].map(peek), [true, false, true]);
        assert!(reads(&v1::ReceiveJobs { queue: "card".into(), ..Default::default() }));
        assert!(!reads(&v1::Scan { release: true, ..Default::default() }));
        assert!(!reads(&v1::DeleteRange::default()));
    }

    #[test]
    fn query_lists_all_its_audited_keys_and_a_scan_its_bounds() {
        let keys = (0..300).map(|number| format!("card/{number:03}")).chain(["other".to_owned()]);
        let items = Vec::from_iter(keys.map(|key| v1::ScanItem { key: key.into(), ..Default::default() }));
        let prefixes = AuditedPrefixes::new(&["card/".to_owned()]);
        for (kind, body, listed) in [
            (FrameKind::Query, encode(&v1::QueryReply { items: items.clone(), ..Default::default() }), 300),
            (FrameKind::Scan, encode(&v1::ScanReply { items, ..Default::default() }), SCANNED_KEYS_MAX),
        ] {
            let Returned { count, keys } =
                prefixes.returned_in(kind, kind == FrameKind::Scan, &body).unwrap().unwrap();
            assert_eq!((count, keys.len()), (300, listed));
            assert_eq!([&keys[0], &keys[listed - 1]], [b"card/000", b"card/299"]);
        }
    }

    #[test]
    fn write_is_a_read_if_it_returns_or_tests_a_value() {
        let put = v1::Put { key: "card/1".into(), ..Default::default() };
        assert!(!reads(&put));
        let condition = Some(v1::condition::Condition::IfValue("guess".into()));
        assert!(reads(&v1::Put { condition: Some(v1::Condition { condition }), ..put }));
        let add = |key: &'static str, return_value| {
            let add = v1::OperationAdd { key: key.into(), return_value, ..Default::default() };
            let operations = vec![v1::Operation { operation: Some(Operation::Add(add)) }];
            reads(&v1::Transact { operations, ..Default::default() })
        };
        assert_eq!([add("card/1", true), add("card/1", false), add("a", true)], [true, false, false]);
    }
}
