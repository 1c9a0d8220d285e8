//! Inspects a log's directory: the manifest, the files that it lists, and the chain of batches through all segments.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use krita_runtime::CollectTree as _;
use serde::Serialize;

use crate::format::{BLOCK, CHECKPOINT_PREFIX, MANIFEST_PREFIX, SEGMENT_PREFIX, number_after};
use crate::inspect::checkpoint::{CheckpointReport, inspect_checkpoint};
use crate::inspect::finding::{Findings, Severity};
use crate::inspect::manifest::{CheckpointSummary, ManifestReport, inspect_manifest};
use crate::inspect::segment::{LogContext, RecordCounts, SegmentState, SegmentSummary, Visit, summarize};
use crate::inspect::source::{Directory, ReadAt, Window};
use crate::run::RUN_PREFIX;
use crate::run::inspect::{RunItem, RunReport, inspect_run};
use crate::segment::SegmentHeader;
use crate::types::{Extent, SegmentId, ShardId, Slot, Space};

/// The first and last segment and batch of a log's chain of batches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct ChainSummary {
    /// The oldest segment that exists.
    #[serde(rename = "oldest_segment")]
    pub oldest: SegmentId,
    /// The newest segment: the one that was being written.
    #[serde(rename = "newest_segment")]
    pub newest: SegmentId,
    /// The number of the oldest batch that exists.
    pub first_sequence: u64,
    /// The number of the last batch.
    pub last_sequence: u64,
    /// Whether the last batch is a seal, or is followed by a segment header.
    pub sealed: bool,
}

/// A log directory's contents and problems.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogReport {
    /// The manifest that recovery would use; `None` if there is no valid one.
    pub manifest: Option<ManifestReport>,
    /// The log properties that the files were checked against; `None` if neither a valid manifest nor the caller
    /// provided them.
    pub context: Option<LogContext>,
    /// The segments in order, followed by the segment files that hold no segment.
    pub segments: Vec<SegmentSummary>,
    /// The runs that the manifest names, by shard, newest first.
    pub runs: Vec<RunReport>,
    /// The checkpoint files that the manifest names, by shard.
    pub checkpoints: Vec<CheckpointReport>,
    /// The chain over all segments.
    pub chain: Option<ChainSummary>,
    /// The counts of all valid records.
    pub records: RecordCounts,
    /// The counts of valid records per shard.
    pub shards: BTreeMap<ShardId, RecordCounts>,
    /// The problems found.
    pub findings: Findings,
}

/// Checks a log's directory by the rules of recovery, and continues past corruption. `nonce` overrides the nonce in the
/// manifest, so that a log with a lost manifest can be read. `visit` is called with every valid batch and record in log
/// order.
///
/// # Errors
/// If reading or `visit` fails.
pub fn inspect_log(
    directory: &dyn Directory,
    nonce: Option<u64>,
    visit: &mut Visit<'_>,
) -> io::Result<LogReport> {
    let mut names = directory.names()?;
    names.sort_by_key(|name| (number_after(name.as_ref(), SEGMENT_PREFIX), name.clone()));
    let mut findings = Findings::default();
    let manifest = find_manifest(directory, &names, &mut findings)?;
    let identity = manifest.as_ref().and_then(|manifest| manifest.identity);
    let context = match (nonce, identity) {
        (Some(nonce), Some(identity)) => Some(LogContext { nonce, ..identity.context() }),
        (None, Some(identity)) => Some(identity.context()),
        (Some(nonce), None) => Some(LogContext::with_nonce(nonce)),
        (None, None) => None,
    };
    let manifest = manifest.filter(|manifest| manifest.is_valid);
    let mut report = LogReport {
        manifest,
        context,
        segments: Vec::new(),
        runs: Vec::new(),
        checkpoints: Vec::new(),
        chain: None,
        records: RecordCounts::default(),
        shards: BTreeMap::new(),
        findings,
    };
    if let Some(context) = context {
        report.scan_segments(directory, &names, context, visit)?;
        report.check_chain();
        report.check_references();
        report.check_named_files(directory, context)?;
    }
    report.check_names(&names);
    Ok(report)
}

