//! Recovery of a corrupt log: decides which of each shard's records can be trusted, and where the log continues.
//!
//! This follows "Protocol-Aware Recovery for Consensus-Based Storage" (Alagappan et al., FAST '18): corruption never
//! silently truncates a log, and never takes down an entire node. A shard that cannot have lost anything stays sound.
//! Any other is *suspect*: it may have lost entries or a vote that it acknowledged. It retains its entries up to the
//! corruption, and does not count towards a quorum until a leader has repaired it.
//!
//! When the chain of batches has a gap in the part that a shard replays, the shard is sound if, after the last gap,
//!
//! - its hard state was written again, or the manifest's copy is newer than the gap; and
//! - its entries are *proven*: an entry was written that replaces all entries after the checkpoint, or one whose
//!   predecessor was there before the gap and has the same term. All entries of a term come from one leader's log
//!   (Raft, Log Matching), so the entry continues what was there before the gap. It also replaces any entries with
//!   its own or a higher index that the gap may have held.
//!
//! The verdict is one manifest frame, written before anything else in the log may change. It persists the suspect marks
//! and records which batches are ignored, so that the next recovery does not evaluate the same corruption again. The
//! log continues in a new segment with a higher ID than any seen, and no existing data is overwritten.
//!
//! ```text
//!   entries of a shard      5  6  7 ░░░░ 9 10            term of 8 unknown: 9 and 10 are not proven
//!                           └──┬──┘ from          to     next segment
//!                           kept    └───── ignored ──────┘
//! ```

use std::collections::VecDeque;
use std::io;

use crate::chain::End;
use crate::error::Corruption;
use crate::format::{BLOCK, SLICES_VERSION};
use crate::log::Head;
use crate::manifest::{ManifestChange, Settled, ShardRecord};
use crate::recovery::Recovery;
use crate::replay::Replaying;
use crate::segment::{self, SEGMENT_BODY, SegmentFile, SegmentHeader, Segments};
use crate::shard::{EntryLocation, Shard};
use crate::types::{Index, LogPosition, SegmentId};

/// How far the sequence number jumps when a log's tail is lost, so that it exceeds the number of any lost batch.
const SEQUENCE_JUMP: u64 = 1 << 20;
/// The reason for a suspect mark is truncated to this length.
pub(crate) const REASON_BYTES_MAX: usize = 512;

/// Amends the reason of a suspect mark after a loss. A reason that ends with an OS error would otherwise pass for a
/// read error, from which the node recovers without a leader. Other reasons, including amended ones, stay as they are.
pub fn note_lost_writes(reason: &mut String) {
    const SUFFIX: &str = "; lost writes";
    if reason.ends_with(')') && reason.contains("(os error ") {
        let end = reason.floor_char_boundary(REASON_BYTES_MAX - SUFFIX.len());
        reason.replace_range(end.., SUFFIX);
    }
}

/// A shard's checkpointed index and last index at some point of replay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogBounds {
    pub(crate) applied: Index,
    pub(crate) last: Index,
}

/// Tracks whether a shard has recovered from a gap that may have held its records.
pub(crate) struct PossibleLoss {
    pub(crate) corruption: Corruption,
    /// If the entries after the gap stay unproven, the shard's records are ignored from this batch on.
    from: u64,
    /// The shard's entries before batch `from`.
    kept: VecDeque<EntryLocation>,
    /// Whether the hard state is newer than the last gap.
    pub(crate) is_hard_state_known: bool,
    pub(crate) is_proven: bool,
    /// The lowest unproven entry after the gap.
    first_unproven: Option<Index>,
    /// Set after an invalid record. No later record can prove the entries.
    pub(crate) is_unprovable: bool,
}

impl PossibleLoss {
    pub(crate) fn new(
        corruption: Corruption,
        from: u64,
        is_hard_state_known: bool,
        kept: VecDeque<EntryLocation>,
    ) -> Self {
        let (is_proven, first_unproven, is_unprovable) = (false, None, false);
        Self { corruption, from, kept, is_hard_state_known, is_proven, first_unproven, is_unprovable }
    }

    /// Records another gap.
    pub(crate) fn again(
        &mut self,
        from: u64,
        is_hard_state_known: bool,
        image: impl FnOnce() -> VecDeque<EntryLocation>,
    ) {
        // Keep `first_unproven` if it is set: an entry that was unproven after an earlier gap cannot prove anything
        // after the new gap.
        if self.is_proven {
            (self.from, self.kept, self.first_unproven) = (from, image(), None);
        }
        self.is_proven = false;
        self.is_hard_state_known = is_hard_state_known;
    }

    /// Records a complete entry. `continues` is true if its predecessor has the same term.
    pub(crate) fn entry(&mut self, index: Index, continues: bool, bounds: LogBounds) {
        if self.is_proven || index > bounds.last.next() {
            return;
        }
        let replaces_all = index <= bounds.applied.next();
        let follows_kept =
            self.first_unproven.is_none_or(|first_unproven| index <= first_unproven) && continues;
        self.is_proven = replaces_all || follows_kept;
        self.first_unproven =
            Some(self.first_unproven.map_or(index, |first_unproven| first_unproven.min(index)));
    }

