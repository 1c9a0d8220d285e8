//! How one change is stored in a shard's history key space: as a record, split into chunks that the engine keeps
//! inline.
//!
//! ```text
//! key, big-endian:
//!      0     8  version
//!      8     8  transaction id, not 0
//!     16     2  ordinal: counts the transaction's recorded changes on this shard, in key order; since feature
//!               version 20, for an add in escrow: 0x8000 plus its position among the operations
//!     18     1  chunk, from 0
//!
//! key of a record that was imported from another shard, since feature version 15:
//!      0    16  version and transaction id
//!     16     2  0xffff
//!     18     8  the ring position of the changed key
//!     26     2  its ordinal on the shard that recorded it
//!     28     1  chunk, from 0
//!
//! record, little-endian:
//!      0     1  kind: 1 = put, 2 = put without its value, 3 = delete, 4 = expire; plus 128 if a deadline follows;
//!               since feature version 17: 5 = a piece of a large value;
//!               since feature version 18: plus 64 if the previous value is known
//!      1     2  key length
//!      3     4  value length
//!      7     4  if announced: the length of the previous value; 0xffffffff = the key was absent
//!      -    12  if announced: the deadline in log time (8), and the TTL of a lease or 0 (4)
//!      -     -  key, value, and previous value
//! ```
//!
//! Keys with the same ring position are always on the same shard, so no two imported changes have the same key.

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::{Change, Deadline, INLINE_VALUE_BYTES_MAX};
use krita_proto::placement::{KeyPlacement, PlacedRange, hash_tag};
use krita_proto::ring::HashRange;
use krita_proto::routing::KEY_BYTES_MAX;
use krita_proto::v1::{self, ChangeKind};
use smallvec::SmallVec;

use crate::MachineError;
use crate::command::{CommandError, OPERATIONS_MAX, Reader};
use crate::spaces::HISTORY;
use crate::versions::VERSION_MAX;

/// A record holds a copy of a value up to this size. See `pieces` for larger ones.
pub const COPIED_VALUE_BYTES_MAX: usize = 64 << 10;

/// The maximum total size of the keys and values of one record's items, in bytes.
pub const STORED_RECORD_BYTES_MAX: usize =
    RECORD_BYTES_MAX + RECORD_BYTES_MAX.div_ceil(CHUNK_BYTES) * IMPORTED_KEY_BYTES;

const KEY_BYTES: usize = 8 + 8 + 2 + 1;
const IMPORTED_KEY_BYTES: usize = KEY_BYTES + 2 + 8;
const IMPORTED: [u8; 2] = [0xff; 2];
const HEADER_BYTES: usize = 1 + 2 + 4;
const DEADLINE_BYTES: usize = 8 + 4;
const PREVIOUS_LENGTH_BYTES: usize = 4;
const RECORD_BYTES_MAX: usize =
    HEADER_BYTES + PREVIOUS_LENGTH_BYTES + DEADLINE_BYTES + KEY_BYTES_MAX + 2 * COPIED_VALUE_BYTES_MAX;
const CHUNK_BYTES: usize = INLINE_VALUE_BYTES_MAX;

const PUT: u8 = 1;
const PUT_OMITTED: u8 = 2;
const DELETE: u8 = 3;
const EXPIRE: u8 = 4;
const PIECE: u8 = 5;
const HAS_PREVIOUS: u8 = 64;
const HAS_DEADLINE: u8 = 128;

/// The length of the previous value of a key that was absent.
const ABSENT: u32 = u32::MAX;

const CORRUPT: MachineError = MachineError("a history record is corrupt");

const _: () =
    assert!(RECORD_BYTES_MAX / CHUNK_BYTES < u8::MAX as usize && OPERATIONS_MAX < u16::MAX as usize);

/// A position in a shard's history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Position {
    /// The version of the change.
    pub version: u64,
    /// The id of the change's transaction; 0 sorts before every change with this version.
    pub transaction: u64,
    /// The ring position of the changed key, if the change was imported from another shard.
    pub imported: Option<u64>,
    /// The change's rank among its transaction's changes, on the shard that recorded it.
    pub ordinal: u16,
}

