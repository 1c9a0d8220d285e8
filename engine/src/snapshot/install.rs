//! Writes a Raft snapshot next to a shard's state, and then replaces that state atomically.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use krita_runtime::TaskClass;

use super::RunPart;
use crate::error::LogError;
use crate::format::{COMPRESSED_VERSION, FORMAT_VERSION, SLICES_VERSION, SPACES_VERSION};
use crate::gate::detached;
use crate::index::FileSize;
use crate::inner::{Floor, Inner};
use crate::log::{SpaceLimit, Work};
use crate::manifest::{ManifestChange, ReplayRecord, Settled, ShardRecord};
use crate::packed::Packer;
use crate::publish::{NewRun, io_error, keep_on_error, write_meta};
use crate::record::RecordKind;
use crate::run::{self, Entry, Placement, Run, RunFormat, RunIdentity, RunImport, RunRecord, RunWriter};
use crate::segment::Pin;
use crate::shard::{EntryLocation, Shard};
use crate::spaces;
use crate::store::{Store, close_shard, drain, reopen_on_error, retire_files};
use crate::types::{
    CheckpointMeta, EntryRecord, HardState, INLINE_VALUE_BYTES_MAX, Index, KEY_BYTES_MAX, LogPosition,
    PAYLOAD_BYTES_MAX, ReplicaId, SPACE_KEY_BYTES_MAX, ShardId, Slot, SlotContent, SnapshotItem, Space,
    VALUE_CHECKSUM_BYTES, value_checksum,
};

/// The number of keys per run that a snapshot installation writes. A Bloom filter must be sized in advance, and
/// the snapshot's total number of keys may be unknown.
const RUN_ITEMS_MAX: u64 = 1 << 20;
/// An installation checks the free space each time it has written `1 / SPACE_CHECK_DIVISOR` of a segment to runs. A
/// smaller snapshot may use the reserve, because its group may need this replica in order to delete data.
const SPACE_CHECK_DIVISOR: u64 = 16;

/// A snapshot that is being received. The shard stays as it is until [`Installer::finish`] returns; dropping the
/// installer abandons it. Its memory does not grow with the snapshot: large values go to the log, all else into runs.
pub struct Installer {
    inner: Rc<Inner>,
    shard: ShardId,
    replica: ReplicaId,
    /// The installation's state. It is `None` while a call is in progress, and stays `None` if that call fails or is
    /// dropped.
    staged: Option<Box<Staged>>,
    /// The ID of the floor that retains the log from the first added entry on.
    floor: Option<u64>,
    entries: Rc<RefCell<Vec<(Index, EntryLocation)>>>,
}

/// An unfinished installation.
struct Staged {
    inner: Rc<Inner>,
    shard: ShardId,
    /// The space and key of the last item. The key is `None` if that item was a floor.
    last: Option<(Space, Option<Bytes>)>,
    floors: BTreeMap<Space, Bytes>,
    /// The format version that the items need.
    format_needed: u16,
    /// The bytes written to runs since the last check of the free space.
    unchecked_bytes: u64,
    writing: Option<Writing>,
    copying: Option<(RunIdentity, RunImport)>,
    /// Finished runs: first the copies, newest first, and then the disjoint runs of the items.
    runs: Vec<NewRun>,
    /// The number of copies among them.
    copies: usize,
    /// Pins the segments that the installed slots point to.
    pin: Pin,
}

/// A run that is being written.
struct Writing {
    writer: RunWriter,
    identity: RunIdentity,
    items: u64,
    /// For a queue space, how many more bytes of keys and values this run may take.
    bytes_left: u64,
    /// Whether the file is cut by size, and forms one run with the other files of its space.
    is_cut: bool,
}

impl Drop for Staged {
    fn drop(&mut self) {
        let copying = self.copying.take().map(|(identity, _)| identity);
        let Some(identity) = self.writing.take().map(|writing| writing.identity).or(copying) else { return };
        let inner = self.inner.clone();
        self.inner.spawn(TaskClass::Background, "unfinished run removal", async move {
            run::remove_failed(&inner.runtime, &inner.options.directory, &identity).await;
        });
    }
}

