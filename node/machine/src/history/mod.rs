//! The change history of one shard, as replicated state. `krita_node_features::changes::history` describes the design.
//!
//! While a key is in a **recording**, every command that changes it also inserts a record into the shard's history key
//! space, atomically with the change. The history is complete for a range above the start of its recording and above
//! the **floor**, up to which records have been dropped. The **ceiling** bounds the versions that a leader may promise
//! to readers; see `replica::history`. When a hash range moves, its history moves with it; see `transfer`,
//! `periods` and `flatten`.
//!
//! A second set of recordings names the keys whose records also get the **previous value**. Each record says whether it
//! has one, so no reader relies on when those recordings started.
//!
//! The Raft log cannot serve as history: an entry does not show whether it took effect, segments are soon reused, and a
//! replica that was filled from a snapshot has no log. Records copy their values, because references would keep the log
//! from being reclaimed.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use krita_engine::Change;
use krita_proto::counter;
use krita_proto::keys::prefix_end;
use krita_proto::ordering::CollectTree as _;
use krita_proto::ring::HashRange;
use krita_proto::routing::VALUE_BYTES_MAX;
use smallvec::SmallVec;

use crate::command::history::HistoryStep;
use crate::command::step::{KeyRange, Step};
use crate::command::{CommandError, Reader, WriteCommand};
use crate::escrow::Sum;
use crate::spaces::HISTORY;
use crate::versions::version_at;
use crate::{Applied, Cause, Changes, KeyVersions, Machine, MachineError, Outcome};

mod buckets;
mod flatten;
mod idempotency_records;
mod periods;
mod pieces;
mod record;
mod recordings;
#[cfg(test)]
mod tests;
mod transfer;

pub use buckets::{Buckets, Retention};
pub use idempotency_records::{is_idempotency_record, ring_position_of};
use periods::Periods;
pub use pieces::{LargeValue, is_piece};
use record::Event;
pub use record::{
    Assembler, COPIED_VALUE_BYTES_MAX, HistoryRecord, Position, Previous, STORED_RECORD_BYTES_MAX, records_in,
};
pub use recordings::{Coverage, RECORDING_TTL_MS, Recordings};
pub use transfer::Handover;

/// The maximum size of the encoded state, in bytes.
pub(super) const HISTORY_BYTES_MAX: usize =
    4 * 8 + 2 * recordings::ENCODED_BYTES_MAX + buckets::ENCODED_BYTES_MAX + periods::ENCODED_BYTES_MAX;

/// A forced recovery advances the clock by this much. A cursor from before the recovery may hold a version that only
/// the lost replicas knew. The next recording must start above that version, even if versions run ahead of the real
/// time.
const RECOVERY_SKIP_MS: u64 = 60_000;

/// The ordinal of a sum from escrow is this plus the position of its add. It can be recorded later than the other
/// changes of its transaction, whose ordinals are all lower.
const FIRST_SUM_ORDINAL: u16 = 1 << 15;

/// The bit of the encoded ceiling that stores [`History::is_archived`]. No version has it.
const ARCHIVED: u64 = 1 << 63;

/// The bit of the encoded ceiling that announces the recordings of previous values. No version has it.
const HAS_PREVIOUS: u64 = 1 << 62;
/// The bit of the encoded ceiling that stores [`History::has_idempotency_records`]. No version has it.
const HAS_IDEMPOTENCY_RECORDS: u64 = 1 << 61;

/// What a shard knows about its history, apart from the records.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct History {
    recordings: Recordings,
    previous_recordings: Recordings,
    buckets: Buckets,
    periods: Periods,
    floor: u64,
    ceiling: u64,
    latest: u64,
    changes_total: u64,
    is_archived: bool,
    /// Implies `is_archived`.
    has_idempotency_records: bool,
}

impl History {
    /// The ranges that are being recorded.
    pub fn recordings(&self) -> &Recordings {
        &self.recordings
    }

    /// The ranges in which a recorded change also gets the key's previous value.
    pub fn previous_recordings(&self) -> &Recordings {
        &self.previous_recordings
    }