/// Returns the highest-numbered manifest whose first frame is valid. If there is none, returns one that at least
/// identifies the log.
fn find_manifest(
    directory: &dyn Directory,
    names: &[String],
    findings: &mut Findings,
) -> io::Result<Option<ManifestReport>> {
    let numbered =
        names.iter().filter_map(|name| Some((number_after(name.as_ref(), MANIFEST_PREFIX)?, name)));
    let mut numbered: Vec<(u64, &String)> = numbered.collect();
    numbered.sort_unstable();
    let mut damaged = None;
    while let Some((number, name)) = numbered.pop() {
        let file = directory.open(name)?;
        let mut found = inspect_manifest(file.as_ref(), name, &mut |_| Ok(()))?;
        findings.append(std::mem::take(&mut found.findings));
        if found.is_valid {
            for (_, older) in numbered {
                findings.notice(older, 0, format!("an older manifest; {name} is used instead"));
            }
            return Ok(Some(found));
        }
        let has_later_files = number > 1 || names.iter().any(|name| is_of_a_log(name) && !is_manifest(name));
        if numbered.is_empty() && has_later_files && !findings.has_corruption() {
            findings.add_corruption(name, 0, "the manifest's first frame is invalid");
        }
        damaged = damaged.or(Some(found).filter(|found| found.identity.is_some()));
    }
    if damaged.is_none() && !names.iter().any(|name| is_manifest(name)) {
        match names.iter().find(|name| is_of_a_log(name)) {
            Some(name) => findings.add_corruption(name, 0, "the directory has log files but no manifest"),
            None => findings.notice("", 0, "the directory has no log files"),
        }
    }
    Ok(damaged)
}

fn is_manifest(name: &str) -> bool {
    number_after(name.as_ref(), MANIFEST_PREFIX).is_some()
}

fn is_of_a_log(name: &str) -> bool {
    is_manifest(name)
        || number_after(name.as_ref(), SEGMENT_PREFIX).is_some()
        || name.starts_with(CHECKPOINT_PREFIX)
        || name.starts_with(RUN_PREFIX)
}

impl LogReport {
    fn scan_segments(
        &mut self,
        directory: &dyn Directory,
        names: &[String],
        context: LogContext,
        visit: &mut Visit<'_>,
    ) -> io::Result<()> {
        let mut order = Vec::new();
        for name in names.iter().filter(|name| number_after(name.as_ref(), SEGMENT_PREFIX).is_some()) {
            let file = directory.open(name)?;
            let mut window = Window::new(file.as_ref())?;
            let header = SegmentHeader::decode(window.get(0, BLOCK as usize)?, context.nonce);
            let generation = header.map(|header| header.segment).filter(|segment| *segment != SegmentId(0));
            // Files without a segment come last.
            order.push((generation.is_none(), generation, name));
        }
        order.sort();
        for (_, _, name) in order {
            let file = directory.open(name)?;
            let summary = summarize(file.as_ref(), name, context, &mut self.findings, visit)?;
            self.records.add(&summary.records);
            for (shard, counts) in &summary.shards {
                self.shards.entry(*shard).or_default().add(counts);
            }
            self.segments.push(summary);
        }
        Ok(())
    }

    /// Checks that each segment ends where the next one begins, and that no other file has a batch after the end of the
    /// newest segment. These are rules 5 and 6 of recovery.
    fn check_chain(&mut self) {
        let findings = &mut self.findings;
        let used: Vec<&SegmentSummary> =
            self.segments.iter().filter(|segment| segment.state == SegmentState::Used).collect();
        for pair in used.windows(2) {
            check_succession(pair[0], pair[1], findings);
        }
        let newest = used.last().copied();
        if let Some(newest) = newest
            && let Some(what) = &newest.torn
        {
            let what = format!(
                "{what}: a torn write, or corruption in a batch not known to be durable; recovery truncates it"
            );
            let sequences = Some((newest.next_sequence, newest.next_sequence));
            findings.note(Severity::Notice, &newest.file, newest.end, what, sequences);
        }
        let next_sequence = newest.map_or(1, |newest| newest.next_sequence);
        for segment in &self.segments {
            let later =
                segment.strays.iter().filter(|stray| stray.last >= next_sequence).max_by_key(|it| it.last);
            if let Some(stray) = later {
                let what = format!(
                    "an invalid segment header, followed by batch {} at byte {}",
                    stray.last, stray.last_offset
                );
                let sequences = Some((next_sequence, stray.last));
                findings.note(Severity::Corruption, &segment.file, 0, what, sequences);
            }
        }
        self.chain = newest.zip(used.first()).map(|(newest, oldest)| ChainSummary {
            oldest: oldest.segment,
            newest: newest.segment,
            first_sequence: oldest.first_sequence,
            last_sequence: newest.next_sequence.saturating_sub(1),
            sealed: newest.sealed || newest.batches == 0,
        });
    }

