//! Sessions deduplicate retried writes. They are part of each shard's replicated state.
//!
//! A client identifies each write by (session, sequence). A session's *watermark* is the highest
//! `lowest_unacknowledged` that the client has sent, and the shard remembers the outcome of every write from the
//! watermark upwards. A copy of a remembered write gets the remembered outcome. A copy below the watermark gets
//! "unknown" and is never applied. Any other write is new.
//!
//! # Why no write is applied twice
//!
//! Take two copies of one write in the log, and let the earlier one have been applied. Between the two the
//! session either stayed known or was forgotten.
//!
//! - It stayed known: the outcome is remembered unless the watermark has passed the sequence. Either way the
//!   later copy is not applied.
//! - It was forgotten, which happens only once log time is past its last use by more than [`SESSION_TTL_MS`]. A
//!   session's `register_until_ms` never changes. If the session was registered at log time R, that limit was at most
//!   [`REGISTER_WINDOW_MAX_MS`] after R. The last use is not before R, log time never falls, and
//!   `SESSION_TTL_MS > REGISTER_WINDOW_MAX_MS`. So log time is permanently past `register_until_ms`: the later copy
//!   cannot register the session again, and is not applied.
//!
//! A rejection ([`Outcome::SessionUnknown`], [`Outcome::SessionsFull`], [`Outcome::SequenceOutOfWindow`]) applies only
//! to the copy that received it, and is not remembered. A client that has sent several copies knows that the write was
//! not applied only if every copy was rejected because of a limit.
//!
//! # Slices and transfers
//!
//! A shard has one table for each slice, and a command uses the table of its anchor's slice. All copies of a write have
//! the same anchor, and only the anchor's owner admits them. The proof therefore needs one property to survive a
//! transfer: *an open session remembers every outcome, from its watermark on, whose anchor the shard owns*.
//!
//! The source exports its tables after the seal, when no such outcome can be added. Each chunk raises the target's log
//! time to the source's, so a session that the source has forgotten cannot register on the target either. The target
//! has no table for a slice that is new to it, and takes the source's. If it owns another part of the slice:
//!
//! - A session that both shards know gets the outcomes of both, the later use and the higher watermark. A watermark is
//!   the client's promise about the whole session, wherever it was received.
//! - A session that only one shard knows may have been forgotten by the other, with outcomes. It is **closed**: it
//!   returns the outcomes that it remembers, and "unknown" for every other write. Its client opens another session.
//!
//! # Two writes under one id
//!
//! Each outcome is stored with a digest of its write. If a client reuses an id for a different write, the digests
//! differ, and the client gets an error instead of the first write's outcome. Commands of earlier formats have no
//! digest, so they are not checked.
//!
//! # Bounds
//!
//! Each table bounds its sessions and the bytes of its outcomes, and the shard bounds the bytes of all tables. An
//! import ignores these limits, up to [`SESSIONS_BYTES_MAX`]. If a command would exceed a limit, the shard evicts
//! sessions that have been idle for longer than [`IDLE_MS`], although they have not expired. The proof above holds for
//! them too, because `IDLE_MS > REGISTER_WINDOW_MAX_MS`. Their clients get "unknown" and open another session. A
//! session in use is never evicted.
//!
//! Commands of the first format evict nothing, because replicas of older releases would diverge.

use std::ops::RangeInclusive;

use bytes::{BufMut, BytesMut};
use krita_engine::ByteReader;
use krita_proto::sharding::SliceNumber;

use crate::command::{RequestId, WriteCommand};
use crate::sessions::remembered::Remembered;
use crate::sessions::table::{SESSION_BYTES, Table};
use crate::{MachineError, Outcome, TRUNCATED};

mod remembered;
mod table;
#[cfg(test)]
mod tests;
mod transfer;

pub(super) use remembered::{
    LARGEST_BYTES as OUTCOME_BYTES_MAX, decode_outcome, decode_version, encode_outcome,
};
pub use transfer::{SESSION_CHUNK_BYTES_MAX, SessionChunk, SessionCursor, SessionLimitReached};

