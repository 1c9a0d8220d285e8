//! The manifest's records of shards and segments, the changes to them, and their codec.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use krita_runtime::ByteReader;

use crate::format::{DiskFields as _, length_u32, put_string};
use crate::run::{PlacedFile, Placement, RunRecord};
use crate::types::{
    CheckpointMeta, HardState, Index, LogPosition, ReplicaId, SegmentId, ShardId, Space, Term,
};

/// The tag that wraps a change with files, and appends their placements.
const WITH_PLACEMENTS: u8 = 9;

/// Where a checkpoint's metadata is stored. The metadata consists of the membership and the state machine's own state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MetaLocation {
    /// In the manifest itself.
    Inline {
        /// Membership.
        configuration: Bytes,
        /// The state machine's metadata.
        machine: Bytes,
    },
    /// In a file, because it is too long for the manifest. From format 7 on, a short membership is repeated here, so
    /// that the replica can vote without the file. It is empty otherwise.
    File(MetaFileRecord, Bytes),
}

/// What the manifest records of a checkpoint file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MetaFileRecord {
    /// The number in its name.
    pub(crate) number: u64,
    /// Its length in bytes.
    pub(crate) length: u64,
    /// A checksum over the checksums of all blocks.
    pub(crate) root: u64,
}

/// Everything that the manifest records of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ShardRecord {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
    pub(crate) generation: u64,
    pub(crate) applied: Index,
    pub(crate) term: Term,
    pub(crate) meta: MetaLocation,
    /// The files of all runs as of `applied`. Within a key space, those of the newest run come first.
    pub(crate) runs: Vec<PlacedFile>,
    /// The floors of the secondary spaces that were trimmed, as of `applied`.
    pub(crate) floors: BTreeMap<Space, Bytes>,
    pub(crate) tail: ReplayRecord,
    /// Why the replica is suspect, if it may have lost acknowledged data.
    pub(crate) suspect: Option<String>,
    /// Whether the checkpoint is corrupt. Its files are then unusable, but are kept until the checkpoint is replaced.
    pub(crate) damaged: bool,
}

/// Recovery's decision about which of a shard's records to ignore in a corrupt log. `from <= to <= before`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Settled {
    /// Records in the batches `from..to` are ignored.
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// Gaps in the batches before this one have already been handled.
    pub(crate) before: u64,
}

impl Settled {
    /// Whether records of this batch are ignored.
    pub(crate) fn hides(&self, sequence: u64) -> bool {
        (self.from..self.to).contains(&sequence)
    }
}

/// The state from which a shard's replay starts. `replay.sequence <= hard_state_sequence + 1`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReplayRecord {
    pub(crate) hard_state: HardState,
    /// The sequence number of a durable batch. `hard_state` reflects all hard-state records up to this batch.
    pub(crate) hard_state_sequence: u64,
    /// The first batch that may hold a record which the shard still needs.
    pub(crate) replay: LogPosition,
    /// Known corruption in the log after `replay`.
    pub(crate) settled: Settled,
}

/// One change to the manifest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ManifestChange {
    /// Inserts or replaces the shard's record.
    Put(Box<ShardRecord>),
    /// Advances the shard's replay position.
    Advance(ShardId, ReplayRecord),
    /// The shard was removed.
    Remove(ShardId),
    /// Replaces the shard's runs with these, newest first. They hold the same state as the old ones.
    Runs(ShardId, Vec<PlacedFile>),
    /// Marks the shard's replica as suspect for this reason; `None` clears the mark.
    Suspect(ShardId, Option<String>),
    /// Adds the segments that are newly in use, and removes those that are about to be reused.
    Generations {
        /// The segments that are newly in use, in ascending order. All have higher IDs than any segment recorded
        /// before.
        used: Vec<SegmentId>,
        /// The segments that are no longer in use.
        gone: Vec<SegmentId>,
    },
}

impl ManifestChange {
    /// Removes the optional part of the placements, for a manifest below format 7.
    pub(crate) fn omit_since(&mut self) {
        self.files_mut().into_iter().flatten().for_each(|file| file.placement.since = None);
    }

    fn files_mut(&mut self) -> Option<&mut Vec<PlacedFile>> {
        match self {
            Self::Put(record) => Some(&mut record.runs),
            Self::Runs(_, runs) => Some(runs),
            Self::Advance(..) | Self::Remove(_) | Self::Suspect(..) | Self::Generations { .. } => None,
        }
    }

