//! Counters with which a test verifies that its simulation exercised the intended faults.

/// What has happened in a simulation so far.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Statistics {
    /// Events taken from the queue.
    pub events: u64,
    /// Polls of tasks.
    pub polls: u64,
    /// Tasks started.
    pub tasks: u64,
    /// Messages that a mesh has accepted.
    pub mesh_messages: u64,
    /// Mesh messages refused because the queue was full or the core had ended.
    pub mesh_refusals: u64,
    /// Connections accepted into a backlog.
    pub connections: u64,
    /// Segments of bytes delivered.
    pub segments: u64,
    /// Bytes delivered.
    pub bytes: u64,
    /// Writes that accepted only a part of their bytes.
    pub short_writes: u64,
    /// Reads that returned only part of the available bytes.
    pub short_reads: u64,
    /// Packets lost and sent again.
    pub retransmissions: u64,
    /// Connections reset, by chance, by a test or by a crash.
    pub resets: u64,
    /// Connections broken because their peer stayed unreachable.
    pub breaks: u64,
    /// Hosts crashed.
    pub crashes: u64,
    /// Hosts whose processes were killed.
    pub kills: u64,
    /// Reads from disks.
    pub disk_reads: u64,
    /// Bytes returned by positional reads of files.
    pub disk_read_bytes: u64,
    /// Writes to disks.
    pub disk_writes: u64,
    /// Flushes of files.
    pub disk_syncs: u64,
    /// Flushes of directories.
    pub directory_syncs: u64,
    /// Disk operations that failed because a test requested it, or because the disk was full.
    pub disk_errors: u64,
    /// Unflushed writes that a crash lost completely.
    pub lost_writes: u64,
    /// Unflushed writes of which a crash kept some sectors and lost others.
    pub torn_writes: u64,
    /// Directory changes that a crash lost.
    pub lost_directory_changes: u64,
    /// Writes that a disk acknowledged but lost, counting only those that would have changed data.
    pub silently_lost_writes: u64,
    /// Writes that went to other blocks than they should have.
    pub misdirected_writes: u64,
    /// Duplicated writes that changed something.
    pub duplicated_writes: u64,
    /// Writes that failed because of a fault.
    pub failed_writes: u64,
    /// Flushes, of files or directories, that failed because of a fault.
    pub failed_syncs: u64,
    /// Reads that failed because of a fault, or because a block cannot be read.
    pub failed_reads: u64,
    /// Bits flipped in files; a whole byte counts once.
    pub flipped_bits: u64,
    /// Blocks with non-zero content that were zeroed.
    pub zeroed_blocks: u64,
    /// Blocks that got the content of another block.
    pub misplaced_blocks: u64,
    /// Files that were truncated.
    pub truncated_files: u64,
    /// Files deleted by a requested or random fault.
    pub deleted_files: u64,
    /// Operations refused because the disk was full.
    pub full_disk_refusals: u64,
    /// Operations refused because a directory or the file system was read-only.
    pub read_only_refusals: u64,
    /// How many times a disk began to hang.
    pub hangs: u64,
    /// File operations whose futures were dropped in flight. That is a bug in the caller, unless a crash caused it.
    pub dropped_operations: u64,
}