/// The slice number under which a shard that does not know its hash range stores its only table.
pub const UNSLICED: SliceNumber = SliceNumber::NONE;

/// A session is registered only if its `register_until_ms` is at most this far ahead of the log time.
pub const REGISTER_WINDOW_MAX_MS: u64 = 30_000;

/// A session that was not used for longer than this, in log time, is forgotten.
pub const SESSION_TTL_MS: u64 = 600_000;

/// A full table may evict a session that was not used for longer than this, in log time.
pub const IDLE_MS: u64 = 60_000;

/// The maximum distance between a session's watermark and the sequence of a new write.
pub const SEQUENCE_WINDOW: u64 = 1024;

/// The most sessions of one slice.
pub const SESSIONS_MAX: usize = 16_384;

/// The maximum size of the encoded outcomes of one slice, in bytes.
pub const RESULT_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A shard admits no write that would make the encoding of all its session tables larger than this many bytes. That is
/// enough for 64 slices with [`SESSIONS_MAX`] sessions and one outstanding put each.
pub const ADMITTED_BYTES_MAX: usize = 64 << 20;

/// The maximum size of all encoded sessions, in bytes. Only imports can take the size above [`ADMITTED_BYTES_MAX`].
pub const SESSIONS_BYTES_MAX: usize = 2 * ADMITTED_BYTES_MAX + 2 * SESSION_CHUNK_BYTES_MAX;

/// The most sessions that one cleanup removes, so that the first command after a long idle period stays fast. It is at
/// least 2, so that the table shrinks faster than it grows.
const EXPIRED_PER_COMMAND: usize = 16;

/// The marker that starts an encoding with one table per slice. The encoding of a single table starts with its number
/// of sessions, which is far lower.
const BY_SLICE: u32 = u32::MAX;
const BY_SLICE_HEADER_BYTES: usize = 4 + 8 + 4;

/// The encoded size of a table's slice number and session count.
const TABLE_HEADER_BYTES: usize = 4 + 4;

const _: () = {
    assert!(IDLE_MS > REGISTER_WINDOW_MAX_MS, "the proof above relies on this");
    assert!(SESSION_TTL_MS > IDLE_MS);
    assert!(EXPIRED_PER_COMMAND >= 2);
    assert!(
        SESSIONS_MAX * SESSION_BYTES + RESULT_BYTES_MAX < ADMITTED_BYTES_MAX / 2,
        "one table stays far below the shard's limit"
    );
};

/// The sessions of one shard. They are deterministic: the same commands in the same order produce the same tables.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Sessions {
    /// The table of each slice, sorted by slice. No table is empty. If there is an [`UNSLICED`] table, it is the only
    /// one.
    tables: Vec<(SliceNumber, Table)>,
    /// The sum of [`Table::bytes`].
    table_bytes: usize,
    /// The log time at which sessions or a hash range last arrived from another shard; 0 = never.
    transferred_ms: u64,
}

/// The parts of a command that sessions need to deduplicate it.
#[derive(Clone, Copy, Debug)]
pub struct SessionRequest {
    request: RequestId,
    slice: SliceNumber,
    /// The maximum size of the command's encoded outcome, in bytes.
    result_bytes: usize,
    /// See [`WriteCommand::digest`].
    digest: u32,
}

impl SessionRequest {
    /// Extracts the session request from a command. `slice` is the slice of the command's anchor, or [`UNSLICED`].
    pub fn of(command: &WriteCommand, slice: SliceNumber) -> Self {
        let digest = command.digest();
        let result_bytes = Remembered::bytes_max(digest, command.operations()) + command.noted_result_bytes();
        Self { request: command.request(), slice, result_bytes, digest }
    }
}

impl Sessions {
    /// How many sessions the shard remembers, in all slices.
    pub fn len(&self) -> usize {
        self.tables.iter().map(|(_, table)| table.len()).sum()
    }

    /// Whether the shard remembers this session in this slice.
    pub fn knows(&self, slice: SliceNumber, session: u64) -> bool {
        self.table(slice).is_some_and(|table| table.knows(session))
    }