    /// The change's files, if their placements need format 7.
    pub(crate) fn placed_files(&self) -> Option<&[PlacedFile]> {
        let files = match self {
            Self::Put(record) => &record.runs,
            Self::Runs(_, runs) => runs,
            Self::Advance(..) | Self::Remove(_) | Self::Suspect(..) | Self::Generations { .. } => {
                return None;
            }
        };
        files.iter().any(|file| !file.placement.is_default()).then_some(files)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let placed = self.placed_files();
        out.extend(placed.map(|_| WITH_PLACEMENTS));
        self.encode_plain(out);
        placed.into_iter().flatten().for_each(|file| file.placement.encode(out));
    }

    fn encode_plain(&self, out: &mut Vec<u8>) {
        match self {
            Self::Put(record) => {
                let has_spaces = has_spaces(&record.runs) || !record.floors.is_empty();
                out.push(if has_spaces { 7 } else { 1 });
                record.encode(out);
                if has_spaces {
                    put_spaces(out, &record.runs);
                    put_floors(out, &record.floors);
                }
            }
            Self::Advance(shard, tail) => {
                out.push(2);
                out.extend_from_slice(&shard.0.to_le_bytes());
                tail.encode(out);
            }
            Self::Remove(shard) => {
                out.push(3);
                out.extend_from_slice(&shard.0.to_le_bytes());
            }
            Self::Suspect(shard, reason) => {
                out.push(4);
                out.extend_from_slice(&shard.0.to_le_bytes());
                put_reason(out, reason.as_deref());
            }
            Self::Runs(shard, runs) => {
                out.push(if has_spaces(runs) { 8 } else { 5 });
                out.extend_from_slice(&shard.0.to_le_bytes());
                put_runs(out, runs);
                if has_spaces(runs) {
                    put_spaces(out, runs);
                }
            }
            Self::Generations { used, gone } => {
                out.push(6);
                put_generations(out, used);
                put_generations(out, gone);
            }
        }
    }

    pub(crate) fn decode(reader: &mut ByteReader<'_>) -> Option<Self> {
        let tag = reader.u8()?;
        if tag != WITH_PLACEMENTS {
            return Self::decode_plain(tag, reader);
        }
        let mut change = Self::decode_plain(reader.u8()?, reader)?;
        for file in change.files_mut()? {
            file.placement = Placement::decode(reader)?;
        }
        Some(change)
    }

    fn decode_plain(tag: u8, reader: &mut ByteReader<'_>) -> Option<Self> {
        match tag {
            1 => Some(Self::Put(Box::new(ShardRecord::decode(reader)?))),
            2 => Some(Self::Advance(ShardId(reader.u32()?), ReplayRecord::decode(reader)?)),
            3 => Some(Self::Remove(ShardId(reader.u32()?))),
            4 => Some(Self::Suspect(ShardId(reader.u32()?), decode_reason(reader)?)),
            6 => Some(Self::Generations {
                used: decode_generations(reader)?,
                gone: decode_generations(reader)?,
            }),
            5 => Some(Self::Runs(ShardId(reader.u32()?), decode_runs(reader)?)),
            7 => {
                let mut record = ShardRecord::decode(reader)?;
                decode_spaces(reader, &mut record.runs)?;
                Some(Self::Put(Box::new(ShardRecord { floors: decode_floors(reader)?, ..record })))
            }
            8 => {
                let (shard, mut runs) = (ShardId(reader.u32()?), decode_runs(reader)?);
                decode_spaces(reader, &mut runs)?;
                Some(Self::Runs(shard, runs))
            }
            _ => None,
        }
    }
}

/// Encodes a list of runs: their count (u32), then each run.
fn put_runs(out: &mut Vec<u8>, runs: &[PlacedFile]) {
    out.extend_from_slice(&length_u32(runs.len()).to_le_bytes());
    for PlacedFile { file: run, .. } in runs {
        for field in [run.number, run.length, run.root, run.items] {
            out.extend_from_slice(&field.to_le_bytes());
        }
    }
}

fn decode_runs(reader: &mut ByteReader<'_>) -> Option<Vec<PlacedFile>> {
    let count = reader.u32()?;
    let run = |reader: &mut ByteReader<'_>| {
        let (number, length) = (reader.u64()?, reader.u64()?);
        let file =
            RunRecord { space: Space::DATA, number, length, root: reader.u64()?, items: reader.u64()? };
        Some(PlacedFile { file, placement: Placement::default() })
    };
    (0..count).map(|_| run(reader)).collect()
}

/// Whether a list of runs needs format 5.
fn has_spaces(runs: &[PlacedFile]) -> bool {
    runs.iter().any(|run| run.file.space != Space::DATA)
}