impl Staged {
    fn check(&mut self, items: &[SnapshotItem]) -> Result<(), LogError> {
        for item in items {
            let key = (!item.is_floor()).then_some(&item.key);
            let last = self.last.as_ref().map(|(space, key)| (*space, key.as_ref()));
            let is_trimmed = self.floors.get(&item.space).is_some_and(|floor| item.key < *floor);
            if last >= Some((item.space, key)) || is_trimmed || self.copying.is_some() {
                return Err(LogError::Refused("the snapshot's keys are not in order".to_owned()));
            }
            let (key_bytes_max, value_bytes_max) = match item.space {
                Space::DATA => (KEY_BYTES_MAX, PAYLOAD_BYTES_MAX),
                space if space.is_secondary() => (SPACE_KEY_BYTES_MAX, INLINE_VALUE_BYTES_MAX),
                space => {
                    return Err(LogError::Refused(format!("the snapshot has an unknown key space: {space}")));
                }
            };
            if item.key.len() > key_bytes_max || item.value.len() > value_bytes_max {
                return Err(LogError::Refused("a key or value is too long".to_owned()));
            }
            if value_checksum(&item.key, &item.value) != item.checksum {
                return Err(LogError::Refused(format!("a value of {} is corrupt", self.shard)));
            }
            // Copy the key, because the original may pin the entire network frame.
            let copy = Bytes::copy_from_slice(&item.key);
            if item.is_floor() {
                self.floors.insert(item.space, copy.clone());
            }
            self.last = Some((item.space, key.map(|_| copy)));
            if item.space != Space::DATA || !item.deadline.is_none() {
                self.format_needed = self.format_needed.max(SPACES_VERSION);
            }
        }
        Ok(())
    }

    fn is_inline(&self, item: &SnapshotItem) -> bool {
        item.space != Space::DATA || self.inner.is_inline_length(item.value.len())
    }

    /// Periodically checks that the installed runs do not use the disk reserve. Writes to the log are checked
    /// separately.
    async fn check_free_space(&mut self, bytes: u64) -> Result<(), LogError> {
        self.unchecked_bytes += bytes;
        let share = u64::from(self.inner.segment_bytes()) / SPACE_CHECK_DIVISOR;
        if self.unchecked_bytes < share {
            return Ok(());
        }
        self.unchecked_bytes = 0;
        self.inner.check_free_space(bytes + share, SpaceLimit::Ordinary).await
    }

    /// Writes the items to a run, and large values to the log.
    async fn add(&mut self, replica: ReplicaId, items: Vec<SnapshotItem>) -> Result<(), LogError> {
        self.check(&items)?;
        let inline = items.iter().filter(|item| self.is_inline(item));
        self.check_free_space(inline.map(|item| (item.key.len() + item.value.len()) as u64).sum()).await?;
        let inner = self.inner.clone();
        let (mut packer, mut written) = (Packer::default(), Vec::new());
        for item in items.iter().filter(|item| !self.is_inline(item)) {
            let region_bytes = u64::from(VALUE_CHECKSUM_BYTES) + item.value.len() as u64;
            if !packer.fits(&item.key, region_bytes, inner.packed_bytes_max()) {
                let full = std::mem::take(&mut packer);
                written.push(inner.relocate_in(SpaceLimit::Ordinary, self.shard, replica, full));
            }
            packer.add(&item.key, item.version, &[&item.checksum.to_le_bytes(), &item.value]);
        }
        if !packer.is_empty() {
            written.push(inner.relocate_in(SpaceLimit::Ordinary, self.shard, replica, packer));
        }
        // `in_log` pins the values' segments until `add_slot` pins them.
        let in_log = try_join_all(written).await?;
        let mut in_log = in_log.iter().flat_map(|values| &values.slots).peekable();
        for item in items.into_iter().filter(|item| !item.is_floor()) {
            let SnapshotItem { space, key, version, deadline, checksum, value } = item;
            let content = match in_log.next_if(|(moved, _)| space == Space::DATA && *moved == key) {
                Some((_, slot)) => slot.content.clone(),
                None => SlotContent::Inline(value[..].into()),
            };
            let slot = Slot { version, checksum, content, deadline };
            self.add_slot(space, &key, slot).await.map_err(|error| io_error("cannot write a run", &error))?;
        }
        Ok(())
    }