    /// Checks that each shard's replay segment exists, and that no segment is missing between the oldest replay segment
    /// and the newest segment.
    fn check_references(&mut self) {
        let Some(manifest) = &self.manifest else { return };
        let generations: BTreeMap<SegmentId, &SegmentSummary> = self
            .segments
            .iter()
            .filter(|segment| segment.state == SegmentState::Used)
            .map(|segment| (segment.segment, segment))
            .collect_tree();
        let (findings, name) = (&mut self.findings, &manifest.file);
        for shard in &manifest.shards {
            // Runs may hold hidden slots that point to reclaimed segments, so their segments are not checked here.
            let replay = shard.replay_segment;
            if !generations.contains_key(&replay) {
                findings.add_corruption(
                    name,
                    0,
                    format!("{} needs {replay}, whose file is missing", shard.shard),
                );
            }
            let end = self.chain.map_or(0, |chain| chain.last_sequence);
            if shard.hard_state_sequence > end {
                let what = format!(
                    "the log ends with batch {end}, but the manifest of {} records batch {} as durable",
                    shard.shard, shard.hard_state_sequence
                );
                let sequences = Some((end.saturating_add(1), shard.hard_state_sequence));
                findings.note(Severity::Corruption, name, 0, what, sequences);
            }
        }
        let oldest = manifest.shards.iter().map(|shard| shard.replay_segment).min();
        if let (Some(oldest), Some(chain)) = (oldest, self.chain) {
            let mut expected = oldest;
            // Iterate over the existing segments, not over the range of IDs, because a corrupt ID may be huge.
            for generation in generations.range(oldest..).map(|(generation, _)| *generation) {
                if generation > expected && expected > oldest {
                    let last = SegmentId(generation.0 - 1);
                    let what = format!(
                        "{expected} to {last} are missing, but the log continues up to {}",
                        chain.newest
                    );
                    findings.add_corruption(name, 0, what);
                }
                expected = SegmentId(generation.0.saturating_add(1));
            }
        }
    }

    /// Checks that the runs and checkpoint files in the manifest exist and match it.
    fn check_named_files(&mut self, directory: &dyn Directory, context: LogContext) -> io::Result<()> {
        let shards = self.manifest.as_ref().map_or(&[][..], |manifest| &manifest.shards);
        let findings = &mut self.findings;
        let used = self.segments.iter().filter(|segment| segment.state == SegmentState::Used);
        let ends: BTreeMap<SegmentId, u64> =
            used.map(|segment| (segment.segment, segment.end)).collect_tree();
        for shard in shards {
            let mut lost = LostKeys { ends: &ends, keys: BTreeMap::new(), omitted: 0 };
            let first = self.runs.len();
            // Oldest first, so that a newer run's entry for a key replaces an older one's.
            for run in shard.runs.iter().rev() {
                let Some(file) = open_named(directory, &run.file, shard.shard, findings)? else { continue };
                let (older_keys, older_omitted) = (lost.keys.clone(), lost.omitted);
                let mut found = inspect_run(file.as_ref(), &run.file, context, &mut |item| {
                    let is_in_use =
                        run.ranges.is_empty() || run.ranges.iter().any(|range| range.contains(item.key));
                    // Only data keys point into the log, and a key of another space cannot hide a data key.
                    if run.space == Space::DATA && is_in_use {
                        lost.check(&item);
                    }
                    Ok(())
                })?;
                // Only a node can evaluate a predicate, and the values that it hides are freed before their slots.
                if run.space == Space::DATA && found.predicates > 0 && !older_keys.is_empty() {
                    lost.keys.retain(|key, value| older_keys.get(key) != Some(value));
                    lost.omitted -= older_omitted;
                    findings.notice(&run.file, 0, "cannot check the values of older runs during a purge");
                }
                let recorded = (run.length, run.root, run.items);
                if !found.findings.has_corruption() && (found.length, found.root, found.items) != recorded {
                    findings.add_corruption(&run.file, 0, "the run file does not match the manifest");
                }
                findings.append(std::mem::take(&mut found.findings));
                self.runs.push(found);
            }
            self.runs[first..].reverse();
            let newest =
                shard.runs.iter().find(|run| run.space == Space::DATA).map_or("", |run| run.file.as_str());
            lost.report(newest, shard.shard, findings);
            let CheckpointSummary::File { file: name, length, root } = &shard.checkpoint else { continue };
            let Some(file) = open_named(directory, name, shard.shard, findings)? else { continue };
            let mut found = inspect_checkpoint(file.as_ref(), name, context)?;
            let meta = found.meta.as_ref().map(|meta| (meta.applied, meta.term, meta.generation));
            let right = (found.length, found.root) == (*length, *root)
                && meta == Some((shard.applied, shard.term, shard.generation));
            if !found.findings.has_corruption() && !right {
                findings.add_corruption(name, 0, "the checkpoint file does not match the manifest");
            }
            findings.append(std::mem::take(&mut found.findings));
            self.checkpoints.push(found);
        }
        Ok(())
    }

