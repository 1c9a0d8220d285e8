//! Silent write faults: the device acknowledges a write, but loses, misdirects or duplicates it. A test requests them
//! one by one, or the seed decides.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::disk::{DiskState, Work};
use super::faults::Refusal;
use super::random::nanoseconds;
use super::storage::{Inode, SECTOR_SIZE, normalize};
use super::world::World;
use crate::BLOCK_SIZE;

/// A fault in a write that the device still acknowledges as successful.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteFault {
    /// The write is lost.
    Lost,
    /// The write lands this many blocks away in the same file.
    MovedBy(i64),
    /// The write lands in this file at this block, clipped to the file's length.
    MovedTo(PathBuf, u64),
    /// The write is applied, and applied again after this time, overwriting newer data.
    RepeatedAfter(Duration),
    /// The write is applied, and also lands in this file at this block, clipped to the file's length.
    RepeatedAt(PathBuf, u64),
}

/// A [`WriteFault`] with its target resolved.
enum ResolvedFault {
    Lost,
    Moved(WriteTarget),
    RepeatedAfter(u64),
    RepeatedAt(WriteTarget),
}

/// The wrong location at which a write lands.
struct WriteTarget {
    inode: Rc<Inode>,
    position: u64,
}

/// A write in flight.
#[derive(Clone)]
pub(crate) struct Write {
    pub(crate) inode: Rc<Inode>,
    pub(crate) position: u64,
    pub(crate) bytes: Bytes,
}

impl Write {
    /// Whether the write would change any readable data.
    fn matters(&self) -> bool {
        differs(&self.inode, self.position, &self.bytes)
    }

    fn land(&self, is_durable: bool) {
        land(&self.inode, self.position, &self.bytes, is_durable);
    }
}

fn differs(inode: &Inode, position: u64, bytes: &[u8]) -> bool {
    inode.read(position, bytes.len()) != bytes
}

fn land(inode: &Inode, position: u64, bytes: &[u8], is_durable: bool) {
    if bytes.is_empty() {
        return;
    }
    let before = inode.mark();
    inode.write(position, bytes);
    if is_durable {
        inode.sync_write(before + 1, position + bytes.len() as u64);
    }
}

impl WriteTarget {
    /// Writes the bytes that fit into the file, durably, because the device bypasses the cache. Returns whether
    /// anything changed.
    fn write(&self, bytes: &[u8]) -> bool {
        let free_space = self.inode.length().saturating_sub(self.position);
        let part = &bytes[..bytes.len().min(usize::try_from(free_space).unwrap_or(usize::MAX))];
        let changed = differs(&self.inode, self.position, part);
        land(&self.inode, self.position, part, true);
        changed
    }
}

impl DiskState {
    /// Completes a write at the device, with any fault that applies to it.
    pub(crate) fn complete_write(
        self: &Rc<Self>,
        world: &Rc<World>,
        work: Work,
        write: &Write,
    ) -> io::Result<()> {
        if let Err(refusal) = self.admit(world, work, Some(&write.inode)) {
            if matches!(refusal, Refusal::Failure) {
                self.tear_write(write);
            }
            return Err(refusal.into());
        }
        self.storage.borrow().check_space(&write.inode, write.position, write.bytes.len())?;
        let is_durable = work == Work::DurableWrite && !self.faults.borrow().lying;
        match self.fault_for(write) {
            None => write.land(is_durable),
            Some(ResolvedFault::Lost) => {
                world.count(|statistics| statistics.silently_lost_writes += u64::from(write.matters()));
            }
            Some(ResolvedFault::Moved(target)) => {
                let counted = write.matters() | target.write(&write.bytes);
                world.count(|statistics| statistics.misdirected_writes += u64::from(counted));
            }
            Some(ResolvedFault::RepeatedAt(target)) => {
                write.land(is_durable);
                let counted = target.write(&write.bytes);
                world.count(|statistics| statistics.duplicated_writes += u64::from(counted));
            }
            Some(ResolvedFault::RepeatedAfter(delay)) => {
                write.land(is_durable);
                self.repeat_after(world, delay, write.clone());
            }
        }
        Ok(())
    }