    async fn add_run_part(&mut self, part: RunPart) -> Result<(), LogError> {
        let is_known = part.space == Space::DATA || part.space.is_secondary();
        if !is_known
            || self.last.is_some()
            || self.copying.as_ref().is_some_and(|(it, _)| it.space != part.space)
        {
            return Err(LogError::Refused(format!("the snapshot has an unexpected file for {}", part.space)));
        }
        self.check_free_space(part.blocks.len() as u64).await?;
        self.format_needed = self.format_needed.max(COMPRESSED_VERSION);

        self.copy(part).await.map_err(|error| io_error("cannot copy a run", &error))
    }

    async fn copy(&mut self, RunPart { space, blocks }: RunPart) -> std::io::Result<()> {
        let inner = &self.inner;
        let (_, import) = match &mut self.copying {
            Some(copying) => copying,
            None => {
                let identity = inner.run_identity(self.shard, space, inner.take_number());
                self.copying.insert((
                    identity,
                    RunImport::create(&inner.runtime, &inner.options.directory, identity).await?,
                ))
            }
        };
        import.add(&blocks).await?;
        if let Some((identity, import)) = self.copying.take_if(|(_, import)| import.is_complete()) {
            let placement = import.placement().clone();
            self.add_file(identity, import.finish().await, &placement).await?;
            self.copies = self.runs.len();
        }
        Ok(())
    }

    async fn add_slot(&mut self, space: Space, key: &[u8], slot: Slot) -> std::io::Result<()> {
        for extent in slot.extents() {
            self.pin.add(extent.segment);
        }
        let is_full = |writing: &Writing| match space == Space::DATA {
            _ if writing.is_cut => writing.writer.is_full(),
            true => writing.items >= RUN_ITEMS_MAX,
            false => space.is_queue() && writing.bytes_left == 0,
        };
        if self.writing.as_ref().is_some_and(|writing| writing.identity.space != space || is_full(writing)) {
            self.close_run().await?;
        }
        if self.writing.is_none() {
            let inner = &self.inner;
            let identity = inner.run_identity(self.shard, space, inner.take_number());
            let directory = &inner.options.directory;
            // If files have arrived, the log gets their format before any run is published.
            let format = if self.copies > 0 { RunFormat::Compressed } else { inner.run_format() };
            let runs = self.runs.iter().filter_map(NewRun::run);
            let written = runs.filter(|run| run.space() == space).map(|run| run.bytes()).sum();
            let size = inner.file_size().in_space_of(written);
            let is_cut = size != FileSize::UNCUT && !space.is_queue();
            let writer = match is_cut {
                true => RunWriter::create_cut(&inner.runtime, directory, identity, size.0).await?,
                false => {
                    RunWriter::create(&inner.runtime, directory, identity, format, RUN_ITEMS_MAX).await?
                }
            };
            let bytes_left = spaces::installed_run_bytes(written);
            self.writing = Some(Writing { writer, identity, items: 0, bytes_left, is_cut });
        }
        if let Some(writing) = &mut self.writing {
            writing.bytes_left = writing.bytes_left.saturating_sub(key.len() as u64 + slot.value_length());
            writing.writer.add(key, Entry::Put(slot).borrowed()).await?;
            writing.items += 1;
        }
        Ok(())
    }

    /// Finishes the run that is being written.
    async fn close_run(&mut self) -> std::io::Result<()> {
        let Some(Writing { writer, identity, is_cut, .. }) = self.writing.take() else { return Ok(()) };
        let previous = self.runs[self.copies..].last().and_then(NewRun::run);
        let continues_run = is_cut && previous.is_some_and(|run| run.space() == identity.space);
        self.add_file(identity, writer.finish().await, &Placement { continues_run, ..Placement::default() })
            .await
    }

