//! The journal of a transfer's source: a list of what has changed in the offered range, in log order. It holds no
//! values. The source's leader reads the current state of whatever it names, so repeating a part is harmless.
//!
//! ```text
//! offset  size  an item's key, big-endian; its value is empty, because it could not hold the longest key
//!      0     8  log index of the change
//!      8     4  ordinal within the entry
//!     12     1  the space that changed: data, history, idempotency records or claims
//!     13     -  the key in that space
//! ```

use bytes::{BufMut, Bytes};
use krita_engine::{Change, Space};
use krita_proto::placement::PlacedRange;

use crate::Changes;
use crate::history::records_in;
use crate::idempotency_records::RecordKey;
use crate::spaces::{CLAIMS, HISTORY, IDEMPOTENCY_RECORDS, JOURNAL};
use crate::unique::Claim;

const POSITION_BYTES: usize = 8 + 4;

/// A position in the journal. The default is before every item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct JournalPosition {
    /// The index of the source's log entry.
    pub index: u64,
    /// The item's position among the journal items of that log entry.
    pub ordinal: u32,
}

/// The changed object to which a journal item refers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Journaled {
    /// A key of the range that was put, deleted, touched or renewed.
    Key(Bytes),
    /// The key of the first item of a history record that describes a key or an idempotency record in the range.
    HistoryRecord(Bytes),
    /// An idempotency record that was stored in the range.
    IdempotencyRecord(RecordKey),
    /// A claim that was registered in the range. Removals are not listed, because an obsolete claim is harmless.
    Claim(Claim),
}

impl JournalPosition {
    /// The lowest key of the journal at or after this position.
    pub fn key(self) -> [u8; POSITION_BYTES] {
        let mut key = [0; POSITION_BYTES];
        key[..8].copy_from_slice(&self.index.to_be_bytes());
        key[8..].copy_from_slice(&self.ordinal.to_be_bytes());
        key
    }

    /// The position directly after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self { ordinal: self.ordinal.saturating_add(1), ..self }
    }
}

/// Reads the key of an item; `None` if it is malformed.
pub fn parse_item(item: &Bytes) -> Option<(JournalPosition, Journaled)> {
    let (index, rest) = item.split_first_chunk()?;
    let (ordinal, rest) = rest.split_first_chunk()?;
    let position =
        JournalPosition { index: u64::from_be_bytes(*index), ordinal: u32::from_be_bytes(*ordinal) };
    let space = Space(*rest.first()?);
    let key = item.slice(POSITION_BYTES + 1..);
    match space {
        Space::DATA => Some((position, Journaled::Key(key))),
        HISTORY => Some((position, Journaled::HistoryRecord(key))),
        IDEMPOTENCY_RECORDS => Some((position, Journaled::IdempotencyRecord(RecordKey::of_item(&key)?))),
        CLAIMS => Some((position, Journaled::Claim(Claim::decode(&key)?))),
        _ => None,
    }
}

/// Appends the items for the changes of a command, and advances `next` past them.
#[inline(never)]
pub(crate) fn append(changes: &mut Changes, next: &mut JournalPosition, range: PlacedRange) {
    let keys = changes.iter().filter_map(changed_key).filter(|key| range.contains_key(key));
    let mut named: Vec<(Space, Bytes)> = keys.map(|key| (Space::DATA, key.clone())).collect();
    let changes_keys = !named.is_empty();
    if changes_keys {
        named.extend(records_in(range, changes).into_iter().map(|key| (HISTORY, key)));
    }
    // Each part of a batch can store an idempotency record, whose chunks are consecutive changes.
    let mut records: Vec<RecordKey> = changes.iter().filter_map(stored_record).collect();
    records.dedup();
    records.retain(|key| range.range.contains(key.position()));
    named.extend(records.iter().map(|key| (IDEMPOTENCY_RECORDS, Bytes::copy_from_slice(key.as_bytes()))));
    let claims =
        changes.iter().filter_map(stored_claim).filter(|claim| range.range.contains(claim.value.position));
    named.extend(claims.map(|claim| (CLAIMS, claim.encode())));
    // An archived history also has the idempotency records of entries that change no key in the range. Release 0ab8f97
    // omits these items. They come last, so that the other items have the same positions on all replicas.
    if !changes_keys && !records.is_empty() {
        named.extend(records_in(range, changes).into_iter().map(|key| (HISTORY, key)));
    }
    changes.extend(named.into_iter().map(|(space, key)| {
        let mut item = Vec::with_capacity(POSITION_BYTES + 1 + key.len());
        item.put_slice(&std::mem::replace(next, next.next()).key());
        item.put_u8(space.0);
        item.put_slice(&key);
        Change::Insert { space: JOURNAL, key: item.into(), value: Bytes::new() }
    }));
}

/// Drops the items below a position.
pub(super) fn trim(below: JournalPosition) -> Change {
    Change::Trim { space: JOURNAL, below: Bytes::copy_from_slice(&below.key()) }
}

fn stored_record(change: &Change) -> Option<RecordKey> {
    if let Change::Insert { space: IDEMPOTENCY_RECORDS, key, .. } = change {
        RecordKey::of_item(key)
    } else {
        None
    }
}

fn stored_claim(change: &Change) -> Option<Claim> {
    if let Change::Insert { space: CLAIMS, key, .. } = change { Claim::decode(key) } else { None }
}

fn changed_key(change: &Change) -> Option<&Bytes> {
    match change {
        Change::Put { key, .. }
        | Change::Computed { key, .. }
        | Change::Delete { key }
        | Change::Touch { key, .. }
        | Change::Renew { key, .. } => Some(key),
        Change::Insert { .. }
        | Change::Remove { .. }
        | Change::Trim { .. }
        | Change::DeleteRange { .. }
        | Change::DeleteWhere { .. } => None,
    }
}
