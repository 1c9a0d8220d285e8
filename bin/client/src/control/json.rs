//! Formats the reports of `kritactl debug` as JSON. Checksums, roots and nonces are hexadecimal strings, because some
//! JSON parsers round 64-bit integers.

use krita_engine::inspect::{
    BatchInfo, CheckpointReport, CheckpointSummary, Findings, FrameInfo, LogReport, ManifestReport,
    RecordCounts, RecordInfo, RunItem, RunReport, SegmentSummary, Severity, ShardSummary,
};
use krita_engine::{Extent, HardState, Slot, SlotContent};
use serde_json::{Map, Value, json};

use crate::output::insert_bytes;

fn hex(number: u64) -> String {
    format!("{number:#018x}")
}

/// Adds the findings to a report, with a flag that is true if no corruption was found.
pub(super) fn verdict(mut report: Value, findings: &Findings) -> Value {
    report["sound"] = (!findings.has_corruption()).into();
    report["damages"] = findings.count(Severity::Corruption).into();
    report["notices"] = findings.count(Severity::Notice).into();
    report["findings"] = findings
        .iter()
        .map(|finding| {
            let severity = match finding.severity {
                Severity::Corruption => "damage",
                Severity::Notice => "notice",
            };
            json!({
                "severity": severity,
                "file": finding.file,
                "offset": finding.offset,
                "what": finding.what,
                "sequences": finding.sequences.map(|(first, last)| [first, last]),
            })
        })
        .collect();
    report
}

/// Formats the report on a log's directory.
pub(super) fn log(path: &str, report: &LogReport) -> Value {
    let shards = report.shards.iter().map(|(shard, of_shard)| {
        let mut value = counts(of_shard);
        value["shard"] = shard.0.into();
        value
    });
    let chain = report.chain.map(|chain| {
        json!({
            "oldest_segment": chain.oldest.0,
            "newest_segment": chain.newest.0,
            "first_sequence": chain.first_sequence,
            "last_sequence": chain.last_sequence,
            "sealed": chain.sealed,
        })
    });
    let value = json!({
        "path": path,
        "manifest": report.manifest.as_ref().map(manifest),
        "segments": report.segments.iter().map(segment).collect::<Vec<_>>(),
        "runs": report.runs.iter().map(run).collect::<Vec<_>>(),
        "checkpoints": report.checkpoints.iter().map(checkpoint).collect::<Vec<_>>(),
        "chain": chain,
        "records": counts(&report.records),
        "shards": shards.collect::<Vec<_>>(),
    });
    verdict(value, &report.findings)
}

fn counts(counts: &RecordCounts) -> Value {
    json!({
        "entries": counts.entries,
        "truncations": counts.truncations,
        "hard_states": counts.hard_states,
        "relocated": counts.relocated,
        "pieces": counts.chunks,
        "payload_bytes": counts.payload_bytes,
    })
}

/// Formats the summary of a segment.
pub(super) fn segment(summary: &SegmentSummary) -> Value {
    let strays = summary.strays.iter().map(|stray| {
        json!({ "segment": stray.segment.0, "first_sequence": stray.first, "last_sequence": stray.last })
    });
    json!({
        "file": summary.file,
        "length": summary.length,
        "state": summary.state.name(),
        "log": summary.log.0,
        "segment": summary.segment.0,
        "first_sequence": summary.first_sequence,
        "next_sequence": summary.next_sequence,
        "previous": hex(summary.previous),
        "last_checksum": hex(summary.last_checksum),
        "end": summary.end,
        "batches": summary.batches,
        "seals": summary.seals,
        "sealed": summary.sealed,
        "padding_bytes": summary.padding_bytes,
        "records": counts(&summary.records),
        "strays": strays.collect::<Vec<_>>(),
    })
}

/// Formats a batch of the log.
pub(super) fn batch(batch: &BatchInfo) -> Value {
    json!({
        "batch": batch.sequence,
        "segment": batch.segment.0,
        "offset": batch.offset,
        "length": batch.length,
        "padding": batch.padding,
        "records": batch.records,
        "seal": batch.is_seal,
        "checksum": hex(batch.checksum),
        "previous": hex(batch.previous),
    })
}

/// Formats a record of the log.
pub(super) fn record(record: &RecordInfo) -> Value {
    json!({
        "record": record.name.name(),
        "offset": record.offset,
        "shard": record.shard.0,
        "replica": record.replica.0,
        "term": record.term.0,
        "index": record.index.0,
        "entry_kind": record.entry_kind,
        "length": record.length,
        "piece_offset": record.chunk_offset,
        "total": record.total,
        "hard_state": record.hard_state.as_ref().map(hard_state),
    })
}

fn hard_state(state: &HardState) -> Value {
    json!({ "term": state.term.0, "vote": state.vote, "commit": state.commit.0 })
}

