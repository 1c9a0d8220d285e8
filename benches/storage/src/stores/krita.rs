//! Krita's engine with one log on one core, used as a node uses it. Every put is an entry in the shard's log, and a
//! batch of entries is one durable write. Each entry is applied once it is durable, and a task checkpoints the shard
//! when it is due. There is no consensus, and there are no sessions or connections.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_engine::{
    Change, Checkpoint, CheckpointMeta, Deadline, Derivation, Direction, EntryRecord, HardState, Index,
    KeyRegion, LogId, NewShard, Options, ReadError, RecoveredShard, ReplicaId, ScanRange, ShardId, Space,
    StateNow, Term, VALUE_CHECKSUM_BYTES, open, value_checksum,
};
use krita_runtime::glommio::GlommioRuntime;
use krita_runtime::{Clock, Spawn, TaskClass};

use super::{Budget, Failure, Opener, Store};
use crate::orders;
use crate::report::bytes;
use crate::work::{Put, Values, Work};

/// The only shard. A new cluster has one per core.
const SHARD: ShardId = ShardId(1);

/// The key space of the index entries, as in a node.
const INDEXES: Space = Space(4);

/// The kinds of entries: one put, or the concatenated keys of deleted orders.
const PUT: u8 = 0;
const DELETES: u8 = 1;

/// The keys per entry and per write of a prefix delete, as in a node.
const DELETE_ENTRY_KEYS: usize = 256;
const DELETE_WRITE_KEYS: usize = 2_048;

/// How often the checkpoint task polls while no checkpoint is due.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(100);

/// The term of all entries, because there are no elections.
const TERM: Term = Term(1);

/// The size of the key length that starts an entry's payload. A node's real header is about 20 bytes longer.
const HEADER_BYTES: usize = 2;

/// The number of keys in a scan page, as in an export.
const PAGE_KEYS: usize = 10_000;

/// The maximum size of the entries that are read at once during replay.
const REPLAY_BYTES_MAX: usize = 4 << 20;

/// Opens Krita's engine on the executor of this thread.
pub struct OpenKrita {
    /// The runtime of this thread's core.
    pub runtime: GlommioRuntime,
    /// The workload, which determines the indexes and the use of the cache budget.
    pub work: Work,
}

/// An open log.
pub struct KritaStore {
    store: krita_engine::Store<GlommioRuntime>,
    runtime: GlommioRuntime,
    derivation: Option<Rc<dyn Derivation>>,
    is_ending: Rc<Cell<bool>>,
    has_ended: Rc<Cell<bool>>,
    failed: Rc<RefCell<Option<String>>>,
    segment_bytes: u64,
}

/// The two indexes of the orders.
struct OrderIndexes;

impl Derivation for OrderIndexes {
    fn space(&self) -> Space {
        INDEXES
    }

    fn covers(&self, key: &[u8]) -> bool {
        key.starts_with(orders::PREFIX)
    }

    fn entries_of(&self, key: &[u8], value: &[u8]) -> Vec<Bytes> {
        orders::entries(key, value).into()
    }

    fn key_of<'a>(&self, entry: &'a [u8]) -> Option<&'a [u8]> {
        entry.get(entry.len().checked_sub(orders::KEY_BYTES)?..)
    }
}

fn options(directory: &Path, budget: Budget, work: Work) -> Result<Options, Failure> {
    let mut options = Options::new(directory.to_owned(), LogId(0));
    let cache_bytes = usize::try_from(budget.cache_bytes)?;
    // Inline values never enter the value cache.
    options.value_cache_bytes =
        if work.value_bytes > options.inline_value_bytes { cache_bytes / 2 } else { 0 };
    options.block_cache_bytes = cache_bytes - options.value_cache_bytes;
    options.memtable_bytes = usize::try_from(budget.memtable_bytes)?;
    // A node's default, which differs from the engine's.
    options.checkpoint_after_bytes = 256 << 20;
    options.regions_of = Some(regions_of);
    Ok(options)
}

/// The length of the key in the payload of a put.
fn key_bytes(payload: &[u8]) -> usize {
    payload.first_chunk().map_or(0, |header| u16::from_le_bytes(*header).into())
}

/// The payload of the entry that puts a key.
fn payload(put: &Put) -> Bytes {
    let mut payload = Vec::with_capacity(HEADER_BYTES + put.key.len() + 4 + put.value.len());
    payload.extend_from_slice(&(put.key.len() as u16).to_le_bytes());
    payload.extend_from_slice(&put.key);
    payload.extend_from_slice(&value_checksum(&put.key, &put.value).to_le_bytes());
    payload.extend_from_slice(&put.value);
    payload.into()
}

/// Locates the key and its value in an entry's payload.
fn regions_of(kind: u8, payload: &[u8]) -> Vec<KeyRegion> {
    let region = HEADER_BYTES + key_bytes(payload);
    let length = payload.len().saturating_sub(region);
    let region = KeyRegion {
        key_offset: HEADER_BYTES as u32,
        key_length: key_bytes(payload) as u32,
        offset: region as u32,
        length: u32::try_from(length).unwrap_or(0),
    };
    if kind != PUT || region.length < VALUE_CHECKSUM_BYTES { Vec::new() } else { vec![region] }
}

