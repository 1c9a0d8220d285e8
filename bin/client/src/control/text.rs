//! Formats the reports of `kritactl debug` as text.

use std::io::{self, Write};

use krita_engine::SlotContent;
use krita_engine::inspect::{
    BatchInfo, ChainSummary, CheckpointReport, CheckpointSummary, Findings, FrameInfo, LogReport,
    ManifestReport, RecordCounts, RecordInfo, RecordName, RunItem, RunReport, SegmentState, SegmentSummary,
    Severity, ShardSummary,
};

/// Writes the report on a log's directory.
pub(super) fn log(out: &mut dyn Write, path: &str, report: &LogReport) -> io::Result<()> {
    writeln!(out, "{path}")?;
    if let Some(found) = &report.manifest {
        manifest(out, found)?;
    }
    for summary in &report.segments {
        segment(out, summary)?;
    }
    for run in &report.runs {
        run_lines(out, run)?;
    }
    for found in &report.checkpoints {
        checkpoint_lines(out, found)?;
    }
    if let Some(found) = &report.chain {
        chain(out, found)?;
    }
    writeln!(out, "records: {}", counts(&report.records))?;
    for (shard, of_shard) in &report.shards {
        writeln!(out, "  {shard}: {}", counts(of_shard))?;
    }
    findings(out, &report.findings)
}

fn chain(out: &mut dyn Write, chain: &ChainSummary) -> io::Result<()> {
    let sealed = if chain.sealed { "sealed" } else { "not sealed" };
    writeln!(
        out,
        "chain: batches {} to {} in {} to {}, {sealed}",
        chain.first_sequence, chain.last_sequence, chain.oldest, chain.newest
    )
}

fn counts(counts: &RecordCounts) -> String {
    format!(
        "{} entries, {} truncations, {} hard states, {} relocated; {} chunks; {} bytes of payload",
        counts.entries,
        counts.truncations,
        counts.hard_states,
        counts.relocated,
        counts.chunks,
        counts.payload_bytes
    )
}

/// Writes the findings and the verdict.
pub(super) fn findings(out: &mut dyn Write, findings: &Findings) -> io::Result<()> {
    for finding in findings.iter() {
        let severity = match finding.severity {
            Severity::Corruption => "DAMAGE",
            Severity::Notice => "notice",
        };
        let place = if finding.file.is_empty() { String::new() } else { format!(" {}", finding.file) };
        write!(out, "{severity}{place} byte {}", finding.offset)?;
        if let Some((first, last)) = finding.sequences {
            write!(out, " (batches {first} to {last})")?;
        }
        writeln!(out, ": {}", finding.what)?;
    }
    let more = [Severity::Corruption, Severity::Notice].map(|severity| {
        let kept = findings.iter().filter(|finding| finding.severity == severity).count();
        findings.count(severity) - kept
    });
    if more != [0, 0] {
        writeln!(out, "and {} more corruptions, {} more notices", more[0], more[1])?;
    }
    match findings.count(Severity::Corruption) {
        0 => writeln!(out, "sound"),
        1 => writeln!(out, "damaged in 1 place"),
        count => writeln!(out, "damaged in {count} places"),
    }
}

/// Writes the summary of a segment.
pub(super) fn segment(out: &mut dyn Write, summary: &SegmentSummary) -> io::Result<()> {
    let SegmentSummary { file, length, .. } = summary;
    match summary.state {
        SegmentState::Used => {}
        SegmentState::Spare | SegmentState::Unfinished | SegmentState::Invalid => {
            writeln!(out, "{file}: {}, {length} bytes", summary.state.name())?;
            return summary.strays.iter().try_for_each(|stray| {
                writeln!(out, "  holds batches {} to {} of {}", stray.first, stray.last, stray.segment)
            });
        }
    }
    writeln!(
        out,
        "{file}: {} of {}, {length} bytes, used to byte {}",
        summary.segment, summary.log, summary.end
    )?;
    writeln!(
        out,
        "  batches from {}, next {}: {} valid, {} of them seals; {} bytes of padding",
        summary.first_sequence, summary.next_sequence, summary.batches, summary.seals, summary.padding_bytes
    )?;
    writeln!(out, "  records: {}", counts(&summary.records))
}

