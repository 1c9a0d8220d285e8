//! The table of client operations. One row gives an operation's permission, audit event and metric label, for every
//! front end. The table is constant data that all cores share.
//!
//! To add an operation, add its row, and say which keys it accesses: in [`KeyAccess::of_wire`] if it is part of a
//! batch, or in `KeyAccess::of_message` if it has a message of its own. Its audit record, whether it is an audited
//! read, its key in the list of slow requests and its price all follow from [`Message::accesses`].

use std::borrow::Cow;

use bytes::Bytes;
use krita_node_metadata::Rights;
use krita_proto::frame::FrameKind;
use krita_proto::keys::prefix_end;
use krita_proto::v1;

use crate::message::Message;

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

            /// The operation's name in the audit log. An admin command gets a more specific name from its message.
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
}

impl Message {
    /// The keys and ranges that the message reads or writes, whether or not it is valid.
    pub fn accesses(&self) -> Accesses<'_> {
        let operations = match self {
            Self::Transact(transaction) => transaction.described_operations(),
            other => Cow::Borrowed(other.operations()),
        };
        let prefix_end = match self {
            Self::Query(query) => prefix_end(&query.prefix),
            Self::DeleteRange(range) => prefix_end(&range.prefix),
            _ => Bytes::new(),
        };
        Accesses { own: KeyAccess::of_message(self), prefix_end, operations }
    }

    /// The key or the queue that the message names, or the start of its range. `None` for a batch or a snapshot.
    #[inline]
    pub fn key(&self) -> Option<&Bytes> {
        KeyAccess::of_message(self).filter(|it| it.kind != OperationKind::Snapshot).map(|it| it.key)
    }
}

/// What [`Message::accesses`] returns.
pub struct Accesses<'a> {
    /// The only access of a message that has no operations.
    own: Option<KeyAccess<'a>>,
    /// A second bound of the range of `own`; empty means unbounded.
    prefix_end: Bytes,
    operations: Cow<'a, [v1::Operation]>,
}

impl Accesses<'_> {
    /// Yields the accesses in the order of the request.
    pub fn iter(&self) -> impl Iterator<Item = KeyAccess<'_>> {
        let own = self.own.map(|own| {
            let bounds = own.range_end.into_iter().chain([&self.prefix_end]);
            let nearest = bounds.filter(|end| !end.is_empty()).min();
            KeyAccess { range_end: nearest.or(own.range_end), ..own }
        });
        own.into_iter().chain(self.operations.iter().filter_map(KeyAccess::of_wire))
    }
}

/// One operation on a key or a range, as authorization, auditing and rates see it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyAccess<'a> {
    pub kind: OperationKind,
    /// The key, the name of the queue, or the start of the range.
    pub key: &'a Bytes,
    /// The exclusive end of the range; empty means unbounded. `None` for a single key.
    pub range_end: Option<&'a Bytes>,
    /// True if the outcome depends on the stored value, as with `if_value`. The operation then also requires read
    /// permission.
    pub(crate) reveals_value: bool,
    /// True for a put without an expiry that fails if the key exists. The create permission then suffices.
    pub(crate) only_creates: bool,
    /// True if `key` is the name of a queue, whose keys start with that name and a slash.
    pub(crate) names_queue: bool,
}

impl<'a> KeyAccess<'a> {
    /// Describes an operation on one key whose outcome does not depend on the stored value.
    pub fn key(kind: OperationKind, key: &'a Bytes) -> Self {
        Self { kind, key, range_end: None, reveals_value: false, only_creates: false, names_queue: false }
    }

    /// An operation on the keys in `start..end`.
    pub fn range(kind: OperationKind, start: &'a Bytes, end: &'a Bytes) -> Self {
        Self { range_end: Some(end), ..Self::key(kind, start) }
    }

    /// The lock of a range. The writes that a filter blocks reveal which stored values match it.
    pub fn range_lock(start: &'a Bytes, end: &'a Bytes, has_filter: bool) -> Self {
        Self { reveals_value: has_filter, ..Self::range(OperationKind::Lock, start, end) }
    }

    fn write(kind: OperationKind, key: &'a Bytes, condition: &Option<v1::Condition>) -> Self {
        let condition = condition.as_ref().and_then(|condition| condition.condition.as_ref());
        let reveals_value = matches!(condition, Some(v1::condition::Condition::IfValue(_)));
        Self { reveals_value, ..Self::key(kind, key) }
    }

