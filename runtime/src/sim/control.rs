//! Faults that a test switches on and off while its simulation runs.

use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use super::disk::DiskState;
use super::host::Host;
use super::network::{Connection, Side};
use super::random::nanoseconds;
use super::rot::{CorruptionKind, InjectedCorruption};
use super::storage::{AfterFailedSync, Inode, ReadFault, normalize};
use super::world::World;
use super::write_fault::WriteFault;
use super::{CrashOptions, DiskFaultOptions, HostId, Latency};
use crate::BLOCK_SIZE;

/// The controls of the network.
#[derive(Clone)]
pub struct NetworkControl {
    pub(crate) world: Rc<World>,
}

/// How a host's name lookups behave. By default they succeed at once.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct NameServer {
    /// How long each lookup takes.
    pub delay: Duration,
    /// Whether it then fails.
    pub fails: bool,
}

impl NetworkControl {
    /// Changes a host's name lookups.
    pub fn set_name_server(&self, host: HostId, name_server: NameServer) {
        self.world.host(host).name_server.set(name_server);
    }

    /// Partitions two hosts. Bytes in flight are held until [`Self::heal`]. If they wait too long, the connection
    /// breaks at the sender's end.
    pub fn partition(&self, a: HostId, b: HostId) {
        self.partition_one_way(a, b);
        self.partition_one_way(b, a);
    }

    /// Cuts the link from `from` to `to`, and leaves the opposite direction working.
    pub fn partition_one_way(&self, from: HostId, to: HostId) {
        self.world.network.cut.borrow_mut().insert((from, to));
    }

    /// Resets the connections between two hosts and refuses new ones, as a firewall can, until [`Self::heal`]. To each
    /// host, the other's process seems to have died.
    pub fn reject(&self, a: HostId, b: HostId) {
        self.world.network.refused.borrow_mut().extend([(a, b), (b, a)]);
        self.reset_connections(a, b);
    }

    /// Cuts a host off from all others, including those added later.
    pub fn isolate(&self, host: HostId) {
        self.world.network.isolated.borrow_mut().insert(host);
    }

    /// Ends the isolation of a host; links that were cut one by one stay cut.
    pub fn rejoin(&self, host: HostId) {
        self.world.network.isolated.borrow_mut().remove(&host);
        self.world.network_changed();
    }

    /// Repairs both directions between two hosts. An isolated host stays isolated.
    pub fn heal(&self, a: HostId, b: HostId) {
        let network = &self.world.network;
        for links in [&network.cut, &network.refused] {
            links.borrow_mut().retain(|link| *link != (a, b) && *link != (b, a));
        }
        self.world.network_changed();
    }

    /// Repairs all links.
    pub fn heal_all(&self) {
        let network = &self.world.network;
        network.cut.borrow_mut().clear();
        network.refused.borrow_mut().clear();
        network.isolated.borrow_mut().clear();
        self.world.network_changed();
    }

    /// Sets the default one-way delay, for all links without a delay of their own.
    pub fn set_latency(&self, latency: Latency) {
        self.world.network.options.borrow_mut().latency = latency;
    }

    /// Sets the delay of one direction between two hosts; `None` restores the default.
    pub fn set_link_latency(&self, from: HostId, to: HostId, latency: Option<Latency>) {
        let mut links = self.world.network.link_latency.borrow_mut();
        match latency {
            Some(latency) => links.insert((from, to), latency),
            None => links.remove(&(from, to)),
        };
    }

    /// Sets the probability per write that a packet is lost and retransmitted, which delays the stream.
    pub fn set_loss_chance(&self, chance: f64) {
        self.world.network.options.borrow_mut().loss_chance = chance;
    }

    /// Sets the chance per write that the connection is reset after a part of the bytes.
    pub fn set_reset_chance(&self, chance: f64) {
        self.world.network.options.borrow_mut().reset_chance = chance;
    }

