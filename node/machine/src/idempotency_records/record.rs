//! An idempotency record, and its items in the space [`IDEMPOTENCY_RECORDS`]. A record that exceeds the size of an item
//! is stored in consecutive chunks.
//!
//! ```text
//! size  an item's key
//!    8  ring position, big-endian
//!   16  the fingerprint's id
//!    1  number of the chunk, from 0
//!
//! size  the chunks together, little-endian
//!    8  log time at which the record expires; the top bit is set if a tag follows the digest
//!    8  digest of the request
//!    4  optional, from feature version 16: the token's tag
//!    -  the outcome, encoded as in a session
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::{Change, INLINE_VALUE_BYTES_MAX};

use crate::Outcome;
use crate::command::fingerprint::{Fingerprint, FingerprintId, ID_BYTES, TokenTag};
use crate::sessions::{OUTCOME_BYTES_MAX, decode_outcome, decode_version, encode_outcome};
use crate::spaces::IDEMPOTENCY_RECORDS;

/// The length of a [`RecordKey`].
pub const RECORD_KEY_BYTES: usize = 8 + ID_BYTES;

/// The maximum number of items that the scan for a [`RecordPage`] reads.
pub const RECORD_PAGE_ITEMS_MAX: usize = 512;
/// The maximum number of bytes that the scan for a [`RecordPage`] reads; see also [`RECORD_PAGE_ITEMS_MAX`].
pub const RECORD_PAGE_BYTES_MAX: usize = 128 << 10;

const HEADER_BYTES: usize = 8 + 8;
const TAG_BYTES: usize = 4;
/// A capacity that is enough for a binding, and for the outcome of one operation.
const SMALL_RECORD_BYTES: usize = 64;
const HAS_TAG: u64 = 1 << 63;

/// The bytes that an item takes in a run besides its value: its key without the shared prefix, a header, and filter
/// bits.
const ITEM_OVERHEAD_BYTES: usize = 32;

const RECORD_BYTES_MAX: usize = HEADER_BYTES + TAG_BYTES + OUTCOME_BYTES_MAX;
const CHUNKS_MAX: usize = RECORD_BYTES_MAX.div_ceil(INLINE_VALUE_BYTES_MAX);

const _: () = {
    assert!(RECORD_KEY_BYTES == krita_proto::restore::RECORD_KEY_BYTES);
    assert!(RECORD_KEY_BYTES + RECORD_BYTES_MAX <= 2 * crate::history::COPIED_VALUE_BYTES_MAX);
    assert!(CHUNKS_MAX < u8::MAX as usize && CHUNKS_MAX < RECORD_PAGE_ITEMS_MAX);
    assert!(
        RECORD_BYTES_MAX + CHUNKS_MAX * (RECORD_KEY_BYTES + 1) < RECORD_PAGE_BYTES_MAX,
        "a full page has at least one complete record"
    );
};

/// The storage key of an idempotency record. Keys sort by ring position, and the default is the lowest key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct RecordKey([u8; RECORD_KEY_BYTES]);

/// The stored outcome of a command with a fingerprint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    key: RecordKey,
    value: Bytes,
}

/// The complete records in the result of a scan.
#[derive(Debug)]
pub struct RecordPage {
    /// The records, in ascending key order.
    pub records: Vec<Record>,
    /// Where the next page starts; `None` if the scan has reached its end.
    pub next: Option<RecordKey>,
}

impl RecordKey {
    /// The lowest key at a ring position.
    pub fn first_at(position: u64) -> Self {
        Self::new(position, FingerprintId([0; ID_BYTES]))
    }

    /// The key of a fingerprint at a ring position.
    pub fn new(position: u64, id: FingerprintId) -> Self {
        let mut key = [0; RECORD_KEY_BYTES];
        key[..8].copy_from_slice(&position.to_be_bytes());
        key[8..].copy_from_slice(&id.0);
        Self(key)
    }

    /// The record to which an item belongs; `None` if the item's key is too short.
    pub fn of_item(item: &[u8]) -> Option<Self> {
        item.first_chunk().copied().map(Self)
    }

    /// The record's ring position. The shard that owns this position stores the record.
    pub fn position(self) -> u64 {
        u64::from_be_bytes(*self.0.first_chunk().expect("a key starts with its position"))
    }

    /// The start of a scan for the record's items.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The end of a scan for the record's items.
    pub fn end(self) -> Bytes {
        self.item(usize::from(u8::MAX))
    }

    /// The key of the record's first item.
    pub fn first_item(self) -> [u8; RECORD_KEY_BYTES + 1] {
        let mut item = [0; RECORD_KEY_BYTES + 1];
        item[..RECORD_KEY_BYTES].copy_from_slice(&self.0);
        item
    }

    fn item(self, chunk: usize) -> Bytes {
        [&self.0[..], &[chunk as u8]].concat().into()
    }
}

