//! Reads values from a pinned view of a shard, and computes the index entries that they need. The builder, the sweep
//! and `VerifyIndex` all read through it, in bounded memory.

use std::cell::Cell;
use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use krita_engine::{Direction, PinnedView, ReadError, ScanPage, Slot};
use krita_net::Pool;
use krita_node_failure::Failure;
use krita_node_machine::command::index::STEP_ENTRIES_MAX;
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::{
    Definition, IndexId, LiveIndexes, Scope, ShardIndex, Stamp, VALUE_ENTRIES_MAX,
};
use krita_node_machine::spaces::INDEXES;
use krita_node_shard::replica::Replica;
use krita_node_shard::replica::reads::read_failure;
use krita_node_shard::replica::source::ReadSource;
use krita_proto::keys::successor;
use krita_proto::placement::KeyPlacement;
use smallvec::SmallVec;

/// The limits of one page: the number of keys or entries, and the approximate bytes of keys and values.
pub(super) const PAGE_ITEMS_MAX: usize = 512;
const PAGE_BYTES_MAX: u64 = 1 << 20;

/// The most entries that the keys of one page need, if the page is read for a sweep. Their bytes count against
/// [`PAGE_BYTES_MAX`] too.
const CHECKED_ENTRIES_MAX: usize = 16 * STEP_ENTRIES_MAX;

const _: () = assert!(VALUE_ENTRIES_MAX <= STEP_ENTRIES_MAX, "one step holds a key's entries in one index");

/// The most values that are read concurrently.
const READS_AT_ONCE: usize = 16;

/// The task yields after parsing this many bytes. Each value, or each of its entries, adds [`VALUE_OVERHEAD_BYTES`].
const SLICE_BYTES: u64 = 32 << 10;
const VALUE_OVERHEAD_BYTES: u64 = 256;

/// The entries that one key needs, sorted.
pub(super) type Entries = SmallVec<Bytes, 1>;

/// Consecutive keys or entries.
pub(super) struct Page<T> {
    pub(super) items: Vec<T>,
    /// Where the next page starts; `None` at the end of the range.
    pub(super) next: Option<Bytes>,
}

/// A shard at one log index, with the indexes that it had then.
pub(super) struct IndexedView {
    source: Rc<ReadSource>,
    keys: PinnedView,
    indexes: Arc<LiveIndexes>,
    placement: KeyPlacement,
    reading: Pool,
    /// The total length of the values that have been read.
    bytes_read: Cell<u64>,
    has_other_spelling: Cell<bool>,
    /// Whether each entry is followed by its stamp, as a build needs it.
    appends_stamps: bool,
}

impl IndexedView {
    /// Pins a view of the shard's current state. Fails unless the replica is the leader.
    pub(super) fn pin(replica: &Replica, reading: &Pool) -> Result<Self, Failure> {
        let not_ready =
            || Failure::unavailable(format!("the leader of shard {} is not ready yet", replica.shard()));
        let indexes = replica.led_machine().ok_or_else(not_ready)?.indexes();
        let source = replica.source().clone();
        let keys = source.store.pinned(source.shard).map_err(failure)?;
        let (indexes, reading) = (indexes.shared().clone(), reading.clone());
        let placement = source.owned.placement();
        Ok(Self {
            source,
            keys,
            indexes,
            placement,
            reading,
            bytes_read: Cell::new(0),
            has_other_spelling: Cell::new(false),
            appends_stamps: false,
        })
    }

    /// Restricts the view to one index. Returns `None` if the view does not have that index.
    pub(super) fn only(mut self, id: IndexId) -> Option<(Self, ShardIndex)> {
        let index = self.indexes.get(id)?.clone();
        self.indexes = Arc::new(LiveIndexes::from_iter([index.clone()]));
        Some((self, index))
    }

    /// Makes the view return the entries of `index` as a build batch has them.
    pub(super) fn for_build(self, index: &Definition) -> Self {
        Self { appends_stamps: index.scope == Scope::Tags, ..self }
    }

    pub(super) fn source(&self) -> &ReadSource {
        &self.source
    }

    /// Whether a value that was read contradicts the [spelling](ShardIndex::spelling) of an index.
    pub(super) fn has_other_spelling(&self) -> bool {
        self.has_other_spelling.get()
    }

    pub(super) fn log_index(&self) -> u64 {
        self.keys.applied().0
    }

    /// The index definitions, sorted by id.
    pub(super) fn definitions(&self) -> impl Iterator<Item = &Definition> {
        self.indexes.all().iter().map(|index| &index.definition)
    }

    pub(super) fn indexes(&self) -> &Arc<LiveIndexes> {
        &self.indexes
    }