/// Formats the report on a manifest.
pub(super) fn manifest(report: &ManifestReport) -> Value {
    let identity = report.identity.map(|identity| {
        json!({
            "log": identity.log.0,
            "nonce": hex(identity.nonce),
            "segment_bytes": identity.segment_bytes,
        })
    });
    json!({
        "file": report.file,
        "length": report.length,
        "identity": identity,
        "valid": report.is_valid,
        "frames": report.frames,
        "end": report.end,
        "next_sequence": report.next_sequence,
        "shards": report.shards.iter().map(shard).collect::<Vec<_>>(),
    })
}

fn shard(shard: &ShardSummary) -> Value {
    let checkpoint = match &shard.checkpoint {
        CheckpointSummary::Inline { configuration_bytes, machine_bytes } => {
            json!({ "configuration_bytes": configuration_bytes, "machine_bytes": machine_bytes })
        }
        CheckpointSummary::File { file, length, root } => {
            json!({ "file": file, "length": length, "root": hex(*root) })
        }
    };
    let runs = shard.runs.iter().map(|run| {
        let mut object =
            json!({ "file": run.file, "length": run.length, "root": hex(run.root), "items": run.items });
        if run.space.is_secondary() {
            object["space"] = run.space.0.into();
        }
        object
    });
    let floors = shard.floors.iter().map(|(space, floor)| {
        let mut object = Map::from_iter([("space".to_owned(), space.0.into())]);
        insert_bytes(&mut object, "floor", floor);
        Value::Object(object)
    });
    let mut object = json!({
        "shard": shard.shard.0,
        "replica": shard.replica.0,
        "generation": shard.generation,
        "applied": shard.applied.0,
        "term": shard.term.0,
        "checkpoint": checkpoint,
        "runs": runs.collect::<Vec<_>>(),
        "hard_state": hard_state(&shard.hard_state),
        "hard_state_sequence": shard.hard_state_sequence,
        "replay_sequence": shard.replay_sequence,
        "replay_segment": shard.replay_segment.0,
        "suspect": shard.suspect,
    });
    if !shard.floors.is_empty() {
        object["floors"] = floors.collect();
    }
    object
}

/// Formats a frame of a manifest.
pub(super) fn frame(frame: &FrameInfo) -> Value {
    let changes =
        frame.changes.iter().map(|change| json!({ "change": change.name, "shard": change.shard.0 }));
    json!({
        "frame": frame.sequence,
        "offset": frame.offset,
        "length": frame.length,
        "whole": frame.is_full_state,
        "changes": changes.collect::<Vec<_>>(),
    })
}

/// Formats the report on a run file.
pub(super) fn run(report: &RunReport) -> Value {
    let segments =
        report.segments.iter().map(|(segment, bytes)| json!({ "segment": segment.0, "bytes": bytes }));
    let mut object = Map::new();
    if let Some((first, last)) = &report.keys {
        insert_bytes(&mut object, "first_key", first);
        insert_bytes(&mut object, "last_key", last);
    }
    let rest = json!({
        "file": report.file,
        "length": report.length,
        "log": report.log.0,
        "shard": report.shard.0,
        "number": report.number,
        "valid": report.is_valid,
        "items": report.items,
        "tombstones": report.tombstones,
        "data_blocks": report.data_blocks,
        "data_bytes": report.data_bytes,
        "large_bytes": report.large_bytes,
        "segments_bytes": report.segments_bytes,
        "filter_bytes": report.filter_bytes,
        "index_bytes": report.index_bytes,
        "root": hex(report.root),
        "segments": segments.collect::<Vec<_>>(),
    });
    if let Value::Object(rest) = rest {
        object.extend(rest);
    }
    Value::Object(object)
}

/// Formats one key of a run file.
pub(super) fn run_item(item: &RunItem<'_>) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", item.key);
    object.insert("version".to_owned(), item.version.0.into());
    object.insert("deleted".to_owned(), item.slot.is_none().into());
    let extents = item.slot.into_iter().flat_map(Slot::extents).map(extent).collect::<Vec<_>>();
    object.insert("extents".to_owned(), extents.into());
    if let Some(Slot { content: SlotContent::Inline(value), .. }) = item.slot {
        object.insert("value_bytes".to_owned(), value.len().into());
    }
    if let Some(deadline) = item.slot.map(|slot| slot.deadline).filter(|deadline| !deadline.is_none()) {
        object.insert("deadline_ms".to_owned(), deadline.at_ms.into());
        object.insert("lease_ms".to_owned(), deadline.lease_ms.into());
    }
    Value::Object(object)
}

fn extent(extent: &Extent) -> Value {
    json!({ "segment": extent.segment.0, "offset": extent.offset, "length": extent.length })
}

/// Formats the report on a checkpoint file.
pub(super) fn checkpoint(report: &CheckpointReport) -> Value {
    let meta = report.meta.as_ref().map(|meta| {
        json!({
            "applied": meta.applied.0,
            "term": meta.term.0,
            "generation": meta.generation,
            "configuration_bytes": meta.configuration.len(),
            "machine_bytes": meta.machine_bytes,
        })
    });
    json!({
        "file": report.file,
        "length": report.length,
        "log": report.log.0,
        "shard": report.shard.0,
        "number": report.number,
        "root": hex(report.root),
        "meta": meta,
    })
}
