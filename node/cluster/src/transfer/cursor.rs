//! Where the source of a transfer continues. Each import carries it, and the target stores it in its state machine.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  term of the sender
//!      8    12  position in the journal: log index (8) and ordinal (4)
//!     20     8  keys sent
//!     28     8  bytes sent
//!     36     1  1 if the source has sealed, else 0
//!     37     1  part: 1 = keys, 2 = history, 3 = journal, 4 = sessions, 5 = complete, 6 = idempotency records,
//!               7 = claims
//!     38     -  for keys, history, sessions, records and claims: where that part continues
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use krita_node_machine::idempotency_records::RecordKey;
use krita_node_machine::ownership::journal::JournalPosition;
use krita_node_machine::sessions::SessionCursor;
use krita_raft::{Index, Term};
use krita_runtime::ByteReader;

const HEADER_BYTES: usize = 38;

const KEYS: u8 = 1;
const HISTORY: u8 = 2;
const JOURNAL: u8 = 3;
const SESSIONS: u8 = 4;
const COMPLETE: u8 = 5;
const RECORDS: u8 = 6;
const CLAIMS: u8 = 7;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Cursor {
    /// The term of the source's leader that sent the last import. It only rises.
    pub(super) term: Term,
    /// The position of the first journal entry that has not been sent.
    pub(super) journal: JournalPosition,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    /// The source had sealed the range when it sent the last import.
    pub(super) is_sealed: bool,
    pub(super) part: Section,
}

/// What is sent next, in this order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Section {
    /// The keys from this one on.
    Keys(Bytes),
    /// The history from this item on.
    History(Bytes),
    /// The idempotency records from this one on.
    Records(RecordKey),
    /// The claims on unique values from this one on.
    Claims(Bytes),
    /// The changes that the journal lists, until the source has sealed and all are sent.
    Journal,
    Sessions(SessionCursor),
    /// The target may take over.
    Complete,
}

impl Cursor {
    /// The cursor at the start of a copy, for a leader that has applied its log through `applied`. The copy includes
    /// all changes up to that index.
    pub(super) fn start(term: Term, applied: Index) -> Self {
        let journal = JournalPosition { index: applied.next().0, ordinal: 0 };
        Self { term, journal, keys: 0, bytes: 0, is_sealed: false, part: Section::Keys(Bytes::new()) }
    }

    /// Whether a forced recovery has discarded entries that the cursor depends on: either changes of the source that
    /// were sent, or imports of the target for which the source has trimmed its journal.
    pub(super) fn is_invalid(&self, term: Term, journal_floor: &[u8]) -> bool {
        term.follows_recovery(self.term) || self.journal.key()[..] < *journal_floor
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(HEADER_BYTES);
        out.put_u64_le(self.term.0);
        out.put_u64_le(self.journal.index);
        out.put_u32_le(self.journal.ordinal);
        out.put_u64_le(self.keys);
        out.put_u64_le(self.bytes);
        out.put_u8(self.is_sealed.into());
        let mut put_part = |number, from: &[u8]| {
            out.put_u8(number);
            out.put_slice(from);
        };
        match &self.part {
            Section::Keys(from) => put_part(KEYS, from),
            Section::History(from) => put_part(HISTORY, from),
            Section::Records(from) => put_part(RECORDS, from.as_bytes()),
            Section::Claims(from) => put_part(CLAIMS, from),
            Section::Journal => put_part(JOURNAL, &[]),
            Section::Sessions(from) => put_part(SESSIONS, &from.to_bytes()),
            Section::Complete => put_part(COMPLETE, &[]),
        }
        out.freeze()
    }

    /// Decodes a cursor. Returns `None` unless [`Self::encode`] wrote the bytes.
    pub(super) fn decode(encoded: &Bytes) -> Option<Self> {
        let mut header = ByteReader::new(encoded.get(..HEADER_BYTES)?);
        let term = Term(header.u64()?);
        let journal = JournalPosition { index: header.u64()?, ordinal: header.u32()? };
        let (keys, bytes, is_sealed) = (header.u64()?, header.u64()?, header.u8()? != 0);
        let part = match (header.u8()?, encoded.slice(HEADER_BYTES..)) {
            (KEYS, from) => Section::Keys(from),
            (HISTORY, from) => Section::History(from),
            (RECORDS, from) => Section::Records(RecordKey::of_item(&from)?),
            (CLAIMS, from) => Section::Claims(from),
            (JOURNAL, _) => Section::Journal,
            (SESSIONS, from) => Section::Sessions(SessionCursor::from_bytes(&from)?),
            (COMPLETE, _) => Section::Complete,
            _ => return None,
        };
        Some(Self { term, journal, keys, bytes, is_sealed, part })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_round_trips_for_every_part_of_a_transfer() {
        let from = Bytes::from_static(b"from");
        let sessions = Section::Sessions(SessionCursor::START);
        let records = Section::Records(RecordKey::first_at(7));
        for part in [
            Section::Keys(from.clone()),
            Section::Claims(from.clone()),
            Section::History(from),
            records,
            Section::Journal,
            sessions,
            Section::Complete,
        ] {
            let cursor =
                Cursor { keys: 7, bytes: 900, is_sealed: true, part, ..Cursor::start(Term(3), Index(41)) };
            let encoded = cursor.encode();
            assert_eq!(Cursor::decode(&encoded), Some(cursor));
            assert!((0..HEADER_BYTES).all(|length| Cursor::decode(&encoded.slice(..length)).is_none()));
        }
    }

    #[test]
    fn a_forced_recovery_of_either_shard_invalidates_the_cursor() {
        let (cursor, floor) =
            (Cursor::start(Term(3), Index(41)), |index| JournalPosition { index, ordinal: 0 }.key());
        assert!(!cursor.is_invalid(Term(9), &[]) && !cursor.is_invalid(Term(9), &floor(42)));
        assert!(cursor.is_invalid(Term(9), &floor(43)), "the target has lost imports");
        assert!(cursor.is_invalid(Term(1 << 30), &[]), "the source has lost changes");
    }
}