impl Position {
    /// The position that follows all changes up to this version.
    pub fn after(version: u64) -> Self {
        Self { version: version.saturating_add(1), transaction: 0, imported: None, ordinal: 0 }
    }

    /// The position before all changes of this position's transaction. It has the same meaning on every shard.
    pub fn transaction_start(self) -> Self {
        Self { imported: None, ordinal: 0, ..self }
    }

    /// The lowest key of the history space at or after this position.
    pub fn key(self) -> SmallVec<u8, 32> {
        let mut key = SmallVec::new();
        key.extend(self.version.to_be_bytes());
        key.extend(self.transaction.to_be_bytes());
        if let Some(position) = self.imported {
            key.extend(IMPORTED);
            key.extend(position.to_be_bytes());
        }
        key.extend(self.ordinal.to_be_bytes());
        key.push(0);
        key
    }

    /// The position and the chunk number of a key.
    fn of_key(key: &[u8]) -> Option<(Self, u8)> {
        let (version, rest) = key.split_first_chunk()?;
        let (transaction, rest) = rest.split_first_chunk()?;
        let (imported, rest) = match rest.strip_prefix(&IMPORTED[..]) {
            None => (None, rest),
            Some(rest) => rest.split_first_chunk().map(|(at, rest)| (Some(u64::from_be_bytes(*at)), rest))?,
        };
        let &[high, low, chunk] = rest else { return None };
        let (version, transaction) = (u64::from_be_bytes(*version), u64::from_be_bytes(*transaction));
        Some((Self { version, transaction, imported, ordinal: u16::from_be_bytes([high, low]) }, chunk))
    }
}

/// A complete history record that a transfer copies to another shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HistoryRecord {
    /// The record's position on the target. Its `imported` field is set.
    position: Position,
    value: Bytes,
}

impl HistoryRecord {
    /// Validates what [`Self::key`] and [`Self::value`] returned. A command is decoded without its shard's state, so
    /// the key's position may be that of either placement.
    pub fn decode(key: &[u8], value: Bytes) -> Option<Self> {
        let (position, _) = Position::of_key(&[key, &[0]].concat())?;
        [KeyPlacement::HashTag, KeyPlacement::WholeKey].into_iter().find_map(|placement| {
            Self::new(position, value.clone(), placement).filter(|record| record.position == position)
        })
    }

    /// The key of the record's items on the target, without the chunk number.
    pub fn key(&self) -> Bytes {
        Bytes::copy_from_slice(&self.position.key()[..IMPORTED_KEY_BYTES - 1])
    }

    /// The values of the record's items, concatenated.
    pub fn value(&self) -> &Bytes {
        &self.value
    }

    /// Whether the changed key is in a hash range.
    pub fn is_in(&self, range: HashRange) -> bool {
        self.position.imported.is_some_and(|position| range.contains(position))
    }

    /// The version of the change.
    pub fn version(&self) -> u64 {
        self.position.version
    }

    /// Whether the changed key has a hash tag.
    pub fn has_hash_tag(&self) -> bool {
        decode(self.position, &self.value)
            .ok()
            .flatten()
            .is_some_and(|change| hash_tag(&change.key).is_some())
    }

    /// Returns the inserts that store the record, and their total size.
    pub(super) fn inserts(&self) -> (impl Iterator<Item = Change> + use<>, u64) {
        chunked(self.position, self.value.len(), |out| out.put_slice(&self.value))
    }

    fn new(position: Position, value: Bytes, placement: KeyPlacement) -> Option<Self> {
        let is_valid = value.len() <= RECORD_BYTES_MAX
            && position.version <= VERSION_MAX
            && position.transaction != 0
            && position.ordinal < u16::MAX;
        let change = decode(position, &value).ok()?.filter(|_| is_valid)?;
        Some(Self {
            position: Position { imported: Some(super::ring_position_of(&change, placement)), ..position },
            value,
        })
    }
}

/// Finds the history records in a command's changes that describe a key in the hash range. Returns the key of each
/// record's first item.
pub fn records_in(PlacedRange { range, placement }: PlacedRange, changes: &[Change]) -> Vec<Bytes> {
    let mut assembler = Assembler::default();
    let first_keys = changes.iter().filter_map(|change| {
        let Change::Insert { space: HISTORY, key, value } = change else { return None };
        let (position, record) = assembler.assemble(key, value.clone()).expect("the command wrote it")?;
        HistoryRecord::new(position, record, placement)?
            .is_in(range)
            .then(|| Bytes::copy_from_slice(&position.key()))
    });
    first_keys.collect()
}

