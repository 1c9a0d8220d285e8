//! The content of a disk: names and files, both as processes see them and as they are stored on the medium. A crash
//! keeps, loses or tears the unflushed changes sector by sector. Operations in this module take no simulated time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use bytes::{Bytes, BytesMut};

use super::options::{CrashOptions, Survival};
use super::random::Random;
use crate::BLOCK_SIZE;

mod corruption;

pub use corruption::ReadFault;

/// A disk writes this many bytes completely or not at all.
pub(crate) const SECTOR_SIZE: usize = 512;
const SECTORS_PER_BLOCK: usize = BLOCK_SIZE / SECTOR_SIZE;

type Block = Rc<[u8; BLOCK_SIZE]>;

thread_local! {
    /// All blocks of zeros share this one. Otherwise preallocated log segments would take most of the memory of a large
    /// simulated cluster.
    static ZEROS: Block = Rc::new([0; BLOCK_SIZE]);
}

/// The names and files of one disk.
pub(crate) struct Storage {
    /// Names as processes see them.
    current: BTreeMap<PathBuf, Entry>,
    /// Names on the medium.
    durable: BTreeMap<PathBuf, Entry>,
    /// Changes of names that are in `current` but not in `durable`, in order.
    changes: Vec<Change>,
    pub(crate) capacity_bytes: Option<u64>,
    /// The number of blocks that all existing files use. A file subtracts its own blocks when it is dropped.
    used_blocks: Rc<Cell<u64>>,
}

#[derive(Clone)]
enum Entry {
    Directory,
    File(Rc<Inode>),
}

#[derive(Clone)]
enum Change {
    Create(PathBuf, Entry),
    Rename(PathBuf, PathBuf, Rc<Inode>),
    Remove(PathBuf, Rc<Inode>),
}

/// A file, independent of its names.
pub(crate) struct Inode {
    content: RefCell<Content>,
    used_blocks: Rc<Cell<u64>>,
}

#[derive(Default)]
struct Content {
    blocks: BTreeMap<u64, Block>,
    length: u64,
    durable_blocks: BTreeMap<u64, Block>,
    durable_length: u64,
    /// What was written to each block since the last flush, in order.
    pending: BTreeMap<u64, Vec<Version>>,
    /// The increases of the file's length since the last flush, as (write number, new length).
    pending_lengths: Vec<(u64, u64)>,
    /// Number of the last write.
    writes: u64,
    /// Blocks that cannot be read.
    unreadable: BTreeMap<u64, ReadFault>,
}

struct Version {
    write: u64,
    /// The block's number within its write.
    ordinal: u64,
    block: Block,
}

/// What happens to data after a flush of it has failed.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum AfterFailedSync {
    /// The seed chooses one outcome for each block: it is durable now, it becomes durable with a later flush, or it
    /// stays readable but never becomes durable.
    #[default]
    BySeed,
    /// The kernel keeps the data, and the next flush makes it durable.
    Kept,
    /// The kernel marks the data as written: reads return it, but no later flush makes it durable (ext4, XFS).
    MarkedClean,
    /// The kernel drops the data, so reads immediately return the last durable content (btrfs).
    Reverted,
}

/// What a crash did.
#[derive(Default)]
pub(crate) struct CrashReport {
    pub(crate) lost_writes: u64,
    pub(crate) torn_writes: u64,
    pub(crate) lost_directory_changes: u64,
}

/// What happens to one file's unflushed writes in a crash.
#[derive(Clone, Copy)]
enum CrashOutcome {
    LoseAll,
    KeepAll,
    /// Each write is kept or lost as a whole.
    PerWrite,
    /// Each write is kept up to a certain sector.
    Prefix,
    /// Each sector holds any of its versions.
    PerSector,
}

/// An absolute path without `.` and `..`.
pub(crate) fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => normal.push(name),
            Component::ParentDir => {
                normal.pop();
            }
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    normal
}

fn parent(path: &Path) -> PathBuf {
    path.parent().unwrap_or(Path::new("/")).to_owned()
}

impl Storage {
    pub(crate) fn new(capacity_bytes: Option<u64>) -> Self {
        let root = BTreeMap::from([(PathBuf::from("/"), Entry::Directory)]);
        Self {
            current: root.clone(),
            durable: root,
            changes: Vec::new(),
            capacity_bytes,
            used_blocks: Rc::default(),
        }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.used_blocks.get() * BLOCK_SIZE as u64
    }