/// Decodes an entry's payload into the change to apply.
fn change(payload: &Bytes) -> Result<Change, Failure> {
    let region = HEADER_BYTES + key_bytes(payload);
    let value = region + VALUE_CHECKSUM_BYTES as usize;
    if payload.len() < value {
        return Err("an entry is shorter than what this program writes".into());
    }
    Ok(Change::Put {
        key: payload.slice(HEADER_BYTES..region),
        payload_offset: u32::try_from(region)?,
        payload_length: u32::try_from(payload.len() - region)?,
        checksum: u32::from_le_bytes(payload[region..region + 4].try_into()?),
        value: payload.slice(value..),
        should_cache: true,
        deadline: Deadline::NONE,
    })
}

impl OpenKrita {
    /// Summarizes the settings.
    pub fn settings(budget: Budget) -> String {
        format!(
            "one shard on one core, disk format 6; a write each (O_DIRECT, O_DSYNC), one entry per put; cache {}, \
             memtables {}; else as by default (zstd level 1, values of up to 32 KiB inline, segments of 64 MiB)",
            bytes(budget.cache_bytes),
            bytes(budget.memtable_bytes)
        )
    }
}

impl Opener for OpenKrita {
    type Store = KritaStore;

    async fn open(&self, directory: &Path, budget: Budget) -> Result<KritaStore, Failure> {
        let options = options(directory, budget, self.work)?;
        let segment_bytes = u64::from(options.segment_bytes);
        let (store, shards) = open(self.runtime.clone(), options).await?;
        if shards.is_empty() {
            let new = NewShard {
                shard: SHARD,
                replica: ReplicaId(1),
                meta: CheckpointMeta::default(),
                hard_state: HardState { term: TERM, vote: Some(1), commit: Index(0) },
            };
            store.create_shards(vec![new]).await?;
        }
        store.enable_compression().await?;
        let opened = KritaStore {
            store,
            runtime: self.runtime.clone(),
            derivation: (self.work.values == Values::Orders).then(|| Rc::new(OrderIndexes) as _),
            is_ending: Rc::default(),
            has_ended: Rc::default(),
            failed: Rc::default(),
            segment_bytes,
        };
        if let Some(shard) = shards.first() {
            opened.replay(shard).await?;
        }
        opened.spawn_checkpoints();
        Ok(opened)
    }

    async fn wait(&self, duration: Duration) {
        self.runtime.sleep(duration).await;
    }
}

/// Checkpoints the shard at its applied index.
async fn checkpoint(
    store: &krita_engine::Store<GlommioRuntime>,
    derivation: Option<Rc<dyn Derivation>>,
) -> Result<(), Failure> {
    let applied = store.applied(SHARD).expect("the shard exists");
    let meta = CheckpointMeta { applied, term: TERM, ..CheckpointMeta::default() };
    Ok(store.checkpoint(SHARD, Checkpoint { meta, derivation }).await?)
}

/// The range of all keys from `start` on.
fn range_from(start: &[u8]) -> ScanRange<'_> {
    ScanRange { start, end: None, direction: Direction::Forward }
}

/// The first possible key after `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl KritaStore {
    /// Replays the entries after the checkpoint, as a node does with committed entries.
    async fn replay(&self, shard: &RecoveredShard) -> Result<(), Failure> {
        let mut next = shard.checkpoint.applied.next();
        while next <= shard.last_index {
            for entry in self.store.read_entries(SHARD, next, shard.last_index, REPLAY_BYTES_MAX).await? {
                next = entry.index.next();
                self.apply(entry).await?;
            }
        }
        Ok(())
    }

    fn spawn_checkpoints(&self) {
        let (store, runtime) = (self.store.clone(), self.runtime.clone());
        let (is_ending, has_ended) = (self.is_ending.clone(), self.has_ended.clone());
        let (failed, derivation) = (self.failed.clone(), self.derivation.clone());
        let task = async move {
            while !is_ending.get() {
                if store.checkpoint_due(|shard| !store.is_busy(shard)).is_none() {
                    runtime.sleep(CHECKPOINT_INTERVAL).await;
                } else if let Err(error) = checkpoint(&store, derivation.clone()).await {
                    failed.replace(Some(error.to_string()));
                    break;
                }
            }
            drop(store);
            has_ended.set(true);
        };
        self.runtime.spawn(TaskClass::Background, "checkpoints", task);
    }

    /// Appends an entry for each payload in one durable write, and applies them.
    async fn commit(&self, kind: u8, payloads: impl Iterator<Item = Bytes>) -> Result<(), Failure> {
        if let Some(failed) = self.failed.borrow().as_ref() {
            return Err(format!("a checkpoint failed: {failed}").into());
        }
        let mut batch = self.store.batch();
        let mut index = self.store.last_index(SHARD).expect("the shard exists");
        let mut written = Vec::new();
        for payload in payloads {
            index = index.next();
            let entry = EntryRecord { index, term: TERM, kind, payload };
            batch.entry(SHARD, entry.clone());
            written.push(entry);
        }
        self.store.write(batch).await?;
        for entry in written {
            self.apply(entry).await?;
        }
        Ok(())
    }

    async fn apply(&self, EntryRecord { index, kind, payload, .. }: EntryRecord) -> Result<(), Failure> {
        if kind == DELETES {
            let keys = payload.chunks(orders::KEY_BYTES).map(|key| payload.slice_ref(key));
            // A node's deletes are conditional on the listed versions, so it needs each key's state.
            let unknown: Vec<_> =
                keys.clone().filter(|key| self.store.state_now(SHARD, key) == StateNow::Unknown).collect();
            if !unknown.is_empty() {
                self.store.prefetch(SHARD, unknown).await?;
            }
            let deletes = keys.map(|key| (index, Change::Delete { key }));
            self.store.apply_deletes(SHARD, index, deletes, self.derivation.as_deref());
            return Ok(());
        }
        let put = change(&payload)?;
        let entries = match (&self.derivation, &put) {
            (Some(derivation), Change::Put { key, value, .. }) => derivation.entries_of(key, value),
            _ => Vec::new(),
        };
        let inserts =
            entries.into_iter().map(|key| Change::Insert { space: INDEXES, key, value: Bytes::new() });
        self.store.apply(SHARD, index, std::iter::once(put).chain(inserts));
        Ok(())
    }
}

