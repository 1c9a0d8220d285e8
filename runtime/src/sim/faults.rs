//! Disk failures, and their effect on a single operation. A test can enable a fault directly, or let the seed decide
//! according to [`DiskFaultOptions`]. A disabled fault draws no random numbers.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::disk::{DiskState, Work};
use super::options::DiskFaultOptions;
use super::storage::{AfterFailedSync, Inode, ReadFault};
use super::world::World;
use super::write_fault::WriteFault;
use crate::BLOCK_SIZE;

/// A lasting fault of one kind of operation, while all others work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileFault {
    /// No read completes until the fault ends.
    ReadsHang,
    /// Reads fail with this error number.
    ReadsFail(i32),
    /// Creating a file fails with this error number.
    CreationsFail(i32),
}

/// The faults that a test has switched on.
#[derive(Default)]
pub(crate) struct DiskFaults {
    pub(crate) delay: u64,
    pub(crate) delay_per_byte: u64,
    pub(crate) hanging: bool,
    /// Counts hangs, so that the timer of an earlier hang does not end a later one.
    pub(crate) hangs: u64,
    /// The fault of the files whose path contains a text.
    pub(crate) of_files: Option<(String, FileFault)>,
    pub(crate) failing_reads: u32,
    pub(crate) failing_writes: u32,
    pub(crate) failing_syncs: u32,
    pub(crate) after_failed_sync: AfterFailedSync,
    pub(crate) failing: bool,
    pub(crate) lying: bool,
    /// Faults for upcoming writes. Each write consumes the first fault that names its file or names no file.
    pub(crate) next_writes: Vec<(Option<PathBuf>, WriteFault)>,
    /// The whole file system is read-only.
    pub(crate) read_only: bool,
    /// Read-only directories, in which names cannot change.
    pub(crate) read_only_directories: BTreeSet<PathBuf>,
}

/// Why an operation is refused.
pub(crate) enum Refusal {
    /// `EIO`.
    Failure,
    /// `EROFS`.
    ReadOnly,
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Failure => input_output_error(),
            Refusal::ReadOnly => read_only_error(),
        }
    }
}

/// `EIO`, as a kernel reports it.
pub(crate) fn input_output_error() -> io::Error {
    io::Error::from_raw_os_error(5)
}

/// The errors that devices, drivers and file systems return for a bad sector: `EIO`, `ENODATA`, `EBADMSG`, `EILSEQ`,
/// `EUCLEAN` and `EREMOTEIO`. Each block always returns the same one.
fn unreadable_error(position: u64) -> io::Error {
    const NUMBERS: [i32; 6] = [5, 61, 74, 84, 117, 121];
    let number = NUMBERS[(position / BLOCK_SIZE as u64) as usize % NUMBERS.len()];
    io::Error::from_raw_os_error(number)
}

/// `EROFS`.
fn read_only_error() -> io::Error {
    io::Error::from_raw_os_error(30)
}

/// `EACCES`.
fn forbidden_error() -> io::Error {
    io::Error::from_raw_os_error(13)
}

impl DiskState {
    /// The lasting fault of the file at this path.
    pub(crate) fn fault_at(&self, path: &Path) -> Option<FileFault> {
        let faults = self.faults.borrow();
        let (part, fault) = faults.of_files.as_ref()?;
        path.to_string_lossy().contains(part).then_some(*fault)
    }

    /// The lasting fault of an open file. A file that has been removed has none.
    pub(crate) fn fault_of(&self, inode: &Inode) -> Option<FileFault> {
        // Finding the path is slow.
        self.faults.borrow().of_files.as_ref()?;
        self.fault_at(self.storage.borrow().path_of(inode)?)
    }

    /// Whether a fault happens to this file by chance. Draws no random number if the chance is zero.
    pub(crate) fn draws_fault(&self, of: impl Fn(&DiskFaultOptions) -> f64, inode: Option<&Inode>) -> bool {
        let chance = of(&self.options.borrow().faults);
        if chance <= 0.0 {
            return false;
        }
        let path = inode.and_then(|inode| self.storage.borrow().path_of(inode).cloned());
        let spared = path.is_some_and(|path| (self.options.borrow().faults.is_exempt)(&path));
        !spared && self.chance.chance(chance)
    }

