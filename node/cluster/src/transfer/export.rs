//! Reads the contents of one import from a pinned view of the source, in bounded time and memory.

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use krita_engine::{Deadline, Direction, PinnedView, ReadError, ScanPage, ScanRange, Slot};
use krita_node_failure::Failure;
use krita_node_features::changes::history::export as history;
use krita_node_features::unique::read_claims;
use krita_node_machine::command::transfer::{ImportBatch, KeyState, LeaseTtls, TRANSFER_ITEMS_MAX};
use krita_node_machine::idempotency_records::{
    RECORD_PAGE_BYTES_MAX, RECORD_PAGE_ITEMS_MAX, Record, RecordKey, RecordPage,
};
use krita_node_machine::ownership::journal::{JournalPosition, Journaled, parse_item};
use krita_node_machine::spaces::{IDEMPOTENCY_RECORDS, JOURNAL};
use krita_node_shard::replica::reads::read_failure;
use krita_node_shard::replica::source::ReadSource;
use krita_proto::keys::successor;
use krita_proto::ring::HashRange;

use crate::transfer::cursor::Section;

/// The most keys that one round examines. Every replica of the target applies an import without yielding.
const PAGE_ITEMS_MAX: usize = 256;

/// The most bytes of an import, unless it has only one item.
const PAGE_BYTES_MAX: usize = 128 << 10;

/// An import from the journal is up to this many times as large, so that it can outpace the writers.
pub(super) const JOURNAL_PAGES_MAX: usize = 32;
pub(super) const JOURNAL_IMPORT_BYTES_MAX: usize = JOURNAL_PAGES_MAX * PAGE_BYTES_MAX;

/// The most values that are read concurrently.
const READS_AT_ONCE: usize = 16;

const _: () = assert!(JOURNAL_PAGES_MAX * PAGE_ITEMS_MAX <= TRANSFER_ITEMS_MAX);

/// Fills one import.
pub(super) struct Exporter {
    source: Rc<ReadSource>,
    view: PinnedView,
    range: HashRange,
    lease_ttls: LeaseTtls,
    batch: ImportBatch,
    /// The number of keys in `batch`.
    keys: u64,
}

/// How far an import has read the journal.
pub(super) struct JournalRead {
    pub(super) next: JournalPosition,
    /// The view has no later item.
    pub(super) is_at_end: bool,
}

/// Reads one page of a shard's keys, beginning at `start`.
pub(super) async fn page_from(view: &PinnedView, start: &[u8]) -> Result<ScanPage<(Bytes, Slot)>, Failure> {
    let range = ScanRange { start, end: None, direction: Direction::Forward };
    view.page(range, PAGE_ITEMS_MAX).await.map_err(failure)
}

impl Exporter {
    pub(super) fn new(
        source: Rc<ReadSource>,
        view: PinnedView,
        range: HashRange,
        lease_ttls: LeaseTtls,
    ) -> Self {
        let mut batch = ImportBatch::default();
        batch.set_lease_ttls(lease_ttls);
        Self { source, view, range, lease_ttls, batch, keys: 0 }
    }

    /// The import, and its number of keys. Releases the view.
    pub(super) fn finish(self) -> (ImportBatch, u64) {
        (self.batch, self.keys)
    }

    /// Adds the range's next keys, including expired ones, and returns the part to send next.
    pub(super) async fn keys(&mut self, start: &[u8]) -> Result<Section, Failure> {
        let page = page_from(&self.view, start).await?;
        let range = self.source.owned.placement().keys_in(self.range);
        let mut next = page.examined_to.as_deref().map(successor);
        let (mut selected, mut budget) = (Vec::new(), ByteBudget::new(PAGE_BYTES_MAX));
        for (key, slot) in page.items.into_iter().filter(|(key, _)| range.contains_key(key)) {
            if !budget.admit(key.len() + slot.value_length() as usize) {
                next = Some(key);
                break;
            }
            selected.push((key, slot));
        }
        self.add_values(selected).await?;
        Ok(next.map_or_else(|| Section::History(Bytes::new()), Section::Keys))
    }

