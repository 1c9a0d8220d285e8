//! The log entries that maintain a shard's change history. They are encoded as steps, since feature version 13;
//! [`crate::history`] applies them.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     1  step: 30 = record, 31 = stop idle recordings, 32 = reserve, 33 = advance, 34 = trim;
//!               since feature version 16: 35 = stop the recordings that ended before a time;
//!               since feature version 17: 36 = start archiving, 37 = stop archiving;
//!               since feature version 18: 38 = record previous values;
//!               since feature version 21: 39 = also archive idempotency records
//!  steps 30 and 38:
//!      1     -  the ranges, as in a prepare with ranges
//!  reserve, advance and trim:
//!      1     8  the version
//!  step 35:
//!      1     8  the log time in milliseconds
//! ```

use std::ops::RangeInclusive;

use bytes::{BufMut, BytesMut};

use super::step::KeyRange;
use super::{CommandError, Reader};
use crate::versions::VERSION_MAX;

/// The most ranges in one [`HistoryStep::Record`].
pub const RECORD_RANGES_MAX: usize = 64;

/// The step numbers of [`HistoryStep`].
pub(super) const STEPS: RangeInclusive<u8> = RECORD..=ARCHIVE_RECORDS;

const RECORD: u8 = 30;
const STOP_IDLE: u8 = 31;
const RESERVE: u8 = 32;
const ADVANCE: u8 = 33;
const TRIM: u8 = 34;
const STOP_ENDED_BEFORE: u8 = 35;
const START_ARCHIVING: u8 = 36;
const STOP_ARCHIVING: u8 = 37;
const RECORD_PREVIOUS: u8 = 38;
const ARCHIVE_RECORDS: u8 = 39;

/// A command that concerns the history, and changes no key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HistoryStep {
    /// Starts recording these ranges, or extends their recordings.
    Record(Vec<KeyRange>),
    /// Like [`Self::Record`], for the previous values of the changes that are recorded in these ranges.
    RecordPrevious(Vec<KeyRange>),
    /// Stops the recordings that were not extended in time.
    StopIdle,
    /// Stops the recordings whose end time is before this log time.
    StopEndedBefore(u64),
    /// Raises the history's ceiling, so that the leader may promise readers versions up to this one without another
    /// entry.
    Reserve(u64),
    /// Advances the shard's clock to a promised version, so that every later version is greater.
    Advance(u64),
    /// Drops the changes up to this version.
    Trim(u64),
    /// Sets [`History::is_archived`](crate::history::History::is_archived).
    SetArchived(bool),
    /// Starts archiving, and sets
    /// [`History::has_idempotency_records`](crate::history::History::has_idempotency_records) until that stops.
    ArchiveRecords,
}

impl HistoryStep {
    pub(super) fn check(&self) -> Result<(), CommandError> {
        match self {
            Self::Record(ranges) | Self::RecordPrevious(ranges) if ranges.len() > RECORD_RANGES_MAX => {
                Err(CommandError::StepCount(ranges.len()))
            }
            Self::Reserve(version) | Self::Advance(version) | Self::Trim(version)
                if *version > VERSION_MAX =>
            {
                Err(CommandError::StepVersion(*version))
            }
            Self::Record(_)
            | Self::RecordPrevious(_)
            | Self::StopIdle
            | Self::ArchiveRecords
            | Self::SetArchived(_)
            | Self::StopEndedBefore(_)
            | Self::Reserve(_)
            | Self::Advance(_)
            | Self::Trim(_) => Ok(()),
        }
    }

    /// The length of the encoding after the step number.
    pub(super) fn fields_bytes(&self) -> usize {
        match self {
            Self::Record(ranges) | Self::RecordPrevious(ranges) => {
                2 + ranges.iter().map(KeyRange::encoded_bytes).sum::<usize>()
            }
            Self::StopIdle | Self::ArchiveRecords | Self::SetArchived(_) => 0,
            Self::StopEndedBefore(_) | Self::Reserve(_) | Self::Advance(_) | Self::Trim(_) => {
                size_of::<u64>()
            }
        }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        let (step, field) = match self {
            Self::Record(ranges) | Self::RecordPrevious(ranges) => {
                out.put_u8(if matches!(self, Self::Record(_)) { RECORD } else { RECORD_PREVIOUS });
                out.put_u16_le(ranges.len() as u16);
                return ranges.iter().for_each(|range| range.encode(out));
            }
            Self::StopIdle => return out.put_u8(STOP_IDLE),
            Self::SetArchived(true) => return out.put_u8(START_ARCHIVING),
            Self::SetArchived(false) => return out.put_u8(STOP_ARCHIVING),
            Self::ArchiveRecords => return out.put_u8(ARCHIVE_RECORDS),
            Self::StopEndedBefore(time_ms) => (STOP_ENDED_BEFORE, time_ms),
            Self::Reserve(version) => (RESERVE, version),
            Self::Advance(version) => (ADVANCE, version),
            Self::Trim(version) => (TRIM, version),
        };
        out.put_u8(step);
        out.put_u64_le(*field);
    }

    /// Reads the fields that follow the step number.
    pub(super) fn decode(step: u8, reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        Ok(match step {
            RECORD | RECORD_PREVIOUS => {
                let ranges = reader.list("number of ranges", KeyRange::decode)?;
                if step == RECORD { Self::Record(ranges) } else { Self::RecordPrevious(ranges) }
            }
            STOP_IDLE => Self::StopIdle,
            ARCHIVE_RECORDS => Self::ArchiveRecords,
            START_ARCHIVING | STOP_ARCHIVING => Self::SetArchived(step == START_ARCHIVING),
            STOP_ENDED_BEFORE => Self::StopEndedBefore(reader.u64("end time")?),
            RESERVE => Self::Reserve(reader.u64("version")?),
            ADVANCE => Self::Advance(reader.u64("version")?),
            TRIM => Self::Trim(reader.u64("version")?),
            step => return Err(CommandError::UnknownStep(step)),
        })
    }
}