    /// Decides whether this operation fails, and counts it if so.
    pub(crate) fn admit(&self, world: &World, work: Work, inode: Option<&Inode>) -> Result<(), Refusal> {
        world.count(|statistics| match work {
            Work::Read => statistics.disk_reads += 1,
            Work::Write | Work::DurableWrite => statistics.disk_writes += 1,
            Work::Sync => statistics.disk_syncs += 1,
            Work::DirectorySync => statistics.directory_syncs += 1,
            Work::Directory => {}
        });
        let requested = self.take_countdown(work);
        let is_change = matches!(work, Work::Write | Work::DurableWrite | Work::Sync | Work::DirectorySync);
        if is_change && self.faults.borrow().read_only {
            world.count(|statistics| statistics.read_only_refusals += 1);
            return Err(Refusal::ReadOnly);
        }
        let by_chance = !requested
            && match work {
                Work::Read => self.draws_fault(|chances| chances.failed_read, inode),
                Work::Write | Work::DurableWrite => self.draws_fault(|chances| chances.failed_write, inode),
                Work::Sync | Work::DirectorySync => self.draws_fault(|chances| chances.failed_sync, inode),
                Work::Directory => false,
            };
        if by_chance && is_change && self.draws_fault(|chances| chances.read_only_after_failure, inode) {
            self.faults.borrow_mut().read_only = true;
        }
        if !requested && !by_chance {
            return Ok(());
        }
        world.count(|statistics| match work {
            Work::Read => statistics.failed_reads += 1,
            Work::Write | Work::DurableWrite => statistics.failed_writes += 1,
            Work::Sync | Work::DirectorySync => statistics.failed_syncs += 1,
            Work::Directory => {}
        });
        Err(Refusal::Failure)
    }

    /// Whether a test has requested that this operation fail.
    fn take_countdown(&self, work: Work) -> bool {
        let mut faults = self.faults.borrow_mut();
        let faults = &mut *faults;
        let countdown = match work {
            Work::Read => Some(&mut faults.failing_reads),
            Work::Write | Work::DurableWrite => Some(&mut faults.failing_writes),
            Work::Sync | Work::DirectorySync => Some(&mut faults.failing_syncs),
            Work::Directory => None,
        };
        let counted = countdown.is_some_and(|count| {
            let failing = *count > 0;
            *count = count.saturating_sub(1);
            failing
        });
        faults.failing || counted
    }

    /// Fails if one of these directories, or the file system, is read-only.
    pub(crate) fn check_writable<'a>(
        &self,
        world: &World,
        directories: impl IntoIterator<Item = &'a Path>,
    ) -> io::Result<()> {
        let faults = self.faults.borrow();
        let error = if faults.read_only {
            read_only_error()
        } else if directories.into_iter().any(|path| faults.read_only_directories.contains(path)) {
            forbidden_error()
        } else {
            return Ok(());
        };
        world.count(|statistics| statistics.read_only_refusals += 1);
        Err(error)
    }

    /// Fails if a file is opened for writing on a read-only file system.
    pub(crate) fn check_opening(&self, world: &World, for_writing: bool) -> io::Result<()> {
        match for_writing {
            true => self.check_writable(world, []),
            false => Ok(()),
        }
    }

    /// Fails if one of these blocks is unreadable. Before the check, a random fault may make the first block
    /// unreadable.
    pub(crate) fn check_readable(
        &self,
        world: &World,
        inode: &Inode,
        position: u64,
        length: usize,
    ) -> io::Result<()> {
        if let Some(FileFault::ReadsFail(number)) = self.fault_of(inode) {
            world.count(|statistics| statistics.failed_reads += 1);
            return Err(io::Error::from_raw_os_error(number));
        }
        if self.draws_fault(|chances| chances.unreadable_block, Some(inode)) && position < inode.length() {
            let start = position - position % BLOCK_SIZE as u64;
            inode.make_unreadable(start..start + 1, ReadFault::UntilWritten);
        }
        if inode.check_readable(position, length) {
            return Ok(());
        }
        world.count(|statistics| statistics.failed_reads += 1);
        Err(unreadable_error(position))
    }
}