    /// Adds a file that has just been written, or deletes it.
    async fn add_file(
        &mut self,
        identity: RunIdentity,
        written: std::io::Result<RunRecord>,
        placement: &Placement,
    ) -> std::io::Result<()> {
        let inner = self.inner.clone();
        let made = match written {
            Ok(record) => crate::publish::open_written(&inner, identity, record).await,
            Err(error) => Err(error),
        };
        let misplaced = || std::io::Error::other("a file does not fit into its run");
        let made = made.and_then(|file| placement.slices(file).and_then(Run::new).ok_or_else(misplaced));
        if made.is_err() {
            run::remove_failed(&inner.runtime, &inner.options.directory, &identity).await;
        }
        let made = NewRun::new(Some(made?));
        if !placement.is_default() {
            self.format_needed = SLICES_VERSION;
        }
        if placement.continues_run {
            return self.runs.last_mut().and_then(|run| run.append(made)).ok_or_else(misplaced);
        }
        self.runs.push(made);
        Ok(())
    }
}

impl Store {
    /// Measures the size of the largest snapshot that an [`Installer`] could write now, in bytes.
    pub async fn space_for_snapshots(&self) -> u64 {
        let inner = &self.inner;
        let free = inner.runtime.available_bytes(&inner.options.directory).await.unwrap_or(u64::MAX);
        let unchecked = u64::from(inner.segment_bytes()) / SPACE_CHECK_DIVISOR;
        free.saturating_sub(inner.options.reserve_bytes + inner.unwritten_bytes()).max(unchecked)
    }
}

impl Installer {
    pub(crate) fn new(inner: Rc<Inner>, shard: ShardId, replica: ReplicaId) -> Self {
        let staged = Staged {
            inner: inner.clone(),
            shard,
            last: None,
            floors: BTreeMap::new(),
            format_needed: FORMAT_VERSION,
            unchecked_bytes: 0,
            writing: None,
            copying: None,
            copies: 0,
            runs: Vec::new(),
            pin: inner.staged.pin([]),
        };
        inner.installing.borrow_mut().push(shard);
        inner.erasure.count_import();
        Self { inner, shard, replica, staged: Some(Box::new(staged)), floor: None, entries: Rc::default() }
    }

    /// Verifies and writes items, which must arrive in the order of [`SnapshotSource::next`] across all calls. After an
    /// error, or if the future was dropped, the installation can only be abandoned.
    pub async fn add(&mut self, items: Vec<SnapshotItem>) -> Result<(), LogError> {
        let replica = self.replica;
        self.stage(async move |staged| staged.add(replica, items).await).await
    }

    /// Like [`Self::add`], for the results of [`SnapshotSource::next_run_part`].
    pub async fn add_run_part(&mut self, part: RunPart) -> Result<(), LogError> {
        self.stage(async move |staged| staged.add_run_part(part).await).await
    }

    async fn stage(
        &mut self,
        step: impl AsyncFnOnce(&mut Staged) -> Result<(), LogError> + 'static,
    ) -> Result<(), LogError> {
        self.inner.check_poison()?;
        let mut staged = self.staged.take().ok_or_else(already_failed)?;
        let add = async move { step(&mut staged).await.map(|()| staged) };
        let added = detached(&self.inner.runtime, TaskClass::Background, "snapshot items", add).await;
        let ended = || Err(LogError::Poisoned("the node is shutting down".to_owned()));
        self.staged = Some(added.unwrap_or_else(ended)?);
        Ok(())
    }

    async fn submit(&self, works: Vec<(ShardId, ReplicaId, Work)>) -> Result<(), LogError> {
        let done = self.inner.log.borrow_mut().submit(works, SpaceLimit::Ordinary);
        self.inner.log_wake.notify();
        done.await.unwrap_or_else(|_| Err(LogError::Poisoned("the node is shutting down".to_owned())))
    }

