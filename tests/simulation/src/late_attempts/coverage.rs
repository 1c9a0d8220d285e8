//! What protects each kind of request from its own late attempts. The matches are exhaustive, so a new kind does not
//! compile until it is listed, and then fails the scenario until it has a case or an exemption.

use std::collections::BTreeSet;

use krita_proto::frame::{FrameKind, KindRole};
use krita_proto::v1;
use kritaclient::protocol::message::Request;

use self::Class::{Deadline, Exempt, Once, Read, Varies};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Class {
    /// It changes no key and no metadata.
    Read,
    /// An id, a cursor or a condition makes all copies but one harmless, whenever they arrive.
    Once,
    /// A node rejects it after its deadline. Its client never has two attempts in flight.
    Deadline,
    /// It depends on the request's contents, which have their own table.
    Varies,
    /// It has no case, for this reason.
    Exempt(&'static str),
}

pub(super) type Kind = (&'static str, Class);

/// Defines a function that classifies the variants of an enum, and a list of all of its results.
macro_rules! classify {
    ($function:ident, $list:ident, $prefix:literal, $enum:ty { $($($variant:ident)|+ => $class:expr,)* }) => {
        const $list: &[Kind] = &[$($((concat!($prefix, stringify!($variant)), $class),)+)*];

        fn $function(value: &$enum) -> Kind {
            type Enum = $enum;
            match value {
                $($(Enum::$variant(_) => (concat!($prefix, stringify!($variant)), $class),)+)*
            }
        }
    };
}

const SENT_ONCE: Class = Exempt("clients send it once, to one node, and no node forwards it");

classify!(of_request, REQUESTS, "", Request {
    Get | Scan | Query | Wait | Watch | GetJob | PeekJobs | ListQueues | ListLocks | ListIndexes => Read,
    ClusterStatus | NodeStatus | ClusterRead | Verify | VerifyIndex => Read,
    // The views of a snapshot are only in memory, and expire.
    Moment => Read,
    Put | Delete | Batch | Transact | Bundle | Acquire | Settle | DeleteRange => Once,
    ReceiveJobs => Deadline,
    ChangeQueue | ClusterChange | ShardOrder | BackupStep | NodeOrder => Varies,
    Scrub => SENT_ONCE,
});

classify!(of_operation, OPERATIONS, "operation ", v1::operation::Operation {
    // The locks of a read for update are only in memory, and expire. They delay writes, but decide no outcome.
    Get | Check | CheckRange => Read,
    Put | PutExpiring | Delete | Add | Touch | Renew | Patch | PatchExtended => Once,
    Send | Ack | Nack | Extend => Once,
});

classify!(of_queue_change, QUEUE_CHANGES, "queue ", v1::change_queue::Change {
    Configure | Redrive | Purge => Once,
});

classify!(of_change, CHANGES, "change ", v1::cluster_change::Change {
    Trial => Read,
    Setting | LeaderZones | Move | Lead | Rebalance | Split | Merge | CancelJob => Once,
    Drain | Decommission | CallBack | Retire => Once,
    CreateRole | Grant | Revoke | DeleteRole => Once,
    CreateToken | RotateToken | RevokeToken | RestoreToken | SetTokenRate => Once,
    CreateFeed | UpdateFeed | DeleteFeed | SetQuota | DeleteQuota | CreateIndex | DropIndex => Once,
    AdvanceVersions | RecordBackup | RecordRestore | SetArchive | ReportArchive => Once,
    Join => Exempt("only nodes send it; a data directory is admitted once, and never after its removal"),
    Describe => Exempt("only nodes send it, again whenever their stored description is wrong"),
    TokenUsed => Exempt("only nodes send it, and it only advances the time of a token's last use"),
    ReportRates => Exempt("only nodes send it, and it changes only the leader's memory"),
    RangeDeleted => Exempt("only nodes send it, and it only adds an event"),
});

classify!(of_order, ORDERS, "order ", v1::shard_order::Action {
    Look => Read,
    TransferLeader => Deadline,
    AddLearner | Swap | RemoveLearner => Exempt("it names the configuration that it replaces, which never returns"),
    Recover => SENT_ONCE,
});

classify!(of_step, STEPS, "step ", v1::backup_step::Step {
    ReadRecords | ReadState | ReadLeases => Read,
    Standby | Fence => Once,
    Restore | RecordSlices | Mirror | DeleteRecords | WriteRecords => Deadline,
});

classify!(of_node_order, NODE_ORDERS, "node ", v1::node_order::Order {
    Create | Join | Erase | Compact | Erasure => SENT_ONCE,
});

/// The requests that a plain field selects.
const WITHDRAW: Kind = ("queue withdraw", Once);
const DROP_LOST: Kind = ("order drop_lost", Deadline);
const ADD_SPREAD: Kind = ("operation AddSpread", Once);
const GET_TOTAL: Kind = ("total", Read);
const MOVE_TOTAL: Kind = ("move of a total", Once);

/// The gRPC methods. Each either reads, or is protected like its REST counterpart in `http`.
const GRPC_READS: &str = "Get Wait Watch Scan Query Aggregate ListIndexes ListQueues PeekJobs GetJob Status \
                          NodeStatus ListLocks OpenSnapshot GetSnapshot QuerySnapshot CloseSnapshot GetTotal";
const GRPC_CHANGES: &str = "Put Delete Add PutExpiring Touch Acquire Renew Batch Settle DeleteRange Patch \
                            PatchExtended CreateIndex DropIndex SendJobs ReceiveJobs UpdateJobs ChangeJob \
                            ChangeQueue AddSpread MoveTotal";

/// The kinds of a request and of its contents. The first decides how it is protected.
pub(super) fn kinds_of(request: &Request) -> Vec<Kind> {
    let with_operations = |operations: &[v1::Operation]| {
        let kinds = operations.iter().filter_map(|it| it.operation.as_ref()).map(of_operation);
        [of_request(request)].into_iter().chain(kinds).collect()
    };
    // The released enums cannot grow, so these messages get new kinds as fields. The patterns name every field.
    let contents = match request {
        Request::Batch(batch) => return with_operations(&batch.operations),
        Request::Transact(v1::Transact {
            operations,
            spread_adds,
            total,
            shard: _,
            position: _,
            request_id: _,
            timeout_ms: _,
            lock_owner: _,
            trace: _,
            standby_epoch: _,
            copies_leases: _,
            // It becomes a put.
            once: _,
            from_snapshot: _,
        }) => match total {
            Some(total) => Some(if total.move_to.is_some() { MOVE_TOTAL } else { GET_TOTAL }),
            None => return [with_operations(operations), vec![ADD_SPREAD; spread_adds.len()]].concat(),
        },
        Request::ChangeQueue(v1::ChangeQueue {
            change,
            withdraw: _,
            queue: _,
            cursor: _,
            cursor_first: _,
            timeout_ms: _,
        }) => Some(change.as_ref().map_or(WITHDRAW, of_queue_change)),
        Request::ShardOrder(v1::ShardOrder {
            action,
            drop_lost: _,
            shard: _,
            configuration_index: _,
            timeout_ms: _,
            attempt_deadline_ms: _,
        }) => Some(action.as_ref().map_or(DROP_LOST, of_order)),
        Request::ClusterChange(it) => it.change.as_ref().map(of_change),
        Request::BackupStep(it) => it.step.as_ref().map(of_step),
        Request::NodeOrder(it) => it.order.as_ref().map(of_node_order),
        _ => None,
    };
    let kind = contents.unwrap_or(of_request(request));
    assert_ne!(kind.1, Varies, "the contents of {request:?} must be classified");
    vec![kind]
}

pub(super) fn class_of(request: &Request) -> Class {
    kinds_of(request)[0].1
}

/// The kinds that need a case, but are not among those that were `tapped`.
pub(super) fn missing(tapped: &BTreeSet<&'static str>) -> Vec<&'static str> {
    let by_field = [WITHDRAW, DROP_LOST, ADD_SPREAD, MOVE_TOTAL];
    let all = [REQUESTS, OPERATIONS, QUEUE_CHANGES, CHANGES, ORDERS, STEPS, NODE_ORDERS, &by_field];
    let needs_case = |(name, class): &Kind| match class {
        Once | Deadline => !tapped.contains(name),
        Exempt(reason) => reason.is_empty(),
        Read | Varies => false,
    };
    all.concat().into_iter().filter(needs_case).map(|(name, _)| name).collect()
}

/// The native requests of clients and the gRPC methods that no table has.
pub fn unclassified() -> Vec<&'static str> {
    let frames = FrameKind::ALL
        .iter()
        .filter(|kind| {
            kind.role() == KindRole::Request && !kind.is_between_nodes() && **kind != FrameKind::Hello
        })
        .map(|kind| kind.name())
        .filter(|name| REQUESTS.iter().all(|(known, _)| known != name));
    let service = include_str!("../../../../proto/proto/krita/v1/service.proto");
    let methods = service.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
    let is_known =
        |name: &str| GRPC_READS.split(' ').chain(GRPC_CHANGES.split(' ')).any(|known| known == name);
    frames.chain(methods.filter(|name| !is_known(name))).collect()
}
