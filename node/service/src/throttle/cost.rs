//! What requests cost in request units; `docs/operate/tenants.md` has the table. A part of the cost follows from the
//! request, and the rest from its response. Only the requests of tokens with a rate are priced.

use bytes::Bytes;
use krita_node_limits::rates::{Charge, Class, Cost};
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_node_request::operation::{KeyAccess, OperationKind};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::condition::Condition;
use krita_proto::v1::watch::From as Start;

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
pub fn of_request(Request { header, message }: &Request, ring: &ShardRing) -> Option<Cost> {
    let accesses = message.accesses();
    let of_keys = || accesses.iter().map(|access| units_of(access, ring)).sum::<u64>();
    let (units, class) = match message {
        Message::Delete(delete) => {
            // A lease is released by deleting its version.
            let condition = delete.condition.as_ref().and_then(|it| it.condition.as_ref());
            (1, essential_if(matches!(condition, Some(Condition::IfVersion(1..)))))
        }
        Message::Settle(_) => (1, Class::Essential),
        Message::Batch(batch) => of_operations(accesses.iter(), batch.lock.as_ref(), ring),
        Message::Transact(_) => of_operations(accesses.iter(), None, ring),
        Message::Scan(scan) => (1, essential_if(scan.release)),
        Message::Query(_) | Message::DeleteRange(_) => (of_keys(), Class::Query),
        // Like a nack, a withdrawal returns jobs.
        Message::ChangeQueue(change) if change.withdraw != 0 => (1, Class::Essential),
        Message::VerifyIndex(_) | Message::ChangeQueue(_) => (1, Class::Query),
        Message::Moment(_) | Message::ListLocks(_) | Message::ListIndexes(_) | Message::ListQueues(_) => {
            (ring.shard_count() as u64, Class::Ordinary)
        }
        Message::Watch(watch) => match watch.from {
            Some(Start::Cursor(_)) => (1, Class::Watch),
            Some(Start::Initial(_)) => (of_keys(), Class::InitialWatch),
            _ => (of_keys(), Class::Watch),
        },
        Message::Wait(_) | Message::Acquire(_) | Message::ReceiveJobs(_) => (1, Class::Poll),
        // Any other request pays for the keys that it accesses, so a new operation is never free.
        _ if accesses.iter().next().is_some() => (of_keys(), Class::Ordinary),
        _ => return None,
    };
    let bytes = header.frame_bytes.unwrap_or_else(|| message.encoded_len());
    Some(Cost { units: units + of_bytes(bytes), class })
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
    let (units, class) = of_operations(operations.iter().filter_map(KeyAccess::of_wire), lock, ring);
    Cost { units, class }
}

fn of_operations<'a>(
    accesses: impl Iterator<Item = KeyAccess<'a>>,
    lock: Option<&v1::LockRequest>,
    ring: &ShardRing,
) -> (u64, Class) {
    use OperationKind::{Ack, Extend, Nack, Renew};
    if lock.is_some_and(|lock| lock.release) {
        return (1, Class::Essential);
    }
    let (mut units, mut is_essential) = (0, true);
    for access in accesses {
        units += units_of(access, ring);
        is_essential &= matches!(access.kind, Renew | Ack | Nack | Extend);
    }
    (units.max(1), essential_if(units > 0 && is_essential))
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

/// A key costs one unit, and a range one for each of its shards.
fn units_of(access: KeyAccess<'_>, ring: &ShardRing) -> u64 {
    let start = &access.key[..];
    let has_several_keys =
        |end: &&[u8]| end.is_empty() || (start < *end && end.strip_suffix(&[0]) != Some(start));
    let end = access.range_end.map(|end| &end[..]).filter(has_several_keys);
    end.map_or(1, |end| ring.parts(ring.placement().positions(start, end)).count() as u64)
}

fn essential_if(is_essential: bool) -> Class {
    if is_essential { Class::Essential } else { Class::Ordinary }
}

fn decode<M: prost::Message + Default>(body: &Bytes) -> M {
    M::decode(body.clone()).unwrap_or_default()
}