    /// Resets every connection between two hosts, even in the middle of a write. Returns the number of connections that
    /// were reset.
    pub fn reset_connections(&self, a: HostId, b: HostId) -> usize {
        let connections: Vec<_> = self.world.network.connections.borrow().values().cloned().collect();
        let between = |connection: &&Rc<Connection>| {
            let hosts = Side::BOTH.map(|side| connection.end(side).host);
            hosts == [a, b] || hosts == [b, a]
        };
        connections.iter().filter(between).map(|connection| self.world.reset_now(connection)).count()
    }

    /// The address of a host.
    pub fn address(&self, host: HostId) -> IpAddr {
        self.world.host(host).address.get()
    }

    /// Gives a host that is not running another IP address, to which its name resolves from now on. Attempts to connect
    /// to the old address time out.
    pub fn change_address(&self, host: HostId) {
        let host = self.world.host(host);
        assert!(host.processes.borrow().is_empty(), "{} still runs", host.name);
        let IpAddr::V4(old) = host.address.get() else { unreachable!("hosts have IPv4 addresses") };
        let [network, generation, high, low] = old.octets();
        host.address.set([network, generation.wrapping_add(1), high, low].into());
    }
}

/// A handle that inspects one host's disk and injects faults into it. It stays valid across crashes and boots.
#[derive(Clone)]
pub struct DiskControl {
    pub(crate) world: Rc<World>,
    pub(crate) host: Rc<Host>,
}

impl DiskControl {
    /// Multiplies the delay of every operation; 1 for a healthy disk.
    pub fn slow_by(&self, factor: u32) {
        self.disk().options.borrow_mut().latency_factor = factor;
    }

    /// Adds a delay to every operation; zero for a healthy disk.
    pub fn slow(&self, delay: Duration) {
        self.disk().faults.borrow_mut().delay = nanoseconds(delay);
    }

    /// Limits the throughput of a log: adds a delay for each byte of a durable write, except for its padding.
    pub fn slow_per_byte(&self, delay: Duration) {
        self.disk().faults.borrow_mut().delay_per_byte = nanoseconds(delay);
    }

    /// From now on no operation completes, until [`Self::unhang`].
    pub fn hang(&self) {
        self.disk().hang(&self.world);
    }

    /// Prevents all operations from completing for `duration`.
    pub fn hang_for(&self, duration: Duration) {
        self.host.disk.hang_for(&self.world, nanoseconds(duration));
    }

    /// Lets operations complete again, including those in flight.
    pub fn unhang(&self) {
        self.disk().unhang(&self.world);
    }

    /// Gives a fault to all files whose path contains `part`, including future ones. It replaces the previous fault,
    /// survives crashes, and ends with `None`.
    pub fn set_file_fault(&self, part: &str, fault: Option<super::FileFault>) {
        self.disk().set_file_fault(&self.world, fault.map(|fault| (part.to_owned(), fault)));
    }

    /// The next `count` reads fail.
    pub fn fail_reads(&self, count: u32) {
        self.disk().faults.borrow_mut().failing_reads = count;
    }

    /// The next `count` writes fail, leaving any mixture of old and new sectors.
    pub fn fail_writes(&self, count: u32) {
        self.disk().faults.borrow_mut().failing_writes = count;
    }

    /// Makes the next `count` flushes (of files or directories) fail. After a file's flush has failed, the seed chooses
    /// one outcome for each block: it is durable now, it becomes durable later, or it stays readable but never becomes
    /// durable.
    pub fn fail_syncs(&self, count: u32) {
        self.disk().faults.borrow_mut().failing_syncs = count;
    }

    /// Sets what happens to a file's data when a later flush of it fails.
    pub fn after_failed_syncs(&self, after: AfterFailedSync) {
        self.disk().faults.borrow_mut().after_failed_sync = after;
    }

    /// Fails the reads of every block that overlaps `bytes`. The fault survives crashes, and ends when the file is
    /// removed.
    pub fn fail_reads_of(&self, path: impl AsRef<Path>, bytes: Range<u64>, fault: ReadFault) {
        self.inode(path.as_ref()).make_unreadable(bytes, fault);
    }