    /// Whether the request may have had an outcome that was dropped, because the client acknowledged it or its session
    /// was evicted. A session that can still register is too young for an eviction.
    pub(crate) fn may_have_forgotten(&self, slice: SliceNumber, request: RequestId, now_ms: u64) -> bool {
        match self.table(slice).and_then(|table| table.watermark(request.session)) {
            Some(watermark) => request.sequence < watermark,
            None => request.session != 0 && request.register_until_ms < now_ms,
        }
    }

    /// Whether the shard remembers no session.
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    /// The log time at which any session was last used; `None` if there is none. This takes linear time.
    pub fn last_used_ms(&self) -> Option<u64> {
        self.tables.iter().filter_map(|(_, table)| table.last_used_ms()).max()
    }

    /// The log time at which sessions or a hash range last arrived from another shard; 0 = never.
    pub fn transferred_ms(&self) -> u64 {
        self.transferred_ms
    }

    /// Records that the shard has taken over a hash range at this log time.
    pub fn record_transfer(&mut self, now_ms: u64) {
        self.transferred_ms = now_ms;
    }

    /// Assigns the [`UNSLICED`] table to `slice`. Called when the shard learns its hash range.
    pub fn assign_to(&mut self, slice: SliceNumber) {
        if let [(only @ UNSLICED, _)] = &mut self.tables[..] {
            *only = slice;
        }
    }

    /// Drops the table of every slice of which the shard owns no part.
    pub fn retain(&mut self, owned: Option<RangeInclusive<SliceNumber>>) {
        self.tables.retain(|(slice, _)| owned.as_ref().is_some_and(|owned| owned.contains(slice)));
        self.table_bytes = self.tables.iter().map(|(_, table)| table.bytes()).sum();
    }

    /// Decides whether to apply a command at log time `now_ms`, and registers its session if necessary. If `may_evict`
    /// is set, a full table evicts idle sessions. The caller applies an admitted command, and then passes its outcome
    /// to [`Sessions::remember`].
    ///
    /// # Errors
    /// The outcome to return instead of applying the command: a remembered one, or a refusal.
    pub fn admit(&mut self, incoming: SessionRequest, now_ms: u64, may_evict: bool) -> Result<(), Outcome> {
        if !self.is_unsliced() {
            self.clean_up(incoming, now_ms);
        }
        let free_bytes = ADMITTED_BYTES_MAX.saturating_sub(self.encoded_bytes() + TABLE_HEADER_BYTES);
        self.update(incoming.slice, |table| {
            let bytes_max = table.bytes() + free_bytes;
            table.admit(incoming, now_ms, may_evict, bytes_max)
        })
    }

    /// The outcome that a request had when it was applied, if that is still remembered. Changes nothing.
    pub fn remembered(&self, slice: SliceNumber, request: RequestId, digest: u32) -> Option<Outcome> {
        self.table(slice)?.remembered(request, digest)
    }

    /// Remembers the outcome of a command that [`Sessions::admit`] admitted. `version` is the version of the command's
    /// changes.
    pub(crate) fn remember(&mut self, incoming: SessionRequest, version: u64, outcome: &Outcome) {
        if incoming.request.session != 0 {
            let remembered = Remembered::new(incoming.digest, version, outcome);
            self.update(incoming.slice, |table| table.remember(incoming.request, remembered));
        }
    }

    /// The number of bytes that [`Sessions::encode`] appends.
    pub(crate) fn encoded_bytes(&self) -> usize {
        match self.is_unsliced() {
            true => 4 + self.table_bytes,
            false => BY_SLICE_HEADER_BYTES + self.tables.len() * TABLE_HEADER_BYTES + self.table_bytes,
        }
    }

    /// Appends the tables. An [`UNSLICED`] table is written alone, as [`Table::encode`] describes. Otherwise the
    /// encoding is `0xffffffff`, the time of the last transfer (u64), the number of tables (u32), and then each slice
    /// (u32) with its table, in ascending order.
    pub fn encode(&self, out: &mut BytesMut) {
        if self.is_unsliced() {
            return self.table(UNSLICED).unwrap_or(&Table::default()).encode(out);
        }
        out.put_u32_le(BY_SLICE);
        out.put_u64_le(self.transferred_ms);
        out.put_u32_le(self.tables.len() as u32);
        for (slice, table) in &self.tables {
            out.put_u32_le(slice.0);
            table.encode(out);
        }
    }

