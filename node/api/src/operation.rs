//! The table of client operations. One row gives an operation's permission, audit event and metric label, for every
//! front end. The table is constant data that all cores share.
//!
//! To add an operation, add its row. If it can be part of a batch, add it to [`KeyAccess::of_wire`]; if it has a frame
//! of its own that names a key, add it to [`OperationKind::decode_key`].

use bytes::Bytes;
use krita_node_meta::Rights;
use krita_proto::frame::FrameKind;
use krita_proto::v1;
use prost::{DecodeError, Message as _};

/// When an operation is written to the audit log. A denied request is always logged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audit {
    /// The operation changes nothing, so it is logged only when denied.
    Read,
    /// The operation may change keys, and is logged if `audit.writes` is set.
    Write,
    /// The operation may change the cluster, and is always logged.
    Admin,
}

macro_rules! operations {
    ($($name:ident: $(frame $frame:ident,)? $event:literal, $audit:ident, $permission:expr, $metric:expr;)*) => {
        /// What a request, or one operation of a batch, does.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum OperationKind {
            $($name,)*
        }

        impl OperationKind {
            const ALL: &[Self] = &[$(Self::$name,)*];

            /// The operation that a frame requests. `None`: the frame is not a client request.
            #[inline]
            pub fn of_frame(kind: FrameKind) -> Option<Self> {
                match kind {
                    $($(FrameKind::$frame => Some(Self::$name),)?)*
                    _ => None,
                }
            }

            /// The operation's name in the audit log. An admin command gets a more specific name if its body can be
            /// decoded.
            pub(crate) fn event_name(self) -> &'static str {
                match self {
                    $(Self::$name => $event,)*
                }
            }

            /// When the operation is written to the audit log.
            pub fn audit(self) -> Audit {
                match self {
                    $(Self::$name => Audit::$audit,)*
                }
            }

            /// The permission that the operation requires on the keys that it names, or on all keys if it names none.
            pub(crate) fn permission(self) -> Option<Rights> {
                match self {
                    $(Self::$name => $permission,)*
                }
            }

            /// The value of the metric label `operation`. `None`: its requests are not measured.
            pub(crate) const fn metric_label(self) -> Option<&'static str> {
                match self {
                    $(Self::$name => $metric,)*
                }
            }
        }
    };
}

const READ: Option<Rights> = Some(Rights::READ);
const WRITE: Option<Rights> = Some(Rights::WRITE);
const MONITOR: Option<Rights> = Some(Rights::MONITOR);
const ADMINISTER: Option<Rights> = Some(Rights::ADMINISTER);

// Rows with a metric label come first, so that an operation's discriminant is the index of its counters.
operations! {
    // kind        frame                audit event      audit  permission  metric label
    Put:           frame Put,           "put",           Write, WRITE,      Some("put");
    Delete:        frame Delete,        "delete",        Write, WRITE,      Some("delete");
    Get:           frame Get,           "get",           Read,  READ,       Some("get");
    // Each operation of a batch or a transaction is authorized by its own row.
    Batch:         frame Batch,         "batch",         Write, None,       Some("batch");
    Scan:          frame Scan,          "scan",          Read,  READ,       Some("scan");
    Verify:        frame Verify,        "verify",        Read,  ADMINISTER, Some("verify");
    Query:         frame Query,         "query",         Read,  READ,       Some("query");
    DeleteRange:   frame DeleteRange,   "delete range",  Write, WRITE,      Some("delete_range");
    Transact:      frame Transact,      "atomic batch",  Write, None,       Some("transaction");
    Snapshot:      frame Moment,        "Moment",        Read,  READ,       Some("snapshot");
    Check:                              "check",         Read,  READ,       None;
    Add:                                "add",           Write, WRITE,      None;
    Touch:                              "touch",         Write, WRITE,      None;
    Renew:                              "renew",         Write, WRITE,      None;
    Patch:                              "patch",         Write, WRITE,      None;
    Acquire:       frame Acquire,       "acquire",       Write, WRITE,      None;
    Wait:          frame Wait,          "wait",          Read,  READ,       None;
    Watch:         frame Watch,         "watch",         Read,  READ,       None;
    Send:                               "send job",      Write, WRITE,      None;
    Ack:                                "ack job",       Write, WRITE,      None;
    Nack:                               "nack job",      Write, WRITE,      None;
    Extend:                             "extend job",    Write, WRITE,      None;
    ReceiveJobs:   frame ReceiveJobs,   "receive",       Write, WRITE,      None;
    ListQueues:    frame ListQueues,    "queue list",    Read,  READ,       None;
    PeekJobs:      frame PeekJobs,      "queue peek",    Read,  READ,       None;
    GetJob:        frame GetJob,        "get job",       Read,  READ,       None;
    ChangeQueue:   frame ChangeQueue,   "queue change",  Write, WRITE,      None;
    Lock:                               "read for update", Write, WRITE,    None;
    Settle:        frame Settle,        "settle",        Write, WRITE,      None;
    // Each request of a bundle is authorized, audited and measured by its own row.
    Bundle:        frame Bundle,        "bundle",        Read,  None,       None;
    // This requires no permission, because every client needs the shard map.
    ClusterStatus: frame ClusterStatus, "ClusterStatus", Read,  None,       None;
    NodeStatus:    frame NodeStatus,    "node status",   Read,  MONITOR,    None;
    ListLocks:     frame ListLocks,     "lock list",     Read,  MONITOR,    None;
    // A client sees the indexes of the prefixes that it may read, and the admin of a prefix may verify them.
    ListIndexes:   frame ListIndexes,   "index list",    Read,  None,       None;
    VerifyIndex:   frame VerifyIndex,   "index verify",  Read,  ADMINISTER, None;
    // The authorizer also lets the admin of a prefix read and manage the roles and tokens of that prefix.
    ClusterRead:   frame ClusterRead,   "ClusterRead",   Read,  MONITOR,    None;
    ClusterChange: frame ClusterChange, "ClusterChange", Admin, ADMINISTER, None;
    // The authorizer and the audit log treat each kind of step by itself.
    BackupStep:    frame BackupStep,    "backup step",   Admin, ADMINISTER, None;
    ShardOrder:    frame ShardOrder,    "ShardOrder",    Admin, ADMINISTER, None;
    NodeOrder:     frame NodeOrder,     "NodeOrder",     Admin, ADMINISTER, None;
    Scrub:         frame Scrub,         "scrub",         Admin, ADMINISTER, None;
}

