//! The simulated file API: operations take time, overlap, hang, and are interrupted by power loss. [`super::faults`]
//! and [`super::write_fault`] decide how they fail.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use super::cpu::unpadded_length;
use super::faults::{DiskFaults, FileFault, Refusal};
use super::host::Process;
use super::options::{CrashOptions, DiskOptions};
use super::random::Random;
use super::storage::{Inode, Storage};
use super::world::{Action, World};
use super::write_fault::Write;
use crate::{BLOCK_SIZE, Buffer, DirectFile, OpenOptions, OwnedFuture};

/// The file that holds the lock of a directory, as on a real machine.
const LOCK_FILE: &str = "lock";

/// The suffix of the temporary file that is written first when a small file is replaced.
const TEMPORARY_SUFFIX: &str = ".new";

/// A host's disk.
pub(crate) struct DiskState {
    pub(crate) storage: RefCell<Storage>,
    pub(crate) options: RefCell<DiskOptions>,
    pub(crate) faults: RefCell<DiskFaults>,
    pub(crate) random: Random,
    /// A separate generator for random faults, so that enabling them does not change other decisions.
    pub(crate) chance: Random,
    /// The number of crashes so far. An operation that began before a crash has no effect after the crash.
    pub(crate) generation: Cell<u64>,
    /// Writes that the device has received but not completed.
    writing: RefCell<BTreeMap<u64, Write>>,
    /// Operations that are due but wait because the disk hangs.
    hung: RefCell<Vec<Action>>,
    /// Reads that are due but wait because of [`FileFault::ReadsHang`].
    hung_reads: RefCell<Vec<Action>>,
    locks: RefCell<Locks>,
}

/// Which process has locked which directory.
#[derive(Default)]
struct Locks {
    /// The process that holds each lock. A dead process keeps its locks while it has operations in flight.
    holders: BTreeMap<PathBuf, u64>,
    /// The number of operations in flight, by process.
    in_flight: BTreeMap<u64, u64>,
    /// Dead processes that still have operations in flight.
    dead: BTreeSet<u64>,
}

impl Locks {
    /// Records that a process has died. The kernel releases its locks once its last operation has ended.
    fn process_died(&mut self, process: u64) {
        match self.in_flight.contains_key(&process) {
            true => {
                self.dead.insert(process);
            }
            false => self.holders.retain(|_, holder| *holder != process),
        }
    }

    /// Records that an operation of a process has ended.
    fn operation_ended(&mut self, process: u64) {
        let Some(count) = self.in_flight.get_mut(&process) else { return };
        *count -= 1;
        if *count == 0 {
            self.in_flight.remove(&process);
            if self.dead.remove(&process) {
                self.holders.retain(|_, holder| *holder != process);
            }
        }
    }
}

/// The kinds of work that the device does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Work {
    Read,
    Write,
    DurableWrite,
    Sync,
    DirectorySync,
    Directory,
}

impl DiskState {
    pub(crate) fn new(random: Random, options: DiskOptions) -> Self {
        Self {
            chance: random.fork_without_draw(1),
            storage: RefCell::new(Storage::new(options.capacity_bytes)),
            options: RefCell::new(options),
            faults: RefCell::default(),
            random,
            generation: Cell::new(0),
            writing: RefCell::default(),
            hung: RefCell::default(),
            hung_reads: RefCell::default(),
            locks: RefCell::default(),
        }
    }

    /// Simulates a power loss. Writes in flight are treated like unflushed writes.
    pub(crate) fn crash(&self, world: &World, options: CrashOptions) {
        self.generation.set(self.generation.get() + 1);
        // Take the writes first, because dropping a completion removes its write from the list.
        let mut writing: Vec<_> = std::mem::take(&mut *self.writing.borrow_mut()).into_values().collect();
        self.hung.borrow_mut().clear();
        self.hung_reads.borrow_mut().clear();
        *self.locks.borrow_mut() = Locks::default();
        // The file system is mounted again.
        self.faults.borrow_mut().read_only = false;
        while !writing.is_empty() {
            let write = writing.swap_remove(self.random.index(writing.len()));
            write.inode.write(write.position, &write.bytes);
        }
        let report = self.storage.borrow_mut().crash(&self.random, options);
        world.count(|statistics| {
            statistics.lost_writes += report.lost_writes;
            statistics.torn_writes += report.torn_writes;
            statistics.lost_directory_changes += report.lost_directory_changes;
        });
    }