    /// Simulates a failed write, which leaves any mixture of old and new sectors, and sometimes extends the file.
    fn tear_write(&self, write: &Write) {
        let part = self.random.index(write.bytes.len() / SECTOR_SIZE + 1) * SECTOR_SIZE;
        let (inode, position) = (&write.inode, write.position);
        if part > 0 && self.storage.borrow().check_space(inode, position, part).is_ok() {
            inode.write_sectors(position, &write.bytes[..part], |_| self.random.chance(0.5));
        }
    }

    fn repeat_after(self: &Rc<Self>, world: &Rc<World>, delay: u64, write: Write) {
        let (disk, generation) = (Rc::clone(self), self.generation.get());
        world.after(delay, move |world| {
            if disk.generation.get() == generation && write.matters() {
                write.land(true);
                world.count(|statistics| statistics.duplicated_writes += 1);
            }
        });
    }

    /// The fault for this write: the one that a test requested, or else what the seed decides.
    fn fault_for(&self, write: &Write) -> Option<ResolvedFault> {
        if let Some(fault) = self.take_next_write(&write.inode) {
            return Some(match fault {
                WriteFault::Lost => ResolvedFault::Lost,
                WriteFault::MovedBy(blocks) => {
                    let position = write.position.saturating_add_signed(blocks * BLOCK_SIZE as i64);
                    ResolvedFault::Moved(WriteTarget { inode: Rc::clone(&write.inode), position })
                }
                WriteFault::MovedTo(path, block) => ResolvedFault::Moved(self.target(&path, block)),
                WriteFault::RepeatedAfter(delay) => ResolvedFault::RepeatedAfter(nanoseconds(delay)),
                WriteFault::RepeatedAt(path, block) => ResolvedFault::RepeatedAt(self.target(&path, block)),
            });
        }
        let inode = Some(&*write.inode);
        if self.draws_fault(|chances| chances.lost_write, inode) {
            return Some(ResolvedFault::Lost);
        }
        if self.draws_fault(|chances| chances.misdirected_write, inode) {
            return self.draw_target(write).map(ResolvedFault::Moved);
        }
        if !self.draws_fault(|chances| chances.duplicated_write, inode) {
            return None;
        }
        if self.chance.chance(0.5) {
            return self.draw_target(write).map(ResolvedFault::RepeatedAt);
        }
        let delay = self.options.borrow().faults.duplicate_delay;
        Some(ResolvedFault::RepeatedAfter(self.chance.latency(delay)))
    }

    fn take_next_write(&self, inode: &Inode) -> Option<WriteFault> {
        let mut faults = self.faults.borrow_mut();
        if faults.next_writes.is_empty() {
            return None;
        }
        let storage = self.storage.borrow();
        let path = storage.path_of(inode);
        let applies = |only_path: &Option<PathBuf>| only_path.is_none() || only_path.as_ref() == path;
        let first = faults.next_writes.iter().position(|(only_path, _)| applies(only_path))?;
        Some(faults.next_writes.remove(first).1)
    }

    /// Resolves the target of a misdirected write. Panics if the file does not exist, because that is a bug in the
    /// test.
    fn target(&self, path: &Path, block: u64) -> WriteTarget {
        let found = self.storage.borrow().file(&normalize(path));
        let inode = found.unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        WriteTarget { inode, position: block * BLOCK_SIZE as u64 }
    }

    /// A random wrong location for a write, half of the time in its own file.
    fn draw_target(&self, write: &Write) -> Option<WriteTarget> {
        let storage = self.storage.borrow();
        let is_exempt = self.options.borrow().faults.is_exempt;
        let mut files: Vec<&Rc<Inode>> = storage
            .named_files()
            .filter(|(path, inode)| inode.length() > 0 && !is_exempt(path))
            .map(|(_, inode)| inode)
            .collect();
        if self.chance.chance(0.5) {
            files.retain(|inode| Rc::ptr_eq(inode, &write.inode));
        }
        if files.is_empty() {
            return None;
        }
        let inode = files[self.chance.index(files.len())];
        let block = self.chance.below(inode.length().div_ceil(BLOCK_SIZE as u64));
        let position = block * BLOCK_SIZE as u64;
        let is_elsewhere = !Rc::ptr_eq(inode, &write.inode) || position != write.position;
        is_elsewhere.then(|| WriteTarget { inode: Rc::clone(inode), position })
    }
}