    /// The keys and prefixes that the bounds of the recorded ranges reveal, also from before a take-over.
    pub fn watched_keys(&self) -> BTreeSet<Bytes> {
        let earlier = self.periods.iter().map(|period| &period.recordings);
        let ranges =
            earlier.chain([&self.recordings, &self.previous_recordings]).flat_map(Recordings::ranges);
        let bounds: BTreeSet<&Bytes> = ranges.flat_map(|range| [&range.start, &range.end]).collect_tree();
        let mut keys = BTreeSet::new();
        let mut prefix_ends: BTreeSet<Bytes> = BTreeSet::new();
        // Ranges are split and joined, so any bound may be the end of a single key or of a prefix.
        for bound in bounds.iter().copied().filter(|bound| !bound.is_empty()) {
            let shorter = bound.slice(..bound.len() - 1);
            if bound.ends_with(&[0]) && bounds.contains(&shorter) {
                keys.insert(shorter);
            } else if !prefix_ends.contains(bound) {
                prefix_ends.insert(prefix_end(bound));
                keys.insert(bound.clone());
            }
        }
        keys
    }

    /// The age and the size of the records.
    pub fn buckets(&self) -> &Buckets {
        &self.buckets
    }

    /// The highest version whose records have been dropped.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    /// The version after which the history has every change to those of `keys` that hash into `part`, a part of the
    /// shard's hash range. `None` if some of the keys are not being recorded.
    pub fn complete_after(&self, keys: &KeyRange, part: HashRange) -> Option<u64> {
        let since = self.recordings.coverage(keys)?.since.max(self.floor);
        Some(self.periods.extend_back(keys, part, since, self.floor))
    }

    /// The highest version that a leader may promise to readers. The first entry of the next term advances the clock to
    /// this version.
    pub fn ceiling(&self) -> u64 {
        self.ceiling
    }

    /// The version of the last command that was applied during a recording. [`HistoryStep`]s do not count. They are
    /// proposed so that readers can catch up to this version, so they must not raise it again.
    pub fn latest(&self) -> u64 {
        self.latest
    }

    /// How many changes have ever been recorded.
    pub fn changes_total(&self) -> u64 {
        self.changes_total
    }

    /// Whether a continuous backup reads the history. It then keeps values of every size.
    pub fn is_archived(&self) -> bool {
        self.is_archived
    }

    /// Whether the history also gets each new idempotency record.
    pub fn has_idempotency_records(&self) -> bool {
        self.has_idempotency_records
    }

    /// The length of the longest value of which the history keeps a copy.
    pub fn value_bytes_max(&self) -> usize {
        if self.is_archived { VALUE_BYTES_MAX } else { COPIED_VALUE_BYTES_MAX }
    }

    /// Encodes the history's section of the machine state: floor, ceiling, latest version and number of changes (u64
    /// each, little-endian), then the recordings, the buckets, and if there are any, the recordings of previous
    /// values and the periods. `None` if the shard has never been watched. The ceiling includes [`ARCHIVED`],
    /// [`HAS_IDEMPOTENCY_RECORDS`] and [`HAS_PREVIOUS`].
    pub(super) fn encode(&self) -> Option<Bytes> {
        if *self == Self::default() {
            return None;
        }
        let mut out = BytesMut::new();
        let ceiling = if self.is_archived { self.ceiling | ARCHIVED } else { self.ceiling };
        let ceiling = if self.previous_recordings.is_empty() { ceiling } else { ceiling | HAS_PREVIOUS };
        let ceiling = if self.has_idempotency_records { ceiling | HAS_IDEMPOTENCY_RECORDS } else { ceiling };
        for field in [self.floor, ceiling, self.latest, self.changes_total] {
            out.put_u64_le(field);
        }
        self.recordings.encode(&mut out);
        self.buckets.encode(&mut out);
        if !self.previous_recordings.is_empty() {
            self.previous_recordings.encode(&mut out);
        }
        if !self.periods.is_empty() {
            self.periods.encode(&mut out);
        }
        Some(out.freeze())
    }

