//! Chooses the coordinator of a transaction that came over REST or gRPC.
//!
//! The coordinator records the request ID or the retry key, and the digest of a retry key covers the choice. A retry
//! must reach that record through a node of any release, so the choice for a recorded transaction must never change.

use std::borrow::Cow;

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::command::fingerprint::FingerprintId;
use krita_node_request::access::{Caller, Idempotency};
use krita_node_request::queue;
use krita_proto::placement::{KeyPlacement, hash_tag};
use krita_proto::queue::{for_coordinator, for_routing};
use krita_proto::routing::{choose_coordinator, coordinator_key};
use krita_proto::sharding::{ShardRing, SliceNumber};
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

use crate::gateway::Gateway;
use crate::idempotency;

/// A constant that is mixed into the session id of an atomic batch, so that it differs from the sessions of other
/// writes.
const ATOMIC: u64 = 0x6b72_6974_615f_7478;

/// What decides a coordinator, besides the transaction and the ring.
#[derive(Clone, Default, Debug)]
pub(crate) struct Circumstances {
    /// The position of the request's `anchor_key`.
    pub(crate) anchor: Option<u64>,
    /// The request's `coordinator_key`; empty if it has none.
    pub(crate) named_key: Bytes,
    pub(crate) retry_key: Option<FingerprintId>,
    /// With a retry key: the number of slices of the cluster from which this one was restored, if it differs.
    pub(crate) restored_slices: Option<u32>,
}

impl Circumstances {
    /// For a request that names neither an anchor nor a key.
    pub(crate) fn of(gateway: &Gateway, caller: &Caller) -> Self {
        let retry_key = caller.idempotency().map(|idempotency| match idempotency {
            Idempotency::Key(id, ..) => *id,
            Idempotency::Bound(fingerprint) => fingerprint.id,
        });
        let restored_slices = idempotency::restored_slices(gateway.meta(), caller).map(|slices| slices.count);
        Self { retry_key, restored_slices, ..Self::default() }
    }
}

