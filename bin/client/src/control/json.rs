//! Completes the JSON reports of `kritactl debug`. The engine's report types serialize themselves; this module adds the
//! verdict and the keys, and turns maps into lists.

use krita_engine::inspect::{
    Findings, LogReport, ManifestReport, RunItem, RunReport, Severity, ShardSummary,
};
use krita_engine::{Slot, SlotContent};
use serde_json::{Value, json};

use crate::output::with_bytes;

/// Adds the findings to a report, with a flag that is true if no corruption was found.
pub(super) fn verdict(mut report: Value, findings: &Findings) -> Value {
    report["sound"] = (!findings.has_corruption()).into();
    report["damages"] = findings.count(Severity::Corruption).into();
    report["notices"] = findings.count(Severity::Notice).into();
    report["findings"] = findings.iter().map(|finding| json!(finding)).collect();
    report
}

/// Formats the report on a log's directory.
pub(super) fn log(path: &str, report: &LogReport) -> Value {
    let shards = report.shards.iter().map(|(shard, counts)| {
        let mut value = json!(counts);
        value["shard"] = shard.0.into();
        value
    });
    let value = json!({
        "path": path,
        "manifest": report.manifest.as_ref().map(manifest),
        "segments": report.segments,
        "runs": report.runs.iter().map(run).collect::<Vec<_>>(),
        "checkpoints": report.checkpoints,
        "chain": report.chain,
        "records": report.records,
        "shards": shards.collect::<Vec<_>>(),
    });
    verdict(value, &report.findings)
}

/// Formats the report on a manifest.
pub(super) fn manifest(report: &ManifestReport) -> Value {
    let mut value = json!(report);
    value["shards"] = report.shards.iter().map(shard).collect();
    value
}

fn shard(shard: &ShardSummary) -> Value {
    let floors =
        shard.floors.iter().map(|(space, floor)| with_bytes(json!({ "space": space.0 }), "floor", floor));
    let mut value = json!(shard);
    if !shard.floors.is_empty() {
        value["floors"] = floors.collect();
    }
    value
}

/// Formats the report on a run file.
pub(super) fn run(report: &RunReport) -> Value {
    let mut value = json!(report);
    value["segments"] = report
        .segments
        .iter()
        .map(|(segment, bytes)| json!({ "segment": segment, "bytes": bytes }))
        .collect();
    if let Some((first, last)) = &report.keys {
        value = with_bytes(with_bytes(value, "first_key", first), "last_key", last);
    }
    value
}

/// Formats one key of a run file.
pub(super) fn run_item(item: &RunItem<'_>) -> Value {
    let extents = item.slot.into_iter().flat_map(Slot::extents).collect::<Vec<_>>();
    let mut object = json!({ "version": item.version.0, "deleted": item.slot.is_none(), "extents": extents });
    if let Some(Slot { content: SlotContent::Inline(value), .. }) = item.slot {
        object["value_bytes"] = value.len().into();
    }
    if let Some(deadline) = item.slot.map(|slot| slot.deadline).filter(|deadline| !deadline.is_none()) {
        object["deadline_ms"] = deadline.at_ms.into();
        object["lease_ms"] = deadline.lease_ms.into();
    }
    with_bytes(object, "key", item.key)
}