    /// Makes all of a file readable again.
    pub fn clear_read_faults(&self, path: impl AsRef<Path>) {
        self.inode(path.as_ref()).make_readable();
    }

    /// Sets how often the disk fails by chance from now on.
    pub fn set_faults(&self, faults: DiskFaultOptions) {
        self.disk().options.borrow_mut().faults = faults;
    }

    /// Makes a directory read-only, or writable again. In a read-only directory, creations, renames and removals fail
    /// with `PermissionDenied`. Its existing files and its subdirectories are not affected.
    pub fn set_read_only(&self, directory: impl AsRef<Path>, read_only: bool) {
        let (mut faults, path) = (self.disk().faults.borrow_mut(), normalize(directory.as_ref()));
        match read_only {
            true => faults.read_only_directories.insert(path),
            false => faults.read_only_directories.remove(&path),
        };
    }

    /// Makes the whole file system read-only, or writable again. While it is read-only, every write, flush, creation,
    /// rename and removal fails with `ReadOnlyFilesystem`. A crash makes it writable again.
    pub fn remount_read_only(&self, read_only: bool) {
        self.disk().faults.borrow_mut().read_only = read_only;
    }

    /// While `failing` is true, every operation fails.
    pub fn fail_all(&self, failing: bool) {
        self.disk().faults.borrow_mut().failing = failing;
    }

