//! Reads the history records of a hash range for a transfer, on the core that leads the source shard.

use bytes::Bytes;
use krita_engine::PinnedView;
use krita_node_failure::Failure;
use krita_node_machine::history::{Assembler, HistoryRecord, STORED_RECORD_BYTES_MAX};
use krita_node_machine::spaces::HISTORY;
use krita_node_shard::replica::reads::index_failure;
use krita_proto::keys::{prefix_end, successor};
use krita_proto::placement::{KeyPlacement, PlacedRange};

use crate::changes::history::page::corruption;

/// The most items in one read of the store. It exceeds the number of chunks in one record.
const ITEMS_MAX: usize = 2_048;

/// The result of one step of a history scan.
pub struct Exported {
    pub records: Vec<HistoryRecord>,
    /// Where the scan continues; `None` at the end.
    pub next: Option<Bytes>,
}

/// Reads about `bytes_max` bytes of history from `start`, and returns the records that belong to the hash range.
/// `start` is empty in the first call.
pub async fn scan(
    view: &PinnedView,
    PlacedRange { range, placement }: PlacedRange,
    start: &[u8],
    bytes_max: usize,
) -> Result<Exported, Failure> {
    let bytes_max = bytes_max.max(STORED_RECORD_BYTES_MAX);
    let items = view.scan_space(HISTORY, start, None, ITEMS_MAX, bytes_max).await;
    let items = items.map_err(|error| index_failure(&error))?;
    let bytes: usize = items.iter().map(|(key, chunk)| key.len() + chunk.len()).sum();
    let is_last = items.len() < ITEMS_MAX && bytes < bytes_max;
    let (mut assembler, mut records, mut last_key) = (Assembler::default(), Vec::new(), None);
    for (key, chunk) in items {
        if let Some(record) =
            assembler.push_for_export(&key, chunk, placement).map_err(|error| corruption(&error))?
        {
            records.extend(record.is_in(range).then_some(record));
            last_key = Some(key);
        }
    }
    if is_last || last_key.is_none() {
        assembler.finish().map_err(|error| corruption(&error))?;
    }
    Ok(Exported { records, next: last_key.filter(|_| !is_last).map(|key| successor(&key)) })
}

/// The record whose first item has this key; `None` if retention has dropped it.
pub async fn get(
    view: &PinnedView,
    key: &[u8],
    placement: KeyPlacement,
) -> Result<Option<HistoryRecord>, Failure> {
    let end = prefix_end(&key[..key.len().saturating_sub(1)]);
    let items = view.scan_space(HISTORY, key, Some(&end[..]), ITEMS_MAX, STORED_RECORD_BYTES_MAX).await;
    let (mut assembler, mut record) = (Assembler::default(), None);
    for (key, chunk) in items.map_err(|error| index_failure(&error))? {
        record = assembler.push_for_export(&key, chunk, placement).map_err(|error| corruption(&error))?;
    }
    assembler.finish().map_err(|error| corruption(&error))?;
    Ok(record)
}
