//! What requests cost in request units; `docs/operate/tenants.md` has the table. A part of the cost follows from the
//! request, and the rest from its response. Only the requests of tokens with a rate are priced.

use bytes::Bytes;
use krita_node_base::rates::{Charge, Class, Cost};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::keys::prefix_end;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::condition::Condition;
use krita_proto::v1::operation::Operation as Kind;
use prost::Message;

/// The bytes of a request or a response, and the keys or changes examined, that cost one unit.
const UNIT_BYTES: usize = 4 << 10;
const UNIT_EXAMINED: u64 = 16;

/// The fields of a `ScanReply` or a `WatchReply` that show its work. The items themselves are not decoded.
#[derive(prost::Message)]
struct Items {
    #[prost(message, repeated, tag = "1")]
    items: Vec<()>,
    #[prost(uint64, tag = "48")]
    left_out: u64,
}

/// The field of a `QueryReply` that shows its work.
#[derive(prost::Message)]
struct Examined {
    #[prost(uint64, tag = "4")]
    examined: u64,
}

/// The initial cost of a request. `None`: rates do not apply to its kind, which concerns the cluster and not its data.
/// A malformed request costs as much as an empty one of its size.
pub(super) fn of_request(kind: FrameKind, body: &Bytes, ring: &ShardRing) -> Option<Cost> {
    let all_shards = ring.shard_count() as u64;
    let shards_within = |prefix: &Bytes, start: &Bytes, end: &Bytes| {
        shards_of(ring, prefix, &prefix_end(prefix)).min(shards_of(ring, start, end))
    };
    let (units, class) = match kind {
        FrameKind::Get | FrameKind::Put => (1, Class::Ordinary),
        FrameKind::Delete => {
            // A lease is released by deleting its version.
            let condition = decode::<v1::Delete>(body).condition.and_then(|it| it.condition);
            (1, essential_if(matches!(condition, Some(Condition::IfVersion(1..)))))
        }
        FrameKind::Settle => (1, Class::Essential),
        FrameKind::Batch => {
            let v1::Batch { operations, lock, .. } = decode(body);
            let Cost { units, class } = of_batch(&operations, lock.as_ref(), ring);
            (units, class)
        }
        FrameKind::Transact => {
            let Cost { units, class } =
                of_batch(&decode::<v1::Transact>(body).described_operations(), None, ring);
            (units, class)
        }
        FrameKind::Scan => (1, essential_if(decode::<v1::Scan>(body).release)),
        FrameKind::Query => {
            let v1::Query { prefix, start, end, .. } = decode(body);
            (shards_within(&prefix, &start, &end), Class::Query)
        }
        FrameKind::DeleteRange => {
            let v1::DeleteRange { prefix, start, end, .. } = decode(body);
            (shards_within(&prefix, &start, &end), Class::Query)
        }
        // Like a nack, a withdrawal returns jobs.
        FrameKind::ChangeQueue if decode::<v1::ChangeQueue>(body).withdraw != 0 => (1, essential_if(true)),
        FrameKind::VerifyIndex | FrameKind::ChangeQueue => (1, Class::Query),
        FrameKind::Moment | FrameKind::ListLocks | FrameKind::ListIndexes | FrameKind::ListQueues => {
            (all_shards, Class::Ordinary)
        }
        FrameKind::PeekJobs | FrameKind::GetJob => (1, Class::Ordinary),
        FrameKind::Watch => match decode(body) {
            v1::Watch { from: Some(v1::watch::From::Cursor(_)), .. } => (1, Class::Watch),
            v1::Watch { from: Some(v1::watch::From::Initial(_)), start, end, .. } => {
                (shards_of(ring, &start, &end), Class::InitialWatch)
            }
            v1::Watch { start, end, .. } => (shards_of(ring, &start, &end), Class::Watch),
        },
        FrameKind::Wait | FrameKind::Acquire | FrameKind::ReceiveJobs => (1, Class::Poll),
        _ => return None,
    };
    Some(Cost { units: units + of_bytes(body.len()), class })
}

/// The cost of a request of which only the size is known.
pub(super) fn of_unread(bytes: usize) -> Cost {
    Cost { units: 1 + of_bytes(bytes), class: Class::Ordinary }
}

/// The cost of a batch or a transaction, without its bytes.
pub(super) fn of_batch(
    operations: &[v1::Operation],
    lock: Option<&v1::LockRequest>,
    ring: &ShardRing,
) -> Cost {
    if lock.is_some_and(|lock| lock.release) {
        return Cost { units: 1, class: Class::Essential };
    }
    let units = |operation: &v1::Operation| match &operation.operation {
        Some(Kind::CheckRange(range)) => shards_of(ring, &range.start, &range.end),
        _ => 1,
    };
    let is_essential = |operation: &v1::Operation| {
        matches!(operation.operation, Some(Kind::Renew(_) | Kind::Ack(_) | Kind::Nack(_) | Kind::Extend(_)))
    };
    Cost {
        units: operations.iter().map(units).sum::<u64>().max(1),
        class: essential_if(!operations.is_empty() && operations.iter().all(is_essential)),
    }
}

/// Charges the rest of a request's cost, given its response. Returns the units that the response shows.
pub(super) fn finish(charge: Charge, kind: FrameKind, body: &Bytes) -> u64 {
    let work = match kind {
        FrameKind::Error => {
            fail(charge, decode::<v1::Error>(body).error_code());
            return 0;
        }
        FrameKind::ScanReply | FrameKind::WatchReply => {
            let Items { items, left_out } = decode(body);
            (items.len() as u64 + left_out) / UNIT_EXAMINED
        }
        FrameKind::QueryReply => decode::<Examined>(body).examined / UNIT_EXAMINED,
        FrameKind::DeleteRangeReply => decode::<v1::DeleteRangeReply>(body).deleted,
        FrameKind::ChangeQueueReply => decode::<v1::ChangeQueueReply>(body).jobs,
        FrameKind::ReceiveJobsReply => (decode::<Items>(body).items.len() as u64).saturating_sub(1),
        _ => 0,
    };
    let units = work + of_bytes(body.len());
    charge.finish(units);
    units
}

/// Ends a failed request. One that has timed out may have done all of its work, so it pays as an abandoned one.
pub(super) fn fail(charge: Charge, code: ErrorCode) {
    match code {
        ErrorCode::DeadlineExceeded => drop(charge),
        _ => charge.finish(0),
    }
}

fn of_bytes(bytes: usize) -> u64 {
    (bytes / UNIT_BYTES) as u64
}

fn shards_of(ring: &ShardRing, start: &[u8], end: &[u8]) -> u64 {
    let is_one_key = end.strip_suffix(&[0]) == Some(start);
    if is_one_key { 1 } else { ring.parts(ring.placement().positions(start, end)).count() as u64 }
}

fn essential_if(is_essential: bool) -> Class {
    if is_essential { Class::Essential } else { Class::Ordinary }
}

fn decode<M: Message + Default>(body: &Bytes) -> M {
    M::decode(body.clone()).unwrap_or_default()
}