    /// Releases the locks of a dead process as soon as it has no operations in flight.
    pub(crate) fn unlock(&self, process: u64) {
        self.locks.borrow_mut().process_died(process);
    }

    /// Prevents all operations from completing. Returns a number that identifies this hang.
    pub(crate) fn hang(&self, world: &World) -> u64 {
        let mut faults = self.faults.borrow_mut();
        faults.hanging = true;
        faults.hangs += 1;
        world.count(|statistics| statistics.hangs += 1);
        faults.hangs
    }

    /// Hangs for `duration` nanoseconds, unless [`Self::unhang`] is called earlier.
    pub(crate) fn hang_for(self: &Rc<Self>, world: &World, duration: u64) {
        let (disk, hang) = (Rc::clone(self), self.hang(world));
        world.after(duration, move |world| {
            let is_this = disk.faults.borrow().hangs == hang && disk.faults.borrow().hanging;
            if is_this {
                disk.unhang(world);
            }
        });
    }

    /// Lets the operations complete that were held up.
    pub(crate) fn unhang(&self, world: &World) {
        self.faults.borrow_mut().hanging = false;
        for completion in std::mem::take(&mut *self.hung.borrow_mut()) {
            world.after(self.latency(Work::Write), completion);
        }
    }

    /// Replaces the lasting fault of files, and lets the reads complete that the previous one has held up.
    pub(crate) fn set_file_fault(&self, world: &World, fault: Option<(String, FileFault)>) {
        self.faults.borrow_mut().of_files = fault;
        for completion in self.hung_reads.take() {
            world.after(self.latency(Work::Read), completion);
        }
    }

    pub(crate) fn wipe(&self) {
        let capacity = self.options.borrow().capacity_bytes;
        *self.storage.borrow_mut() = Storage::new(capacity);
        *self.locks.borrow_mut() = Locks::default();
        self.generation.set(self.generation.get() + 1);
    }

    fn latency(&self, work: Work) -> u64 {
        let options = self.options.borrow();
        let latency = match work {
            Work::Read => self.random.latency(options.read_latency),
            Work::Write => self.random.latency(options.write_latency),
            Work::DurableWrite => {
                self.random.latency(options.write_latency) + self.random.latency(options.sync_latency)
            }
            Work::Sync | Work::DirectorySync => self.random.latency(options.sync_latency),
            Work::Directory => self.random.latency(options.directory_latency),
        };
        latency * u64::from(options.latency_factor) + self.faults.borrow().delay
    }
}

/// A process's handle to its host's disk.
#[derive(Clone)]
pub(crate) struct DiskAccess {
    pub(crate) world: Rc<World>,
    pub(crate) process: Rc<Process>,
}

/// The state that an operation's future shares with its completion event.
struct Operation<T> {
    outcome: RefCell<Option<io::Result<T>>>,
    waker: RefCell<Option<Waker>>,
    /// True if the future was dropped, and the seed decided that the device never received the operation.
    withdrawn: Cell<bool>,
}

/// Detects that a future is dropped in flight.
struct InFlight<'a, T> {
    access: &'a DiskAccess,
    operation: Rc<Operation<T>>,
    finished: bool,
}

impl<T> Drop for InFlight<'_, T> {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        let world = &self.access.world;
        if self.access.process.alive.get() {
            world.count(|statistics| statistics.dropped_operations += 1);
        }
        self.operation.withdrawn.set(self.access.disk().random.chance(0.5));
    }
}

impl DiskAccess {
    fn disk(&self) -> &DiskState {
        &self.process.host.disk
    }