    /// Reads what [`Sessions::encode`] wrote, from the front of `reader`.
    pub fn decode(reader: &mut ByteReader<'_>, now_ms: u64) -> Result<Self, MachineError> {
        let mut sessions = Self::default();
        let Some(rest) = reader.rest().strip_prefix(&BY_SLICE.to_le_bytes()) else {
            let decoded = Table::decode(reader, now_ms)?;
            if !decoded.needs_no_import() {
                return Err(MachineError("too many sessions or stored session results"));
            }
            sessions.update(UNSLICED, |table| *table = decoded);
            return Ok(sessions);
        };
        *reader = ByteReader::new(rest);
        sessions.transferred_ms = reader.u64().ok_or(TRUNCATED)?;
        for _ in 0..reader.u32().ok_or(TRUNCATED)? {
            let (slice, decoded) =
                (SliceNumber(reader.u32().ok_or(TRUNCATED)?), Table::decode(reader, now_ms)?);
            if decoded.is_empty() || slice <= sessions.tables.last().map_or(UNSLICED, |(last, _)| *last) {
                return Err(MachineError("session tables are empty or not in order"));
            }
            sessions.update(slice, |table| *table = decoded);
        }
        if sessions.is_unsliced() || sessions.transferred_ms > now_ms {
            return Err(MachineError("the header of the session tables is invalid"));
        }
        match sessions.encoded_bytes() <= SESSIONS_BYTES_MAX {
            true => Ok(sessions),
            false => Err(MachineError("too many sessions or stored session results")),
        }
    }

    fn is_unsliced(&self) -> bool {
        self.transferred_ms == 0 && self.tables.last().is_none_or(|(slice, _)| *slice == UNSLICED)
    }

    fn position(&self, slice: SliceNumber) -> Result<usize, usize> {
        self.tables.binary_search_by_key(&slice, |(slice, _)| *slice)
    }

    fn table(&self, slice: SliceNumber) -> Option<&Table> {
        self.position(slice).ok().map(|position| &self.tables[position].1)
    }

    /// Applies `change` to a slice's table. The table is stored only while it has sessions.
    fn update<T>(&mut self, slice: SliceNumber, change: impl FnOnce(&mut Table) -> T) -> T {
        let position = self.position(slice).unwrap_or_else(|position| {
            self.tables.insert(position, (slice, Table::default()));
            position
        });
        self.update_at(position, change)
    }

    fn update_at<T>(&mut self, position: usize, change: impl FnOnce(&mut Table) -> T) -> T {
        let table = &mut self.tables[position].1;
        self.table_bytes -= table.bytes();
        let result = change(table);
        self.table_bytes += table.bytes();
        if table.is_empty() {
            self.tables.remove(position);
        }
        result
    }

    /// Forgets expired sessions of other slices too, because an idle slice receives no commands that would expire its
    /// sessions.
    fn clean_up(&mut self, incoming: SessionRequest, now_ms: u64) {
        if self.tables.len() > 1 {
            // Every replica must choose the same table, even after a restart.
            let turn = now_ms.wrapping_add(incoming.request.sequence) % self.tables.len() as u64;
            self.update_at(turn as usize, |table| table.expire(0, now_ms));
        }
        let needed = TABLE_HEADER_BYTES + SESSION_BYTES + incoming.result_bytes;
        for _ in 0..EXPIRED_PER_COMMAND {
            if self.encoded_bytes() + needed <= ADMITTED_BYTES_MAX || !self.forget_idle(now_ms) {
                break;
            }
        }
    }

    /// Forgets an idle session of any slice. Returns false if there is none.
    fn forget_idle(&mut self, now_ms: u64) -> bool {
        (0..self.tables.len()).any(|position| self.update_at(position, |table| table.forget_idle(now_ms)))
    }
}