/// Returns the fields `shard` and `position` of a transaction that has an operation or a total. The first row that
/// applies decides. "At X" is X's exact position, and "by X" is the start of X's slice.
///
/// | | The transaction | Is coordinated |
/// |--:|---|---|
/// | 1 | Has an anchor | At the anchor |
/// | 2 | Has a request ID without `coordinate_by_key`, or is a total with any request ID | By its session |
/// | 3 | Is the total of a counter with a hash tag | At the counter |
/// | 4 | Is another total | By its stable number |
/// | 5 | Is inside one hash tag, unless it has a request ID and jobs or spread adds | At the tag |
/// | 6 | Names a key | By that key |
/// | 7 | Has only spread adds and sends that follow them | By its first tagged counter, or else its stable number |
/// | 8 | Has neither a request ID nor a retry key | By a key of the shard with the most data |
/// | 9 | Is any other | By [`coordinator_key`] |
///
/// The stable number is the same in every retry, and spreads transactions without a key over all shards. It comes from
/// the retry key, the session, or else `random`. Row 5 excludes what a settle could not find, because a client does not
/// know the keys of jobs and cells. Row 8 may depend on the ring, because no retry must find such a transaction.
pub(crate) fn choose(
    transaction: &v1::Transact,
    circumstances: &Circumstances,
    ring: &ShardRing,
    random: impl FnOnce() -> u64,
) -> Result<(u32, Option<u64>), Failure> {
    let v1::Transact { operations, spread_adds, request_id, total, .. } = transaction;
    let Circumstances { anchor, named_key, retry_key, restored_slices } = circumstances;
    let slice_count = restored_slices.unwrap_or(ring.slice_count());
    let at = |position: u64| (SliceNumber::at(position, ring.slice_count()).0, Some(position));
    // The start of one of the ring's own slices is the default position, and the digest of a retry key omits it.
    let by = |slice: SliceNumber| match restored_slices {
        Some(count) => at(slice.range(*count).first()),
        None => (slice.0, None),
    };
    let stable_number = || {
        let of_retry_key = retry_key.map(|id| KeyPlacement::WholeKey.position(&id.0));
        of_retry_key.or(request_id.map(|id| id.session)).unwrap_or_else(random)
    };

    if let Some(position) = anchor {
        return Ok(at(*position));
    }
    if let Some(id) = request_id.filter(|id| !id.coordinate_by_key || total.is_some()) {
        return Ok(by(session_slice(&id, slice_count)));
    }
    if let Some(total) = total {
        return Ok(match hash_tag(&total.key) {
            Some(_) => at(ring.position(&total.key)),
            None => by(SliceNumber::at(stable_number(), slice_count)),
        });
    }

    let is_free = named_key.is_empty() && request_id.is_none() && retry_key.is_none();
    let leading = for_coordinator(operations).map_err(queue::invalid)?;
    let routed = if !spread_adds.is_empty() && leading.iter().all(|it| it.operation.is_none()) {
        let tagged = spread_adds.iter().map(|add| &add.key).find(|name| hash_tag(name).is_some());
        let key = tagged.cloned().unwrap_or_else(|| stable_number().to_string().into());
        let delete = Kind::Delete(v1::OperationDelete { key, condition: None });
        Cow::Owned(vec![v1::Operation { operation: Some(delete) }])
    } else if is_free {
        leading
    } else {
        for_routing(operations).map_err(queue::invalid)?
    };
    let keys = || routed.iter().filter_map(v1::Operation::key).map(|key| &key[..]);
    let ranges = routed.iter().filter_map(|operation| {
        let Some(Kind::CheckRange(range)) = &operation.operation else { return None };
        Some((&range.start[..], &range.end[..]))
    });
    let knows_keys = spread_adds.is_empty() && !operations.iter().any(v1::Operation::is_on_job);
    if (request_id.is_none() || knows_keys)
        && let Some(position) = ring.placement().position_of_tag(keys(), ranges)
    {
        return Ok(at(position));
    }

    let key = match is_free {
        true => choose_coordinator(&routed, |key| ring.shard_of(key)),
        false => Some(named_key),
    };
    let key = key.filter(|key| !key.is_empty()).or_else(|| coordinator_key(&routed));
    let key = key.expect("a validated batch has a key or a range");
    // Hash tags are turned on only while no write names a tagged key. Any other write may be retried across that
    // change, so its coordinator must not depend on the placement.
    let follows_tags = keys().any(|key| hash_tag(key).is_some()) || !idempotency::has_writes(&routed);
    let placement = if follows_tags { ring.placement() } else { KeyPlacement::WholeKey };
    Ok(by(SliceNumber(placement.slice_of(key, slice_count))))
}

/// Returns the request id under which shards record an atomic batch. It differs from the client's id because an
/// ordinary batch uses one id in many slices, and the record of one such part must not be mistaken for a transaction.
pub(crate) fn atomic_id(id: v1::RequestId) -> v1::RequestId {
    let session = id.session ^ ATOMIC;
    v1::RequestId { session: if session == 0 { ATOMIC } else { session }, ..id }
}

/// The slice that coordinates an atomic batch with this id by default. It depends only on the session.
pub(crate) fn session_slice(id: &v1::RequestId, slice_count: u32) -> SliceNumber {
    // The bytes of a session are not a key, so braces in them have no meaning.
    SliceNumber(KeyPlacement::WholeKey.slice_of(&id.session.to_be_bytes(), slice_count))
}

#[cfg(test)]
mod tests {
    use krita_proto::ring::{HashRange, slice_at, slice_of};
    use krita_proto::routing::ring_position;

    use super::*;

    const SLICES: u32 = 64;
    const RANDOM: u64 = 5 << 60;
    const RETRY_KEY: FingerprintId = FingerprintId([3; 16]);

    fn batch(kinds: impl IntoIterator<Item = Kind>) -> v1::Transact {
        let operations = kinds.into_iter().map(|kind| v1::Operation { operation: Some(kind) }).collect();
        v1::Transact { operations, ..Default::default() }
    }

    fn put(key: &'static str) -> Kind {
        Kind::Put(v1::OperationPut { key: key.into(), value: "data".into(), condition: None })
    }

    fn add(key: &'static str, delta: i64) -> Kind {
        Kind::Add(v1::OperationAdd { key: key.into(), delta, ..Default::default() })
    }

