//! How the history moves with a hash range: the target imports the range's records, and at the take-over it receives a
//! [`Handover`] that describes what they cover.
//!
//! Records of a range that a shard does not own stay until retention drops them. Readers filter them out.

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;

use super::flatten::flatten;
use super::periods::{OPEN, Period, Periods};
use super::{History, HistoryRecord, Recordings};
use crate::command::Reader;
use crate::versions::VERSION_MAX;
use crate::{Changes, Machine};

/// The byte after the periods of an encoded [`Handover`] if the target must flatten the periods.
const FLATTENS: u8 = 1;

/// That byte if the source's history is also archived.
const FLATTENS_ARCHIVED: u8 = 3;

/// The bit of that byte that announces the recordings of previous values. Since feature version 18.
const HAS_PREVIOUS: u8 = 4;
/// The bit of that byte that says that the history has idempotency records. Since feature version 21.
const HAS_IDEMPOTENCY_RECORDS: u8 = 8;

/// What the source of a transfer knows about the history of the range.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Handover {
    ceiling: u64,
    periods: Periods,
    /// Whether the target must flatten the periods. It is false only in old logs.
    flattens: bool,
    /// The target must keep large values from the take-over on, even if its leader has not learned that yet.
    is_archived: bool,
    has_idempotency_records: bool,
    previous_recordings: Recordings,
}

impl Handover {
    /// The ceiling (u64, little-endian), then the periods, and then the byte 1 or 3 if the target must flatten them.
    /// If that byte includes the bit 4, the recordings of previous values follow.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(self.ceiling);
        self.periods.encode(&mut out);
        if self.flattens {
            let form = if self.is_archived { FLATTENS_ARCHIVED } else { FLATTENS };
            let form = if self.has_idempotency_records { form | HAS_IDEMPOTENCY_RECORDS } else { form };
            if self.previous_recordings.is_empty() {
                out.put_u8(form);
            } else {
                out.put_u8(form | HAS_PREVIOUS);
                self.previous_recordings.encode(&mut out);
            }
        }
        out.freeze()
    }

    /// Reads what [`Self::encode`] returned; `None` if it is not valid.
    pub fn decode(encoded: &Bytes) -> Option<Self> {
        // Copy the bytes, so that the recordings do not keep a whole log entry in memory.
        let encoded = Bytes::copy_from_slice(encoded);
        let mut reader = Reader::new(&encoded);
        let ceiling = reader.u64("ceiling").ok().filter(|ceiling| *ceiling <= VERSION_MAX)?;
        let periods = Periods::decode(&mut reader)?;
        let flattens = !reader.is_at_end();
        let form = if flattens { reader.u8("form").ok()? } else { FLATTENS };
        let previous_recordings = match form & HAS_PREVIOUS {
            0 => Recordings::default(),
            _ => Recordings::decode(&mut reader).ok().filter(|it| it.is_valid() && !it.is_empty())?,
        };
        let form = form & !HAS_PREVIOUS;
        let has_idempotency_records = form == FLATTENS_ARCHIVED | HAS_IDEMPOTENCY_RECORDS;
        let is_archived = form == FLATTENS_ARCHIVED || has_idempotency_records;
        let is_known = form == FLATTENS || is_archived;
        (is_known && reader.is_at_end()).then_some(Self {
            ceiling,
            periods,
            flattens,
            is_archived,
            has_idempotency_records,
            previous_recordings,
        })
    }
}

impl History {
    /// All periods of a hash range, in a form that is valid on a shard with a different floor. The last period is the
    /// open one.
    fn periods_of(&self, range: HashRange) -> Periods {
        Periods::new(self.periods.within(range, self.floor).chain([self.open_period(range)]))
    }

    /// The periods after a take-over at this version.
    fn periods_with(
        &self,
        handover: &Handover,
        owned_before: Option<HashRange>,
        version: u64,
        placement: KeyPlacement,
    ) -> Periods {
        if handover.flattens {
            let own = owned_before.map(|range| self.periods_of(range));
            return flatten(own.iter().chain([&handover.periods]), version, placement);
        }
        let own = owned_before.map(|range| self.open_period(range));
        let periods = self.periods.iter().chain(handover.periods.iter()).cloned().chain(own);
        Periods::new(periods.map(|period| Period { until: period.until.min(version), ..period }))
    }

    /// Builds the open period from the current recordings and floor, for a hash range that the shard has owned since
    /// its last take-over.
    fn open_period(&self, hash_range: HashRange) -> Period {
        let recordings = self.recordings.clone();
        // Cap the floor at `latest`. The floor can exceed `latest` only because imported records were dropped.
        Period {
            hash_range,
            recordings,
            floor: self.floor.min(self.latest),
            newest: self.latest,
            until: OPEN,
        }
    }
}

impl Machine {
    /// Stores a record of the range that this shard is about to take over. Importing it again changes no result.
    pub fn import_history(&mut self, record: &HistoryRecord, changes: &mut Changes) {
        // A record at or below the floor is skipped: the storage engine would ignore it, and the periods already count
        // it as dropped.
        if record.version() > self.history.floor {
            let (inserts, bytes) = record.inserts();
            changes.extend(inserts);
            self.history.buckets.add_imported(record.version(), bytes, self.log_time_ms);
        }
    }

    /// Builds the handover of a sealed range for the target. This replica's floor must be at least as high as the floor
    /// of every view from which records were exported.
    pub fn history_handover(&self, range: HashRange) -> Handover {
        let History { ceiling, is_archived, has_idempotency_records, .. } = self.history;
        let previous_recordings = self.history.previous_recordings.clone();
        Handover {
            ceiling,
            periods: self.history.periods_of(range),
            flattens: true,
            is_archived,
            has_idempotency_records,
            previous_recordings,
        }
    }

    /// Continues the source's recordings, and keeps the source's promises to readers. The shard's clock must already
    /// have reached the source's clock.
    pub fn take_over_history(&mut self, handover: &Handover, owned_before: Option<HashRange>) {
        self.clock.advance_to(handover.ceiling);
        let (version, placement, history) = (self.version(), self.placement(), &mut self.history);
        history.periods = history.periods_with(handover, owned_before, version, placement);
        history.recordings.restart(version);
        history.is_archived |= handover.is_archived;
        history.has_idempotency_records |= handover.has_idempotency_records;
        for period in handover.periods.iter().filter(|period| period.until == OPEN) {
            period
                .recordings
                .ranges()
                .for_each(|range| history.recordings.record(range, version, self.log_time_ms));
        }
        for range in handover.previous_recordings.ranges() {
            history.previous_recordings.record(range, version, self.log_time_ms);
        }
        if !history.recordings.is_empty() {
            history.latest = version;
        }
    }
}
