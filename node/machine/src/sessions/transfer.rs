//! Copies session tables from one shard to another, in chunks. [`super`] explains why no write is applied twice.
//!
//! ```text
//! size  field of a chunk, little-endian
//!    8  the source's log time
//!   20  the cursor at which the chunk starts: slice u32, session id u64, sequence u64
//!   20  the cursor at which it ends; then, by rising slice and id, until the end:
//!    4  slice
//!    -  a session, as in a table, with only the outcomes between the two cursors
//! ```

use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::ByteReader;
use krita_proto::sharding::SliceNumber;

use crate::sessions::remembered::LARGEST_BYTES;
use crate::sessions::table::{SESSION_BYTES, Session};
use crate::sessions::{BY_SLICE_HEADER_BYTES, SESSIONS_BYTES_MAX, Sessions, UNSLICED};
use crate::{MachineError, TRUNCATED};

/// The maximum size of an encoded chunk, in bytes.
pub const SESSION_CHUNK_BYTES_MAX: usize = 384 << 10;

/// No further session or outcome is added to a chunk that has reached this many bytes.
const FULL_BYTES: usize = 256 << 10;

const CURSOR_BYTES: usize = 4 + 8 + 8;
const HEADER_BYTES: usize = 8 + 2 * CURSOR_BYTES;
const ENTRY_BYTES: usize = 4 + SESSION_BYTES;

const _: () = assert!(FULL_BYTES + ENTRY_BYTES + LARGEST_BYTES <= SESSION_CHUNK_BYTES_MAX);

/// The position at which an export continues. It is valid on every replica of the source.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SessionCursor {
    slice: SliceNumber,
    session: u64,
    /// The sequence at which the export continues within the session; 0 = at the start of the session.
    sequence: u64,
}

/// An encoded chunk with all sessions of the source between two cursors. The encoding is always valid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionChunk(Bytes);

/// The shard has too many live sessions to import a chunk. No session of the chunk was imported; retry later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionLimitReached;

/// A decoded chunk.
struct Contents {
    log_time_ms: u64,
    start: SessionCursor,
    end: SessionCursor,
    /// The sessions, keyed by slice and id.
    sessions: BTreeMap<(SliceNumber, u64), Session>,
}

impl SessionCursor {
    /// The start of an export.
    pub const START: Self = Self::at_slice(UNSLICED);

    /// Encodes the cursor.
    pub fn to_bytes(self) -> [u8; CURSOR_BYTES] {
        let mut bytes = [0; CURSOR_BYTES];
        let mut out = &mut bytes[..];
        out.put_u32_le(self.slice.0);
        out.put_u64_le(self.session);
        out.put_u64_le(self.sequence);
        bytes
    }

    /// Reads what [`Self::to_bytes`] wrote.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        Self::take(&mut reader).ok().filter(|_| reader.is_empty())
    }

    const fn at_slice(slice: SliceNumber) -> Self {
        Self { slice, session: 0, sequence: 0 }
    }

    fn take(reader: &mut ByteReader<'_>) -> Result<Self, MachineError> {
        Ok(Self {
            slice: SliceNumber(reader.u32().ok_or(TRUNCATED)?),
            session: reader.u64().ok_or(TRUNCATED)?,
            sequence: reader.u64().ok_or(TRUNCATED)?,
        })
    }

    fn key(self) -> (SliceNumber, u64) {
        (self.slice, self.session)
    }
}

impl SessionChunk {
    /// Validates what [`Self::as_bytes`] returned.
    ///
    /// # Errors
    /// The chunk is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, MachineError> {
        Contents::decode(&bytes)?;
        Ok(Self(bytes))
    }

    /// The encoded chunk, at most [`SESSION_CHUNK_BYTES_MAX`] bytes.
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// The source's log time at the export. The target's log time must reach it before the import.
    pub fn log_time_ms(&self) -> u64 {
        ByteReader::new(&self.0).u64().expect("a chunk is valid")
    }
}

impl Contents {
    fn decode(bytes: &[u8]) -> Result<Self, MachineError> {
        if bytes.len() > SESSION_CHUNK_BYTES_MAX {
            return Err(MachineError("a chunk of sessions is too long"));
        }
        let mut reader = ByteReader::new(bytes);
        let log_time_ms = reader.u64().ok_or(TRUNCATED)?;
        let (start, end) = (SessionCursor::take(&mut reader)?, SessionCursor::take(&mut reader)?);
        if start.slice == UNSLICED || start > end {
            return Err(MachineError("a chunk of sessions has invalid cursors"));
        }
        let mut sessions = BTreeMap::new();
        while !reader.is_empty() {
            let key = (SliceNumber(reader.u32().ok_or(TRUNCATED)?), reader.u64().ok_or(TRUNCATED)?);
            let rises = sessions.last_key_value().is_none_or(|(last, _)| *last < key);
            if key.1 == 0 || !rises || !(start.key()..=end.key()).contains(&key) {
                return Err(MachineError("the sessions of a chunk are not in order"));
            }
            sessions.insert(key, Session::decode(&mut reader, log_time_ms)?);
        }
        Ok(Self { log_time_ms, start, end, sessions })
    }
}