/// A key's state before a change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Previous {
    /// It is not recorded, or the value is too large or corrupt.
    Unknown,
    /// The key did not exist.
    Absent,
    /// The key had this value, of at most [`COPIED_VALUE_BYTES_MAX`] bytes.
    Value(Bytes),
}

/// What happened to a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Event {
    /// The key was put. The value is `None` if the history keeps no copy of it.
    Put {
        value: Option<Bytes>,
        deadline: Deadline,
    },
    Delete,
    Expire,
    /// A part of the value of a put in the same transaction.
    Piece(Bytes),
}

/// Returns the inserts that store an event, and their size.
pub(super) fn inserts(
    position: Position,
    key: &[u8],
    event: &Event,
    previous: &Previous,
) -> (impl Iterator<Item = Change> + use<>, u64) {
    let (kind, value, deadline) = match event {
        Event::Put { value: Some(value), deadline } => (PUT, &value[..], *deadline),
        Event::Put { value: None, deadline } => (PUT_OMITTED, &[][..], *deadline),
        Event::Delete => (DELETE, &[][..], Deadline::NONE),
        Event::Expire => (EXPIRE, &[][..], Deadline::NONE),
        Event::Piece(piece) => (PIECE, &piece[..], Deadline::NONE),
    };
    let (previous_length, previous) = match previous {
        Previous::Unknown => (None, &[][..]),
        Previous::Absent => (Some(ABSENT), &[][..]),
        Previous::Value(value) => (Some(value.len() as u32), &value[..]),
    };
    // An idempotency record has no previous value, and may use its space.
    assert!(value.len() + previous.len() <= 2 * COPIED_VALUE_BYTES_MAX, "a larger value is omitted");
    let kind = if previous_length.is_some() { kind | HAS_PREVIOUS } else { kind };
    let length = HEADER_BYTES + if deadline.is_none() { 0 } else { DEADLINE_BYTES } + key.len() + value.len();
    let length = length + previous_length.map_or(0, |_| PREVIOUS_LENGTH_BYTES + previous.len());
    chunked(position, length, |out| {
        out.put_u8(if deadline.is_none() { kind } else { kind | HAS_DEADLINE });
        out.put_u16_le(key.len() as u16);
        out.put_u32_le(value.len() as u32);
        if let Some(length) = previous_length {
            out.put_u32_le(length);
        }
        if !deadline.is_none() {
            out.put_u64_le(deadline.at_ms);
            out.put_u32_le(deadline.lease_ms);
        }
        out.put_slice(key);
        out.put_slice(value);
        out.put_slice(previous);
    })
}

/// Returns the inserts that store a record of this length, and their size.
fn chunked(position: Position, length: usize, write: impl FnOnce(&mut Vec<u8>)) -> (Chunks, u64) {
    let (key, chunks) = (position.key(), length.div_ceil(CHUNK_BYTES));
    // One allocation holds the keys of all chunks, and then the record.
    let mut out = Vec::with_capacity(chunks * key.len() + length);
    for chunk in 0..chunks {
        out.put_slice(&key[..key.len() - 1]);
        out.put_u8(chunk as u8);
    }
    write(&mut out);
    let bytes = out.len() as u64;
    let mut record = Bytes::from(out);
    (Chunks { keys: record.split_to(chunks * key.len()), key_bytes: key.len(), record }, bytes)
}

/// The inserts of one record.
struct Chunks {
    keys: Bytes,
    key_bytes: usize,
    record: Bytes,
}

impl Iterator for Chunks {
    type Item = Change;

    fn next(&mut self) -> Option<Change> {
        (!self.keys.is_empty()).then(|| Change::Insert {
            space: HISTORY,
            key: self.keys.split_to(self.key_bytes),
            value: self.record.split_to(self.record.len().min(CHUNK_BYTES)),
        })
    }
}