/// Encodes the key space (u8) of each run in a list.
fn put_spaces(out: &mut Vec<u8>, runs: &[PlacedFile]) {
    out.extend(runs.iter().map(|run| run.file.space.0));
}

fn decode_spaces(reader: &mut ByteReader<'_>, runs: &mut [PlacedFile]) -> Option<()> {
    for run in runs {
        run.file.space =
            reader.u8().map(Space).filter(|space| *space == Space::DATA || space.is_secondary())?;
    }
    Some(())
}

/// Encodes a list of floors: their count (u32), then each space (u8) and its floor.
fn put_floors(out: &mut Vec<u8>, floors: &BTreeMap<Space, Bytes>) {
    out.extend_from_slice(&length_u32(floors.len()).to_le_bytes());
    for (space, floor) in floors {
        out.push(space.0);
        put_string(out, floor);
    }
}

fn decode_floors(reader: &mut ByteReader<'_>) -> Option<BTreeMap<Space, Bytes>> {
    let count = reader.u32()?;
    let floor = |reader: &mut ByteReader<'_>| {
        let space = reader.u8().map(Space).filter(|space| space.is_secondary())?;
        Some((space, Bytes::copy_from_slice(reader.string()?)))
    };
    (0..count).map(|_| floor(reader)).collect()
}

/// Encodes a list of segments: their count (u32), then each segment.
fn put_generations(out: &mut Vec<u8>, generations: &[SegmentId]) {
    out.extend_from_slice(&length_u32(generations.len()).to_le_bytes());
    for segment in generations {
        out.extend_from_slice(&segment.0.to_le_bytes());
    }
}

fn decode_generations(reader: &mut ByteReader<'_>) -> Option<Vec<SegmentId>> {
    let count = reader.u32()?;
    (0..count).map(|_| Some(SegmentId(reader.counter()?))).collect()
}

/// Encodes an optional reason: a presence flag (u8), then the text.
fn put_reason(out: &mut Vec<u8>, reason: Option<&str>) {
    out.push(u8::from(reason.is_some()));
    put_string(out, reason.unwrap_or_default().as_bytes());
}

fn decode_reason(reader: &mut ByteReader<'_>) -> Option<Option<String>> {
    let is_present = reader.u8()? == 1;
    let text = String::from_utf8_lossy(reader.string()?).into_owned();
    Some(is_present.then_some(text))
}

impl ReplayRecord {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.hard_state.term.0.to_le_bytes());
        out.push(u8::from(self.hard_state.vote.is_some()));
        out.extend_from_slice(&self.hard_state.vote.unwrap_or(0).to_le_bytes());
        out.extend_from_slice(&self.hard_state.commit.0.to_le_bytes());
        out.extend_from_slice(&self.hard_state_sequence.to_le_bytes());
        out.extend_from_slice(&self.replay.sequence.to_le_bytes());
        out.extend_from_slice(&self.replay.segment.0.to_le_bytes());
        for field in [self.settled.from, self.settled.to, self.settled.before] {
            out.extend_from_slice(&field.to_le_bytes());
        }
    }

    fn decode(reader: &mut ByteReader<'_>) -> Option<Self> {
        let term = Term(reader.u64()?);
        let voted = reader.u8()? == 1;
        let vote = reader.u64()?;
        let hard_state = HardState { term, vote: voted.then_some(vote), commit: Index(reader.u64()?) };
        let hard_state_sequence = reader.u64()?;
        let sequence = reader.counter()?;
        let replay = LogPosition { segment: SegmentId(reader.counter()?), sequence };
        let (from, to) = (reader.u64()?, reader.u64()?);
        let settled = Settled { from, to, before: reader.u64()? };
        Some(Self { hard_state, hard_state_sequence, replay, settled })
    }
}