    /// Adds the range's next history records, and returns the part to send next.
    pub(super) async fn history(&mut self, start: &[u8]) -> Result<Section, Failure> {
        let range = self.source.owned.placement().keys_in(self.range);
        let exported = history::scan(&self.view, range, start, PAGE_BYTES_MAX).await?;
        exported.records.into_iter().for_each(|record| self.batch.history(record));
        match exported.next {
            Some(next) => Ok(Section::History(next)),
            None => self.records(RecordKey::first_at(self.range.first())).await,
        }
    }

    /// Adds the range's next idempotency records, and returns the part to send next.
    pub(super) async fn records(&mut self, start: RecordKey) -> Result<Section, Failure> {
        let end = self.range.last().checked_add(1).map(RecordKey::first_at);
        let page = record_page(&self.view, start, end.as_ref().map(RecordKey::as_bytes)).await?;
        page.records.into_iter().for_each(|record| self.batch.record(record));
        match page.next {
            Some(next) => Ok(Section::Records(next)),
            None => self.claims(&self.range.first().to_be_bytes()).await,
        }
    }

    /// Adds the range's next claims on unique values, and returns the part to send next.
    pub(super) async fn claims(&mut self, start: &[u8]) -> Result<Section, Failure> {
        let end = self.range.last().checked_add(1).map(u64::to_be_bytes);
        let claims = read_claims(&self.view, start, end.as_ref().map(|end| &end[..]), PAGE_ITEMS_MAX).await?;
        let last = claims.last().filter(|_| claims.len() == PAGE_ITEMS_MAX);
        let next = last.map_or(Section::Journal, |last| Section::Claims(successor(&last.encode())));
        claims.into_iter().for_each(|claim| self.batch.claim(claim));
        Ok(next)
    }

    /// Reads the next pages of the journal, and adds the current state of each item that they list. A key is sent once,
    /// however many times it changed.
    pub(super) async fn journal(
        &mut self,
        start: JournalPosition,
        pages: usize,
    ) -> Result<JournalRead, Failure> {
        let items_max = pages * PAGE_ITEMS_MAX;
        let items = self.view.scan_space(JOURNAL, &start.key(), None, items_max, usize::MAX).await;
        let items: Option<Vec<_>> =
            items.map_err(failure)?.iter().map(|(item, _)| parse_item(item)).collect();
        let items =
            items.ok_or_else(|| Failure::unavailable("an item of the transfer's journal is malformed"))?;
        let mut read = JournalRead { next: start, is_at_end: items.len() < items_max };
        let keys: Vec<&Bytes> = items.iter().filter_map(|(_, named)| data_key(named)).collect();
        // Slots hold their inline values, so they are looked up only until the budget is used up.
        let view = &self.view;
        let mut slots = stream::iter(keys.chunks(1)).map(|key| view.get_many(key)).buffered(READS_AT_ONCE);
        let record_keys = items.iter().filter_map(|(_, named)| record_key(named));
        let mut records = stream::iter(record_keys).map(|key| read_record(view, key)).buffered(READS_AT_ONCE);
        let (mut selected, mut seen, mut budget) =
            (Vec::new(), BTreeSet::new(), ByteBudget::new(pages * PAGE_BYTES_MAX));
        for (position, named) in &items {
            let is_admitted = match named {
                Journaled::Key(key) => {
                    match slots.next().await.expect("every key has a result").map_err(failure)?.remove(0) {
                        _ if !seen.insert(key) => true,
                        Some(slot) => budget
                            .admit(key.len() + slot.value_length() as usize)
                            .then(|| selected.push((key.clone(), slot)))
                            .is_some(),
                        None if budget.admit(key.len()) => {
                            self.keys += 1;
                            self.batch.delete(key.clone());
                            true
                        }
                        None => false,
                    }
                }
                Journaled::IdempotencyRecord(_) => {
                    let record = records.next().await.expect("every record has a result")?;
                    record.is_none_or(|record| {
                        budget.admit(record.value().len()).then(|| self.batch.record(record)).is_some()
                    })
                }
                Journaled::Claim(claim) => {
                    budget.admit(claim.encoded_bytes()).then(|| self.batch.claim(claim.clone())).is_some()
                }
                Journaled::HistoryRecord(key) => {
                    match history::get(&self.view, key, self.source.owned.placement()).await? {
                        Some(record) => {
                            budget.admit(record.value().len()).then(|| self.batch.history(record)).is_some()
                        }
                        None => true,
                    }
                }
            };
            if !is_admitted {
                read.is_at_end = false;
                break;
            }
            read.next = position.next();
        }
        drop((slots, records));
        self.add_values(selected).await?;
        Ok(read)
    }