    pub(crate) fn available_bytes(&self) -> u64 {
        self.capacity_bytes.unwrap_or(1 << 42).saturating_sub(self.used_bytes())
    }

    pub(crate) fn file(&self, path: &Path) -> io::Result<Rc<Inode>> {
        match self.current.get(path) {
            Some(Entry::File(inode)) => Ok(Rc::clone(inode)),
            Some(Entry::Directory) => Err(io::ErrorKind::IsADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    pub(crate) fn durable_file(&self, path: &Path) -> Option<Rc<Inode>> {
        match self.durable.get(path) {
            Some(Entry::File(inode)) => Some(Rc::clone(inode)),
            Some(Entry::Directory) | None => None,
        }
    }

    pub(crate) fn files(&self) -> Vec<PathBuf> {
        let is_file = |(path, entry): (&PathBuf, &Entry)| match entry {
            Entry::File(_) => Some(path.clone()),
            Entry::Directory => None,
        };
        self.current.iter().filter_map(is_file).collect()
    }

    pub(crate) fn check_directory(&self, path: &Path) -> io::Result<()> {
        match self.current.get(path) {
            Some(Entry::Directory) => Ok(()),
            Some(Entry::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Creates an empty file. A file with the same name is replaced.
    pub(crate) fn create_file(&mut self, path: &Path) -> io::Result<Rc<Inode>> {
        self.check_directory(&parent(path))?;
        self.check_space_for_a_name()?;
        if self.current.contains_key(path) {
            self.remove(path)?;
        }
        let content = RefCell::default();
        let inode = Rc::new(Inode { content, used_blocks: Rc::clone(&self.used_blocks) });
        self.create(path, Entry::File(Rc::clone(&inode)));
        Ok(inode)
    }

    fn create(&mut self, path: &Path, entry: Entry) {
        self.current.insert(path.to_owned(), entry.clone());
        self.changes.push(Change::Create(path.to_owned(), entry));
    }

    pub(crate) fn create_directory(&mut self, path: &Path) -> io::Result<()> {
        let ancestors: Vec<&Path> = path.ancestors().collect();
        for ancestor in ancestors.into_iter().rev() {
            match self.current.get(ancestor) {
                Some(Entry::Directory) => {}
                Some(Entry::File(_)) => return Err(io::ErrorKind::NotADirectory.into()),
                None => {
                    self.check_space_for_a_name()?;
                    self.create(ancestor, Entry::Directory);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.check_directory(path)?;
        let children = self.current.keys().filter(|child| child.parent() == Some(path));
        Ok(children.filter_map(|child| child.file_name()).map(PathBuf::from).collect())
    }

    pub(crate) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let inode = self.file(from)?;
        self.check_directory(&parent(to))?;
        if let Some(Entry::Directory) = self.current.get(to) {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        self.current.remove(from);
        self.current.insert(to.to_owned(), Entry::File(Rc::clone(&inode)));
        self.changes.push(Change::Rename(from.to_owned(), to.to_owned(), inode));
        Ok(())
    }

    pub(crate) fn remove(&mut self, path: &Path) -> io::Result<()> {
        let inode = self.file(path)?;
        self.current.remove(path);
        self.changes.push(Change::Remove(path.to_owned(), inode));
        Ok(())
    }

    /// Makes the changes of names in a directory durable. A rename between two directories becomes durable as a
    /// whole.
    pub(crate) fn sync_directory(&mut self, path: &Path) -> io::Result<()> {
        self.check_directory(path)?;
        for change in std::mem::take(&mut self.changes) {
            let concerned = match &change {
                Change::Create(name, _) | Change::Remove(name, _) => parent(name) == path,
                Change::Rename(from, to, _) => parent(from) == path || parent(to) == path,
            };
            if concerned {
                self.apply(change);
            } else {
                self.changes.push(change);
            }
        }
        Ok(())
    }

    /// Simulates a failed flush of a directory. The seed decides which of its changes are durable now; the others stay
    /// pending.
    pub(crate) fn fail_sync_directory(&mut self, random: &Random) {
        for change in std::mem::take(&mut self.changes) {
            if random.chance(0.5) {
                self.apply(change);
            } else {
                self.changes.push(change);
            }
        }
    }

    fn apply(&mut self, change: Change) {
        let is = |entry: Option<&Entry>, inode: &Rc<Inode>| match entry {
            Some(Entry::File(file)) => Rc::ptr_eq(file, inode),
            _ => false,
        };
        match change {
            Change::Create(path, entry) => {
                self.durable.insert(path, entry);
            }
            Change::Rename(_, to, inode) => {
                // A file has one name, so remove its earlier ones.
                self.durable.retain(|_, entry| !is(Some(entry), &inode));
                self.durable.insert(to, Entry::File(inode));
            }
            Change::Remove(path, inode) => {
                if is(self.durable.get(&path), &inode) {
                    self.durable.remove(&path);
                }
            }
        }
    }

    /// Simulates a power loss. Surviving files get new inodes, so old handles no longer affect them.
    pub(crate) fn crash(&mut self, random: &Random, options: CrashOptions) -> CrashReport {
        let mut report = CrashReport::default();
        let prefix_only = random.chance(0.5);
        let mut cut = false;
        for change in std::mem::take(&mut self.changes) {
            let keep = match options.directory_changes {
                Survival::All => true,
                Survival::Nothing => false,
                // In half of the crashes, the changes survive up to some point and none after it, as with a journal.
                Survival::Random if prefix_only => {
                    cut = cut || random.chance(0.3);
                    !cut
                }
                Survival::Random => random.chance(0.5),
            };
            if keep {
                self.apply(change);
            } else {
                report.lost_directory_changes += 1;
            }
        }
        self.used_blocks = Rc::default();
        let mut survivors = BTreeMap::new();
        for (path, entry) in std::mem::take(&mut self.durable) {
            // The paths are sorted, so a directory comes before its content.
            let kept = path == Path::new("/") || survivors.contains_key(&parent(&path));
            let entry = match entry {
                _ if !kept => continue,
                Entry::Directory => Entry::Directory,
                Entry::File(inode) => {
                    let content =
                        inode.content.borrow().survive(random, options.unsynced_sectors, &mut report);
                    self.used_blocks.set(self.used_blocks.get() + content.blocks.len() as u64);
                    let used_blocks = Rc::clone(&self.used_blocks);
                    Entry::File(Rc::new(Inode { content: RefCell::new(content), used_blocks }))
                }
            };
            survivors.insert(path, entry);
        }
        self.current = survivors.clone();
        self.durable = survivors;
        report
    }

    /// Checks that there is a free block, which creating a file or directory needs. That block is not counted as used.
    fn check_space_for_a_name(&self) -> io::Result<()> {
        match self.available_bytes() < BLOCK_SIZE as u64 {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => Ok(()),
        }
    }

    /// Whether `length` bytes at `position` still fit on the disk.
    pub(crate) fn check_space(&self, inode: &Inode, position: u64, length: usize) -> io::Result<()> {
        let blocks = &inode.content.borrow().blocks;
        let range = block_range(position, length);
        let new = range.clone().count() - blocks.range(range).count();
        if (new * BLOCK_SIZE) as u64 > self.available_bytes() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

fn block_range(position: u64, length: usize) -> std::ops::Range<u64> {
    let block = BLOCK_SIZE as u64;
    position / block..(position + length as u64).div_ceil(block)
}

impl Inode {
    pub(crate) fn length(&self) -> u64 {
        self.content.borrow().length
    }

    /// Returns the number of the last write. A flush that starts now makes all writes up to that number durable.
    pub(crate) fn mark(&self) -> u64 {
        self.content.borrow().writes
    }

    /// Up to `length` bytes at `position`.
    pub(crate) fn read(&self, position: u64, length: usize) -> Bytes {
        let content = self.content.borrow();
        read_blocks(&content.blocks, content.length, position, length)
    }

    /// The whole file as it is on the medium.
    pub(crate) fn read_durable(&self) -> Bytes {
        let content = self.content.borrow();
        let length = content.durable_length;
        read_blocks(&content.durable_blocks, length, 0, length as usize)
    }

    /// Writes into the cache. `position` must be aligned. If the last block is incomplete, it is filled with zeros
    /// beyond the end of the file.
    pub(crate) fn write(&self, position: u64, bytes: &[u8]) {
        self.write_sectors(position, bytes, |_| true);
    }

    /// Writes only those sectors for which `kept` is true, as a failed write may do.
    pub(crate) fn write_sectors(&self, position: u64, bytes: &[u8], mut kept: impl FnMut(usize) -> bool) {
        let mut content = self.content.borrow_mut();
        let content = &mut *content;
        content.writes += 1;
        let write = content.writes;
        for (ordinal, (number, part)) in
            block_range(position, bytes.len()).zip(bytes.chunks(BLOCK_SIZE)).enumerate()
        {
            let mut block = content.blocks.get(&number).map_or([0; BLOCK_SIZE], |block| **block);
            for (sector, source) in part.chunks(SECTOR_SIZE).enumerate() {
                if kept(ordinal * SECTORS_PER_BLOCK + sector) {
                    block[sector * SECTOR_SIZE..][..source.len()].copy_from_slice(source);
                }
            }
            if content.unreadable.get(&number) == Some(&ReadFault::UntilWritten) {
                content.unreadable.remove(&number);
            }
            let block = ZEROS.with(|zeros| if block == **zeros { Rc::clone(zeros) } else { Rc::new(block) });
            if content.blocks.insert(number, Rc::clone(&block)).is_none() {
                self.used_blocks.set(self.used_blocks.get() + 1);
            }
            let version = Version { write, ordinal: ordinal as u64, block };
            content.pending.entry(number).or_default().push(version);
        }
        let end = position + bytes.len() as u64;
        if end > content.length {
            content.length = end;
            content.pending_lengths.push((write, end));
        }
    }

    /// Makes every write up to `mark` durable.
    pub(crate) fn sync(&self, mark: u64) {
        let mut content = self.content.borrow_mut();
        let content = &mut *content;
        content.pending.retain(|number, versions| {
            let done = versions.partition_point(|version| version.write <= mark);
            if let Some(last) = versions.drain(..done).next_back() {
                content.durable_blocks.insert(*number, last.block);
            }
            !versions.is_empty()
        });
        let done = content.pending_lengths.partition_point(|(write, _)| *write <= mark);
        if let Some((_, length)) = content.pending_lengths.drain(..done).next_back() {
            content.durable_length = length;
        }
    }

    /// Makes the write number `write`, which ends at offset `end`, durable, together with earlier writes to the same
    /// blocks. The file's length becomes durable only as far as needed to read the write back, as open(2) specifies for
    /// O_DSYNC.
    pub(crate) fn sync_write(&self, write: u64, end: u64) {
        let mut content = self.content.borrow_mut();
        let content = &mut *content;
        content.pending.retain(|number, versions| {
            if let Some(at) = versions.iter().position(|version| version.write == write)
                && let Some(version) = versions.drain(..=at).next_back()
            {
                content.durable_blocks.insert(*number, version.block);
            }
            !versions.is_empty()
        });
        if end > content.durable_length {
            content.durable_length = end;
            content.pending_lengths.retain(|(_, length)| *length > end);
        }
    }

    /// Applies the effect of a failed flush to the writes up to `mark`; see [`AfterFailedSync`].
    pub(crate) fn fail_sync(&self, mark: u64, random: &Random, after: AfterFailedSync) {
        match after {
            AfterFailedSync::BySeed => self.fail_sync_by_seed(mark, random),
            AfterFailedSync::Kept => {}
            AfterFailedSync::MarkedClean => self.forget_pending(mark),
            AfterFailedSync::Reverted => {
                self.forget_pending(mark);
                let mut content = self.content.borrow_mut();
                let content = &mut *content;
                let used_before = content.blocks.len() as u64;
                content.blocks = content.durable_blocks.clone();
                for (number, versions) in &content.pending {
                    if let Some(last) = versions.last() {
                        content.blocks.insert(*number, Rc::clone(&last.block));
                    }
                }
                self.used_blocks.set(self.used_blocks.get() - used_before + content.blocks.len() as u64);
            }
        }
    }

    /// Prevents any later flush from persisting the data that was written up to `mark` and is not durable yet.
    fn forget_pending(&self, mark: u64) {
        self.content.borrow_mut().pending.retain(|_, versions| {
            versions.retain(|version| version.write > mark);
            !versions.is_empty()
        });
    }

    fn fail_sync_by_seed(&self, mark: u64, random: &Random) {
        let mut content = self.content.borrow_mut();
        content.pending.retain(|_, versions| {
            if random.chance(0.5) {
                versions.retain(|version| version.write > mark);
            }
            !versions.is_empty()
        });
        drop(content);
        if random.chance(0.5) {
            self.sync(mark);
        }
    }
}

impl Drop for Inode {
    fn drop(&mut self) {
        let blocks = self.content.get_mut().blocks.len() as u64;
        self.used_blocks.set(self.used_blocks.get() - blocks);
    }
}

fn read_blocks(blocks: &BTreeMap<u64, Block>, file_length: u64, position: u64, length: usize) -> Bytes {
    let end = file_length.min(position.saturating_add(length as u64));
    if position >= end {
        return Bytes::new();
    }
    let mut bytes = BytesMut::with_capacity((end - position) as usize);
    let mut at = position;
    while at < end {
        let offset = (at % BLOCK_SIZE as u64) as usize;
        let part = (BLOCK_SIZE - offset).min((end - at) as usize);
        match blocks.get(&(at / BLOCK_SIZE as u64)) {
            Some(block) => bytes.extend_from_slice(&block[offset..offset + part]),
            None => bytes.resize(bytes.len() + part, 0),
        }
        at += part as u64;
    }
    bytes.freeze()
}

impl Content {
    /// Returns the file as it is after a crash.
    fn survive(&self, random: &Random, survival: Survival, report: &mut CrashReport) -> Self {
        let outcome = match survival {
            Survival::All => CrashOutcome::KeepAll,
            Survival::Nothing => CrashOutcome::LoseAll,
            Survival::Random => match random.below(6) {
                0 => CrashOutcome::LoseAll,
                1 => CrashOutcome::KeepAll,
                2 => CrashOutcome::PerWrite,
                3 => CrashOutcome::Prefix,
                _ => CrashOutcome::PerSector,
            },
        };
        // For each unflushed write, count its sectors and how many of them are kept. If only a prefix of the write
        // survives, also record the first lost sector.
        let mut tallies: BTreeMap<u64, Tally> = BTreeMap::new();
        for version in self.pending.values().flatten() {
            tallies.entry(version.write).or_default().sectors += SECTORS_PER_BLOCK as u64;
        }
        for tally in tallies.values_mut() {
            tally.limit = match outcome {
                CrashOutcome::LoseAll => 0,
                CrashOutcome::KeepAll | CrashOutcome::PerSector => tally.sectors,
                CrashOutcome::PerWrite => tally.sectors * random.below(2),
                CrashOutcome::Prefix => random.between(0, tally.sectors),
            };
        }
        let mut blocks = self.durable_blocks.clone();
        for (number, versions) in &self.pending {
            let mut block = blocks.get(number).map_or([0; BLOCK_SIZE], |block| **block);
            for sector in 0..SECTORS_PER_BLOCK {
                let last = match outcome {
                    CrashOutcome::PerSector => random.index(versions.len() + 1),
                    CrashOutcome::LoseAll
                    | CrashOutcome::KeepAll
                    | CrashOutcome::PerWrite
                    | CrashOutcome::Prefix => versions.len(),
                };
                for version in &versions[..last] {
                    let Some(tally) = tallies.get_mut(&version.write) else { continue };
                    if version.ordinal * SECTORS_PER_BLOCK as u64 + (sector as u64) < tally.limit {
                        tally.kept += 1;
                        let range = sector * SECTOR_SIZE..(sector + 1) * SECTOR_SIZE;
                        block[range.clone()].copy_from_slice(&version.block[range]);
                    }
                }
            }
            blocks.insert(*number, Rc::new(block));
        }
        for tally in tallies.values() {
            report.lost_writes += u64::from(tally.kept == 0);
            report.torn_writes += u64::from(tally.kept > 0 && tally.kept < tally.sectors);
        }
        let length = match outcome {
            CrashOutcome::LoseAll => self.durable_length,
            CrashOutcome::KeepAll => self.length,
            CrashOutcome::PerWrite | CrashOutcome::Prefix | CrashOutcome::PerSector => {
                match random.index(self.pending_lengths.len() + 1) {
                    0 => self.durable_length,
                    chosen => self.pending_lengths[chosen - 1].1,
                }
            }
        };
        blocks.retain(|number, _| number * (BLOCK_SIZE as u64) < length);
        Self {
            durable_blocks: blocks.clone(),
            blocks,
            length,
            durable_length: length,
            unreadable: self.unreadable.clone(),
            ..Self::default()
        }
    }
}

#[derive(Default)]
struct Tally {
    sectors: u64,
    limit: u64,
    kept: u64,
}
