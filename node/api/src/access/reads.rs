//! Decides whether a request reads a key under one of the prefixes of `audit_reads`. Pure functions.
//!
//! A request counts by the keys that it could read, not by those that it returns: an empty result, a count and a
//! failed comparison all reveal something. The record of a request that names no keys also has those that it returns.

use bytes::Bytes;
use krita_node_base::audit::Returned;
use krita_proto::frame::FrameKind;
use krita_proto::keys::prefix_end;
use krita_proto::v1;
use prost::{DecodeError, Message as _};

use crate::operation::{Audit, KeyAccess, OperationKind};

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

    /// Whether an encoded request reads any of these keys. The match is exhaustive, so that a new kind of request must
    /// be classified.
    pub(super) fn are_read_by(&self, kind: OperationKind, body: &Bytes) -> Result<bool, DecodeError> {
        use OperationKind as Kind;
        use v1::backup_step::Step;
        let compares = |key: &[u8], condition: Option<v1::Condition>| {
            matches!(condition.and_then(|it| it.condition), Some(v1::condition::Condition::IfValue(_)))
                && self.contain(key)
        };
        Ok(match kind {
            Kind::Get | Kind::Wait | Kind::Acquire => {
                kind.decode_key(body)?.is_some_and(|key| self.contain(&key))
            }
            Kind::Put => v1::Put::decode(body.clone()).map(|it| compares(&it.key, it.condition))?,
            Kind::Delete => v1::Delete::decode(body.clone()).map(|it| compares(&it.key, it.condition))?,
            Kind::Batch => self.are_read_in(&v1::Batch::decode(body.clone())?.operations),
            Kind::Transact => self.are_read_in(&v1::Transact::decode(body.clone())?.described_operations()),
            Kind::Scan if v1::Scan::decode(body.clone())?.release => false,
            Kind::Scan | Kind::Query | Kind::Watch | Kind::Snapshot => {
                range_of(kind, body)?.is_some_and(|(start, end)| self.overlap(&start, &end))
            }
            Kind::ReceiveJobs | Kind::PeekJobs | Kind::GetJob | Kind::ListQueues | Kind::ChangeQueue => {
                let mut prefix = kind.decode_key(body)?.unwrap_or_default().to_vec();
                if !prefix.is_empty() {
                    prefix.push(b'/');
                }
                self.overlap(&prefix, &prefix_end(&prefix))
            }
            // These select by shard, so they may read any key.
            Kind::Verify | Kind::VerifyIndex => true,
            Kind::BackupStep => matches!(
                v1::BackupStep::decode(body.clone())?.step,
                Some(Step::ReadRecords(_) | Step::ReadLeases(_))
            ),
            // These occur only in a batch.
            Kind::Check
            | Kind::Add
            | Kind::Touch
            | Kind::Renew
            | Kind::Patch
            | Kind::Lock
            | Kind::Send
            | Kind::Ack
            | Kind::Nack
            | Kind::Extend => false,
            // The requests that these contain or refer to have their own records.
            Kind::Bundle | Kind::Settle => false,
            // These reveal no value.
            Kind::DeleteRange
            | Kind::ClusterStatus
            | Kind::NodeStatus
            | Kind::ListLocks
            | Kind::ListIndexes
            | Kind::ClusterRead
            | Kind::ClusterChange
            | Kind::ShardOrder
            | Kind::NodeOrder
            | Kind::Scrub => false,
        })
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

    fn are_read_in(&self, operations: &[v1::Operation]) -> bool {
        let accesses = operations.iter().filter_map(KeyAccess::of_wire);
        accesses.filter(|it| it.reveals_value || it.kind.audit() == Audit::Read).any(|it| {
            match it.range_end {
                Some(end) => self.overlap(it.key, end),
                None => self.contain(it.key),
            }
        })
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

/// The start and the exclusive end of the range that a request reads, if it is of a kind that reads one.
pub(super) fn range_of(kind: OperationKind, body: &Bytes) -> Result<Option<(Bytes, Bytes)>, DecodeError> {
    let body = body.clone();
    Ok(Some(match kind {
        OperationKind::Scan => v1::Scan::decode(body).map(|it| (it.start, it.end))?,
        OperationKind::Watch => v1::Watch::decode(body).map(|it| (it.start, it.end))?,
        OperationKind::Snapshot => v1::Moment::decode(body).map(|it| (it.start, it.end))?,
        OperationKind::Query => {
            let v1::Query { start, end, prefix, .. } = v1::Query::decode(body)?;
            let end = [end, prefix_end(&prefix)].into_iter().filter(|end| !end.is_empty()).min();
            (start.max(prefix), end.unwrap_or_default())
        }
        _ => return Ok(None),
    }))
}

#[cfg(test)]
mod tests {
    use krita_proto::frame::FrameMessage;
    use v1::operation::Operation;

    use super::*;
    use crate::access::testing::encode;

    fn reads<M: FrameMessage>(message: &M) -> bool {
        let kind = OperationKind::of_frame(M::KIND).unwrap();
        AuditedPrefixes::new(&["card/".to_owned()]).are_read_by(kind, &encode(message)).unwrap()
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
        assert_eq!(["card", "car"].map(peek), [true, false]);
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