impl ShardRecord {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.shard.0.to_le_bytes());
        out.extend_from_slice(&self.replica.0.to_le_bytes());
        out.extend_from_slice(&self.generation.to_le_bytes());
        out.extend_from_slice(&self.applied.0.to_le_bytes());
        out.extend_from_slice(&self.term.0.to_le_bytes());
        self.tail.encode(out);
        put_reason(out, self.suspect.as_deref());
        out.push(u8::from(self.damaged));
        match &self.meta {
            MetaLocation::Inline { configuration, machine } => {
                out.push(0);
                put_string(out, configuration);
                put_string(out, machine);
            }
            MetaLocation::File(file, configuration) => {
                out.push(if configuration.is_empty() { 1 } else { 2 });
                out.extend_from_slice(&file.number.to_le_bytes());
                out.extend_from_slice(&file.length.to_le_bytes());
                out.extend_from_slice(&file.root.to_le_bytes());
                if !configuration.is_empty() {
                    put_string(out, configuration);
                }
            }
        }
        put_runs(out, &self.runs);
    }

    fn decode(reader: &mut ByteReader<'_>) -> Option<Self> {
        let shard = ShardId(reader.u32()?);
        let replica = ReplicaId(reader.u64()?);
        let generation = reader.u64()?;
        let applied = Index(reader.u64()?);
        let term = Term(reader.u64()?);
        let tail = ReplayRecord::decode(reader)?;
        let suspect = decode_reason(reader)?;
        let damaged = reader.u8()? == 1;
        let meta = match reader.u8()? {
            0 => MetaLocation::Inline {
                configuration: Bytes::copy_from_slice(reader.string()?),
                machine: Bytes::copy_from_slice(reader.string()?),
            },
            form @ (1 | 2) => {
                let file =
                    MetaFileRecord { number: reader.u64()?, length: reader.u64()?, root: reader.u64()? };
                let configuration =
                    if form == 2 { reader.string().filter(|it| !it.is_empty())? } else { &[] };
                MetaLocation::File(file, Bytes::copy_from_slice(configuration))
            }
            _ => return None,
        };
        let (runs, floors) = (decode_runs(reader)?, BTreeMap::new());
        Some(Self { shard, replica, generation, applied, term, meta, runs, floors, tail, suspect, damaged })
    }

    /// Whether recovery ignores the checkpoint. It tries a corrupt one again unless the replica is suspect, because a
    /// read error may have passed.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.damaged && self.suspect.is_some()
    }

    /// The checkpoint's metadata, if it is in the manifest itself.
    pub(crate) fn inline_meta(&self) -> Option<CheckpointMeta> {
        let MetaLocation::Inline { configuration, machine } = &self.meta else { return None };
        Some(CheckpointMeta {
            applied: self.applied,
            term: self.term,
            configuration: configuration.clone(),
            machine: machine.clone(),
            generation: self.generation,
        })
    }
}

/// The manifest's full state as of some frame.
#[derive(Clone, Default, Debug)]
pub(crate) struct Contents {
    pub(crate) shards: BTreeMap<ShardId, ShardRecord>,
    /// The segments in use. The newest segment is removed from this set only after a newer one is added. So an unlisted
    /// segment is new if its ID is above all listed IDs, and has been reclaimed otherwise.
    pub(crate) generations: BTreeSet<SegmentId>,
}

impl Contents {
    /// Applies a change. Returns false if it is inconsistent with the current state.
    pub(crate) fn apply(&mut self, change: ManifestChange) -> bool {
        let shards = &mut self.shards;
        match change {
            ManifestChange::Put(record) => {
                shards.insert(record.shard, *record);
            }
            ManifestChange::Advance(shard, tail) => match shards.get_mut(&shard) {
                Some(record) => record.tail = tail,
                None => return false,
            },
            ManifestChange::Remove(shard) => return shards.remove(&shard).is_some(),
            ManifestChange::Runs(shard, runs) => match shards.get_mut(&shard) {
                Some(record) => record.runs = runs,
                None => return false,
            },
            ManifestChange::Suspect(shard, reason) => match shards.get_mut(&shard) {
                Some(record) => record.suspect = reason,
                None => return false,
            },
            ManifestChange::Generations { used, gone } => return self.change_generations(used, &gone),
        }
        true
    }

    fn change_generations(&mut self, used: Vec<SegmentId>, gone: &[SegmentId]) -> bool {
        for segment in used {
            if self.generations.last().is_some_and(|newest| *newest >= segment) {
                return false;
            }
            self.generations.insert(segment);
        }
        let newest = self.generations.last().copied();
        gone.iter().all(|segment| Some(*segment) != newest && self.generations.remove(segment))
    }

    /// The changes that rebuild this state from an empty one.
    pub(crate) fn changes(&self) -> Vec<ManifestChange> {
        let generations = ManifestChange::Generations {
            used: self.generations.iter().copied().collect(),
            gone: Vec::new(),
        };
        let shards = self.shards.values().map(|record| ManifestChange::Put(Box::new(record.clone())));
        std::iter::once(generations).chain(shards).collect()
    }

    /// Whether a segment has been reclaimed. A reader with a slot that points into it must look the key up again.
    pub(crate) fn is_gone(&self, segment: SegmentId) -> bool {
        self.generations.last().is_some_and(|newest| segment < *newest)
            && !self.generations.contains(&segment)
    }
}
