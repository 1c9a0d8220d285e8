//! Receipts in requests, and reads of idempotency records.
//!
//! The node that serves a request with an idempotency key prepends the receipt to the encoded message, as protobuf
//! field 1001. It thus survives forwarding, and other requests pay one comparison. A batch that has a receipt but no
//! operations is a claim.

use bytes::{Bytes, BytesMut};
use krita_engine::{ReadError, ShardId, Store};
use krita_proto::ring::Ring;
use krita_proto::routing::ring_position;
use krita_runtime::Runtime;

use crate::machine::command::receipt::{RECEIPT_BYTES, Receipt};
use crate::machine::receipts::{RECORD_PAGE_BYTES_MAX, RECORD_PAGE_ITEMS_MAX, Record, RecordKey, RecordPage};
use crate::machine::spaces::RECEIPTS;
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
    Ok(read_page(store, shard, key, Some(&key.end())).await?.records.pop())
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