    /// Reads what [`Self::encode`] returned.
    pub(super) fn decode(section: Option<&Bytes>) -> Result<Self, MachineError> {
        let Some(section) = section else { return Ok(Self::default()) };
        let mut reader = Reader::new(section);
        let is_valid = |history: &Self| {
            history.recordings.is_valid()
                && history.previous_recordings.is_valid()
                && history.buckets.is_valid()
                && *history != Self::default()
        };
        let history = Self::read(&mut reader).ok().and_then(|history| match reader.is_at_end() {
            true => Some(history),
            false => {
                Some(Self { periods: Periods::decode(&mut reader).filter(|it| !it.is_empty())?, ..history })
            }
        });
        let history = history.filter(|history| reader.is_at_end() && is_valid(history));
        history.ok_or(MachineError("its history section is corrupt"))
    }

    fn stop_ended_before(&mut self, time_ms: u64) {
        self.previous_recordings.stop_idle(time_ms);
        self.recordings.stop_idle(time_ms);
        if self.recordings.is_empty() {
            self.periods = Periods::default();
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, CommandError> {
        let (floor, ceiling) = (reader.u64("floor")?, reader.u64("ceiling")?);
        Ok(Self {
            floor,
            ceiling: ceiling & !(ARCHIVED | HAS_PREVIOUS | HAS_IDEMPOTENCY_RECORDS),
            has_idempotency_records: ceiling & HAS_IDEMPOTENCY_RECORDS != 0,
            is_archived: ceiling & ARCHIVED != 0,
            latest: reader.u64("latest version")?,
            changes_total: reader.u64("number of changes")?,
            recordings: Recordings::decode(reader)?,
            buckets: Buckets::decode(reader)?,
            previous_recordings: match ceiling & HAS_PREVIOUS {
                0 => Recordings::default(),
                _ => Recordings::decode(reader)?,
            },
            periods: Periods::default(),
        })
    }
}

impl Machine {
    /// The state of the shard's change history.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Advances the clock to the ceiling, which keeps the promises that earlier leaders made to readers. Must be called
    /// before the first entry of each term is applied.
    pub fn start_term(&mut self) {
        self.clock.advance_to(self.history.ceiling);
    }

    /// Must be called after [`Self::start_term`] if the term began with a forced recovery, which may have lost changes.
    pub fn start_after_recovery(&mut self) {
        if self.history != History::default() {
            self.clock.advance_to(self.version() + version_at(RECOVERY_SKIP_MS));
            self.end_recordings();
        }
    }

    /// Ends all recordings, which makes every existing cursor invalid.
    pub(super) fn end_recordings(&mut self) {
        self.history.recordings = Recordings::default();
        self.history.periods = Periods::default();
    }

    pub(super) fn apply_history_step(&mut self, step: &HistoryStep) -> Applied {
        let (version, now_ms) = (self.version(), self.log_time_ms);
        let (history, mut applied) = (&mut self.history, Outcome::Finished.alone());
        match *step {
            HistoryStep::Record(ref ranges) => {
                ranges.iter().for_each(|range| history.recordings.record(range, version, now_ms));
            }
            HistoryStep::RecordPrevious(ref ranges) => {
                ranges.iter().for_each(|range| history.previous_recordings.record(range, version, now_ms));
            }
            HistoryStep::StopIdle => history.stop_ended_before(now_ms),
            HistoryStep::StopEndedBefore(time_ms) => history.stop_ended_before(time_ms.min(now_ms)),
            HistoryStep::Reserve(ceiling) => history.ceiling = history.ceiling.max(ceiling),
            HistoryStep::Advance(promised) => self.clock.advance_to(promised),
            HistoryStep::SetArchived(is_archived) => {
                history.is_archived = is_archived;
                history.has_idempotency_records &= is_archived;
            }
            HistoryStep::ArchiveRecords => {
                (history.is_archived, history.has_idempotency_records) = (true, true)
            }
            HistoryStep::Trim(through) => {
                history.floor = history.floor.max(through.min(history.buckets.newest()));
                history.buckets.trim(history.floor);
                history.periods.trim(history.floor);
                let below = Bytes::copy_from_slice(&Position::after(history.floor).key());
                applied.changes.push(Change::Trim { space: HISTORY, below });
            }
        }
        applied
    }

    /// Appends the history's inserts to the changes of a command that has just been applied.
    #[inline(never)]
    pub(super) fn add_to_history(
        &mut self,
        command: &WriteCommand,
        keys: &impl KeyVersions,
        applied: &mut Applied,
    ) {
        if matches!(command.step(), Some(Step::History(_))) {
            return;
        }
        self.history.latest = self.version();
        let recorded = applied.changes.iter().filter_map(|change| self.event_of(change, applied.cause, keys));
        let mut events: SmallVec<(Bytes, Event), 1> = recorded.collect();
        if events.is_empty() {
            return;
        }
        events.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let transaction = match command.step() {
            Some(Step::Decide { transaction, .. } | Step::Finish { transaction, .. }) => transaction.number,
            // The state hash serves as the transaction id: it is the same on all replicas, and differs between commands
            // and between shards.
            _ => self.state_hash,
        };
        let (mut bytes, count) = (0, events.len());
        pieces::divide_large_values(&mut events);
        for (ordinal, (key, event)) in (0..).zip(&events) {
            let position = Position {
                version: applied.version,
                transaction: transaction.max(1),
                imported: None,
                ordinal,
            };
            let previous =
                match !matches!(event, Event::Piece(_)) && self.history.previous_recordings.contains(key) {
                    true => keys.previous_value(key),
                    false => Previous::Unknown,
                };
            let (inserts, size) = record::inserts(position, key, event, &previous);
            applied.changes.extend(inserts);
            bytes += size;
        }
        self.count_records(applied.version, count, bytes);
    }

    /// Appends the history's inserts for a sum that has been released from escrow.
    pub(super) fn add_sum_to_history(&mut self, sum: &Sum, changes: &mut Changes) {
        if !self.history.recordings.contains(&sum.key) {
            return;
        }
        let position = Position {
            version: sum.version,
            transaction: sum.transaction.max(1),
            imported: None,
            ordinal: FIRST_SUM_ORDINAL + sum.position,
        };
        let previous = match self.history.previous_recordings.contains(&sum.key) {
            true => sum.previous.map_or(Previous::Absent, |value| Previous::Value(counter::format(value))),
            false => Previous::Unknown,
        };
        let event = Event::Put { value: Some(sum.value.clone()), deadline: sum.deadline };
        let (inserts, bytes) = record::inserts(position, &sum.key, &event, &previous);
        changes.extend(inserts);
        self.count_records(sum.version, 1, bytes);
    }

    /// Accounts for `count` changes at one version, whose records have this size.
    fn count_records(&mut self, version: u64, count: usize, bytes: u64) {
        self.history.buckets.add(version, bytes, self.log_time_ms);
        self.history.periods.on_recorded(version);
        self.history.changes_total += count as u64;
        // The size is not hashed, because it can differ: a replica whose copy of a value is corrupt records a touch
        // without the value.
        self.mix(self.history.changes_total, 30 << 32, &[]);
    }

    /// What the history records for a change, if anything.
    fn event_of(&self, change: &Change, cause: Cause, keys: &impl KeyVersions) -> Option<(Bytes, Event)> {
        let recorded = |key: &Bytes| self.history.recordings.contains(key).then(|| key.clone());
        match change {
            Change::Put { key, value, deadline, .. } | Change::Computed { key, value, deadline, .. } => {
                let key = recorded(key)?;
                let value = (value.len() <= self.history.value_bytes_max()).then(|| value.clone());
                Some((key, Event::Put { value, deadline: *deadline }))
            }
            Change::Touch { key, deadline } => {
                Some((recorded(key)?, Event::Put { value: keys.touched_value(key), deadline: *deadline }))
            }
            Change::Delete { key } => match cause {
                Cause::Write => Some((recorded(key)?, Event::Delete)),
                Cause::Expiry => Some((recorded(key)?, Event::Expire)),
            },
            Change::Renew { .. }
            | Change::Insert { .. }
            | Change::Remove { .. }
            | Change::Trim { .. }
            | Change::DeleteRange { .. }
            | Change::DeleteWhere { .. } => None,
        }
    }
}