    /// Runs `action` on the device after a delay, and returns its result.
    fn operate<T: 'static>(
        &self,
        work: Work,
        action: impl FnOnce(&Rc<DiskState>, &Rc<World>) -> io::Result<T> + 'static,
    ) -> impl Future<Output = io::Result<T>> {
        self.operate_on(work, None, action)
    }

    /// Like [`Self::operate`]. If the operation reads a file, that file's fault may hold it up.
    async fn operate_on<T: 'static>(
        &self,
        work: Work,
        read: Option<Rc<Inode>>,
        action: impl FnOnce(&Rc<DiskState>, &Rc<World>) -> io::Result<T> + 'static,
    ) -> io::Result<T> {
        if !self.process.alive.get() {
            return Err(io::Error::other("the process that held this file is dead"));
        }
        let operation = Rc::new(Operation {
            outcome: RefCell::new(None),
            waker: RefCell::default(),
            withdrawn: Cell::new(false),
        });
        let mut in_flight = InFlight { access: self, operation: Rc::clone(&operation), finished: false };
        let host = Rc::clone(&self.process.host);
        let generation = host.disk.generation.get();
        let completed = Rc::clone(&operation);
        let guard = OperationGuard::new(&self.process);
        let completion = move |world: &Rc<World>| {
            // The guard is dropped when the completion has run, or when the completion is dropped without running.
            let _guard = guard;
            let disk = &host.disk;
            if disk.generation.get() != generation {
                return;
            }
            // Even a write that the device never received must be removed from the list of writes in flight.
            let outcome = if completed.withdrawn.get() {
                Err(io::ErrorKind::Interrupted.into())
            } else {
                action(disk, world)
            };
            if let Err(error) = &outcome {
                let is_full = u64::from(error.kind() == io::ErrorKind::StorageFull);
                world.count(|statistics| {
                    statistics.disk_errors += 1;
                    statistics.full_disk_refusals += is_full;
                });
            }
            disk.rot(world);
            *completed.outcome.borrow_mut() = Some(outcome);
            if let Some(waker) = completed.waker.borrow_mut().take() {
                waker.wake();
            }
        };
        let host = Rc::clone(&self.process.host);
        if self.disk().draws_fault(|chances| chances.hang, None) && !self.disk().faults.borrow().hanging {
            let time = self.disk().options.borrow().faults.hang_time;
            self.process.host.disk.hang_for(&self.world, self.disk().chance.latency(time));
        }
        self.world.after(self.disk().latency(work), move |world| {
            if host.disk.faults.borrow().hanging {
                host.disk.hung.borrow_mut().push(Box::new(completion));
            } else if read.is_some_and(|inode| host.disk.fault_of(&inode) == Some(FileFault::ReadsHang)) {
                host.disk.hung_reads.borrow_mut().push(Box::new(completion));
            } else {
                completion(world);
            }
        });
        let outcome = poll_fn(|context| match operation.outcome.borrow_mut().take() {
            Some(outcome) => Poll::Ready(outcome),
            None => {
                *operation.waker.borrow_mut() = Some(context.waker().clone());
                Poll::Pending
            }
        })
        .await;
        in_flight.finished = true;
        outcome
    }

    /// Runs a metadata operation.
    async fn change<T: 'static>(
        &self,
        action: impl FnOnce(&DiskState, &World) -> io::Result<T> + 'static,
    ) -> io::Result<T> {
        self.operate(Work::Directory, move |disk, world| {
            disk.admit(world, Work::Directory, None)?;
            action(disk, world)
        })
        .await
    }

    pub(crate) async fn open(&self, path: PathBuf, options: OpenOptions) -> io::Result<SimFile> {
        let inode = self
            .change(move |disk, world| {
                let found = disk.storage.borrow().file(&path);
                match found {
                    Err(error) if error.kind() == io::ErrorKind::NotFound && options.create => {
                        disk.check_writable(world, path.parent())?;
                        if let Some(FileFault::CreationsFail(number)) = disk.fault_at(&path) {
                            return Err(io::Error::from_raw_os_error(number));
                        }
                        disk.storage.borrow_mut().create_file(&path)
                    }
                    found => {
                        disk.check_opening(world, options.write)?;
                        found
                    }
                }
            })
            .await?;
        Ok(SimFile { access: self.clone(), inode, options })
    }

    pub(crate) async fn create_directory(&self, path: PathBuf) -> io::Result<()> {
        self.change(move |disk, world| {
            if disk.storage.borrow().check_directory(&path).is_ok() {
                return Ok(());
            }
            let exists = |ancestor: &&Path| disk.storage.borrow().check_directory(ancestor).is_ok();
            let nearest = path.ancestors().skip(1).find(exists);
            disk.check_writable(world, nearest)?;
            disk.storage.borrow_mut().create_directory(&path)
        })
        .await
    }

    pub(crate) async fn list_directory(&self, path: PathBuf) -> io::Result<Vec<PathBuf>> {
        self.change(move |disk, _| disk.storage.borrow().list(&path)).await
    }

    pub(crate) async fn rename(&self, from: PathBuf, to: PathBuf) -> io::Result<()> {
        self.change(move |disk, world| {
            disk.check_writable(world, from.parent().into_iter().chain(to.parent()))?;
            disk.storage.borrow_mut().rename(&from, &to)
        })
        .await
    }

    pub(crate) async fn remove_file(&self, path: PathBuf) -> io::Result<()> {
        self.change(move |disk, world| {
            disk.check_writable(world, path.parent())?;
            disk.storage.borrow_mut().remove(&path)
        })
        .await
    }

    pub(crate) async fn available_bytes(&self, path: PathBuf) -> io::Result<u64> {
        self.change(move |disk, _| {
            let storage = disk.storage.borrow();
            storage.file(&path).map(drop).or_else(|_| storage.check_directory(&path))?;
            Ok(storage.available_bytes())
        })
        .await
    }

    pub(crate) async fn sync_directory(&self, path: PathBuf) -> io::Result<()> {
        self.operate(Work::DirectorySync, move |disk, world| {
            if let Err(refusal) = disk.admit(world, Work::DirectorySync, None) {
                if matches!(refusal, Refusal::Failure) {
                    disk.storage.borrow_mut().fail_sync_directory(&disk.random);
                }
                return Err(refusal.into());
            }
            if disk.faults.borrow().lying {
                return disk.storage.borrow().check_directory(&path);
            }
            disk.storage.borrow_mut().sync_directory(&path)
        })
        .await
    }

    pub(crate) async fn read_small_file(&self, path: PathBuf, length_max: usize) -> io::Result<Vec<u8>> {
        let inode = self.change(move |disk, _| disk.storage.borrow().file(&path)).await?;
        self.operate_on(Work::Read, Some(Rc::clone(&inode)), move |disk, world| {
            disk.admit(world, Work::Read, Some(&inode))?;
            disk.check_readable(world, &inode, 0, length_max)?;
            if inode.length() > length_max as u64 {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the file is too long"));
            }
            Ok(inode.read(0, length_max).to_vec())
        })
        .await
    }

    /// Performs the same steps as on a real disk, so that a crash may happen between any two of them.
    pub(crate) async fn replace_small_file(&self, path: PathBuf, content: Vec<u8>) -> io::Result<()> {
        let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
        name.push(TEMPORARY_SUFFIX);
        let temporary = path.with_file_name(name);
        let created = temporary.clone();
        let inode = self
            .change(move |disk, world| {
                disk.check_writable(world, created.parent())?;
                disk.storage.borrow_mut().create_file(&created)
            })
            .await?;
        if !content.is_empty() {
            self.write(Rc::clone(&inode), 0, content.into(), false).await?;
        }
        self.sync(inode).await?;
        let directory = path.parent().unwrap_or(Path::new("/")).to_owned();
        self.rename(temporary, path).await?;
        self.sync_directory(directory).await
    }

    pub(crate) async fn lock_directory(&self, path: PathBuf) -> io::Result<()> {
        let process = self.process.id;
        self.operate(Work::Directory, move |disk, world| {
            disk.admit(world, Work::Directory, None)?;
            disk.storage.borrow().check_directory(&path)?;
            let mut locks = disk.locks.borrow_mut();
            if locks.holders.contains_key(&path) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            let file = path.join(LOCK_FILE);
            let exists = disk.storage.borrow().file(&file).is_ok();
            match exists {
                true => disk.check_opening(world, true)?,
                false => {
                    disk.check_writable(world, [&*path])?;
                    disk.storage.borrow_mut().create_file(&file)?;
                }
            }
            locks.holders.insert(path, process);
            Ok(())
        })
        .await
    }

    async fn write(&self, inode: Rc<Inode>, position: u64, bytes: Bytes, durable: bool) -> io::Result<()> {
        let delay_per_byte = self.disk().faults.borrow().delay_per_byte;
        if durable && (delay_per_byte > 0 || self.process.host.cpu_costs.get().is_some()) {
            let length = unpadded_length(&bytes);
            let costs = self.process.host.cpu_costs.get().unwrap_or_default();
            costs.charge_write(&self.world.executor.usage, length).await;
            if delay_per_byte > 0 {
                self.world
                    .sleep(&self.process.host, Duration::from_nanos(delay_per_byte * length as u64))
                    .await;
            }
        }
        let id = self.world.next_identifier();
        let write = Write { inode, position, bytes };
        self.disk().writing.borrow_mut().insert(id, write.clone());
        let host = Rc::clone(&self.process.host);
        let listed = WriteGuard { host, id };
        let work = if durable { Work::DurableWrite } else { Work::Write };
        self.operate(work, move |disk, world| {
            // The device has finished the write, whatever the result.
            drop(listed);
            disk.complete_write(world, work, &write)
        })
        .await
    }

    async fn sync(&self, inode: Rc<Inode>) -> io::Result<()> {
        let mark = inode.mark();
        self.operate(Work::Sync, move |disk, world| {
            if let Err(refusal) = disk.admit(world, Work::Sync, Some(&inode)) {
                if matches!(refusal, Refusal::Failure) {
                    inode.fail_sync(mark, &disk.random, disk.faults.borrow().after_failed_sync);
                }
                return Err(refusal.into());
            }
            if !disk.faults.borrow().lying {
                inode.sync(mark);
            }
            Ok(())
        })
        .await
    }
}