impl Store for KritaStore {
    async fn write(&mut self, puts: Vec<Put>) -> Result<(), Failure> {
        self.commit(PUT, puts.iter().map(payload)).await
    }

    async fn overwrite_orders(&mut self, puts: Vec<Put>) -> Result<(), Failure> {
        // Checkpoints read the previous values, and remove the stale entries.
        self.write(puts).await
    }

    async fn delete_orders(&mut self) -> Result<(), Failure> {
        let mut start = orders::PREFIX.to_vec();
        loop {
            let page = self.store.scan(SHARD, &start, Some(orders::PREFIX_END), PAGE_KEYS).await?;
            let keys: Vec<Bytes> = page.into_iter().map(|(key, _)| key).collect();
            let Some(last) = keys.last() else { return Ok(()) };
            start = successor(last);
            for keys in keys.chunks(DELETE_WRITE_KEYS) {
                self.commit(DELETES, keys.chunks(DELETE_ENTRY_KEYS).map(|keys| keys.concat().into())).await?;
            }
        }
    }

    async fn index_entries(&self) -> Result<u64, Failure> {
        let (view, mut start, mut entries) = (self.store.pinned(SHARD)?, Vec::new(), 0);
        loop {
            let page = view.space_keys(INDEXES, range_from(&start), PAGE_KEYS).await?;
            entries += page.items.len() as u64;
            let Some(last) = page.examined_to else { return Ok(entries) };
            start = successor(&last);
        }
    }

    async fn flush(&self) -> Result<(), Failure> {
        while self.store.is_busy(SHARD) {
            self.runtime.sleep(Duration::from_millis(1)).await;
        }
        if self.store.has_changed_since_checkpoint(SHARD) {
            checkpoint(&self.store, self.derivation.clone()).await?;
        }
        Ok(())
    }

    fn table_bytes(&self) -> Result<u64, Failure> {
        Ok(self.store.statistics().run_bytes)
    }

    async fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        loop {
            let Some(slot) = self.store.get(SHARD, key).await? else { return Ok(None) };
            match self.store.value(SHARD, key, &slot).await {
                Ok(value) => return Ok(Some(value.to_vec())),
                // Compaction has moved the value, so look it up again.
                Err(ReadError::Stale) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn scan(&self) -> Result<(u64, u64), Failure> {
        let (mut keys, mut bytes) = (0, 0);
        let (view, mut start) = (self.store.pinned(SHARD)?, Vec::new());
        loop {
            let page = view.page(range_from(&start), PAGE_KEYS).await?;
            for (key, slot) in &page.items {
                bytes += match slot.inline_value(key) {
                    Some(value) => value.len(),
                    None => self.store.value(SHARD, key, slot).await?.len(),
                } as u64;
            }
            keys += page.items.len() as u64;
            let Some(last) = page.examined_to else { return Ok((keys, bytes)) };
            start = successor(&last);
        }
    }

    fn preparation_bytes(&self) -> u64 {
        // The counter omits the first segment, which is filled when the log is created.
        self.store.statistics().zeroed_bytes + self.segment_bytes
    }

    fn written_for(&self) -> Vec<(&'static str, u64)> {
        let statistics = self.store.statistics();
        vec![
            ("log", statistics.log_bytes),
            ("of it values moved", statistics.relocated_bytes),
            ("runs", statistics.run_bytes_written),
        ]
    }

    async fn close(self) -> Result<(), Failure> {
        self.is_ending.set(true);
        while !self.has_ended.get() {
            self.runtime.sleep(Duration::from_millis(1)).await;
        }
        self.store.close().await;
        Ok(())
    }
}