    fn total(key: &'static str) -> v1::Transact {
        v1::Transact {
            total: Some(v1::CounterTotal { key: key.into(), move_to: None }),
            ..Default::default()
        }
    }

    fn with_spread_add(key: &'static str, mut transaction: v1::Transact) -> v1::Transact {
        transaction.operations.push(v1::Operation::default());
        transaction.spread_adds.push(v1::OperationAddSpread { key: key.into(), delta: 1, ttl_ms: None });
        transaction
    }

    fn with_id(coordinate_by_key: bool, transaction: v1::Transact) -> v1::Transact {
        let id = v1::RequestId { session: 7, sequence: 1, coordinate_by_key, ..Default::default() };
        v1::Transact { request_id: Some(id), ..transaction }
    }

    #[test]
    fn every_row_of_the_table_holds() {
        let at = |position: u64| (slice_at(position, SLICES), Some(position));
        let by = |bytes: &[u8]| (slice_of(bytes, SLICES), None);
        let by_restored = |bytes: &[u8]| at(HashRange::of_slice(slice_of(bytes, 3), 3).first());
        let (session, ann) = (7_u64.to_be_bytes(), ring_position(b"ann"));
        let of_retry_key = ring_position(&RETRY_KEY.0).to_string();

        let plain = Circumstances::default();
        let anchored = Circumstances { anchor: Some(12), ..plain.clone() };
        let named = Circumstances { named_key: "payer".into(), ..plain.clone() };
        let keyed = Circumstances { retry_key: Some(RETRY_KEY), ..plain.clone() };
        let restored = Circumstances { restored_slices: Some(3), ..keyed.clone() };

        let payment = || batch([add("payer", -5), put("order"), add("payee", 5)]);
        let tagged = || batch([put("a/{ann}"), put("b/{ann}")]);
        let cases = [
            (1, with_id(false, tagged()), &anchored, at(12)),
            (2, with_id(false, tagged()), &plain, by(&session)),
            (2, with_id(true, total("{ann}")), &plain, by(&session)),
            (3, total("fees/{ann}"), &keyed, at(ann)),
            (4, total("fees"), &plain, (slice_at(RANDOM, SLICES), None)),
            (4, total("fees"), &keyed, by(&RETRY_KEY.0)),
            (4, total("fees"), &restored, by_restored(&RETRY_KEY.0)),
            (5, with_id(true, tagged()), &plain, at(ann)),
            (5, tagged(), &restored, at(ann)),
            (5, with_spread_add("fees/{ann}", batch([])), &keyed, at(ann)),
            (6, with_id(true, payment()), &named, by(b"payer")),
            (6, payment(), &named, by(b"payer")),
            (7, with_id(true, with_spread_add("fees/{ann}", batch([]))), &plain, by(b"ann")),
            (7, with_id(true, with_spread_add("fees", batch([]))), &plain, by(b"7")),
            (7, with_spread_add("fees", batch([])), &keyed, by(of_retry_key.as_bytes())),
            (7, with_spread_add("fees", batch([])), &plain, by(RANDOM.to_string().as_bytes())),
            (8, payment(), &plain, by(b"order")),
            (9, with_id(true, payment()), &plain, by(b"payee")),
            (9, with_id(true, with_spread_add("fees", tagged())), &plain, by(b"ann")),
            (9, payment(), &keyed, by(b"payee")),
            (9, payment(), &restored, by_restored(b"payee")),
        ];
        let ring = ShardRing::plain(SLICES).with_placement(KeyPlacement::HashTag);
        for (row, transaction, circumstances, expected) in cases {
            let chosen = choose(&transaction, circumstances, &ring, || RANDOM).unwrap();
            assert_eq!(chosen, expected, "row {row}: {transaction:?}");
        }
    }

    #[test]
    fn atomic_batch_is_recorded_under_a_different_id_than_a_plain_batch() {
        let id = v1::RequestId { session: 7, sequence: 1, ..Default::default() };
        assert_eq!(atomic_id(id).sequence, 1);
        assert_ne!(atomic_id(id).session, id.session);
        assert_ne!(atomic_id(v1::RequestId { session: ATOMIC, ..id }).session, 0);
    }
}
