//! The log entries that maintain a shard's secondary indexes. They are encoded as steps, since feature version 14;
//! [`crate::indexes`] applies them.
//!
//! ```text
//! size  field, little-endian; a string follows its length (2 bytes)
//!    1  step: 40 = add, 41 = build, 42 = drop, 43 = forget, 44 = remove, 45 = cleaned;
//!       since feature version 21, 46 = add and 47 = build, for times that are spelled in UTC
//!       since feature version 22, 48 = purge
//!    8  for remove and cleaned: a log index; for the others: the index's id
//!  then, for add:
//!    -  the rest of the definition; see `Definition::encode`
//!  for build:
//!    -  the position from which the batch continues, a string
//!    -  the position after it, a string; empty = the build is complete
//!    4  number of keys examined
//!  last, for build and remove:
//!    2  number of entries; then each as a string
//! ```

use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::SPACE_KEY_BYTES_MAX;
use krita_json::Spelling;

use super::step::put_head;
use super::transfer::{keys_bytes, put_keys};
use super::{CommandError, Reader};
use crate::indexes::{Definition, IndexId, POSITION_BYTES_MAX, entry_prefix, put_string, take_string};

/// The most entries in one step.
pub const STEP_ENTRIES_MAX: usize = 1024;

/// The argument of [`IndexStep::Cleaned`] that leaves all stale entries to checkpoints, permanently.
pub const CLEANED_BY_CHECKPOINTS: u64 = u64::MAX;

/// Like [`CLEANED_BY_CHECKPOINTS`], but the leader has yet to sweep those of the earlier writes.
pub const CLEANING_ENDS: u64 = u64::MAX - 1;

/// The step numbers of [`IndexStep`].
pub(super) const STEPS: RangeInclusive<u8> = ADD..=PURGE;

const ADD: u8 = 40;
const BUILD: u8 = 41;
const DROP: u8 = 42;
const FORGET: u8 = 43;
const REMOVE: u8 = 44;
const CLEANED: u8 = 45;
const ADD_UTC: u8 = 46;
const BUILD_UTC: u8 = 47;
const PURGE: u8 = 48;

/// A command that maintains the indexes, and changes no key. Each step is safe to apply late or twice.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IndexStep {
    /// Like [`Self::AddUtc`], for any spelling. Only old logs have it.
    Add(Definition),
    /// Adds an index, so that writes maintain it, and starts its build. Tracks whether all its times are in UTC.
    AddUtc(Definition),
    /// Continues a build: inserts the index entries for the next batch of keys.
    Build(BuildBatch),
    /// Drops an index.
    Drop(IndexId),
    /// Records that a dropped index has no entries left. Only old logs have it.
    Forget(IndexId),
    /// Deletes all entries of a dropped index with one range tombstone, and forgets it.
    Purge(IndexId),
    /// Removes stale index entries, except those that a put may have inserted again.
    Remove {
        /// The log index of the view in which the entries were stale.
        checked: u64,
        /// The entries.
        entries: Vec<Bytes>,
    },
    /// Records [`CLEANING_ENDS`] or [`CLEANED_BY_CHECKPOINTS`]. In an old log, it can record that no stale entries
    /// remain from the writes up to a log index.
    Cleaned(u64),
}

/// One batch of an index build. The leader read its keys from a view in which the index had already been added.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BuildBatch {
    /// The index.
    pub id: IndexId,
    /// The batch is ignored unless the build is at this position.
    pub from: Bytes,
    /// The position after the batch; empty = the build is complete.
    pub next: Bytes,
    /// The number of keys examined between `from` and `next`.
    pub keys: u32,
    /// The index entries for the examined keys. If the index has stamps, each entry is followed by its stamp.
    pub entries: Vec<Bytes>,
    /// The spelling of their times. It is `Any` unless the index was added with [`IndexStep::AddUtc`].
    pub spelling: Spelling,
}