    /// Records that all entries after `index` were removed.
    pub(crate) fn truncated(&mut self, index: Index, bounds: LogBounds) {
        self.is_proven |= index <= bounds.applied;
        self.first_unproven = self.first_unproven.filter(|first_unproven| *first_unproven <= index);
    }
}

/// Which records of a shard are ignored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cut {
    /// There was no corruption.
    None,
    /// There was corruption, but no record is ignored. Either the shard does not need the missing records, or it has
    /// been marked suspect.
    Nothing,
    /// Records from this batch on are ignored.
    From(u64),
    /// All records are ignored.
    All,
}

/// A shard after replay, with its verdict.
pub(crate) struct EvaluatedShard {
    pub(crate) shard: Shard,
    pub(crate) record: ShardRecord,
    cut: Cut,
    /// Whether the manifest's record must be updated.
    is_changed: bool,
}

/// Decides which of a shard's records are ignored, and whether it is suspect.
pub(crate) fn evaluate(replaying: Replaying, format_version: u16) -> EvaluatedShard {
    let Replaying { mut shard, mut record, loss, ahead_since, .. } = replaying;
    let (mut cut, mut reason) = (Cut::None, None);
    if let Some(loss) = loss {
        let what = loss.corruption.to_string();
        let proven = loss.is_proven && !loss.is_unprovable;
        cut = match ahead_since {
            None if proven => Cut::Nothing,
            Some(since) if proven => Cut::From(since),
            None | Some(_) => {
                shard.restore(loss.kept);
                Cut::From(loss.from)
            }
        };
        reason = (cut != Cut::Nothing || !loss.is_hard_state_known).then_some(what);
    } else if let Some(since) = ahead_since {
        cut = Cut::From(since);
        reason = Some(format!("{}: entries after {} are missing", record.shard, shard.last()));
    }
    if matches!(cut, Cut::From(_)) {
        let settled = record.tail.settled;
        if settled.from < settled.to && settled.to > record.tail.replay.sequence {
            // The manifest can record only one range of ignored batches per shard, so ignore all of the shard's
            // records.
            shard.restore(VecDeque::new());
            cut = Cut::All;
        }
    }
    shard.gap = false;
    let is_corrupt = shard.damaged.is_some() && !shard.is_unreadable();
    let mut is_changed = cut != Cut::None || record.damaged != is_corrupt;
    if let Some(corruption) = shard.damaged.as_ref().filter(|_| !record.damaged) {
        // A replica that has its log and its membership has broken no promise. Earlier releases need the mark if the
        // manifest records the corruption.
        if (format_version >= SLICES_VERSION || !is_corrupt) && !shard.checkpoint.configuration.is_empty() {
            tracing::error!(shard = %record.shard, %corruption, "cannot open this replica's state");
        } else if is_corrupt {
            reason = reason.or_else(|| Some(corruption.to_string()));
        } else if shard.suspect.is_none() {
            // This is the node's mark for a read error, which needs no leader once a restart has opened the state.
            reason = reason.or_else(|| Some(format!("damaged: {corruption}")));
            is_changed = true;
        }
    }
    record.damaged = is_corrupt;
    if let Some(reason) = reason {
        tracing::error!(shard = %record.shard, reason, "this replica may have lost acknowledged writes");
        let end = reason.floor_char_boundary(REASON_BYTES_MAX);
        match &mut shard.suspect {
            Some(earlier) => note_lost_writes(earlier),
            None => shard.suspect = Some(reason[..end].to_owned()),
        }
    }
    let commit = shard.hard_state.commit.max(shard.checkpoint.applied);
    shard.hard_state.commit = commit.min(shard.last());
    shard.last_queued = shard.last();
    EvaluatedShard { shard, record, cut, is_changed }
}

impl EvaluatedShard {
    /// Updates the shard's manifest record for a log that continues at `next`.
    fn settle(&mut self, next: LogPosition) {
        let (shard, record) = (&mut self.shard, &mut self.record);
        record.suspect.clone_from(&shard.suspect);
        let tail = &mut record.tail;
        let settled = match self.cut {
            Cut::None => return,
            Cut::Nothing => Settled { before: next.sequence, ..tail.settled },
            Cut::From(from) => Settled { from, to: next.sequence, before: next.sequence },
            Cut::All => Settled::default(),
        };
        tail.hard_state = shard.hard_state;
        tail.hard_state_sequence = next.sequence - 1;
        tail.replay = shard.first_needed().unwrap_or(next);
        tail.settled = if tail.replay == next { Settled::default() } else { settled };
        shard.settled = tail.settled;
    }
}

