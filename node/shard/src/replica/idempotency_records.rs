//! Reads a shard's idempotency records from its store, and estimates their size.

use krita_engine::{ReadError, ShardId, Store};
use krita_node_machine::idempotency_records::{
    RECORD_PAGE_BYTES_MAX, RECORD_PAGE_ITEMS_MAX, Record, RecordKey, RecordPage,
};
use krita_node_machine::spaces::IDEMPOTENCY_RECORDS;
use krita_proto::ring::HashRange;

use crate::replica::state::ShardState;

/// Reads one record.
pub async fn read_record(store: &Store, shard: ShardId, key: RecordKey) -> Result<Option<Record>, ReadError> {
    let Some(chunk) = store.get_space(shard, IDEMPOTENCY_RECORDS, &key.first_item()).await? else {
        return Ok(None);
    };
    match Record::of_first_chunk(key, chunk) {
        Some(record) => Ok(Some(record)),
        None => Ok(read_page(store, shard, key, Some(&key.end())).await?.records.pop()),
    }
}

/// The result of [`read_record`], if it needs no I/O.
pub fn record_in_memory(store: &Store, shard: ShardId, key: RecordKey) -> Option<Option<Record>> {
    match store.get_space_now(shard, IDEMPOTENCY_RECORDS, &key.first_item())? {
        Some(chunk) => Record::of_first_chunk(key, chunk).map(Some),
        None => Some(None),
    }
}

/// The approximate size of a replica's records. Records of a range that has moved away are excluded; otherwise the
/// shard would be split again before they are swept.
pub fn record_bytes(state: &ShardState) -> u64 {
    let Some(machine) = state.machine.data().filter(|machine| machine.ledger().records() > 0) else {
        return 0;
    };
    let (ledger, ownership) = (machine.ledger(), machine.ownership());
    if ownership.is_plain() {
        return ledger.bytes();
    }
    let ranges = || ownership.range().into_iter().chain(ownership.stage().moving_range());
    let (Some(first), Some(last)) =
        (ranges().map(HashRange::first).min(), ranges().map(HashRange::last).max())
    else {
        return 0;
    };
    let items = |start: RecordKey, end: Option<RecordKey>| {
        let end = end.as_ref().map(RecordKey::as_bytes);
        state.store().space_keys_estimate(state.engine_shard(), IDEMPOTENCY_RECORDS, start.as_bytes(), end)
    };
    let (start, end) = (RecordKey::first_at(first), last.checked_add(1).map(RecordKey::first_at));
    match items(RecordKey::default(), Some(start)) + end.map_or(0, |end| items(end, None)) {
        0 => ledger.bytes(),
        _ => ledger.bytes() / ledger.records() * items(start, end).min(ledger.records()),
    }
}

/// Reads the records from `start` on.
pub async fn read_page(
    store: &Store,
    shard: ShardId,
    start: RecordKey,
    end: Option<&[u8]>,
) -> Result<RecordPage, ReadError> {
    let (items_max, bytes_max) = (RECORD_PAGE_ITEMS_MAX, RECORD_PAGE_BYTES_MAX);
    Ok(RecordPage::of(
        &store.scan_space(shard, IDEMPOTENCY_RECORDS, start.as_bytes(), end, items_max, bytes_max).await?,
    ))
}