    fn queue(kind: OperationKind, name: &'a Bytes) -> Self {
        Self { names_queue: true, ..Self::key(kind, name) }
    }

    fn revealing(self) -> Self {
        Self { reveals_value: true, ..self }
    }

    /// Describes a message that names one key, range or queue. The match is exhaustive, so that a new kind of request
    /// must be classified.
    #[inline]
    fn of_message(message: &'a Message) -> Option<Self> {
        let kind = OperationKind::of_frame(message.kind())?;
        Some(match message {
            Message::Put(put) => Self::write(kind, &put.key, &put.condition),
            Message::Delete(delete) => Self::write(kind, &delete.key, &delete.condition),
            Message::Get(get) => Self::key(kind, &get.key),
            Message::Wait(wait) => Self::key(kind, &wait.key),
            Message::Acquire(acquire) => Self::key(kind, &acquire.key).revealing(),
            Message::Settle(settle) => Self::key(kind, &settle.key),
            Message::Scan(scan) => Self::range(kind, &scan.start, &scan.end),
            Message::Watch(watch) => Self::range(kind, &watch.start, &watch.end),
            Message::Moment(snapshot) => Self::range(kind, &snapshot.start, &snapshot.end),
            Message::Query(query) => Self::range(kind, (&query.start).max(&query.prefix), &query.end),
            Message::DeleteRange(range) => Self::range(kind, (&range.start).max(&range.prefix), &range.end),
            Message::ListQueues(list) => Self::queue(kind, &list.queue),
            Message::PeekJobs(peek) => Self::queue(kind, &peek.queue),
            Message::GetJob(get) => Self::queue(kind, &get.queue),
            Message::ReceiveJobs(receive) => Self::queue(kind, &receive.queue).revealing(),
            Message::ChangeQueue(change) => Self::queue(kind, &change.queue).revealing(),
            Message::Batch(_)
            | Message::Transact(_)
            | Message::Bundle(_)
            | Message::ClusterStatus(_)
            | Message::NodeStatus(_)
            | Message::ListLocks(_)
            | Message::ListIndexes(_)
            | Message::Verify(_)
            | Message::VerifyIndex(_)
            | Message::Scrub(_)
            | Message::ClusterRead(_)
            | Message::ClusterChange(_)
            | Message::ShardOrder(_)
            | Message::NodeOrder(_)
            | Message::BackupStep(_)
            | Message::TransactionStep(_)
            | Message::ClaimStep(_)
            | Message::QueuePartition(_)
            | Message::Transfer(_)
            | Message::IndexProgress(_)
            | Message::QuotaUsage(_) => return None,
        })
    }

    /// Describes one operation of a batch. `None`: it is empty, or unknown to this release.
    pub fn of_wire(operation: &'a v1::Operation) -> Option<Self> {
        use v1::operation::Operation;
        let write = Self::write;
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
                Self::key(OperationKind::Patch, key).revealing()
            }
            Operation::Add(add) => {
                let access = write(OperationKind::Add, &add.key, &add.condition);
                let reveals_sum = add.return_value || add.at_least.is_some() || add.at_most.is_some();
                Self { reveals_value: access.reveals_value || reveals_sum, ..access }
            }
            Operation::Send(send) => Self::queue(OperationKind::Send, &send.queue),
            Operation::Ack(ack) => Self::queue(OperationKind::Ack, &ack.queue),
            Operation::Nack(nack) => Self::queue(OperationKind::Nack, &nack.queue),
            Operation::Extend(extend) => Self::queue(OperationKind::Extend, &extend.queue),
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
    fn range_of_a_query_is_the_intersection_of_its_prefix_and_bounds() {
        for ([prefix, start, end], expected) in [
            (["", "", ""], ["", ""]),
            (["b", "", ""], ["b", "c"]),
            (["b", "a", "d"], ["b", "c"]),
            (["b", "b1", "b2"], ["b1", "b2"]),
            (["", "a", "d"], ["a", "d"]),
        ] {
            let query = v1::Query {
                prefix: prefix.into(),
                start: start.into(),
                end: end.into(),
                ..Default::default()
            };
            let message = Message::from(query);
            let ranges = Vec::from_iter(
                message.accesses().iter().map(|it| [it.key.clone(), it.range_end.unwrap().clone()]),
            );
            assert_eq!(ranges, [expected.map(Bytes::from)]);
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
