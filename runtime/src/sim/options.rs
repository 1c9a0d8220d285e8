//! The options that define a simulated world's normal behavior. [`super::control`] has the faults that a test switches
//! on and off while it runs.

use std::path::Path;
use std::time::Duration;

/// A range of delays. Most delays are near `min`, and a few are near `max`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Latency {
    /// The shortest delay.
    pub min: Duration,
    /// The longest delay; at least `min`.
    pub max: Duration,
}

impl Latency {
    /// No delay at all.
    pub const ZERO: Self = Self { min: Duration::ZERO, max: Duration::ZERO };

    /// Always the same delay.
    pub const fn fixed(delay: Duration) -> Self {
        Self { min: delay, max: delay }
    }

    /// A range in microseconds.
    pub const fn micros(min: u64, max: u64) -> Self {
        Self { min: Duration::from_micros(min), max: Duration::from_micros(max) }
    }

    /// A range in milliseconds.
    pub const fn millis(min: u64, max: u64) -> Self {
        Self { min: Duration::from_millis(min), max: Duration::from_millis(max) }
    }
}

/// The options of a simulation. The default is a healthy local network with quick disks.
#[derive(Clone, Debug)]
pub struct SimulationOptions {
    /// Simulated time that one poll of a task takes on its core. Zero is allowed.
    pub poll_time: Latency,
    /// How late timers fire.
    pub timer_lateness: Latency,
    /// Highest rate error of a host's monotonic clock, in parts per million, in either direction.
    pub clock_drift_ppm_max: u32,
    /// Highest initial error of a host's wall clock, in either direction.
    pub wall_clock_error_max: Duration,
    /// More events than this at one instant count as a livelock: the simulation panics and names the tasks.
    pub events_per_instant_max: u64,
    /// Delay of a message between two cores of a node.
    pub mesh_latency: Latency,
    /// How many messages may wait for one core before its mesh queue is full.
    pub mesh_capacity: usize,
    /// The initial settings of the network.
    pub network: NetworkOptions,
    /// The initial settings of every host's disk.
    pub disk: DiskOptions,
    /// What a crash does to the crashed host's disk and connections.
    pub crash: CrashOptions,
}

impl Default for SimulationOptions {
    fn default() -> Self {
        Self {
            poll_time: Latency { min: Duration::from_nanos(100), max: Duration::from_micros(5) },
            timer_lateness: Latency::micros(0, 100),
            clock_drift_ppm_max: 200,
            wall_clock_error_max: Duration::from_secs(2),
            events_per_instant_max: 100_000,
            mesh_latency: Latency::micros(1, 30),
            mesh_capacity: 4096,
            network: NetworkOptions::default(),
            disk: DiskOptions::default(),
            crash: CrashOptions::default(),
        }
    }
}

/// The network's behavior in the absence of injected faults.
#[derive(Clone, Debug)]
pub struct NetworkOptions {
    /// One-way delay between two hosts.
    pub latency: Latency,
    /// One-way delay within a host.
    pub loopback_latency: Latency,
    /// Time that a stream needs per byte, in nanoseconds: 1 is 8 Gbit/s.
    pub nanoseconds_per_byte: u64,
    /// The lower bound of a stream's window: the bytes that may be in flight or unread in one direction. Each stream's
    /// window is chosen between this and `window_bytes_max`. A full window blocks the writer.
    pub window_bytes_min: usize,
    /// The upper bound of the window.
    pub window_bytes_max: usize,
    /// The most bytes that one read or write transfers.
    pub transfer_bytes_max: usize,
    /// Chance that a write accepts only a part of its bytes.
    pub short_write_chance: f64,
    /// The probability that a read returns only part of the available bytes.
    pub short_read_chance: f64,
    /// Chance per write that a packet is lost and sent again after `retransmission`.
    pub loss_chance: f64,
    /// How long a lost packet delays its stream.
    pub retransmission: Latency,
    /// Chance per write that the connection is reset after a part of its bytes.
    pub reset_chance: f64,
    /// How long a peer may be unreachable, with bytes in flight to it, before the connection breaks.
    pub break_after: Latency,
    /// The interval at which an unanswered connect is retried, within its timeout.
    pub connect_retry: Duration,
    /// How many connections may wait on one core to be accepted.
    pub backlog_max: usize,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            latency: Latency::micros(50, 1_000),
            loopback_latency: Latency::micros(5, 50),
            nanoseconds_per_byte: 1,
            window_bytes_min: 16 << 10,
            window_bytes_max: 1 << 20,
            transfer_bytes_max: usize::MAX,
            short_write_chance: 0.1,
            short_read_chance: 0.1,
            loss_chance: 0.001,
            retransmission: Latency::millis(20, 400),
            reset_chance: 0.0,
            break_after: Latency::millis(8_000, 20_000),
            connect_retry: Duration::from_secs(1),
            backlog_max: 1024,
        }
    }
}