impl Recovery<'_> {
    /// Persists each shard's recovery verdict, if there was corruption. Returns the new head if the log must continue
    /// in a new segment.
    pub(crate) async fn salvage(
        &self,
        segments: &mut Segments,
        end: &End,
        evaluated: &mut [EvaluatedShard],
    ) -> io::Result<Option<Head>> {
        let needs_new_segment = end.open || evaluated.iter().any(|evaluated| evaluated.cut != Cut::None);
        let head = if needs_new_segment { Some(self.begin_next_segment(segments, end).await?) } else { None };
        let mut changes = Vec::new();
        if let Some(head) = &head {
            let newest = self.manifest.generations().last().copied();
            let used =
                segments.used.keys().copied().filter(|segment| newest.is_none_or(|newest| *segment > newest));
            changes.push(ManifestChange::Generations { used: used.collect(), gone: Vec::new() });
            let next = LogPosition { sequence: head.sequence, segment: head.segment };
            evaluated.iter_mut().for_each(|evaluated| evaluated.settle(next));
        }
        for evaluated in evaluated.iter_mut().filter(|evaluated| evaluated.is_changed) {
            evaluated.record.suspect.clone_from(&evaluated.shard.suspect);
            changes.push(ManifestChange::Put(Box::new(evaluated.record.clone())));
        }
        if !changes.is_empty() {
            self.manifest.appender().await.append(self.runtime, changes).await?;
        }
        Ok(head)
    }

    /// Opens a new segment with a higher ID than all known ones.
    async fn begin_next_segment(&self, segments: &mut Segments, end: &End) -> io::Result<Head> {
        let newest = segments.used.keys().chain(&self.manifest.generations()).max().copied();
        let known = newest.unwrap_or_default().max(self.newest_known());
        // After a lost tail, the sequence number jumps too. Every shard's manifest record accounts for the jump.
        let first_sequence = if end.open { end.sequence_max + SEQUENCE_JUMP } else { end.chain.sequence };
        self.begin_segment(segments, SegmentId(known.0 + 1), first_sequence, end.chain.previous).await
    }

    /// Opens a spare or newly created file as `segment`.
    pub(crate) async fn begin_segment(
        &self,
        segments: &mut Segments,
        segment: SegmentId,
        first_sequence: u64,
        previous: u64,
    ) -> io::Result<Head> {
        let log = self.options.log;
        let mut header = SegmentHeader {
            log,
            file: segments.next_file,
            segment: SegmentId(0),
            first_sequence: 0,
            previous: 0,
        };
        let file = match segments.spare.pop_front() {
            Some(file) => file,
            None => {
                segments.next_file += 1;
                let length = self.manifest.identity.segment_bytes;
                let pause = async |_, _| self.runtime.pause().await;
                segment::make(self.runtime, &self.options.directory, length, header, self.nonce, pause)
                    .await?
            }
        };
        header = SegmentHeader { file: file.number, segment, first_sequence, previous, ..header };
        write_header(&file, &header, self.nonce).await?;
        segments.used.insert(segment, file.clone());
        let (offset, sequence) = (SEGMENT_BODY, first_sequence);
        Ok(Head { segment, file, offset, sequence, previous, sealed: true })
    }

    /// Extends a truncated segment file with zeros, so that it can be reused once its contents are dead.
    pub(crate) async fn lengthen(&self, file: &SegmentFile) -> io::Result<()> {
        const SLICE: u64 = 1 << 20;
        let (block, full_length) = (u64::from(BLOCK), u64::from(self.manifest.identity.segment_bytes));
        let length = file.file.length().await?;
        let mut position = length - length % block;
        while position < full_length {
            let rest = file.file.read_at(position, BLOCK as usize).await?;
            let slice = usize::try_from(SLICE.min(full_length - position)).unwrap_or(BLOCK as usize);
            let mut buffer = file.file.buffer(slice);
            buffer.fill(0);
            buffer[..rest.len()].copy_from_slice(&rest);
            file.file.write_at(buffer, position).await?;
            position += slice as u64;
            self.runtime.pause().await;
        }
        Ok(())
    }
}

/// Writes a segment's header block, durably.
pub(crate) async fn write_header(file: &SegmentFile, header: &SegmentHeader, nonce: u64) -> io::Result<()> {
    let mut block = file.file.buffer(BLOCK as usize);
    header.encode(&mut block, nonce);
    file.file.write_at(block, 0).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_noted_once_and_within_the_length_limit() {
        for padding in [0, 250] {
            let mut reason = format!("{}(os error 5)", "é".repeat(padding));
            note_lost_writes(&mut reason);
            note_lost_writes(&mut reason);
            assert_eq!(reason.matches("; lost writes").count(), 1);
            assert!(reason.len() <= REASON_BYTES_MAX);
        }
    }

    #[test]
    fn entry_between_two_corrupt_log_ranges_cannot_validate_later_entries() {
        let corruption = Corruption {
            file: "log".into(),
            offset: 0,
            what: String::new(),
            sequences: None,
            unreadable_bytes: None,
        };
        let last = |last| LogBounds { applied: Index(10), last: Index(last) };
        let mut loss = PossibleLoss::new(corruption, 2, true, VecDeque::new());
        // The term of entry 21 differs from that of entry 20, which the gap may have replaced.
        loss.entry(Index(21), false, last(20));
        loss.again(4, true, VecDeque::new);
        loss.entry(Index(22), true, last(21));
        assert!(!loss.is_proven && loss.from == 2);
        // This replacement of entry 21 has the same term as entry 20.
        loss.entry(Index(21), true, last(22));
        assert!(loss.is_proven);
    }
}