impl OperationKind {
    /// The operations that have a metric label, indexed by their discriminant.
    pub(crate) const MEASURED: &[Self] = {
        let (mut index, mut count) = (0, 0);
        while index < Self::ALL.len() {
            if Self::ALL[index].metric_label().is_some() {
                assert!(index == count, "rows with a metric label must come first");
                count += 1;
            }
            index += 1;
        }
        Self::ALL.split_at(count).0
    };

    /// Whether requests of this kind name individual keys instead of a range.
    pub(crate) fn has_single_keys(self) -> bool {
        matches!(self, Self::Put | Self::Delete | Self::Get | Self::Batch | Self::Transact)
    }

    /// The key that an encoded request of this kind names, or the start of its range. `None`: requests of this kind do
    /// not name a single key.
    pub(crate) fn decode_key(self, body: &Bytes) -> Result<Option<Bytes>, DecodeError> {
        let body = body.clone();
        Ok(Some(match self {
            Self::Put => v1::Put::decode(body)?.key,
            Self::Delete => v1::Delete::decode(body)?.key,
            Self::Get => v1::Get::decode(body)?.key,
            Self::Scan => v1::Scan::decode(body)?.start,
            Self::Settle => v1::Settle::decode(body)?.key,
            Self::Acquire => v1::Acquire::decode(body)?.key,
            Self::Wait => v1::Wait::decode(body)?.key,
            Self::Query => v1::Query::decode(body).map(|query| query.start.max(query.prefix))?,
            Self::DeleteRange => v1::DeleteRange::decode(body).map(|range| range.start.max(range.prefix))?,
            Self::Watch => v1::Watch::decode(body)?.start,
            Self::ReceiveJobs => v1::ReceiveJobs::decode(body)?.queue,
            Self::ListQueues => v1::ListQueues::decode(body)?.queue,
            Self::PeekJobs => v1::PeekJobs::decode(body)?.queue,
            Self::GetJob => v1::GetJob::decode(body)?.queue,
            Self::ChangeQueue => v1::ChangeQueue::decode(body)?.queue,
            Self::Batch
            | Self::Bundle
            | Self::Send
            | Self::Ack
            | Self::Nack
            | Self::Extend
            | Self::Touch
            | Self::Renew
            | Self::Patch
            | Self::Verify
            | Self::Check
            | Self::Add
            | Self::Lock
            | Self::ListLocks
            | Self::ListIndexes
            | Self::VerifyIndex
            | Self::Transact
            | Self::Snapshot
            | Self::ClusterStatus
            | Self::NodeStatus
            | Self::ClusterRead
            | Self::ClusterChange
            | Self::ShardOrder
            | Self::BackupStep
            | Self::NodeOrder
            | Self::Scrub => return Ok(None),
        }))
    }
}