impl IndexStep {
    pub(super) fn check(&self) -> Result<(), CommandError> {
        let fit = |entries: &[Bytes]| {
            entries.len() <= STEP_ENTRIES_MAX
                && entries.iter().all(|entry| entry.len() <= SPACE_KEY_BYTES_MAX)
        };
        let is_valid = match self {
            Self::Add(definition) | Self::AddUtc(definition) => definition.is_valid(),
            Self::Build(BuildBatch { id, from, next, entries, .. }) => {
                from.len().max(next.len()) <= POSITION_BYTES_MAX
                    && fit(entries)
                    && entries.iter().all(|entry| entry.starts_with(&entry_prefix(*id)))
            }
            Self::Remove { entries, .. } => fit(entries),
            Self::Drop(_) | Self::Forget(_) | Self::Purge(_) | Self::Cleaned(_) => true,
        };
        if is_valid { Ok(()) } else { Err(CommandError::InvalidIndexStep) }
    }

    /// The length of the encoding after the step number.
    pub(super) fn fields_bytes(&self) -> usize {
        match self {
            Self::Add(definition) | Self::AddUtc(definition) => definition.encoded_bytes(),
            Self::Build(BuildBatch { from, next, entries, .. }) => {
                8 + 2 + from.len() + 2 + next.len() + 4 + keys_bytes(entries)
            }
            Self::Remove { entries, .. } => 8 + keys_bytes(entries),
            Self::Drop(_) | Self::Forget(_) | Self::Purge(_) | Self::Cleaned(_) => 8,
        }
    }

    /// Appends the step. All lengths fit their fields, as [`Self::check`] ensures.
    pub(super) fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Add(definition) | Self::AddUtc(definition) => {
                out.put_u8(if matches!(self, Self::Add(_)) { ADD } else { ADD_UTC });
                definition.encode(out);
            }
            Self::Build(BuildBatch { id, from, next, keys, entries, spelling }) => {
                put_head(out, if *spelling == Spelling::Utc { BUILD_UTC } else { BUILD }, id.0);
                put_string(out, from);
                put_string(out, next);
                out.put_u32_le(*keys);
                put_keys(out, entries);
            }
            Self::Drop(id) => put_head(out, DROP, id.0),
            Self::Forget(id) => put_head(out, FORGET, id.0),
            Self::Purge(id) => put_head(out, PURGE, id.0),
            Self::Remove { checked, entries } => {
                put_head(out, REMOVE, *checked);
                put_keys(out, entries);
            }
            Self::Cleaned(through) => put_head(out, CLEANED, *through),
        }
    }

    /// Reads the fields that follow the step number.
    pub(super) fn decode(step: u8, reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        Ok(match step {
            ADD => Self::Add(Definition::decode(reader)?),
            ADD_UTC => Self::AddUtc(Definition::decode(reader)?),
            BUILD | BUILD_UTC => Self::Build(BuildBatch {
                spelling: if step == BUILD_UTC { Spelling::Utc } else { Spelling::Any },
                id: IndexId(reader.u64("index id")?),
                from: take_string(reader, "position")?,
                next: take_string(reader, "next position")?,
                keys: reader.u32("number of keys")?,
                entries: take_entries(reader)?,
            }),
            DROP => Self::Drop(IndexId(reader.u64("index id")?)),
            FORGET => Self::Forget(IndexId(reader.u64("index id")?)),
            PURGE => Self::Purge(IndexId(reader.u64("index id")?)),
            REMOVE => Self::Remove { checked: reader.u64("log index")?, entries: take_entries(reader)? },
            CLEANED => Self::Cleaned(reader.u64("log index")?),
            step => return Err(CommandError::UnknownStep(step)),
        })
    }
}

fn take_entries(reader: &mut Reader<'_>) -> Result<Vec<Bytes>, CommandError> {
    reader.list("number of entries", |reader| take_string(reader, "index entry"))
}