impl Record {
    /// Builds a record. `outcome` must be final, and `version` is the version of its changes.
    pub(super) fn new(
        key: RecordKey,
        fingerprint: &Fingerprint,
        now_ms: u64,
        version: u64,
        outcome: &Outcome,
    ) -> Self {
        let mut value = BytesMut::with_capacity(SMALL_RECORD_BYTES);
        let expires_ms = now_ms.saturating_add(fingerprint.retain_ms.into()).min(HAS_TAG - 1);
        let has_tag = fingerprint.token != TokenTag::NONE;
        value.put_u64_le(if has_tag { expires_ms | HAS_TAG } else { expires_ms });
        value.put_u64_le(fingerprint.digest);
        if has_tag {
            value.put_u32_le(fingerprint.token.0);
        }
        encode_outcome(version, outcome, &mut value);
        Self { key, value: value.freeze() }
    }

    /// Reads a record that a peer has sent; `None` if it is malformed.
    pub fn decode(key: RecordKey, value: Bytes) -> Option<Self> {
        Some(Self { key, value })
            .filter(|record| record.value.len() <= RECORD_BYTES_MAX && record.outcome().is_some())
    }

    /// Builds a record from the value of its first item; `None` if more chunks may follow.
    pub fn of_first_chunk(key: RecordKey, value: Bytes) -> Option<Self> {
        (value.len() < INLINE_VALUE_BYTES_MAX).then_some(Self { key, value })
    }

    /// The record's key.
    pub fn key(&self) -> RecordKey {
        self.key
    }

    /// The record's chunks, concatenated.
    pub fn value(&self) -> &Bytes {
        &self.value
    }

    /// The response to a request with this fingerprint at a log time; `None` if the record has expired.
    pub fn outcome_for(&self, fingerprint: &Fingerprint, now_ms: u64) -> Option<Outcome> {
        if self.has_expired(now_ms) {
            return None;
        }
        Some(match self.outcome() {
            Some(outcome) if self.field(8) == Some(fingerprint.digest) => outcome,
            Some(_) => Outcome::KeyReused,
            // The request must not be applied again, even if its outcome is unreadable.
            None => Outcome::SessionUnknown,
        })
    }

    /// The version of the write whose outcome this is; 0 for a binding or a failure.
    pub fn version(&self) -> u64 {
        self.value.get(self.outcome_offset()..).and_then(decode_version).unwrap_or(0)
    }

    /// Whether the record counts as absent at a log time.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.field(0).is_some_and(|field| field & !HAS_TAG <= now_ms)
    }

    pub(super) fn token(&self) -> TokenTag {
        let tag = self.value.get(HEADER_BYTES..self.outcome_offset()).and_then(<[u8]>::first_chunk);
        tag.map_or(TokenTag::NONE, |tag| TokenTag(u32::from_le_bytes(*tag)))
    }

    /// The record's approximate size on disk. Replicated state depends on this number.
    pub(super) fn stored_bytes(&self) -> u64 {
        (self.value.len() + self.chunks() * ITEM_OVERHEAD_BYTES) as u64
    }

    pub(super) fn chunks(&self) -> usize {
        self.value.len().div_ceil(INLINE_VALUE_BYTES_MAX)
    }

    pub(super) fn inserts(&self) -> impl Iterator<Item = Change> {
        self.value.chunks(INLINE_VALUE_BYTES_MAX).enumerate().map(|(number, chunk)| Change::Insert {
            space: IDEMPOTENCY_RECORDS,
            key: self.key.item(number),
            value: self.value.slice_ref(chunk),
        })
    }

    /// The changes that remove the record's chunks, starting with chunk number `first`.
    pub(super) fn removals(&self, first: usize) -> impl Iterator<Item = Change> {
        (first..self.chunks())
            .map(|number| Change::Remove { space: IDEMPOTENCY_RECORDS, key: self.key.item(number) })
    }

    fn field(&self, offset: usize) -> Option<u64> {
        Some(u64::from_le_bytes(*self.value.get(offset..)?.first_chunk()?))
    }

    fn outcome_offset(&self) -> usize {
        let has_tag = self.field(0).is_some_and(|field| field & HAS_TAG != 0);
        if has_tag { HEADER_BYTES + TAG_BYTES } else { HEADER_BYTES }
    }

    fn outcome(&self) -> Option<Outcome> {
        decode_outcome(self.value.get(self.outcome_offset()..)?)
    }
}

impl RecordPage {
    /// Assembles a page from `items`. They must be the result of a scan that began at the start of a record and used a
    /// page's item and byte limits.
    pub fn of(items: &[(Bytes, Bytes)]) -> Self {
        let same_record =
            |a: &(Bytes, Bytes), b: &(Bytes, Bytes)| RecordKey::of_item(&a.0) == RecordKey::of_item(&b.0);
        let records = items.chunk_by(same_record).filter_map(|chunks| {
            let value: Vec<u8> = chunks.iter().flat_map(|(_, chunk)| chunk.iter().copied()).collect();
            Some(Record { key: RecordKey::of_item(&chunks[0].0)?, value: value.into() })
        });
        let mut records: Vec<Record> = records.collect();
        let bytes: usize = items.iter().map(|(key, value)| key.len() + value.len()).sum();
        // The last record of a full page may lack chunks.
        let is_full = items.len() >= RECORD_PAGE_ITEMS_MAX || bytes >= RECORD_PAGE_BYTES_MAX;
        let next = records.pop_if(|_| is_full).map(|record| record.key);
        Self { records, next }
    }
}