    /// Adds the entries that follow the snapshot, in order from `meta.applied + 1`. Use it for a shard that moves here
    /// from another log of this node and is not in this store yet.
    pub async fn entries(&mut self, entries: Vec<EntryRecord>) -> Result<(), LogError> {
        if self.inner.shards.borrow().contains_key(&self.shard) {
            return Err(LogError::Refused(format!("{} already exists in this log", self.shard)));
        }
        if self.floor.is_none() {
            let floor = self.inner.take_number();
            let segment = self.inner.log.borrow().head.segment;
            self.inner
                .floors
                .borrow_mut()
                .insert(floor, Floor { segment, snapshot_of: None, is_extended: false });
            self.floor = Some(floor);
            // An abandoned installation may still have writes on their way to the disk.
            drain(&self.inner, self.shard, self.replica).await?;
        }
        let mut works = Vec::with_capacity(entries.len());
        for entry in entries {
            let entries = self.entries.clone();
            let done: Rc<dyn Fn(Index, EntryLocation)> =
                Rc::new(move |index, place| entries.borrow_mut().push((index, place)));
            works.push((
                self.shard,
                self.replica,
                Work::StagedEntry { entry, kind: RecordKind::Entry, done },
            ));
        }
        self.submit(works).await
    }

    /// Replaces the shard's index, checkpoint and hard state with the installed ones, atomically and durably. The log
    /// after the checkpoint holds only what [`Installer::entries`] added. A crash leaves either the old or the new
    /// state. Writes to the shard are refused meanwhile. The snapshot is refused if it is not ahead of the local
    /// applied index, or has an older term.
    pub async fn finish(mut self, meta: CheckpointMeta, hard_state: HardState) -> Result<(), LogError> {
        let runtime = self.inner.runtime.clone();
        let staged = self.staged.take().ok_or_else(already_failed)?;
        let finish = async move { finish(&self, staged, meta, hard_state).await };
        detached(&runtime, TaskClass::Background, "snapshot installation", finish)
            .await
            .unwrap_or_else(|| Err(LogError::Poisoned("the node is shutting down".to_owned())))
    }
}

impl Drop for Installer {
    fn drop(&mut self) {
        let mut installing = self.inner.installing.borrow_mut();
        if let Some(place) = installing.iter().position(|shard| *shard == self.shard) {
            installing.swap_remove(place);
        }
        drop(installing);
        if let Some(floor) = self.floor {
            self.inner.floors.borrow_mut().remove(&floor);
        }
        self.inner.maintenance_wake.notify();
    }
}

fn already_failed() -> LogError {
    LogError::Refused("an earlier chunk of the snapshot failed".to_owned())
}

async fn finish(
    installer: &Installer,
    mut staged: Box<Staged>,
    meta: CheckpointMeta,
    hard_state: HardState,
) -> Result<(), LogError> {
    let (inner, shard) = (&installer.inner, installer.shard);
    if staged.copying.is_some() {
        return Err(LogError::Refused("the snapshot ends within a file".to_owned()));
    }
    staged.close_run().await.map_err(|error| io_error("cannot write a run", &error))?;
    // With the lowest keys as the base, the data's runs look like a sorted load, which needs no merge.
    let of_items = &mut staged.runs[staged.copies..];
    let of_data = of_items.partition_point(|new| new.run().is_some_and(|run| run.space() == Space::DATA));
    of_items[..of_data].reverse();
    // The items replace what the copies have for the same keys, so their runs are the newer ones.
    staged.runs.rotate_left(staged.copies);
    let present = inner.shards.borrow().contains_key(&shard);
    let _pass = if present {
        close_shard(inner, shard).await?.1
    } else {
        let pass = inner.gate(shard).enter().await;
        drain(inner, shard, installer.replica).await?;
        pass
    };
    let result = replace(installer, staged, meta, hard_state).await;
    reopen_on_error(inner, shard, result)
}

