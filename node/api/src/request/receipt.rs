//! The receipt of an idempotency key, as requests carry it.
//!
//! The node that serves a request with an idempotency key prepends the receipt to the encoded message, as
//! `Header.receipts`. The receipt thus survives forwarding, and a request without one costs only one comparison. A
//! batch that has a receipt but no operations claims the idempotency key.
//!
//! From feature version 20, such a batch can have several receipts. And `Header.claim` can follow the receipt of a
//! single-key write: it says that the key is *unclaimed*, so that the shard's leader must claim it. From version 21,
//! it can instead say that the client has *waived* the claim of a write or a transaction.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use krita_node_machine::command::receipt::{CLAIMS_MAX, RECEIPT_BYTES, Receipt};
use krita_proto::header::{CLAIM, RECEIPT};
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use prost::Message as _;

use crate::request::long_poll::to_milliseconds;
use crate::request::{Checked, Route, ShardOperation};

/// The tag of a receipt, and its length.
const FIELD_HEADER: [u8; 3] = [RECEIPT[0], RECEIPT[1], RECEIPT_BYTES as u8];

const FIELD_BYTES: usize = FIELD_HEADER.len() + RECEIPT_BYTES;

const UNCLAIMED_FIELD: [u8; 3] = [CLAIM[0], CLAIM[1], v1::IdempotencyClaim::Unclaimed as u8];
const WAIVED_FIELD: [u8; 3] = [CLAIM[0], CLAIM[1], v1::IdempotencyClaim::Waived as u8];

/// Returns the encoded request `body` with `receipt` prepended. The key must have been claimed.
pub fn prepend(receipt: &Receipt, body: &[u8]) -> Bytes {
    encode(std::slice::from_ref(receipt), &[], body)
}

/// Like [`prepend`], for a write of one operation whose key the shard's leader must claim. A leader of an earlier
/// release would not, so this requires feature version 20.
pub fn prepend_unclaimed(receipt: &Receipt, body: &[u8]) -> Bytes {
    encode(std::slice::from_ref(receipt), &UNCLAIMED_FIELD, body)
}

/// Like [`prepend`], for a request whose key is never claimed. Its leader enforces the token's limit instead.
pub fn prepend_waived(receipt: &Receipt, body: &[u8]) -> Bytes {
    encode(std::slice::from_ref(receipt), &WAIVED_FIELD, body)
}

/// Encodes the batch that claims the keys of 1 to [`CLAIMS_MAX`] receipts, on the shard that owns the first claim.
///
/// For one receipt, the response is a success or the reason why the key cannot be claimed. For several, the reply has a
/// result for each, with `existed` set if its key is now claimed. The sender must claim any other key alone.
pub fn encode_claims(receipts: &[Receipt], timeout: Duration) -> Bytes {
    let batch = v1::Batch { timeout_ms: to_milliseconds(timeout), ..Default::default() };
    encode(receipts, &[], &batch.encode_to_vec())
}

/// The receipt of an encoded request.
#[inline]
pub fn receipt_of(body: &[u8]) -> Option<Receipt> {
    Receipt::decode(body.strip_prefix(&FIELD_HEADER)?)
}

/// Whether an encoded request has a receipt whose key the shard's leader must claim.
pub fn is_unclaimed(body: &[u8]) -> bool {
    receipt_of(body).is_some() && body[FIELD_BYTES..].starts_with(&UNCLAIMED_FIELD)
}

/// Whether an encoded request has a receipt whose key is never claimed.
pub fn is_waived(body: &[u8]) -> bool {
    receipt_of(body).is_some() && body[FIELD_BYTES..].starts_with(&WAIVED_FIELD)
}

/// Divides an encoded request into the fields of its receipt, which may be absent, and the rest.
pub(crate) fn split_receipt(body: &[u8]) -> (&[u8], &[u8]) {
    let mark_bytes = if is_unclaimed(body) || is_waived(body) { UNCLAIMED_FIELD.len() } else { 0 };
    body.split_at(receipt_of(body).map_or(0, |_| FIELD_BYTES + mark_bytes))
}

/// Decodes what [`encode_claims`] has returned. `first` is the first receipt of `body`.
pub(super) fn claims(first: Receipt, body: &[u8], ring: &ShardRing, timeout_ms: u32) -> Checked {
    let receipts = body.chunks(FIELD_BYTES).map_while(receipt_of).take(CLAIMS_MAX).collect();
    Checked::new(Route::at(ring, first.claim_position()), ShardOperation::Claim(receipts), timeout_ms)
}

fn encode(receipts: &[Receipt], mark: &[u8], body: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(receipts.len() * FIELD_BYTES + mark.len() + body.len());
    for receipt in receipts {
        out.extend_from_slice(&FIELD_HEADER);
        receipt.encode(&mut out);
    }
    out.extend_from_slice(mark);
    out.extend_from_slice(body);
    out.freeze()
}
