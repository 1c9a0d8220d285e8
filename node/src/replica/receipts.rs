//! Receipts in requests, and reads and sizes of idempotency records.
//!
//! The node that serves a request with an idempotency key prepends the receipt to the encoded message, as protobuf
//! field 1001. It thus survives forwarding, and other requests pay one comparison. A batch that has a receipt but no
//! operations is a claim.

use bytes::{Bytes, BytesMut};
use krita_engine::{ReadError, ShardId, Store};
use krita_proto::ring::{HashRange, Ring};
use krita_proto::routing::ring_position;
use krita_runtime::Runtime;

use crate::machine::command::receipt::{RECEIPT_BYTES, Receipt};
use crate::machine::receipts::{RECORD_PAGE_BYTES_MAX, RECORD_PAGE_ITEMS_MAX, Record, RecordKey, RecordPage};
use crate::machine::spaces::RECEIPTS;
use crate::replica::Replica;
use crate::replica::long_poll::Round;
use crate::replica::request::{Checked, Route, ShardOperation};

/// The tag of field 1001, and its length.
const FIELD_HEADER: [u8; 3] = [0xca, 0x3e, RECEIPT_BYTES as u8];

/// The encoded request `body` with a receipt.
pub(crate) fn prepend(receipt: &Receipt, body: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(FIELD_HEADER.len() + RECEIPT_BYTES + body.len());
    out.extend_from_slice(&FIELD_HEADER);
    receipt.encode(&mut out);
    out.extend_from_slice(body);
    out.freeze()
}

/// The receipt of an encoded request.
#[inline]
pub(crate) fn receipt_of(body: &[u8]) -> Option<Receipt> {
    Receipt::decode(body.strip_prefix(&FIELD_HEADER)?)
}

/// Reads one record.
pub(crate) async fn read_record<R: Runtime>(
    store: &Store<R>,
    shard: ShardId,
    key: RecordKey,
) -> Result<Option<Record>, ReadError> {
    let Some(chunk) = store.get_space(shard, RECEIPTS, &key.first_item()).await? else { return Ok(None) };
    match Record::of_first_chunk(key, chunk) {
        Some(record) => Ok(Some(record)),
        None => Ok(read_page(store, shard, key, Some(&key.end())).await?.records.pop()),
    }
}

/// The result of [`read_record`], if it needs no I/O.
pub(super) fn record_in_memory<R: Runtime>(
    store: &Store<R>,
    shard: ShardId,
    key: RecordKey,
) -> Option<Option<Record>> {
    match store.get_space_now(shard, RECEIPTS, &key.first_item())? {
        Some(chunk) => Record::of_first_chunk(key, chunk).map(Some),
        None => Some(None),
    }
}

/// The approximate size of a replica's records. Those of a range that has left do not count, because the shard would
/// be split again before they are swept.
pub(crate) fn record_bytes<R: Runtime>(replica: &Replica<R>) -> u64 {
    let Some(machine) = replica.machine().data().filter(|machine| machine.ledger().records() > 0) else {
        return 0;
    };
    let (ledger, ownership) = (machine.ledger(), machine.ownership());
    if ownership.is_plain() {
        return ledger.bytes();
    }
    let ranges = || ownership.range().into_iter().chain(ownership.stage().moving_range());
    let (Some(first), Some(last)) =
        (ranges().map(HashRange::first).min(), ranges().map(HashRange::last).max())
    else {
        return 0;
    };
    let items = |start: RecordKey, end: Option<RecordKey>| {
        let end = end.as_ref().map(RecordKey::as_bytes);
        replica.store().space_keys_estimate(replica.engine_shard(), RECEIPTS, start.as_bytes(), end)
    };
    let (start, end) = (RecordKey::first_at(first), last.checked_add(1).map(RecordKey::first_at));
    match items(RecordKey::default(), Some(start)) + end.map_or(0, |end| items(end, None)) {
        0 => ledger.bytes(),
        _ => ledger.bytes() / ledger.records() * items(start, end).min(ledger.records()),
    }
}

/// Reads the records from `start` on.
pub(crate) async fn read_page<R: Runtime>(
    store: &Store<R>,
    shard: ShardId,
    start: RecordKey,
    end: Option<&[u8]>,
) -> Result<RecordPage, ReadError> {
    let (items_max, bytes_max) = (RECORD_PAGE_ITEMS_MAX, RECORD_PAGE_BYTES_MAX);
    Ok(RecordPage::of(&store.scan_space(shard, RECEIPTS, start.as_bytes(), end, items_max, bytes_max).await?))
}

pub(super) fn claim(receipt: Receipt, ring: &Ring, timeout_ms: u32) -> Checked {
    Checked::new(
        Route::at(ring, receipt.claim_position()),
        ShardOperation::Claim(Box::new(receipt)),
        timeout_ms,
    )
}

impl ShardOperation {
    /// The receipt of a write, a transaction or the grant of a lease, and its anchor.
    #[inline]
    pub(crate) fn receipt(&self) -> Option<(Receipt, u64)> {
        if let Self::Write(write) = self {
            return write.receipt.as_deref().map(|receipt| (*receipt, write.anchor()));
        }
        if let Self::Transact(transaction) = self {
            return transaction.request.receipt.map(|receipt| (receipt, transaction.position));
        }
        if let Self::Round(round) = self
            && let Round::Grant(acquire, Some(receipt)) = &**round
        {
            return Some((*receipt, ring_position(&acquire.key)));
        }
        None
    }
}