/// Removes a write from the device's list once its completion has run or is dropped.
struct WriteGuard {
    host: Rc<super::host::Host>,
    id: u64,
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        self.host.disk.writing.borrow_mut().remove(&self.id);
    }
}

/// Counts an operation as in flight until its completion has run or is dropped.
struct OperationGuard(Rc<Process>);

impl OperationGuard {
    fn new(process: &Rc<Process>) -> Self {
        *process.host.disk.locks.borrow_mut().in_flight.entry(process.id).or_default() += 1;
        Self(Rc::clone(process))
    }
}

impl Drop for OperationGuard {
    fn drop(&mut self) {
        self.0.host.disk.locks.borrow_mut().operation_ended(self.0.id);
    }
}

/// An open simulated file.
#[derive(Clone)]
pub(crate) struct SimFile {
    access: DiskAccess,
    inode: Rc<Inode>,
    options: OpenOptions,
}

impl DirectFile for SimFile {
    fn buffer(&self, length: usize) -> Buffer {
        assert!(length > 0 && length.is_multiple_of(BLOCK_SIZE), "a buffer of {length} bytes is not aligned");
        let mut buffer = Buffer::new(length);
        buffer.fill(0xd5);
        buffer
    }

    fn write_at(&self, buffer: Buffer, position: u64) -> OwnedFuture<io::Result<()>> {
        let file = self.clone();
        Box::pin(async move {
            if !position.is_multiple_of(BLOCK_SIZE as u64) || !buffer.len().is_multiple_of(BLOCK_SIZE) {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            if !file.options.write {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            if buffer.is_empty() {
                return Ok(());
            }
            file.access
                .write(
                    Rc::clone(&file.inode),
                    position,
                    Bytes::from_owner(buffer),
                    file.options.durable_writes,
                )
                .await
        })
    }

    fn read_at(&self, position: u64, length: usize) -> OwnedFuture<io::Result<Bytes>> {
        let file = self.clone();
        Box::pin(async move {
            let inode = Rc::clone(&file.inode);
            file.access
                .operate_on(Work::Read, Some(Rc::clone(&inode)), move |disk, world| {
                    disk.admit(world, Work::Read, Some(&inode))?;
                    disk.check_readable(world, &inode, position, length)?;
                    let bytes = inode.read(position, length);
                    world.count(|statistics| statistics.disk_read_bytes += bytes.len() as u64);
                    Ok(bytes)
                })
                .await
        })
    }

    fn sync_data(&self) -> OwnedFuture<io::Result<()>> {
        let file = self.clone();
        Box::pin(async move { file.access.sync(Rc::clone(&file.inode)).await })
    }

    fn length(&self) -> OwnedFuture<io::Result<u64>> {
        let file = self.clone();
        Box::pin(async move {
            let inode = Rc::clone(&file.inode);
            file.access.change(move |_, _| Ok(inode.length())).await
        })
    }

    fn identity(&self) -> io::Result<u128> {
        // Addresses differ between runs, but callers only test them for equality.
        Ok(Rc::as_ptr(&self.inode).addr() as u128)
    }
}