/// One operation on a key or a range, as authorization and auditing see it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyAccess<'a> {
    pub kind: OperationKind,
    /// The key, or the start of the range.
    pub key: &'a Bytes,
    /// The exclusive end of the range; empty means unbounded. `None` for a single key.
    pub(crate) range_end: Option<&'a Bytes>,
    /// True if the outcome depends on the stored value, as with `if_value`. The operation then also requires read
    /// permission.
    pub(crate) reveals_value: bool,
    /// True for a put without an expiry that fails if the key exists. The create permission then suffices.
    pub(crate) only_creates: bool,
}

impl<'a> KeyAccess<'a> {
    /// Describes an operation on one key whose outcome does not depend on the stored value.
    pub fn key(kind: OperationKind, key: &'a Bytes) -> Self {
        Self { kind, key, range_end: None, reveals_value: false, only_creates: false }
    }

    /// An operation on the keys in `start..end`.
    pub fn range(kind: OperationKind, start: &'a Bytes, end: &'a Bytes) -> Self {
        Self { range_end: Some(end), ..Self::key(kind, start) }
    }

    /// The lock of a range. The writes that a filter blocks reveal which stored values match it.
    pub fn range_lock(start: &'a Bytes, end: &'a Bytes, has_filter: bool) -> Self {
        Self { reveals_value: has_filter, ..Self::range(OperationKind::Lock, start, end) }
    }

    /// Describes one operation of a batch. `None`: it is empty, or unknown to this release.
    pub(crate) fn of_wire(operation: &'a v1::Operation) -> Option<Self> {
        use v1::operation::Operation;
        let write = |kind, key, condition: &Option<v1::Condition>| {
            let condition = condition.as_ref().and_then(|condition| condition.condition.as_ref());
            let reveals_value = matches!(condition, Some(v1::condition::Condition::IfValue(_)));
            Self { reveals_value, ..Self::key(kind, key) }
        };
        Some(match operation.operation.as_ref()? {
            Operation::Put(put) => {
                let condition = put.condition.as_ref().and_then(|it| it.condition.as_ref());
                let only_creates = matches!(condition, Some(v1::condition::Condition::IfVersion(0)));
                Self { only_creates, ..write(OperationKind::Put, &put.key, &put.condition) }
            }
            Operation::Delete(delete) => write(OperationKind::Delete, &delete.key, &delete.condition),
            Operation::PutExpiring(put) => write(OperationKind::Put, &put.key, &put.condition),
            Operation::Touch(touch) => write(OperationKind::Touch, &touch.key, &touch.condition),
            Operation::Renew(renew) => Self::key(OperationKind::Renew, &renew.key),
            Operation::Patch(v1::OperationPatch { key, .. })
            | Operation::PatchExtended(v1::OperationPatchExtended { key, .. }) => {
                Self { reveals_value: true, ..Self::key(OperationKind::Patch, key) }
            }
            Operation::Add(add) => {
                let access = write(OperationKind::Add, &add.key, &add.condition);
                let reveals_sum = add.return_value || add.at_least.is_some() || add.at_most.is_some();
                Self { reveals_value: access.reveals_value || reveals_sum, ..access }
            }
            Operation::Send(send) => Self::key(OperationKind::Send, &send.queue),
            Operation::Ack(ack) => Self::key(OperationKind::Ack, &ack.queue),
            Operation::Nack(nack) => Self::key(OperationKind::Nack, &nack.queue),
            Operation::Extend(extend) => Self::key(OperationKind::Extend, &extend.queue),
            Operation::Get(get) => Self::key(OperationKind::Get, &get.key),
            Operation::Check(check) => Self::key(OperationKind::Check, &check.key),
            Operation::CheckRange(range) => Self::range(OperationKind::Scan, &range.start, &range.end),
        })
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::frame::KindRole;

    use super::*;

    #[test]
    fn every_client_request_has_a_row_in_the_operation_table() {
        for &kind in FrameKind::ALL {
            let is_client_request =
                kind.role() == KindRole::Request && !kind.is_between_nodes() && kind != FrameKind::Hello;
            assert_eq!(OperationKind::of_frame(kind).is_some(), is_client_request, "{kind}");
        }
    }

    #[test]
    fn operations_that_require_write_permission_are_audited_as_writes() {
        for &kind in OperationKind::ALL.iter().filter(|kind| kind.permission() == WRITE) {
            assert_eq!(kind.audit(), Audit::Write, "{kind:?}");
        }
    }

    #[test]
    fn only_a_value_condition_reveals_the_value() {
        use v1::condition::Condition;
        let reveals_value = |condition| {
            let condition = Some(v1::Condition { condition: Some(condition) });
            let delete = v1::OperationDelete { key: "a".into(), condition };
            let operation = v1::Operation { operation: Some(v1::operation::Operation::Delete(delete)) };
            KeyAccess::of_wire(&operation).unwrap().reveals_value
        };
        assert!(reveals_value(Condition::IfValue("b".into())));
        assert!(!reveals_value(Condition::IfVersion(7)));
    }
}