/// Turns consecutive items of the history space back into changes.
#[derive(Default)]
pub struct Assembler {
    /// The chunks of a record that is not complete yet.
    partial: BytesMut,
    /// The position of the incomplete record.
    position: Option<Position>,
}

impl Assembler {
    /// Takes the next item. If it completes a record, returns the change and the position after it.
    ///
    /// # Errors
    /// The items are not what the state machine wrote.
    pub fn push(&mut self, key: &[u8], chunk: Bytes) -> Result<Option<(v1::Change, Position)>, MachineError> {
        let Some((position, record)) = self.assemble(key, chunk)? else { return Ok(None) };
        let change = decode(position, &record).ok().flatten().ok_or(CORRUPT)?;
        Ok(Some((change, Position { ordinal: position.ordinal.checked_add(1).ok_or(CORRUPT)?, ..position })))
    }

    /// Takes the next item. If it completes a record, returns that record.
    ///
    /// # Errors
    /// The items are not what the state machine wrote.
    pub fn push_for_export(
        &mut self,
        key: &[u8],
        chunk: Bytes,
        placement: KeyPlacement,
    ) -> Result<Option<HistoryRecord>, MachineError> {
        let Some((position, record)) = self.assemble(key, chunk)? else { return Ok(None) };
        HistoryRecord::new(position, record, placement).ok_or(CORRUPT).map(Some)
    }

    fn assemble(&mut self, key: &[u8], chunk: Bytes) -> Result<Option<(Position, Bytes)>, MachineError> {
        let (position, number) = Position::of_key(key).ok_or(CORRUPT)?;
        let is_next = usize::from(number) * CHUNK_BYTES == self.partial.len();
        if !is_next || self.position.replace(position).is_some_and(|expected| expected != position) {
            return Err(CORRUPT);
        }
        let first = if number == 0 { &chunk[..] } else { &self.partial[..] };
        if self.partial.len() + chunk.len() < record_bytes(first).ok_or(CORRUPT)? {
            self.partial.extend_from_slice(&chunk);
            return Ok(None);
        }
        let record = match number {
            0 => chunk,
            _ => {
                self.partial.extend_from_slice(&chunk);
                self.partial.split().freeze()
            }
        };
        self.position = None;
        Ok(Some((position, record)))
    }

    /// Ends the input.
    ///
    /// # Errors
    /// The last item did not end a record.
    pub fn finish(self) -> Result<(), MachineError> {
        self.position.map_or(Ok(()), |_| Err(CORRUPT))
    }
}

/// The length of the record that starts with these bytes.
fn record_bytes(first: &[u8]) -> Option<usize> {
    let &[kind, key_low, key_high, a, b, c, d] = first.first_chunk::<HEADER_BYTES>()?;
    let deadline_bytes = if kind & HAS_DEADLINE == 0 { 0 } else { DEADLINE_BYTES };
    let (key_bytes, value_bytes) =
        (u16::from_le_bytes([key_low, key_high]), u32::from_le_bytes([a, b, c, d]));
    let previous_bytes = match kind & HAS_PREVIOUS {
        0 => 0,
        _ => match u32::from_le_bytes(*first[HEADER_BYTES..].first_chunk()?) {
            ABSENT => PREVIOUS_LENGTH_BYTES,
            length => PREVIOUS_LENGTH_BYTES + length as usize,
        },
    };
    Some(HEADER_BYTES + previous_bytes + deadline_bytes + usize::from(key_bytes) + value_bytes as usize)
}