    /// Reports the files that the manifest does not list.
    fn check_names(&mut self, names: &[String]) {
        let named: BTreeSet<&str> = self
            .runs
            .iter()
            .map(|run| run.file.as_str())
            .chain(self.checkpoints.iter().map(|checkpoint| checkpoint.file.as_str()))
            .collect_tree();
        for name in names {
            let may_be_orphan = name.starts_with(RUN_PREFIX) || name.starts_with(CHECKPOINT_PREFIX);
            if !is_of_a_log(name) {
                self.findings.notice(name, 0, "not a log file");
            } else if may_be_orphan && self.manifest.is_some() && !named.contains(name.as_str()) {
                self.findings.notice(name, 0, "an unreferenced file; the next start deletes it");
            }
        }
    }
}

/// Collects a shard's keys whose slots point outside every batch. Hidden slots are ignored, because they may point to
/// reclaimed segments.
struct LostKeys<'a> {
    /// Where the chain of batches ends in each segment that exists.
    ends: &'a BTreeMap<SegmentId, u64>,
    keys: BTreeMap<Vec<u8>, SegmentId>,
    /// How many keys were omitted because `keys` was full.
    omitted: u64,
}

/// The maximum number of lost keys that are listed.
const LOST_MAX: usize = 100_000;

impl LostKeys<'_> {
    /// Checks an item. Runs must be visited from the oldest to the newest.
    fn check(&mut self, item: &RunItem<'_>) {
        self.keys.remove(item.key);
        let is_there = |extent: &&Extent| {
            let end = u64::from(extent.offset) + u64::from(extent.length);
            self.ends.get(&extent.segment).is_some_and(|there| end <= *there)
        };
        if let Some(gone) = item.slot.into_iter().flat_map(Slot::extents).find(|extent| !is_there(extent)) {
            if self.keys.len() < LOST_MAX {
                self.keys.insert(item.key.to_vec(), gone.segment);
            } else {
                self.omitted += 1;
            }
        }
    }

    fn report(self, file: &str, shard: ShardId, findings: &mut Findings) {
        let mut by_segment: BTreeMap<SegmentId, (u64, &[u8])> = BTreeMap::new();
        for (key, segment) in &self.keys {
            by_segment.entry(*segment).or_insert((0, key)).0 += 1;
        }
        for (segment, (count, first)) in by_segment {
            let first = first.escape_ascii();
            let what = format!(
                "{count} keys of {shard} refer to parts of {segment} that hold no batch; the first is \"{first}\""
            );
            findings.add_corruption(file, 0, what);
        }
        if self.omitted > 0 {
            let what = format!("up to {} more keys of {shard} may have lost their values", self.omitted);
            findings.notice(file, 0, what);
        }
    }
}

/// Opens a file that the manifest names.
fn open_named<'d>(
    directory: &'d dyn Directory,
    name: &str,
    shard: ShardId,
    findings: &mut Findings,
) -> io::Result<Option<Box<dyn ReadAt + 'd>>> {
    match directory.open(name) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            findings.add_corruption(name, 0, format!("{shard} needs this file, but it is missing"));
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Checks that a segment ends where the next one's header says.
fn check_succession(before: &SegmentSummary, after: &SegmentSummary, findings: &mut Findings) {
    let name = &before.file;
    if before.segment == after.segment {
        findings.add_corruption(&after.file, 0, format!("{} is also stored in {name}", after.segment));
        return;
    }
    let torn = before.torn.clone();
    if before.segment.0.checked_add(1) != Some(after.segment.0) {
        // The segments between these two were reused, so the true end of the earlier one is unknown.
        if let Some(what) = torn {
            let what = format!("{what}: torn or corrupt; the next segment no longer exists");
            findings.notice(name, before.end, what);
        }
        return;
    }
    if (before.next_sequence, before.last_checksum) != (after.first_sequence, after.previous) {
        let what = torn.unwrap_or_else(|| "no valid batch".to_owned());
        let last = after.first_sequence.saturating_sub(1);
        let what = match last >= before.next_sequence {
            true => format!("{what}, followed by {}", after.segment),
            false => format!("the header of {} does not match the preceding batch", after.segment),
        };
        let sequences = Some((before.next_sequence, last.max(before.next_sequence)));
        findings.note(Severity::Corruption, name, before.end, what, sequences);
    }
}