/// A disk's behavior in the absence of injected faults.
#[derive(Clone, Debug)]
pub struct DiskOptions {
    /// Delay of a read.
    pub read_latency: Latency,
    /// Delay of a write. A durable write takes this plus `sync_latency`.
    pub write_latency: Latency,
    /// Delay of a flush.
    pub sync_latency: Latency,
    /// Delay of an operation on directories and names.
    pub directory_latency: Latency,
    /// Every delay is multiplied by this: 1 for a healthy disk.
    pub latency_factor: u32,
    /// The limit on the total size of one host's files, in bytes; `None` for no limit.
    pub capacity_bytes: Option<u64>,
    /// How often the disk fails by chance.
    pub faults: DiskFaultOptions,
}

impl Default for DiskOptions {
    fn default() -> Self {
        Self {
            read_latency: Latency::micros(60, 800),
            write_latency: Latency::micros(20, 400),
            sync_latency: Latency::micros(100, 2_000),
            directory_latency: Latency::micros(5, 200),
            latency_factor: 1,
            capacity_bytes: None,
            faults: DiskFaultOptions::default(),
        }
    }
}

/// The probabilities of random disk faults. Each is from 0 to 1, and 0 by default. A fault with probability 0 draws no
/// random numbers, so enabling one does not change any other random decision.
///
/// [`CrashOptions`] defines the effects of a power loss.
#[derive(Clone, Debug)]
pub struct DiskFaultOptions {
    /// The probability that a write is acknowledged but lost.
    pub lost_write: f64,
    /// The probability that a write is acknowledged but goes to the wrong blocks, in the same file or another.
    pub misdirected_write: f64,
    /// The probability that a write is applied twice. The duplicate goes either to the same offset after
    /// [`Self::duplicate_delay`], overwriting newer data, or immediately to another offset.
    pub duplicated_write: f64,
    /// The delay before a duplicated write is applied again.
    pub duplicate_delay: Latency,
    /// The probability that a write fails with `EIO`, leaving any mixture of old and new sectors.
    pub failed_write: f64,
    /// The probability that a flush of a file or directory fails with `EIO`. Afterwards the data may be durable, may
    /// become durable later, or may never be.
    pub failed_sync: f64,
    /// The probability that a random write or flush failure makes the file system read-only, as ext4 does when its
    /// journal aborts. It stays read-only until the host loses power or [`super::DiskControl::remount_read_only`] makes
    /// it writable.
    pub read_only_after_failure: f64,
    /// The probability that a read fails once with `EIO`.
    pub failed_read: f64,
    /// The probability that a read makes its first block unreadable until the block is written again.
    pub unreadable_block: f64,
    /// The probability per operation that a bit of a random file flips.
    pub flipped_bit: f64,
    /// The probability per operation that a block of a random file is zeroed.
    pub zeroed_block: f64,
    /// The probability per operation that a block of a random file gets the content of another block, from the same
    /// file or another.
    pub misplaced_block: f64,
    /// The probability per operation that a random file is truncated.
    pub truncated_file: f64,
    /// The probability per operation that a random file is deleted.
    pub deleted_file: f64,
    /// The probability per operation that the disk hangs for [`Self::hang_time`].
    pub hang: f64,
    /// How long a random hang lasts.
    pub hang_time: Latency,
    /// Selects the files that are exempt from all of these faults except hangs.
    pub is_exempt: fn(&Path) -> bool,
}

impl Default for DiskFaultOptions {
    fn default() -> Self {
        Self {
            lost_write: 0.0,
            misdirected_write: 0.0,
            duplicated_write: 0.0,
            duplicate_delay: Latency::millis(0, 2_000),
            failed_write: 0.0,
            failed_sync: 0.0,
            read_only_after_failure: 0.0,
            failed_read: 0.0,
            unreadable_block: 0.0,
            flipped_bit: 0.0,
            zeroed_block: 0.0,
            misplaced_block: 0.0,
            truncated_file: 0.0,
            deleted_file: 0.0,
            hang: 0.0,
            hang_time: Latency::millis(1_000, 60_000),
            is_exempt: |_| false,
        }
    }
}

/// Which changes survive a crash if they were never made durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Survival {
    /// The seed decides for each change whether it survives.
    Random,
    /// All changes survive.
    All,
    /// No change survives.
    Nothing,
}

/// What a crash (a loss of power) does.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct CrashOptions {
    /// What survives of the 512-byte sectors that were written, or were being written, but not flushed.
    pub unsynced_sectors: Survival,
    /// What survives of the creations, renames and removals whose directory was not flushed.
    pub directory_changes: Survival,
    /// Chance, per connection, that the peer receives a reset; otherwise it does not notice the crash.
    pub reset_chance: f64,
}

impl Default for CrashOptions {
    fn default() -> Self {
        Self { unsynced_sectors: Survival::Random, directory_changes: Survival::Random, reset_chance: 0.5 }
    }
}