    /// Sets the limit on the total size of all files, in bytes. Writes beyond it fail with `StorageFull`.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.disk().options.borrow_mut().capacity_bytes = bytes;
        self.disk().storage.borrow_mut().capacity_bytes = bytes;
    }

    /// While `lying` is true, flushes and durable writes succeed without making anything durable.
    pub fn ignore_syncs(&self, lying: bool) {
        self.disk().faults.borrow_mut().lying = lying;
    }

    /// Applies `fault` to the next write to `path`, or to any file if `path` is `None`. The write is still
    /// acknowledged. Several faults may be pending, and each affects a separate write.
    pub fn inject_write_fault(&self, path: Option<&Path>, fault: WriteFault) {
        self.disk().faults.borrow_mut().next_writes.push((path.map(normalize), fault));
    }

    /// The next write succeeds but is lost.
    pub fn lose_next_write(&self) {
        self.inject_write_fault(None, WriteFault::Lost);
    }

    /// The next write succeeds, but lands `blocks` blocks away in the same file.
    pub fn misdirect_next_write(&self, blocks: i64) {
        self.inject_write_fault(None, WriteFault::MovedBy(blocks));
    }

    /// Flips one bit of a file everywhere: in the cache, on the medium, and in unflushed writes. This works whether or
    /// not a node is running. Panics if the file has no such byte.
    pub fn flip_bit(&self, path: impl AsRef<Path>, offset: u64, bit: u8) {
        self.flip(path.as_ref(), offset, 1 << bit);
    }

    /// Flips all bits of a byte of a file, like [`Self::flip_bit`].
    pub fn flip_byte(&self, path: impl AsRef<Path>, offset: u64) {
        self.flip(path.as_ref(), offset, 0xff);
    }

    fn flip(&self, path: &Path, offset: u64, mask: u8) {
        let inode = self.inode(path);
        let byte = inode.read(offset, 1);
        assert_eq!(byte.len(), 1, "{} has no byte {offset}", path.display());
        if !inode.patch(offset, 1, |_, byte| byte ^ mask) {
            // This is a hole in the file, without a block.
            inode.overwrite(offset, &[byte[0] ^ mask]);
        }
        self.world.count(|statistics| statistics.flipped_bits += 1);
    }

    /// Fills a block of a file with zeros: in the cache, on the medium, and in unflushed writes. Panics if the file
    /// ends before the block.
    pub fn zero_block(&self, path: impl AsRef<Path>, block: u64) {
        let inode = self.inode(path.as_ref());
        let position = block * BLOCK_SIZE as u64;
        assert!(position < inode.length(), "{} has no block {block}", path.as_ref().display());
        let changed = inode.patch(position, BLOCK_SIZE, |_, _| 0);
        self.world.count(|statistics| statistics.zeroed_blocks += u64::from(changed));
    }

    /// Gives a block of a file the content of another block, from the same file or another, as a misdirected write
    /// would. Panics if there are no such blocks.
    pub fn misplace_block(&self, from: (impl AsRef<Path>, u64), to: (impl AsRef<Path>, u64)) {
        let source = self.inode(from.0.as_ref()).read(from.1 * BLOCK_SIZE as u64, BLOCK_SIZE);
        assert!(!source.is_empty(), "{} has no block {}", from.0.as_ref().display(), from.1);
        let (inode, position) = (self.inode(to.0.as_ref()), to.1 * BLOCK_SIZE as u64);
        assert!(position < inode.length(), "{} has no block {}", to.0.as_ref().display(), to.1);
        let content = |index: usize| source.get(index).copied().unwrap_or(0);
        let changed = inode.patch(position, BLOCK_SIZE, |index, _| content(index));
        self.world.count(|statistics| statistics.misplaced_blocks += u64::from(changed));
    }

    /// Corrupts a file that the seed chooses, skipping those that [`DiskFaultOptions::is_exempt`] selects. Returns
    /// `None` if nothing changed.
    pub fn corrupt_at_random(&self, kind: CorruptionKind) -> Option<InjectedCorruption> {
        self.disk().corrupt(&self.world, kind)
    }

    /// Replaces bytes of a file in the cache and on the medium, and extends the file if necessary.
    pub fn overwrite(&self, path: impl AsRef<Path>, offset: u64, bytes: &[u8]) {
        self.inode(path.as_ref()).overwrite(offset, bytes);
    }

    /// Shortens a file in the cache and on the medium.
    pub fn truncate(&self, path: impl AsRef<Path>, length: u64) {
        let inode = self.inode(path.as_ref());
        let is_shorter = u64::from(length < inode.length());
        inode.truncate(length);
        self.world.count(|statistics| statistics.truncated_files += is_shorter);
    }

    /// Removes a file durably. A process that has it open can still read and write it.
    pub fn remove(&self, path: impl AsRef<Path>) {
        self.world.count(|statistics| statistics.deleted_files += 1);
        let outcome = self.disk().storage.borrow_mut().erase(&normalize(path.as_ref()));
        outcome.unwrap_or_else(|error| panic!("{}: {error}", path.as_ref().display()));
    }

    /// All files as a process sees them now, sorted.
    pub fn files(&self) -> Vec<PathBuf> {
        self.disk().storage.borrow().files()
    }

    /// A file as a process sees it now.
    pub fn read(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        let inode = self.disk().storage.borrow().file(&normalize(path.as_ref())).ok()?;
        Some(inode.read(0, inode.length() as usize).to_vec())
    }

    /// Returns a file's durable content, as it would be after a crash that loses all unflushed writes.
    pub fn read_durable(&self, path: impl AsRef<Path>) -> Option<Vec<u8>> {
        let inode = self.disk().storage.borrow().durable_file(&normalize(path.as_ref()))?;
        Some(inode.read_durable().to_vec())
    }

    /// Bytes used by files. A removed file uses space until it is closed and its directory is flushed, since a crash
    /// may restore it until then.
    pub fn used_bytes(&self) -> u64 {
        self.disk().storage.borrow().used_bytes()
    }

    /// Bytes that could still be written to new blocks.
    pub fn available_bytes(&self) -> u64 {
        self.disk().storage.borrow().available_bytes()
    }

    /// Sets the effects of this host's future crashes.
    pub fn set_crash_options(&self, options: CrashOptions) {
        self.host.crash_options.set(options);
    }

    /// Erases the disk. The host must not be running.
    pub fn wipe(&self) {
        assert!(self.host.processes.borrow().is_empty(), "{} still runs", self.host.name);
        self.disk().wipe();
    }

    fn disk(&self) -> &DiskState {
        &self.host.disk
    }

    fn inode(&self, path: &Path) -> Rc<Inode> {
        let found = self.disk().storage.borrow().file(&normalize(path));
        found.unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }
}