/// Decodes a record into a change; `None` if its kind is unknown, or if bytes follow the value.
fn decode(position: Position, record: &Bytes) -> Result<Option<v1::Change>, CommandError> {
    let mut reader = Reader::new(record);
    let (flags, key_bytes, value_bytes) = (reader.u8("kind")?, reader.u16("key")?, reader.u32("value")?);
    let previous_bytes = (flags & HAS_PREVIOUS != 0).then(|| reader.u32("previous value")).transpose()?;
    let deadline = match flags & HAS_DEADLINE {
        0 => None,
        _ => Some(v1::Deadline {
            at_ms: reader.u64("deadline")?,
            remaining_ms: 0,
            lease: reader.u32("lease")? != 0,
        }),
    };
    let (kind, value_omitted) = match flags & !(HAS_DEADLINE | HAS_PREVIOUS) {
        PUT => (ChangeKind::Put, false),
        PUT_OMITTED => (ChangeKind::Put, true),
        DELETE => (ChangeKind::Delete, false),
        EXPIRE => (ChangeKind::Expire, false),
        PIECE => (ChangeKind::Unspecified, false),
        _ => return Ok(None),
    };
    let change = v1::Change {
        kind: kind.into(),
        key: reader.slice(key_bytes.into(), "key")?,
        value: reader.slice(value_bytes as usize, "value")?,
        previous: match previous_bytes {
            None => None,
            Some(ABSENT) => Some(v1::PreviousValue::default()),
            Some(length) => Some(v1::PreviousValue {
                existed: true,
                value: reader.slice(length as usize, "previous value")?,
            }),
        },
        value_omitted,
        version: position.version,
        transaction: position.transaction,
        deadline,
        ..v1::Change::default()
    };
    Ok(reader.is_at_end().then_some(change))
}

#[cfg(test)]
mod tests {
    use super::*;

    const POSITION: Position = Position { version: 7, transaction: 9, imported: None, ordinal: 3 };

    fn items(key: &[u8], event: &Event) -> Vec<(Bytes, Bytes)> {
        let item = |change| match change {
            Change::Insert { key, value, .. } => (key, value),
            other => panic!("not an insert: {other:?}"),
        };
        inserts(POSITION, key, event, &Previous::Unknown).0.map(item).collect()
    }

    #[test]
    fn records_of_any_size_survive_chunking() {
        let exact = CHUNK_BYTES - HEADER_BYTES - DEADLINE_BYTES - 1;
        let mut assembler = Assembler::default();
        for (key_bytes, value_bytes) in
            [(1, 0), (1, exact), (1, exact + 1), (KEY_BYTES_MAX, COPIED_VALUE_BYTES_MAX)]
        {
            let (key, value) =
                (vec![b'k'; key_bytes], (0..value_bytes).map(|at| at as u8).collect::<Bytes>());
            let event =
                Event::Put { value: Some(value.clone()), deadline: Deadline { at_ms: 5, lease_ms: 100 } };
            let pushed =
                items(&key, &event).into_iter().map(|(key, chunk)| assembler.push(&key, chunk).unwrap());
            let [(change, next)] = &pushed.flatten().collect::<Vec<_>>()[..] else { panic!("one change") };
            assert_eq!((&change.key[..], &change.value, change.version), (&key[..], &value, 7));
            assert_eq!(change.deadline, Some(v1::Deadline { at_ms: 5, remaining_ms: 0, lease: true }));
            assert_eq!(next.ordinal, 4);
        }
        assert_eq!(assembler.finish(), Ok(()));
    }

    #[test]
    fn previous_values_survive_chunking() {
        let largest = Bytes::from(vec![7; COPIED_VALUE_BYTES_MAX]);
        let event = Event::Put { value: Some(largest.clone()), deadline: Deadline { at_ms: 5, lease_ms: 0 } };
        let existed = |value| Some(v1::PreviousValue { existed: true, value });
        for (previous, expected) in [
            (Previous::Unknown, None),
            (Previous::Absent, Some(v1::PreviousValue::default())),
            (Previous::Value(Bytes::new()), existed(Bytes::new())),
            (Previous::Value(largest.clone()), existed(largest.clone())),
        ] {
            let mut assembler = Assembler::default();
            let (change, _) = inserts(POSITION, b"k", &event, &previous)
                .0
                .find_map(|insert| {
                    let Change::Insert { key, value, .. } = insert else { panic!("not an insert") };
                    assembler.push(&key, value).unwrap()
                })
                .unwrap();
            assert_eq!((change.value, change.previous), (largest.clone(), expected));
        }
    }

    #[test]
    fn a_missing_chunk_is_an_error() {
        let event = Event::Put { value: Some(vec![0; 3 * CHUNK_BYTES].into()), deadline: Deadline::NONE };
        for missing in 0..3 {
            let (mut items, mut assembler) = (items(b"k", &event), Assembler::default());
            items.remove(missing);
            assert!(items.into_iter().any(|(key, chunk)| assembler.push(&key, chunk).is_err()));
        }
    }
}