    /// Reads the first stored keys of a range, including expired ones, and returns the index entries that each needs.
    /// In a view of one index, they fit into one step.
    pub(super) async fn page_of_keys(&self, range: &KeyRange) -> Result<Page<Entries>, Failure> {
        let mut page =
            self.keys.page(range.to_scan(Direction::Forward), PAGE_ITEMS_MAX).await.map_err(failure)?;
        let count =
            count_within_page(page.items.iter().map(|(key, slot)| key.len() as u64 + slot.value_length()));
        let keys = page.items[..count].iter().map(|(key, slot)| (&key[..], Some(slot)));
        let items = self.read(keys, STEP_ENTRIES_MAX).await?;
        if items.len() < page.items.len() {
            page.examined_to = page.items[..items.len()].last().map(|(key, _)| key.clone());
        }
        Ok(Page { items, next: next_of(&page) })
    }

    /// The first entries of a range of the index space.
    pub(super) async fn page_of_entries(
        &self,
        range: &KeyRange,
        items_max: usize,
    ) -> Result<Page<Bytes>, Failure> {
        let page = self
            .keys
            .space_keys(INDEXES, range.to_scan(Direction::Forward), items_max)
            .await
            .map_err(failure)?;
        Ok(Page { next: next_of(&page), items: page.items })
    }

    /// Whether the index space has this entry.
    pub(super) async fn contains(&self, entry: &Bytes) -> Result<bool, Failure> {
        let range = KeyRange { start: entry.clone(), end: successor(entry) };
        Ok(!self.page_of_entries(&range, 1).await?.items.is_empty())
    }

    /// Reads one page of `keys`, at least one key, and returns the index entries that each needs. An absent key needs
    /// none.
    pub(super) async fn entries_of(&self, keys: &[&[u8]]) -> Result<Vec<Entries>, Failure> {
        let mut slots = self.keys.get_many(&keys[..keys.len().min(PAGE_ITEMS_MAX)]).await.map_err(failure)?;
        slots.truncate(count_within_page(
            slots.iter().map(|slot| slot.as_ref().map_or(0, Slot::value_length)),
        ));
        self.read(keys.iter().copied().zip(slots.iter().map(Option::as_ref)), CHECKED_ENTRIES_MAX).await
    }

    /// Returns the entries of the first keys, at least one key. Stops before a key that would exceed `entries_max`, or
    /// once the entries fill a page.
    async fn read<'a>(
        &self,
        keys: impl Iterator<Item = (&'a [u8], Option<&'a Slot>)>,
        entries_max: usize,
    ) -> Result<Vec<Entries>, Failure> {
        // Reads that have started must finish, so a full page only stops new ones.
        let is_full = Cell::new(false);
        let keys = stream::iter(keys).take_while(|_| ready(!is_full.get()));
        let mut reads = keys.map(|(key, slot)| self.read_one(key, slot)).buffered(READS_AT_ONCE);
        let (mut all, mut paused_at) = (Vec::new(), self.bytes_read.get());
        let (mut count, mut bytes) = (0, 0);
        while let Some(entries) = reads.next().await {
            if is_full.get() {
                continue;
            }
            let entries = entries.map_err(failure)?;
            count += entries.len();
            if !all.is_empty() && (count > entries_max || bytes >= PAGE_BYTES_MAX) {
                is_full.set(true);
                continue;
            }
            bytes += entries.iter().map(|entry| entry.len() as u64).sum::<u64>();
            all.push(entries);
            let work = self.bytes_read.get() + all.len().max(count) as u64 * VALUE_OVERHEAD_BYTES;
            if work >= paused_at + SLICE_BYTES {
                paused_at = work;
                self.source.runtime.pause().await;
            }
        }
        Ok(all)
    }

    async fn read_one(&self, key: &[u8], slot: Option<&Slot>) -> Result<Entries, ReadError> {
        let Some(slot) = slot else { return Ok(Entries::new()) };
        let _memory = self.reading.take(slot.value_length()).await;
        let value = self.source.value(key, slot).await?;
        self.bytes_read.update(|bytes| bytes + slot.value_length());
        let record = |_| self.has_other_spelling.set(true);
        let mut entries = self.indexes.entries_with_spelling(self.placement, key, &value, record);
        for entry in entries.iter_mut().filter(|_| self.appends_stamps) {
            *entry = [&entry[..], Stamp::new(slot.version.0, slot.checksum).as_bytes()].concat().into();
        }
        Ok(entries.into())
    }
}

/// Returns how many of the items with these sizes fit into one page.
fn count_within_page(sizes: impl Iterator<Item = u64>) -> usize {
    let mut bytes = 0;
    let fits = |size: &u64| {
        let fits = bytes < PAGE_BYTES_MAX;
        bytes += size;
        fits
    };
    sizes.take_while(fits).count()
}

fn next_of<T>(page: &ScanPage<T>) -> Option<Bytes> {
    page.examined_to.as_deref().map(successor)
}

fn failure(error: ReadError) -> Failure {
    read_failure(&error)
}