impl Sessions {
    /// Exports the next chunk of these slices' tables at log time `now_ms`. Also returns the cursor of the following
    /// chunk, if there is one. The target must import every chunk, even one without sessions.
    pub fn export(
        &self,
        slices: RangeInclusive<SliceNumber>,
        cursor: SessionCursor,
        now_ms: u64,
    ) -> (SessionChunk, Option<SessionCursor>) {
        let after_last = SessionCursor::at_slice(SliceNumber(slices.end().0.saturating_add(1)));
        let start = cursor.max(SessionCursor::at_slice(*slices.start())).min(after_last);
        let mut entries = BytesMut::new();
        let next = self.export_entries(start, after_last.slice, &mut entries);
        let mut out = BytesMut::with_capacity(HEADER_BYTES + entries.len());
        out.put_u64_le(now_ms);
        out.put_slice(&start.to_bytes());
        out.put_slice(&next.unwrap_or(after_last).to_bytes());
        out.put_slice(&entries);
        (SessionChunk(out.freeze()), next)
    }

    /// Merges a chunk into the tables. `owned` has the slices of which the shard owns a part before it takes over.
    ///
    /// # Errors
    /// The tables would exceed [`SESSIONS_BYTES_MAX`] even without their idle sessions.
    ///
    /// # Panics
    /// If the log time `now_ms` is below [`SessionChunk::log_time_ms`].
    pub fn import(
        &mut self,
        chunk: &SessionChunk,
        owned: Option<RangeInclusive<SliceNumber>>,
        now_ms: u64,
    ) -> Result<(), SessionLimitReached> {
        let contents = Contents::decode(&chunk.0).expect("a chunk is valid");
        assert!(contents.log_time_ms <= now_ms, "the log time is raised first");
        self.record_transfer(now_ms);
        // Each entry may start a table, whose header is shorter than the entry.
        while self.encoded_bytes() + BY_SLICE_HEADER_BYTES + 2 * chunk.0.len() > SESSIONS_BYTES_MAX {
            if !self.forget_idle(now_ms) {
                return Err(SessionLimitReached);
            }
        }
        self.close_missing(&contents);
        for ((slice, id), mut session) in contents.sessions {
            let shares_slice = owned.as_ref().is_some_and(|owned| owned.contains(&slice));
            let is_continued = (slice, id) == contents.start.key() && contents.start.sequence != 0;
            if (shares_slice || is_continued) && !self.knows(slice, id) {
                // Close the session, because this shard may have forgotten it together with its local outcomes or those
                // from the previous chunk.
                session.close();
            }
            self.update(slice, |table| table.unite(id, session));
        }
        Ok(())
    }

    /// Encodes sessions from `start` until the chunk is full. Returns the cursor at which it stopped, or `None` if it
    /// reached `end_slice`.
    fn export_entries(
        &self,
        start: SessionCursor,
        end_slice: SliceNumber,
        out: &mut BytesMut,
    ) -> Option<SessionCursor> {
        for (slice, table) in self.tables.iter().filter(|(slice, _)| (start.slice..end_slice).contains(slice))
        {
            for (id, session) in table.sessions_from(if *slice == start.slice { start.session } else { 0 }) {
                let cursor = |sequence| SessionCursor { slice: *slice, session: id, sequence };
                let mut bytes = HEADER_BYTES + out.len() + ENTRY_BYTES;
                if bytes >= FULL_BYTES {
                    return Some(cursor(0));
                }
                let results =
                    session.results().range(if (*slice, id) == start.key() { start.sequence } else { 0 }..);
                let stop = results.clone().find_map(|(sequence, remembered)| {
                    let is_full = bytes >= FULL_BYTES;
                    bytes += remembered.encoded_bytes();
                    is_full.then_some(*sequence)
                });
                out.put_u32_le(slice.0);
                out.put_u64_le(id);
                session.encode(out, results.take_while(|(sequence, _)| Some(**sequence) != stop));
                if let Some(sequence) = stop {
                    return Some(cursor(sequence));
                }
            }
        }
        None
    }

    /// Closes this shard's sessions that are between the chunk's cursors but missing from the chunk, because the source
    /// may have forgotten them.
    fn close_missing(&mut self, chunk: &Contents) {
        let Contents { start, end, sessions, .. } = chunk;
        for (slice, table) in &mut self.tables {
            if (start.slice..=end.slice).contains(slice) {
                let first = if *slice == start.slice { start.session } else { 0 };
                let last = if *slice == end.slice { Bound::Excluded(end.session) } else { Bound::Unbounded };
                table.close((Bound::Included(first), last), |id| sessions.contains_key(&(*slice, id)));
            }
        }
    }
}
