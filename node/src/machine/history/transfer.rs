//! How the history moves with a hash range: the target imports the range's records, and at the take-over the source
//! tells it what they cover. `docs/internals/watch.md` describes the design.
//!
//! Records of a range that a shard does not own stay until retention drops them. Readers filter them out.

use bytes::{BufMut, Bytes, BytesMut};
use krita_proto::ring::HashRange;

use super::periods::{self, Period, Periods};
use super::{History, HistoryRecord};
use crate::machine::command::Reader;
use crate::machine::versions::VERSION_MAX;
use crate::machine::{Changes, Machine};

/// The most bytes of an encoded [`Handover`].
pub const HANDOVER_BYTES_MAX: usize = size_of::<u64>() + periods::ENCODED_BYTES_MAX;

/// The end of the period that lasts until the next take-over.
const OPEN: u64 = u64::MAX;

/// What the source of a transfer knows about the history of the range.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Handover {
    ceiling: u64,
    periods: Periods,
}

impl Handover {
    /// The ceiling (u64, little-endian), then the periods.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(self.ceiling);
        self.periods.encode(&mut out);
        out.freeze()
    }

    /// Reads what [`Self::encode`] returned; `None` if it is not valid.
    pub fn decode(encoded: &Bytes) -> Option<Self> {
        // A copy, so that the recordings do not keep a whole log entry in memory.
        let encoded = Bytes::copy_from_slice(encoded);
        let mut reader = Reader::new(&encoded);
        let ceiling = reader.u64("ceiling").ok().filter(|ceiling| *ceiling <= VERSION_MAX)?;
        let periods = Periods::decode(&mut reader)?;
        reader.is_at_end().then_some(Self { ceiling, periods })
    }
}

impl History {
    /// What the recordings and the floor say about a hash range that the shard has owned since its last take-over.
    fn open_period(&self, hash_range: HashRange) -> Period {
        let recordings = self.recordings.clone();
        // The floor may be higher only because imported records were dropped.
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
        // The storage engine ignores keys below the floor, and the periods account for them.
        if record.version() > self.history.floor {
            let (inserts, bytes) = record.inserts();
            changes.extend(inserts);
            self.history.buckets.add_imported(record.version(), bytes, self.log_time_ms);
        }
    }

    /// What the target needs to know about a sealed range. This replica's floor must be at least that of every view
    /// from which records were exported.
    pub fn history_handover(&self, range: HashRange) -> Handover {
        let history = &self.history;
        let periods = history.periods.within(range, history.floor).chain([history.open_period(range)]);
        Handover { ceiling: history.ceiling, periods: Periods::new(periods) }
    }

    /// Continues the source's recordings and keeps its promises. The clock must have reached the source's.
    pub fn take_over_history(&mut self, handover: &Handover, owned_before: Option<HashRange>) {
        self.clock.advance_to(handover.ceiling);
        let (version, history) = (self.version(), &mut self.history);
        let own = owned_before.map(|range| history.open_period(range));
        let periods = history.periods.iter().chain(handover.periods.iter()).cloned().chain(own);
        history.periods =
            Periods::new(periods.map(|period| Period { until: period.until.min(version), ..period }));
        history.recordings.restart(version);
        for period in handover.periods.iter().filter(|period| period.until == OPEN) {
            period
                .recordings
                .ranges()
                .for_each(|range| history.recordings.record(range, version, self.log_time_ms));
        }
        if !history.recordings.is_empty() {
            history.latest = version;
        }
    }
}