/// Writes a description of a batch.
pub(super) fn batch(out: &mut dyn Write, batch: &BatchInfo) -> io::Result<()> {
    let what = if batch.is_seal { "a seal".to_owned() } else { format!("{} records", batch.records) };
    writeln!(
        out,
        "batch {} in {} at byte {}: {} bytes and {} of padding, {what}; checksum {:#018x}, previous {:#018x}",
        batch.sequence,
        batch.segment,
        batch.offset,
        batch.length,
        batch.padding,
        batch.checksum,
        batch.previous
    )
}

/// Writes a description of a record.
pub(super) fn record(out: &mut dyn Write, record: &RecordInfo) -> io::Result<()> {
    write!(out, "  byte {}: {} of {} {}", record.offset, record.name.name(), record.shard, record.replica)?;
    match record.name {
        RecordName::Entry => {
            write!(out, ", {} {} kind {}", record.index, record.term, record.entry_kind)?;
        }
        RecordName::Truncation => write!(out, ", keeps entries through {}", record.index)?,
        RecordName::HardState => match &record.hard_state {
            Some(state) => write!(out, ", {}", hard_state(state))?,
            None => write!(out, ", cannot be parsed")?,
        },
        RecordName::Relocated => {}
    }
    if record.is_chunk() {
        let end = record.chunk_offset.saturating_add(record.length);
        writeln!(out, ", bytes {} to {end} of {}", record.chunk_offset, record.total)
    } else {
        writeln!(out, ", {} bytes", record.length)
    }
}

fn hard_state(state: &krita_engine::HardState) -> String {
    let vote = state.vote.map_or("no vote".to_owned(), |vote| format!("vote for replica{vote}"));
    format!("{}, {vote}, commit {}", state.term, state.commit.0)
}

/// Writes the report on a manifest.
pub(super) fn manifest(out: &mut dyn Write, report: &ManifestReport) -> io::Result<()> {
    let file = &report.file;
    match &report.identity {
        Some(identity) => writeln!(
            out,
            "{file}: {}, nonce {:#018x}, segments of {} bytes",
            identity.log, identity.nonce, identity.segment_bytes
        )?,
        None => writeln!(out, "{file}: {} bytes", report.length)?,
    }
    writeln!(out, "  {} frames to byte {} of {}", report.frames, report.end, report.length)?;
    report.shards.iter().try_for_each(|shard| shard_lines(out, shard))
}

fn shard_lines(out: &mut dyn Write, shard: &ShardSummary) -> io::Result<()> {
    writeln!(
        out,
        "  {}: {}, generation {}, checkpoint at {} {}",
        shard.shard, shard.replica, shard.generation, shard.applied, shard.term
    )?;
    if let Some(reason) = &shard.suspect {
        writeln!(out, "    suspect: {reason}")?;
    }
    match &shard.checkpoint {
        CheckpointSummary::Inline { configuration_bytes, machine_bytes } => {
            writeln!(
                out,
                "    membership {configuration_bytes} bytes, state machine {machine_bytes} bytes, in the manifest"
            )?;
        }
        CheckpointSummary::File { file, length, root } => {
            writeln!(out, "    membership and state machine in {file}: {length} bytes, root {root:#018x}")?;
        }
    }
    for run in &shard.runs {
        write!(out, "    {}: {} keys, {} bytes, root {:#018x}", run.file, run.items, run.length, run.root)?;
        if run.continues_run {
            write!(out, ", in the same run")?;
        }
        for range in &run.ranges {
            write!(out, ", from {}", escaped(&range.start))?;
            range.end.iter().try_for_each(|end| write!(out, " below {}", escaped(end)))?;
        }
        match run.space.is_secondary() {
            true => writeln!(out, ", key space {}", run.space.0)?,
            false => writeln!(out)?,
        }
    }
    for (space, floor) in &shard.floors {
        writeln!(out, "    key space {} is trimmed below {}", space.0, escaped(floor))?;
    }
    writeln!(
        out,
        "    {} as of batch {}; replay from batch {} in {}",
        hard_state(&shard.hard_state),
        shard.hard_state_sequence,
        shard.replay_sequence,
        shard.replay_segment
    )
}

