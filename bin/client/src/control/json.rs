//! Completes the JSON reports of `kritactl debug`. The engine's report types serialize themselves; this module adds the
//! verdict and the keys, and turns maps into lists.

use krita_engine::inspect::{
    Findings, LogReport, ManifestReport, RunItem, RunReport, Severity, ShardSummary,
};
use krita_engine::{Slot, SlotContent};
use serde_json::{Map, Value, json};

use crate::output::insert_bytes;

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
    let floors = shard.floors.iter().map(|(space, floor)| {
        let mut object = Map::from_iter([("space".to_owned(), space.0.into())]);
        insert_bytes(&mut object, "floor", floor);
        Value::Object(object)
    });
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
        let object = value.as_object_mut().expect("a struct serializes to an object");
        insert_bytes(object, "first_key", first);
        insert_bytes(object, "last_key", last);
    }
    value
}

/// Formats one key of a run file.
pub(super) fn run_item(item: &RunItem<'_>) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", item.key);
    object.insert("version".to_owned(), item.version.0.into());
    object.insert("deleted".to_owned(), item.slot.is_none().into());
    let extents = item.slot.into_iter().flat_map(Slot::extents).collect::<Vec<_>>();
    object.insert("extents".to_owned(), json!(extents));
    if let Some(Slot { content: SlotContent::Inline(value), .. }) = item.slot {
        object.insert("value_bytes".to_owned(), value.len().into());
    }
    if let Some(deadline) = item.slot.map(|slot| slot.deadline).filter(|deadline| !deadline.is_none()) {
        object.insert("deadline_ms".to_owned(), deadline.at_ms.into());
        object.insert("lease_ms".to_owned(), deadline.lease_ms.into());
    }
    Value::Object(object)
}