fn check(installer: &Installer, meta: &CheckpointMeta, hard_state: &HardState) -> Result<(), LogError> {
    let shards = installer.inner.shards.borrow();
    if let Some(state) = shards.get(&installer.shard)
        // A suspect replica's state may be corrupt, so even an older snapshot may replace it.
        && ((meta.applied <= state.applied && state.suspect.is_none() && state.damaged.is_none())
            || hard_state.term < state.hard_state.term)
    {
        return Err(LogError::Refused(format!(
            "the snapshot is out of date: {} is at {} in {}, the snapshot at {} in {}",
            installer.shard, state.applied, state.hard_state.term, meta.applied, hard_state.term
        )));
    }
    let mut next = meta.applied.next();
    for (index, _) in installer.entries.borrow().iter() {
        if *index != next {
            return Err(LogError::Refused("the snapshot's log entries have a gap".to_owned()));
        }
        next = next.next();
    }
    Ok(())
}

/// Replaces the shard by the staged snapshot. One frame of the manifest is the commit point.
async fn replace(
    installer: &Installer,
    mut staged: Box<Staged>,
    meta: CheckpointMeta,
    hard_state: HardState,
) -> Result<(), LogError> {
    let (inner, id) = (&installer.inner, installer.shard);
    check(installer, &meta, &hard_state)?;
    // The format rises first, so that no older release opens runs that it cannot read. A crash here or in the next
    // step leaves the old shard, and files that no manifest names, which recovery deletes.
    inner.upgrade_format(staged.format_needed).await?;
    let new_meta = write_meta(inner, id, &meta).await?;
    let entries = installer.entries.take();
    let first_entry = entries.first().map(|(_, entry)| entry.place);
    let suspect = inner.shards.borrow().get(&id).and_then(|state| state.suspect.clone());
    let made = RefCell::new(Some((std::mem::take(&mut staged.runs), new_meta)));
    let changes = || {
        let made = made.borrow();
        let Some((runs, new_meta)) = made.as_ref() else { return Vec::new() };
        let next = inner.next_position();
        let tail = ReplayRecord {
            hard_state,
            // The last durable batch. A replay must skip the older hard states up to it, but none after it.
            hard_state_sequence: next.sequence - 1,
            // The entries that came with the snapshot are already in the log, so a replay starts at the first.
            replay: first_entry.into_iter().fold(next, LogPosition::min),
            settled: Settled::default(),
        };
        vec![ManifestChange::Put(Box::new(ShardRecord {
            shard: id,
            replica: installer.replica,
            generation: meta.generation,
            applied: meta.applied,
            term: meta.term,
            meta: new_meta.place.clone(),
            runs: run::records(runs.iter().filter_map(NewRun::run)),
            floors: staged.floors.clone(),
            tail,
            // Preserve the suspect mark. The node decides when to clear it.
            suspect: suspect.clone(),
            damaged: false,
        }))]
    };
    let then = || {
        let Some((runs, new_meta)) = made.take() else { return };
        let runs = runs.into_iter().filter_map(NewRun::keep).collect();
        let indexes = spaces::restore(&inner.runtime, &inner.epochs, runs, &staged.floors);
        let mut state = Shard::new(installer.replica, hard_state, meta.clone(), new_meta.keep(), indexes);
        for (index, entry) in entries {
            state.append(index, entry);
        }
        state.last_queued = state.last();
        state.suspect = suspect.clone();
        state.update_segment_pins(&inner.run_pins);
        let old = inner.shards.borrow_mut().insert(id, state);
        old.into_iter().for_each(|old| retire_files(inner, id, old));
    };
    // A crash leaves the old shard or the new one, depending on whether the frame is durable. Memory follows before
    // the next frame is written, so no later frame describes the old shard. Only then are its files retired.
    let published = inner.publish(changes, then).await;
    keep_on_error(&published, made);
    let has_published = published?;
    assert!(has_published, "the frame has the shard's record");
    let waiting = inner.reclaiming.borrow().waiting_for(id);
    inner.settled(id, &waiting);
    inner.statistics.borrow_mut().checkpoints += 1;
    inner.maintenance_wake.notify();
    inner.merging_wake.notify();
    inner.migration_wake.notify();
    Ok(())
}