/// Writes a description of a manifest's frame.
pub(super) fn frame(out: &mut dyn Write, frame: &FrameInfo) -> io::Result<()> {
    let whole = if frame.is_full_state { ", full state" } else { "" };
    write!(out, "frame {} at byte {}: {} bytes{whole}", frame.sequence, frame.offset, frame.length)?;
    for change in &frame.changes {
        write!(out, "; {} {}", change.name, change.shard)?;
    }
    writeln!(out)
}

/// Writes the report on a run file, followed by its findings and the verdict.
pub(super) fn run(out: &mut dyn Write, report: &RunReport) -> io::Result<()> {
    run_lines(out, report)?;
    for (segment, bytes) in &report.segments {
        writeln!(out, "  {bytes} bytes in {segment}")?;
    }
    findings(out, &report.findings)
}

fn run_lines(out: &mut dyn Write, report: &RunReport) -> io::Result<()> {
    let RunReport { file, log, shard, number, length, .. } = report;
    writeln!(out, "{file}: run {number} of {shard} of {log}, {length} bytes")?;
    if !report.is_valid {
        return Ok(());
    }
    writeln!(
        out,
        "  {} keys, {} of them tombstones, in {} blocks; root {:#018x}",
        report.items, report.tombstones, report.data_blocks, report.root
    )?;
    writeln!(
        out,
        "  bytes: items {}, large {}, segments {}, filter {}, index {}",
        report.data_bytes, report.large_bytes, report.segments_bytes, report.filter_bytes, report.index_bytes
    )?;
    match &report.keys {
        Some((first, last)) => writeln!(out, "  keys from {} to {}", escaped(first), escaped(last)),
        None => Ok(()),
    }
}

/// Writes one key of a run file.
pub(super) fn run_item(out: &mut dyn Write, item: &RunItem<'_>) -> io::Result<()> {
    write!(out, "{} version {}", escaped(item.key), item.version.0)?;
    let Some(slot) = item.slot else { return writeln!(out, " deleted") };
    if !slot.deadline.is_none() {
        write!(out, " deadline {} ms", slot.deadline.at_ms)?;
    }
    if slot.deadline.is_lease() {
        write!(out, " lease {} ms", slot.deadline.lease_ms)?;
    }
    if let SlotContent::Inline(value) = &slot.content {
        return writeln!(out, " inline value of {} bytes", value.len());
    }
    for extent in slot.extents() {
        write!(out, " {}:{}+{}", extent.segment, extent.offset, extent.length)?;
    }
    writeln!(out)
}

/// Writes the report on a checkpoint file, followed by the verdict.
pub(super) fn checkpoint(out: &mut dyn Write, report: &CheckpointReport) -> io::Result<()> {
    checkpoint_lines(out, report)?;
    findings(out, &report.findings)
}

fn checkpoint_lines(out: &mut dyn Write, report: &CheckpointReport) -> io::Result<()> {
    let CheckpointReport { file, log, shard, number, length, .. } = report;
    writeln!(
        out,
        "{file}: checkpoint {number} of {shard} of {log}, {length} bytes, root {:#018x}",
        report.root
    )?;
    let Some(meta) = &report.meta else { return Ok(()) };
    writeln!(
        out,
        "  applied to {} {}, generation {}; membership {} bytes, state machine {} bytes",
        meta.applied,
        meta.term,
        meta.generation,
        meta.configuration.len(),
        meta.machine_bytes
    )
}

/// Quotes bytes, and escapes all but printable ASCII.
fn escaped(bytes: &[u8]) -> String {
    format!("\"{}\"", bytes.escape_ascii())
}