    /// Adds the keys with their values. Fails if a value is unreadable and no other replica can supply it.
    async fn add_values(&mut self, keys: Vec<(Bytes, Slot)>) -> Result<(), Failure> {
        self.source.runtime.pause().await;
        let reads = stream::iter(&keys).map(|(key, slot)| self.source.value(key, slot));
        let values: Vec<_> = reads.buffered(READS_AT_ONCE).collect().await;
        for ((key, slot), value) in keys.into_iter().zip(values) {
            let state = KeyState { version: slot.version.0, deadline: self.exported(slot.deadline) };
            self.batch.put(key, value.map_err(failure)?, slot.checksum, state);
            self.keys += 1;
        }
        Ok(())
    }

    /// Converts a deadline for an import. A later renewal of a lease is in the journal, so a later import replaces the
    /// lease's remaining TTL.
    fn exported(&self, deadline: Deadline) -> Deadline {
        if !deadline.is_lease() || self.lease_ttls == LeaseTtls::Full {
            return deadline;
        }
        let remaining_ms = self.source.leases.borrow().remaining_ms(deadline, self.source.runtime.now());
        Deadline { lease_ms: remaining_ms.max(1), ..deadline }
    }
}

/// Limits the size of an import. The first item always fits.
struct ByteBudget {
    bytes: usize,
    bytes_max: usize,
}

impl ByteBudget {
    fn new(bytes_max: usize) -> Self {
        Self { bytes: 0, bytes_max }
    }

    fn admit(&mut self, bytes: usize) -> bool {
        let fits = self.bytes == 0 || self.bytes + bytes <= self.bytes_max;
        self.bytes += bytes;
        fits
    }
}

async fn record_page(view: &PinnedView, start: RecordKey, end: Option<&[u8]>) -> Result<RecordPage, Failure> {
    let (items_max, bytes_max) = (RECORD_PAGE_ITEMS_MAX, RECORD_PAGE_BYTES_MAX);
    let items = view.scan_space(IDEMPOTENCY_RECORDS, start.as_bytes(), end, items_max, bytes_max).await;
    Ok(RecordPage::of(&items.map_err(failure)?))
}

async fn read_record(view: &PinnedView, key: RecordKey) -> Result<Option<Record>, Failure> {
    let Some(chunk) = view.get_space(IDEMPOTENCY_RECORDS, &key.first_item()).await.map_err(failure)? else {
        return Ok(None);
    };
    match Record::of_first_chunk(key, chunk) {
        Some(record) => Ok(Some(record)),
        None => Ok(record_page(view, key, Some(&key.end())).await?.records.pop()),
    }
}

fn record_key(named: &Journaled) -> Option<RecordKey> {
    match named {
        Journaled::IdempotencyRecord(key) => Some(*key),
        Journaled::Key(_) | Journaled::HistoryRecord(_) | Journaled::Claim(_) => None,
    }
}

fn data_key(named: &Journaled) -> Option<&Bytes> {
    match named {
        Journaled::Key(key) => Some(key),
        Journaled::HistoryRecord(_) | Journaled::IdempotencyRecord(_) | Journaled::Claim(_) => None,
    }
}

fn failure(error: ReadError) -> Failure {
    read_failure(&error)
}
